"""Floods of jobs: unlisted publishers in a project, and the table of jobs in an open network."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.job import Confidence
from p2pfleet.core.state.job.visitors import FIRST_PATIENCE_MS
from p2pfleet.core.state.node import job_registry, repair
from p2pfleet.core.state.node.eviction import TURN_MS
from p2pfleet.core.state.node.handlers import jobs, visitors
from p2pfleet.core.state.node.job_registry import RETURN_MS
from p2pfleet.core.state.node.open_queue import AT_ONCE
from p2pfleet.core.state.node.survey import job_survey
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.views.idle import idle_reason
from tests.core.bench import Bench, entries, only, restarted, working
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    CONSENT,
    DAVE,
    MALLORY,
    NETWORK,
    PAULA,
    WALL_MS,
    description,
    manifest,
    received,
    seal,
    snapshot,
)
from tests.support.core.crowd import assert_numbers_unique, close, keys, work
from tests.support.core.gateway import ROOMY, TABS, serving
from tests.support.core.project import DESCRIBED, OWNED, meet

PLACES = 16


@pytest.fixture(autouse=True)
def small_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (job_registry, repair):
        monkeypatch.setattr(module, "JOBS_MAX", PLACES)
    monkeypatch.setattr(job_registry, "ENDED_MAX", 8)
    monkeypatch.setattr(repair, "BEYOND_ROOM", 2)


def deliver(bench: Bench, source: PeerId, publisher: PeerId, name: str = "job") -> JobId:
    sealed = seal(manifest(publisher=publisher, name=name))
    bench.tell(received(source, sealed))
    return ms.job_id(sealed)


def flood(bench: Bench, source: PeerId, count: int, name: str = "flood") -> list[JobId]:
    return [deliver(bench, source, key) for key in keys(count, name)]


def fail_openings(bench: Bench) -> None:
    while opening := [j for j in bench.node.jobs.values() if j.volunteer and j.volunteer.opening]:
        bench.tell(ev.JobUnavailable(opening[0].id, "nobody has it", final=False))


def stored(bench: Bench) -> set[JobId]:
    """Return the jobs that the store holds after the bench's writes."""
    found: set[JobId] = set()
    for effect in bench.effects:
        if isinstance(effect, ef.SaveJob):
            found.add(effect.job)
        elif isinstance(effect, ef.DeleteJob):
            found.discard(effect.job)
    return found


def summaries(effects: list[Any]) -> list[PeerId]:
    sends = [one for one in only(ef.Send, effects) if isinstance(one.message, ms.JobsSummary)]
    return sorted(peer for one in sends for peer in one.peers)


def offered(bench: Bench, peer: PeerId, theirs: int = 0) -> list[JobId]:
    """Return the manifests that the node sends to a peer with so many other jobs."""
    bench.wait(repair.ANSWER_EVERY_MS)
    others = tuple(JobId(key) for key in keys(theirs, "job id"))
    told = bench.tell(ev.JobsSummaryReceived(peer, others, ()))
    return [ms.job_id(one.message.sealed) for one in only(ef.Send, told)]


# ---- in a project ----------------------------------------------------------------------------


def test_an_unlisted_job_gets_no_place_no_write_no_forwarding_and_its_sender_no_verdict() -> None:
    bench, honest = working(consent=DESCRIBED)
    bench.wait(100)
    bench.effects.clear()
    for job, key in zip(flood(bench, BOB, 40), keys(40, "flood"), strict=True):
        bench.tell(received(BOB, seal(ms.Closure(NETWORK, job, key, False, WALL_MS))))
    assert bench.effects == []
    assert (list(bench.node.jobs), bench.node.registry.tombstones) == ([honest.job], {})
    assert offered(bench, BOB) == [honest.job]


@pytest.mark.parametrize("how", [{"trusted": (DAVE,)}, {"choice": Choice(allow=(DAVE,))}])
def test_named_publishers_and_the_node_itself_count_although_they_are_not_listed(how: Any) -> None:
    bench = Bench(consent=msgspec.structs.replace(DESCRIBED, **how))
    meet(bench, BOB)
    kept = [deliver(bench, BOB, DAVE), bench.publish()]
    bench.wait(20_000)
    assert list(bench.node.jobs) == list(restarted(bench).node.jobs) == kept


