"""The delegate of a private job: whom it serves, when it gives out keys, and who hears of it."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.permission import Permission
from p2pfleet.core.state.job.delegation import DELEGATED_MAX, LIST_PATIENCE_MS
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, only
from tests.core.cluster import Cluster
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    CONSENT,
    MALLORY,
    PAULA,
    Poll,
    manifest,
    peer,
    seal,
    unseal,
)
from tests.support.core.fleet import check_ledger, finish

BOX = b"s" * 112
FRIEND = msgspec.structs.replace(CONSENT, trusted=(PAULA,))


def opened(bench: Bench, delegate: PeerId = CAROL, **how: Any) -> JobId:
    """A private job is known and its table and model are here."""
    job = unseal(seal(manifest(**how)))
    bench.tell(ev.ManifestReceived(PAULA, job))
    bench.tell(ev.InputsKnown(job.job, (), (), delegate))
    bench.tell(ev.JobOpened(job.job))
    return JobId(job.job)


def delegate(consent: Consent = FRIEND, **how: Any) -> tuple[Bench, JobId]:
    """Carol, whom the publisher of a job wants to give out its keys."""
    bench = Bench(CAROL, consent=consent)
    bench.meet(PAULA, ALICE, BOB)
    return bench, opened(bench, **how)


def entrust(bench: Bench, job: JobId, who: PeerId = PAULA, rows: int = 0) -> list[Any]:
    return bench.tell(ev.SecretReceived(who, job, BOX, rows))


def answer(effects: list[Any]) -> ms.Entrusted | None:
    """What the publisher is told."""
    told = [each for each in only(ef.Send, effects) if isinstance(each.message, ms.Entrusted)]
    assert all(each.peers == (PAULA,) for each in told)
    return told[0].message if told else None


def ask(bench: Bench, job: JobId, who: PeerId, *units: int) -> list[ef.GiveKeys]:
    return only(ef.GiveKeys, bench.tell(ev.KeysRequested(who, job, bytes(32), units)))


# ---- at the delegate -------------------------------------------------------------------------


def test_the_secret_is_durable_before_the_publisher_hears_so() -> None:
    bench, job = delegate()
    told = entrust(bench, job)
    (saved,) = only(ef.SaveDelegation, told)
    assert saved == ef.SaveDelegation(job, BOX, listed=False)
    assert answer(told) == ms.Entrusted(job, "kept", 0, 0, ())
    assert told.index(saved) < next(n for n, e in enumerate(told) if isinstance(e, ef.Send))
    assert only(ef.SaveDelegation, entrust(bench, job)) == [], "it asks again for the list alone"


@pytest.mark.parametrize(
    ("consent", "expected"),
    [
        (CONSENT, "stranger"),
        (FRIEND, "kept"),
        (msgspec.structs.replace(CONSENT, choice=Choice(allow=(PAULA,))), "kept"),
        (msgspec.structs.replace(FRIEND, choice=Choice(deny=(PAULA,))), "stranger"),
    ],
)
def test_only_publishers_whom_the_owner_named_are_served(consent: Consent, expected: str) -> None:
    bench, job = delegate(consent)
    told = answer(entrust(bench, job))
    assert told is not None
    assert told.answer == expected


def test_one_node_gives_out_the_keys_of_so_many_jobs_and_no_more() -> None:
    bench, first = delegate()
    jobs = [first, *(opened(bench, name=f"job {n}") for n in range(DELEGATED_MAX))]
    told = [answer(entrust(bench, job)) for job in jobs]
    assert [each.answer for each in told if each] == ["kept"] * DELEGATED_MAX + ["full"]


def test_nobody_but_the_publisher_can_entrust_and_only_whom_the_table_names() -> None:
    bench, job = delegate()
    (report,) = only(ef.Report, entrust(bench, job, BOB))
    assert isinstance(report.verdict, Reject)
    other = opened(bench, delegate=BOB, name="with another delegate")
    (report,) = only(ef.Report, entrust(bench, other))
    assert isinstance(report.verdict, Reject)
    assert only(ef.SaveDelegation, bench.effects) == []


def test_keys_are_given_for_claims_while_the_publisher_is_away_and_it_hears_to_whom() -> None:
    bench, job = delegate()
    poll = Poll(job)
    entrust(bench, job)
    bench.hear(poll[ALICE].says(ms.Claim((0, 1))))
    assert ask(bench, job, ALICE, 0) == [], "the publisher is here"
    bench.tell(ev.PeerDisconnected(PAULA))
    assert ask(bench, job, BOB, 0) == [], "it has no claim"
    (gift,) = ask(bench, job, ALICE, 0, 1)
    assert (gift.units, gift.secret) == ((0, 1), BOX)
    assert ask(bench, job, ALICE, 1) != [], "an answer may be lost"

    again = Bench(CAROL, consent=FRIEND, restore=restored(bench, job))
    again.meet(ALICE)
    again.tell(ev.InputsKnown(job, (), (), CAROL))
    again.tell(ev.JobOpened(job))
    again.hear(Poll(job)[BOB].says(ms.Claim((2,))))
    again.meet(BOB)
    assert ask(again, job, BOB, 2) != [], "it still has the secret"
    again.meet(PAULA)
    readers = (ms.Reader(0, ALICE), ms.Reader(1, ALICE), ms.Reader(2, BOB))
    assert answer(entrust(again, job)) == ms.Entrusted(job, "kept", 0, 3, readers)
    assert answer(entrust(again, job, rows=2)) == ms.Entrusted(job, "kept", 2, 3, readers[2:])


def test_an_owner_who_denies_the_publisher_ends_it_at_once() -> None:
    bench, job = delegate()
    entrust(bench, job)
    bench.hear(Poll(job)[ALICE].says(ms.Claim((0,))))
    bench.tell(ev.PeerDisconnected(PAULA))
    assert ask(bench, job, ALICE, 0) != []
    bench.tell(ev.ChoiceMade(Choice(deny=(PAULA,))))
    assert ask(bench, job, ALICE, 0) == []


def test_a_delegate_takes_the_job_up_again_though_its_owner_has_paused_it() -> None:
    bench, job = delegate()
    still = ev.PermissionChanged(Permission(action="pause", takes_units=False))
    for entrusted in (False, True):
        if entrusted:
            entrust(bench, job)
        before = restored(bench, job) if entrusted else [known(bench, job)]
        again = Bench(CAROL, consent=FRIEND, restore=[still, *before])
        again.meet(ALICE)
        assert bool(only(ef.OpenJob, again.effects)) == entrusted


def known(bench: Bench, job: JobId, **more: Any) -> ev.JobRestored:
    sealed = bench.node.jobs[job].sealed
    return ev.JobRestored(sealed, False, "active", None, (), (), (), **more)


def restored(bench: Bench, job: JobId) -> list[ev.Event]:
    """What the delegate's store tells it after a restart."""
    (saved,) = only(ef.SaveDelegation, bench.effects)
    rows = tuple(row for each in only(ef.SaveKeysGiven, bench.effects) for row in each.rows)
    return [known(bench, job, keys_given=rows, delegation=saved.box)]


