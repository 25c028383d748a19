"""A recovery keeps an earlier key's figures and bans, although a thief can backdate."""

from __future__ import annotations

import tarfile
from contextlib import closing
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from p2pfleet.adapters.store import figures
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.rules.hosts import KEPT_PREFIX
from p2pfleet.core.wire.messages import KeyChange
from p2pfleet.node.project.owner import kept
from p2pfleet.node.project.owner.kept import KeptRecords, adopted_file
from tests.adapters.network.harness import trio_test
from tests.core.samples import ALICE, BOB, CAROL, NETWORK, OWNER, PAULA, seal, unseal
from tests.support.core.hosts import HOST, ban_list
from tests.support.node.project import Member, statement, store
from tests.support.waiting import until

__all__ = ["store"]
DAY = 86_400_000


@pytest.fixture(autouse=True)
def sample_signatures(monkeypatch):
    for module in ("project.owner.kept", "ban_service"):
        monkeypatch.setattr(f"p2pfleet.node.{module}.open_sealed", unseal)


def test_a_backdated_statement_does_not_count(store, monkeypatch):
    for arrived_ms, number in ((100, 1), (300, 2)):
        monkeypatch.setattr(figures, "_now_ms", lambda at=arrived_ms: at)
        store.keep(PAULA, 0, [statement(number, task=number)])
    assert store.totals([OWNER]).amounts == {}
    store.cutoffs = lambda: {PAULA: 200}
    assert store.totals([OWNER]) == ({"texts": 300}, 2, False)
    assert store.shares(ALICE, [OWNER])[1] == {"texts": 300}
    assert [one.sequence for one in store.newest([OWNER], "completed", 5)] == [1]


def test_a_second_recovery_corrects_the_date_but_never_admits_the_first_thief(tmp_path):
    def after(*arguments):
        (records := KeptRecords(tmp_path)).follow(*arguments)
        return records.cutoffs

    assert after(1, (ALICE,), 100, 500) == {ALICE: 100}
    assert after(1, (ALICE,), 400, 550) == {ALICE: 100}, "not without the recovery key"
    assert after(2, (ALICE, BOB), 200, 600) == {ALICE: 200, BOB: 200}
    assert after(3, (ALICE, BOB, CAROL), 0, 950) == {}
    assert after(4, (ALICE, BOB, CAROL), 900, 990) == {ALICE: 200, BOB: 200, CAROL: 900}


def test_a_flood_of_backdated_lists_displaces_no_earlier_days(tmp_path, monkeypatch):
    monkeypatch.setattr(kept, "RECENT_LISTS", 2)
    records = KeptRecords(tmp_path)
    records.record(ban_list(BOB), 5)
    for number in range(2, 8):
        records.record(ban_list(ALICE, sequence=number), DAY + number)
    records.follow(1, (OWNER,), DAY, 2 * DAY)
    assert (records.bans().bans.volunteers, len(records.times())) == ((BOB,), 3)


def recovered(folder, me):
    """A member of a project that Paula has recovered, with the date 100."""
    found = Member(folder, me)
    consent = found.node.consent
    about = consent.description.description
    about = replace(about, owner=PAULA, addresses=(*about.addresses, f"{KEPT_PREFIX}100"))
    consent.changes = (unseal(seal(KeyChange(NETWORK, CAROL, "recover", PAULA, 1, 1, (OWNER,)))),)
    consent.description = replace(unseal(seal(about)), changes=consent.changes)
    return found


@trio_test()
async def test_the_owner_takes_kept_bans_only_from_a_host_and_only_once(tmp_path):
    adopted_file(tmp_path).save(-1)
    owner = recovered(tmp_path, PAULA)
    await owner.bans.project_ban(peer_text(CAROL))
    for source, before_ms in ((OWNER, 100), (HOST, 0), (HOST, 300)):
        await owner.take(ev.BanListReceived(source, ban_list(ALICE, sequence=2), before_ms))
    await owner.take(ev.BanListReceived(HOST, ban_list(BOB), 100))
    assert owner.node.ban_lists.of_owner.bans.volunteers == (BOB, CAROL)
    await owner.bans.project_unban(peer_text(BOB))
    await owner.take(ev.BanListReceived(HOST, ban_list(BOB), 100))
    assert owner.node.ban_lists.of_owner.bans.volunteers == (CAROL,)


@trio_test()
async def test_a_restarted_host_applies_the_kept_list_and_not_the_thiefs_last(tmp_path):
    before = Member(tmp_path, HOST)
    await before.take(ev.BanListReceived(OWNER, ban_list(BOB)))
    before.bans._clock.wall_ms = lambda: 200
    await before.take(ev.BanListReceived(OWNER, ban_list(ALICE, sequence=2)))
    host = recovered(tmp_path, HOST)
    await host.bans.load()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.bans.run)
        await until(lambda: HOST in host.node.ban_lists.host_blocks)
        nursery.cancel_scope.cancel()
    assert (
        host.node.ban_lists.of_earlier_key.bans.volunteers
        == host.node.ban_lists.applied.volunteers
        == (BOB,)
    )


def test_the_statements_that_release_0_5_0_stored_go_by_their_signed_dates(tmp_path):
    with tarfile.open(Path(__file__).parents[2] / "compat/data/0.5.0/data-folder.tar.xz") as files:
        (tmp_path / figures.FILE).write_bytes(files.extractfile("birds/figures.sqlite").read())
    with closing(figures.FigureStore(tmp_path)) as old:
        ((key, first, last),) = old._rows(
            "SELECT publisher, min(sequence), max(sequence) FROM statements"
        )
        whole = old.totals([key])
        old.cutoffs = lambda: {key: last + 1}
        assert old.totals([]).amounts == whole.amounts != {}
        old.cutoffs = lambda: {key: min(first, figures._now_ms() - DAY)}
        assert old.totals([]).amounts == {}