@pytest.mark.parametrize(
    "change",
    [received(BOB, description(DAVE, sequence=6).sealed), ev.ChoiceMade(Choice(allow=(DAVE,)))],
)
def test_a_node_asks_for_the_jobs_of_a_publisher_that_is_newly_listed_or_allowed(
    change: ev.Event,
) -> None:
    bench = Bench(consent=DESCRIBED)
    meet(bench, BOB, CAROL)
    assert deliver(bench, BOB, DAVE) not in bench.node.jobs
    assert idle_reason(bench.node) == "the project's publishers have no job for this node"
    assert summaries(bench.tell(change)) == sorted([BOB, CAROL])
    assert deliver(bench, BOB, DAVE) in bench.node.jobs


def test_a_dropped_publisher_loses_places_and_disk_and_gets_them_back_when_listed() -> None:
    bench, job = working(consent=DESCRIBED)
    close(bench, deliver(bench, BOB, PAULA, "ended"))
    bench.wait(100)
    held = tuple(sorted(bench.volunteer().held))
    told = bench.tell(received(BOB, description(BOB, sequence=6).sealed))
    assert ms.Release(held) in entries(told)
    assert ef.ShutJob(job.job, keep=False) in bench.wait(0)
    assert (bench.node.jobs, bench.node.ended, stored(bench)) == ({}, {}, set())
    bench.tell(received(BOB, description(PAULA, sequence=7).sealed))
    bench.tell(ev.ManifestReceived(BOB, job))
    bench.node.slots += 1  # so that its first frame differs from the earlier one
    work(bench, job.job)
    assert bench.volunteer().held
    assert_numbers_unique(bench)


def test_a_start_deletes_the_unlisted_jobs_of_an_older_store() -> None:
    old = Bench(consent=OWNED)
    old.meet(BOB)
    honest, junk = deliver(old, BOB, PAULA), flood(old, BOB, 6)
    for job in junk[:3]:
        close(old, job)
    old.node.consent = DESCRIBED
    bench = restarted(old)
    assert (list(bench.node.jobs), bench.node.registry.tombstones) == ([honest], {})
    bench.effects[:0] = old.effects
    assert stored(bench) == {honest}
    assert list(restarted(bench).node.jobs) == [honest]


def test_a_publisher_that_is_not_listed_is_told_why_nobody_takes_its_job() -> None:
    for me, cause in ((PAULA, "unavailable"), (DAVE, "unlisted")):
        bench = Bench(me, slots=0, consent=DESCRIBED)
        meet(bench, BOB)
        job = bench.node.jobs[bench.publish()]
        bench.tell(ev.OfferReceived(BOB, ms.Offer(CONSENT.most, (), False)))
        found = job_survey(bench.node, job, bench.now)
        assert found is not None
        assert [group.cause for group in found.groups] == [cause]


# ---- in an open network ----------------------------------------------------------------------


def volunteer() -> Bench:
    bench = Bench()
    bench.meet(BOB, CAROL, MALLORY)
    return bench


@pytest.mark.parametrize("ending", ["stay", "cancelled", "expired"])
def test_a_flood_displaces_no_running_job_and_leaves_a_bounded_store(ending: str) -> None:
    bench = volunteer()
    running = [work(bench, deliver(bench, MALLORY, PAULA, name)) for name in "abcdef"]
    for wave in range(10):
        for key in keys(20, f"wave {wave}"):
            sealed = seal(manifest(publisher=key, lasts_ms=1 if ending == "expired" else 10**8))
            bench.tell(received((BOB, CAROL, MALLORY)[wave % 3], sealed))
            if ending == "cancelled":
                close(bench, ms.job_id(sealed))
        bench.wait(100)
    assert list(bench.node.jobs)[:6] == running
    assert len(bench.node.jobs) == (PLACES if ending == "stay" else 6)
    assert len(bench.node.ended) == (0 if ending == "stay" else 8)
    assert stored(bench) == {*bench.node.jobs, *bench.node.ended}
    again = restarted(bench)
    assert {*again.node.jobs, *again.node.registry.tombstones} == stored(bench)


