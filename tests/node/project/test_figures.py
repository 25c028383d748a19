"""Statements of work: who may send them, how they add up, and the amounts that they count."""

import json
from types import SimpleNamespace
from unittest.mock import Mock

import pyarrow as pa
import pytest
import trio
from msgspec.structs import replace

from p2pfleet.adapters.store import figures as stored
from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Forged, Reject
from p2pfleet.core.model.amounts import amount_text, count_text, progress_text
from p2pfleet.core.model.energy import Decision, Reason
from p2pfleet.core.model.rows import RowLayout, StoredLayout
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.peers.reputation import ReputationTable
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.codec import encode
from p2pfleet.node.project.figures.counting import TaskCounter
from p2pfleet.node.project.figures.page import PublicFigures, progress_of
from p2pfleet.node.project.figures.reporter import WorkReporter
from p2pfleet.node.project.figures.visitors import VisitorFigures
from p2pfleet.ports.network import Received
from p2pfleet.publishing.node.parts.task_records import TaskRecords
from p2pfleet.publishing.node.submit.rows.layout import indexed_rows
from p2pfleet.publishing.records.job_note import JobNote
from p2pfleet.publishing.records.task_record import Part, Record
from p2pfleet.runtime.activity import MEASURING, machine_state
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.runtime.inbound import interpret
from p2pfleet.tables.inputs.row_index import ROW_DATA, RowIndexWriter
from tests.core.bench import Bench
from tests.core.samples import (
    ALICE,
    BOB,
    CAPABILITY,
    CAROL,
    NETWORK,
    OWNER,
    PAULA,
    description,
    manifest,
    received,
    seal,
)
from tests.support.node.project import figures_of, statement, store

__all__ = ["store"]


def test_a_peer_caught_before_the_start_loses_its_shares_in_the_tasks_begun_until_then(
    store, tmp_path
):
    store.keep(PAULA, 0, [statement(1, task=1), statement(2, task=5, settled=7)])
    node = Mock(me=PAULA, jobs={}, ended={}, reputations=ReputationTable(caught={BOB: 3}))
    parts = Mock(node=node), Mock(), store, Mock(), Mock(seal=seal), SystemClock()
    trio.run(WorkReporter(tmp_path, *parts).update)
    assert [store.shares(peer, [PAULA])[1] for peer in (ALICE, BOB)] == [
        {"texts": 307}, {"texts": 7},
    ]  # fmt: skip
    assert store.totals([PAULA]) == ({"texts": 307}, 2, False)


def test_a_repeated_or_older_statement_never_counts_twice(store, tmp_path):
    early, late, other = statement(1, settled=100), statement(2), statement(3, 2, 7, kind="novel")
    for after, sent in [(0, [early]), (1, [late, other]), (0, [late, other]), (0, [early])]:
        store.keep(PAULA, after, sent)
    store.close()
    again = stored.FigureStore(tmp_path)
    assert again.totals([PAULA]) == ({"texts": 300, "items": 7}, 2, False)
    assert again.shares(ALICE, [PAULA])[1] == {"texts": 300, "items": 7}
    assert (again.totals([OWNER]), again.shares(ALICE, [OWNER])) == (({}, 0, False), (0, {}))
    again.close()


def test_a_lost_message_is_not_acknowledged(store):
    assert store.keep(PAULA, 0, [statement(4)]) == 4
    assert store.keep(PAULA, 6, [statement(9, task=3)]) == 4
    assert store.keep(PAULA, 4, [statement(6, task=2), statement(9, task=3)]) == 9


def test_the_store_is_bounded(store, monkeypatch):
    monkeypatch.setattr(stored, "PUBLISHER_BYTES", 3 * len(statement(1).sealed.body))
    monkeypatch.setattr(stored, "PUBLISHERS_MAX", 1)
    monkeypatch.setattr(stored, "AMOUNTS_KEPT", 2)
    store.keep(PAULA, 0, [statement(n, task=n, settled=300 + n) for n in range(1, 9)])
    assert store.totals([PAULA]).amounts == {"texts": 306 + 307 + 308}
    for publisher in (ALICE, BOB):
        store.keep(publisher, 0, [statement(1, publisher=publisher)], listed=[ALICE, BOB])
    assert [store.held(one) for one in (PAULA, ALICE, BOB)] == [0, 1, 1]
    assert store.totals([PAULA]).helpers == 0
    store.keep_amounts([(ALICE, ms.JobAmount(bytes([n]), b"", "texts", 1, n)) for n in range(5)])
    assert [one.amount for one in store.amounts(ALICE, 9)] == [4, 3]