def test_a_volunteer_asks_the_delegate_as_soon_as_the_publisher_is_away() -> None:
    bench = Bench()
    bench.meet(PAULA, CAROL)
    job = opened(bench)
    told = bench.wait(60)
    assert {each.peer for each in only(ef.AskKeys, told)} == {PAULA}
    bench.tell(ev.PeerDisconnected(PAULA))
    told = bench.wait(2_000)
    assert {each.peer for each in only(ef.AskKeys, told)} == {CAROL}
    units = only(ef.AskKeys, told)[0].units
    assert only(ef.Report, bench.tell(ev.KeysReceived(CAROL, job, units, bytes(80)))) == []
    (report,) = only(ef.Report, bench.tell(ev.KeysReceived(MALLORY, job, units, bytes(80))))
    assert isinstance(report.verdict, Reject)


# ---- at the publisher ------------------------------------------------------------------------


def publishing(**how: Any) -> tuple[Bench, JobId]:
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE, BOB)
    job = bench.publish(**how)
    bench.tell(ev.InputsKnown(job, (), (), CAROL))
    return bench, job


def test_the_secret_goes_to_the_delegate_until_it_answers_and_its_list_is_gathered() -> None:
    bench, job = publishing()
    assert only(ef.HandSecret, bench.wait(10_000)) == [], "it is not here"
    salt = bench.settlement().manifest.salt
    assert only(ef.HandSecret, bench.meet(CAROL)) == [ef.HandSecret(job, CAROL, salt, 0)]
    assert len(only(ef.HandSecret, bench.wait(2_100))) == 1, "the first may be lost"
    page = ms.Entrusted(job, "kept", 0, 2, (ms.Reader(0, ALICE),))
    (report,) = only(ef.Report, bench.tell(ev.DelegateAnswered(BOB, page)))
    assert isinstance(report.verdict, Reject)
    told = bench.tell(ev.DelegateAnswered(CAROL, page))
    assert only(ef.SaveKeysGiven, told) == [ef.SaveKeysGiven(job, (ef.KeyGiven(0, ALICE),))]
    assert only(ef.HandSecret, told) == [ef.HandSecret(job, CAROL, salt, 1)], "there are more"
    assert only(ef.SaveKeysGiven, bench.tell(ev.DelegateAnswered(CAROL, page))) == []
    bench.tell(ev.DelegateAnswered(CAROL, ms.Entrusted(job, "kept", 1, 2, (ms.Reader(0, BOB),))))
    assert only(ef.HandSecret, bench.wait(60_000)) == []
    ended = bench.tell(ev.CancelRequested(job))
    assert ef.SaveDelegation(job, b"", listed=True) in ended