def test_a_start_deletes_the_ended_jobs_of_an_older_store_and_retries_evicted_ones() -> None:
    old = volunteer()
    evicted = deliver(old, BOB, PAULA)
    old.tell(ev.JobUnavailable(evicted, "as an older release stored an eviction", final=True))
    ended = [deliver(old, MALLORY, key) for key in keys(PLACES - 1)]
    for job in ended:
        close(old, job)
    bench = restarted(old, lost=(ef.DeleteJob,))
    assert [one.job for one in only(ef.DeleteJob, bench.effects)] == [evicted, *ended[:-8]]
    assert deliver(bench, BOB, PAULA) in bench.node.jobs


def test_a_receipt_for_no_work_does_not_keep_a_job_in_the_store() -> None:
    bench = volunteer()
    idle, worked = deliver(bench, BOB, PAULA), work(bench, deliver(bench, BOB, PAULA, "worked"))

    def saved(bench: Bench, number: int) -> list[JobId]:
        bodies = (
            ms.Receipt(NETWORK, job, PAULA, ALICE, number, 1, 1, 1, WALL_MS)
            for job in (idle, worked)
        )
        told = [effect for body in bodies for effect in bench.tell(received(PAULA, seal(body)))]
        return [one.job for one in only(ef.SaveReceipt, told)]

    assert saved(bench, 1) == [worked]
    close(bench, idle)
    close(bench, worked)
    assert saved(bench, 2) == [worked]
    assert worked in saved(restarted(bench), 3)