@pytest.mark.parametrize(
    ("me", "sender", "sent", "outcome"),
    [
        (OWNER, PAULA, [statement(1), statement(2, 2)], ef.KeepStatements),
        (OWNER, BOB, [statement(1, publisher=BOB)], None),  # not listed
        (ALICE, PAULA, [statement(1)], None),  # neither the owner nor a host
        (OWNER, PAULA, [statement(1, publisher=BOB)], ef.Report),
        (OWNER, BOB, [statement(1)], ef.Report),
        (OWNER, PAULA, [statement(1, network=bytes(32))], ef.Report),
        (OWNER, PAULA, [statement(2), statement(1, 2)], ef.Report),
    ],
)
def test_only_a_listed_publishers_own_statements_are_kept(me, sender, sent, outcome):
    bench = Bench(me, consent=Consent(CAPABILITY, owner=OWNER, description=description(PAULA)))
    bench.meet(sender)
    effects = bench.tell(ev.StatementsReceived(sender, 0, tuple(sent)))
    assert [type(one) for one in effects] == ([outcome] if outcome else [])


def test_an_altered_statement_is_refused():
    signer = Signer(bytes(32))
    body = statement(1, publisher=signer.peer).statement

    def outcome(sealed):
        return interpret(Received(signer.peer, encode(ms.Statements(0, (sealed,)))), NETWORK)

    sealed = signer.seal(body)
    assert outcome(sealed).statements[0].statement == body
    assert isinstance(outcome(replace(sealed, body=encode(replace(body, settled=9))))[1], Forged)
    resigned = Signer(b"h" * 32)
    assert isinstance(outcome(replace(sealed, signer=resigned.peer))[1], Reject)
    assert isinstance(outcome(signer.seal(manifest(publisher=signer.peer)))[1], Reject)


def test_only_its_publisher_says_how_far_a_job_is_and_only_work_has_amounts():
    bench, sealed = Bench(ALICE, slots=0), seal(manifest(publisher=PAULA))
    bench.meet(PAULA, BOB)
    bench.tell(received(PAULA, sealed))
    job = ms.job_id(sealed)
    progress = ms.TaskProgress(figures_of(parts=(ms.OpenPart(job, 300, 5),)))
    assert bench.tell(ev.FiguresReceived(PAULA, progress)) == [ef.KeepFigures(PAULA, progress)]
    (kept,) = bench.tell(ev.FiguresReceived(BOB, progress))
    assert kept.message.figures.open == ()
    amounts = ms.Amounts((ms.JobAmount(job, job, "texts", 1, 5),))
    assert bench.tell(ev.FiguresReceived(PAULA, amounts)) == []


def test_progress_is_estimated_from_votes_only_while_the_publisher_is_away():
    bench, sealed = Bench(OWNER, slots=0), seal(manifest(publisher=PAULA, units=4))
    bench.meet(PAULA)
    bench.tell(received(PAULA, sealed))
    job = ms.job_id(sealed)
    task = replace(figures_of(parts=(ms.OpenPart(job, 200, 50),)), state="active", done=150)
    bench.node.jobs[job].settlement.tally["certified"] = 3
    assert progress_of(bench.node, PAULA, task).text == "150 of 300 texts"
    bench.tell(ev.PeerDisconnected(PAULA))
    assert progress_of(bench.node, PAULA, task).text == "about 250 of 300 texts"
    assert progress_of(bench.node, BOB, task).text == "at least 150 of 300 texts"