def test_a_delegate_that_had_keys_and_knows_of_none_has_lost_its_list() -> None:
    bench, job = publishing()
    bench.meet(CAROL)
    bench.tell(ev.DelegateAnswered(CAROL, ms.Entrusted(job, "kept", 0, 0, ())))
    bench.tell(ev.PeerDisconnected(CAROL))
    bench.meet(CAROL)
    bench.tell(ev.DelegateAnswered(CAROL, ms.Entrusted(job, "stranger", 0, 0, ())))
    ended = bench.tell(ev.CancelRequested(job))
    assert only(ef.SaveDelegation, ended) == []


def test_a_delegate_that_names_more_readers_than_there_can_be_is_refused() -> None:
    bench, job = publishing()
    bench.meet(CAROL)
    told = bench.tell(ev.DelegateAnswered(CAROL, ms.Entrusted(job, "kept", 0, 10**9, ())))
    (report,) = only(ef.Report, told)
    assert isinstance(report.verdict, Reject)


# ---- together --------------------------------------------------------------------------------


def away(seed: int) -> tuple[Cluster, JobId]:
    """A publisher left as soon as its delegate had the keys, and the others are done."""
    cluster = Cluster(seed=seed)
    cluster.trusted = (peer("paula"),)
    cluster.add("paula", slots=0)
    for name in ("alice", "bob", "carol", "dave"):
        cluster.add(name)
    job = cluster.publish("paula", (), delegate=peer("carol"), units=40, quorum=2)
    cluster.run(lambda: job in cluster["carol"].disk.delegations)
    cluster.wait(500)
    assert cluster["paula"].disk.delegations[job] == ef.SaveDelegation(job, b"", listed=False)
    cluster.kill("paula")
    cluster.wait(3_000)
    cluster.kill("carol")
    cluster.wait(5_000)
    cluster.start("carol")
    cluster.wait(240_000)
    return cluster, job


@pytest.mark.parametrize("seed", range(3))
def test_a_private_job_is_done_by_the_delegates_keys_while_its_publisher_is_away(seed: int) -> None:
    cluster, job = away(seed)
    node = cluster["alice"].node
    assert node is not None
    assert node.jobs[job].settlement.count("certified") == 40
    assert cluster["carol"].executed, "the delegate has keys for itself, too"
    theirs = set(cluster["carol"].disk.keys_given[job])
    cluster.start("paula")
    finish(cluster, job)
    check_ledger(cluster, job)
    assert cluster["paula"].disk.delegations[job].listed
    assert theirs <= cluster["paula"].disk.keys_given[job]
    assert {unit for unit, _ in cluster["paula"].disk.keys_given[job]} == set(range(40))
    assert job not in cluster["carol"].disk.delegations, "it forgets the secret with the job"


def test_a_job_does_not_wait_for_ever_for_a_delegate_that_is_gone() -> None:
    cluster, job = away(7)
    cluster.kill("carol")
    cluster.start("paula")
    cluster.wait(LIST_PATIENCE_MS - 1_000)
    assert job in cluster["paula"].node.jobs, "it may still come"  # type: ignore[union-attr]
    finish(cluster, job)
    assert not cluster["paula"].disk.delegations[job].listed