def test_jobs_that_are_not_open_store_no_snapshots_and_few_statements(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(visitors, "STATEMENTS_MAX", 3)
    bench, told = volunteer(), []
    for name in "ab":
        sealed = seal(manifest(name=name, stop=Confidence(1_000, 100_000, 8)))
        bench.tell(received(BOB, sealed))
        for key in keys(2, name):
            told += bench.tell(received(BOB, seal(ms.Visitor(NETWORK, sealed.hash, key, BOB))))
    assert len(only(ef.SaveVisitor, told)) == 3
    opened = work(bench, ms.job_id(sealed))
    told = bench.tell(ev.SnapshotReceived(BOB, snapshot({BOB: 1})))
    assert [one.job for one in only(ef.SaveSnapshot, told)] == [opened]


def test_a_flood_through_one_peer_neither_keeps_out_nor_displaces_jobs_from_another() -> None:
    bench = volunteer()
    flood(bench, MALLORY, 2 * PLACES)
    honest = [deliver(bench, BOB, PAULA, name) for name in "abcdef"]
    flood(bench, MALLORY, 2 * PLACES, "more")
    assert list(bench.node.jobs)[-6:] == honest


def test_peers_that_left_have_one_share_together() -> None:
    bench = volunteer()
    for number, source in enumerate(keys(PLACES, "connection")):
        bench.meet(source)
        flood(bench, source, 1, str(number))
        bench.tell(ev.PeerDisconnected(source))
    assert deliver(bench, BOB, PAULA) in bench.node.jobs


def test_a_job_of_a_named_publisher_always_gets_a_place_and_keeps_it() -> None:
    bench = Bench(consent=msgspec.structs.replace(CONSENT, trusted=(PAULA,)))
    bench.meet(BOB, MALLORY)
    flood(bench, BOB, PLACES)
    named = [deliver(bench, BOB, PAULA, str(number)) for number in range(PLACES - 1)]
    flood(bench, MALLORY, PLACES, "more")
    assert set(named) <= set(bench.node.jobs)


def test_jobs_that_cannot_be_opened_give_way_after_their_turn_but_a_download_does_not() -> None:
    bench = volunteer()
    junk = flood(bench, BOB, PLACES)
    fail_openings(bench)
    assert deliver(bench, BOB, PAULA) not in bench.node.jobs
    bench.wait(TURN_MS)
    downloading = [job for job in junk if bench.node.jobs[job].volunteer.opening]  # type: ignore[union-attr]
    assert deliver(bench, BOB, PAULA) in bench.node.jobs
    flood(bench, BOB, 2 * PLACES, "more")
    assert [job for job in junk if job in bench.node.jobs] == downloading
    assert len(downloading) == AT_ONCE


def test_distant_publishers_share_a_few_downloads_and_their_senders_take_turns() -> None:
    bench = volunteer()
    junk = flood(bench, MALLORY, 10)
    near, far = deliver(bench, BOB, BOB), deliver(bench, BOB, PAULA)
    assert [one.job for one in only(ef.OpenJob, bench.effects)] == [*junk[:AT_ONCE], near]
    fail_openings(bench)
    opened = [one.job for one in only(ef.OpenJob, bench.effects) if one.job != near]
    assert opened == [*junk[: AT_ONCE + 1], far, *junk[AT_ONCE + 1 :]]


def test_a_table_full_of_work_takes_a_new_job_and_keeps_the_older_half() -> None:
    bench = volunteer()
    worked = [work(bench, deliver(bench, MALLORY, PAULA, str(n))) for n in range(PLACES // 2)]
    for key in keys(PLACES // 2):
        work(bench, deliver(bench, MALLORY, key))
    for key in keys(PLACES, "later"):
        job = deliver(bench, BOB, key)
        if job in bench.node.jobs:
            work(bench, job)
    assert list(bench.node.jobs)[: PLACES // 2] == worked
    assert deliver(bench, CAROL, CAROL) in bench.node.jobs
    flood(bench, DAVE, PLACES, "without blobs")
    assert sum(map(job_registry.worked_for, bench.node.jobs.values())) == PLACES - PLACES // 8


def test_a_dropped_job_returns_when_there_is_room_and_ever_more_slowly() -> None:
    bench = volunteer()
    *_, last = keys(PLACES)
    *_, job = (work(bench, deliver(bench, MALLORY, key)) for key in keys(PLACES))
    incarnations = {bench.node.incarnation}
    for number, wait_ms in enumerate((0, RETURN_MS, 2 * RETURN_MS)):
        bench.node.jobs[job].volunteer.slots += 1  # type: ignore[union-attr]
        other = deliver(bench, BOB, PAULA, str(number))
        assert job not in bench.node.jobs
        close(bench, other)
        if wait_ms:
            bench.wait(wait_ms - 1_000)
            assert deliver(bench, MALLORY, last) not in bench.node.jobs
            bench.wait(1_000)
        work(bench, deliver(bench, MALLORY, last))
        assert job in bench.node.jobs
        incarnations.add(bench.node.incarnation)
    assert len(incarnations) == 4
    assert_numbers_unique(bench)
    assert job in restarted(bench).node.jobs


def test_a_full_peer_is_offered_running_jobs_first_and_few_others_in_rotation() -> None:
    bench = volunteer()
    junk = flood(bench, MALLORY, PLACES - 2)
    running = work(bench, deliver(bench, MALLORY, PAULA))
    answers = [offered(bench, BOB, theirs=PLACES) for _ in range(7)]
    assert {(answer[0], len(answer)) for answer in answers} == {(running, 3)}
    assert {job for answer in answers for job in answer[1:]} == set(junk)
    assert offered(bench, CAROL) == [running, *sorted(junk)]


def test_a_gateways_visitors_go_on_in_other_jobs_and_in_one_that_returns() -> None:
    bench, first = serving(tabs=1, units=2)
    sealed = bench.node.jobs[first].sealed

    def admit(job: JobId) -> None:
        bench.tell(ev.JobOpened(job))
        bench.wait(200)
        bench.tell(ev.TabsAdmitted(job, ""))
        bench.wait(2_000)

    def visitors_frames() -> list[ms.Frame]:
        bodies = [one.body for one in only(ef.Sign, bench.effects)]
        return [one for one in bodies if isinstance(one, ms.Frame) and one.author != ALICE]

    bench.tell(ev.VisitorReady(TABS[1], **ROOMY | {"address": "/ip4/11.0.0.1/tcp/1"}))
    bench.wait(2_000)
    bench.tell(ev.VisitorReady(TABS[2], **ROOMY | {"address": "/ip4/11.0.1.1/tcp/1"}))
    second = deliver(bench, PAULA, PAULA, "second")
    admit(second)
    assert {one.job for one in visitors_frames()} == {first, second}
    bench.effects += jobs.drop(bench.node, bench.node.jobs[first])
    bench.tell(ev.ManifestReceived(PAULA, sealed))
    admit(first)
    bench.wait(FIRST_PATIENCE_MS)
    numbers: dict[tuple[JobId, PeerId, int], list[int]] = {}
    for one in visitors_frames():
        numbers.setdefault((one.job, one.author, one.incarnation), []).append(one.sequence)
    assert (second, TABS[2], bench.node.incarnation) in numbers
    assert all(found == list(range(len(found))) for found in numbers.values())