def test_a_tab_is_told_an_estimate_and_then_its_exact_share():
    bench, sealed = Bench(OWNER, slots=0), seal(manifest(publisher=PAULA, units=4))
    bench.meet(PAULA)
    bench.tell(received(PAULA, sealed))
    job, told, last = ms.job_id(sealed), {}, statement(1, settled=170).statement

    async def stated(publisher, task):
        return last if (publisher, task) == (PAULA, last.figures.task) else None

    tabs = VisitorFigures(bench.node, told.get, stated)

    async def shown(peer=ALICE):
        await tabs.refresh({ALICE, CAROL})
        return tabs.of(peer)

    async def main():
        assert await shown() is None
        for peer in (ALICE, ALICE, CAROL):
            tabs.computed(peer, job)
        assert await shown() == ("about 2 items", "", 0)
        told[job] = replace(figures_of(parts=(ms.OpenPart(job, 300, 0),)), state="active", done=75)
        assert await shown() == ("about 150 texts", "“a” has results for 75 of 300 texts.", 25)
        del bench.node.jobs[job]
        assert await shown() == ("170 texts", "“a” is finished, with results for 300 texts.", 100)
        assert (await shown(CAROL)).did == "about 75 texts"

    trio.run(main)


def test_a_part_that_is_being_published_is_not_taken_for_a_task(tmp_path):
    first, part, notes = bytes([1]) * 32, bytes([2]) * 32, tmp_path / "submitted"
    notes.mkdir()
    JobNote(layout=StoredLayout.of(RowLayout((4,), task=True), 0)).save(notes, part.hex())
    records = TaskRecords(notes, lambda job: True)
    groups = SimpleNamespace(
        records=records,
        changing=trio.Lock(),
        own_members=lambda task: records[task].own_jobs if task in records else [task],
    )
    counter = TaskCounter(tmp_path, None, None, None, groups)

    async def main():
        async with groups.changing:
            assert [counter.task_of(part, ended) for ended in (False, True)] == [None, None]
            parts = Part(first.hex(), 1), Part(part.hex(), 1)
            await records.keep(Record("embed", "", parts, task=first.hex()))
            assert counter.task_of(part, False) == first

    trio.run(main)


def test_overlapping_windows_count_their_sound_once(tmp_path):
    spans = [(0, 0, 3000), (0, 2000, 5000), (0, 5000, 9000), (0, 9000, None), (1, 0, 500)]
    data = pa.array([json.dumps([number, "a.wav", *ends, None]) for number, *ends in spans])
    about = {"kind": "classify", "amounts": "sound", "rate": 1000}
    with RowIndexWriter(tmp_path / "rows", about) as index:
        index.add(pa.record_batch([data], [ROW_DATA]), [0, 1, None, None, 1], [0] * 5, {})
    layout = indexed_rows(tmp_path / "rows", 2)
    assert (layout.kind, layout.sound_ms) == ("sound", (3000, 2500))


def test_amounts_are_never_rounded_up():
    assert [count_text(n) for n in (999_999, 10**6, 999_999_999, 6_499 * 10**9, 2 * 10**24)] == [
        "999,999", "1 million", "999 million", "6.49 trillion", "2,000 sextillion",
    ]  # fmt: skip
    assert [amount_text("speech", ms) for ms in (59_999, 60_000, 7_199_999, 4 * 10**9)] == [
        "59.9 seconds of recordings", "1 minute of recordings", "1.9 hours of recordings",
        "1,111 hours of recordings",
    ]  # fmt: skip
    assert (amount_text("pictures", 1), amount_text("novel", 2)) == ("1 picture", "2 items")
    assert progress_text("texts", 1, 3000, "about") == "1 of about 3,000 texts"
    assert progress_text("texts", 1, 3000, "least") == "1 of at least 3,000 texts"


@pytest.mark.parametrize(
    ("sensor", "uptime_s", "measuring"),
    [("others_cpu_pct", 5, True), ("others_cpu_pct", 60, False), ("is_on_battery", 5, False)],
)
def test_the_first_measurement_of_the_cpu_is_no_fault(sensor, uptime_s, measuring):
    reason = Reason("unheard", "a_limit", sensors=(sensor,))
    decision = Decision("pause", 0, reason, False, sentence="paused: no data")
    state = machine_state(decision, [("a", decision.sentence)], uptime_s)
    expected = (MEASURING, "") if measuring else ("paused: no data", "a_limit")
    assert (state["sentence"], state["setting"]) == expected


def test_a_banned_volunteer_does_not_count_as_online(store):
    bench = Bench(PAULA)
    bench.meet(ALICE, BOB)
    page = PublicFigures(bench.node, store, None, SystemClock())
    assert trio.run(page.view, ())["online"] == 2
    bench.tell(ev.BansChanged((BOB,)))
    assert trio.run(page.view, ())["online"] == 1
