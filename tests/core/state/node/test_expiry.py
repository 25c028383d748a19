"""Expiry ends the work on a job. Its results wait on disk until they are collected."""

import tracemalloc
from gc import collect

import pytest
from msgspec.structs import astuple

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import cid_from_sha256
from p2pfleet.core.model.job import Trust
from p2pfleet.core.state.node import collecting, job_registry
from p2pfleet.core.state.node.handlers.stored import expiry
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, execute, executed_units, frames, only, restarted
from tests.core.judge_bench import attend
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    GOOD,
    NETWORK,
    PAULA,
    WALL_MS,
    Poll,
    digest,
    manifest,
    received,
    record,
    seal,
    unseal,
)
from tests.support.core.custody import arrive
from tests.support.core.hosts import HOST, PACK, meet, member

DAY_MS = 86_400_000


def kept(**how):
    return unseal(seal(ms.KeptManifest(*astuple(manifest(lasts_ms=14 * DAY_MS, **how)))))


def later(bench, days):
    bench.now += round(days * DAY_MS)
    return bench.tell(ev.Tick())


def returns(bench, peer):
    """``peer`` connects, and its clock agrees."""
    roles = ("bootstrap",) if peer == HOST else ("volunteer",)
    hello = record(peer, roles=roles, issued_ms=bench.node.wall_ms(bench.now) - 30_000)
    return bench.tell(ev.PeerConnected(peer)) + bench.tell(ev.HelloReceived(peer, hello))


def votes(job, units, answer=GOOD):
    poll = Poll(job)
    return [f for n in range(units) for f in poll.closed({ALICE: {n: answer}, BOB: {n: answer}})]


def hosted(bench, job, units=3):
    bench.tell(ev.ManifestReceived(BOB, job))
    bench.tell(ev.InputsKnown(job.job, ((PACK, 500, (0,)),)))
    told = bench.tell(ev.JobOpened(job.job)) + bench.hear(*votes(job.job, units))
    arrive(bench, job.job, told + bench.wait(1_000))
    bench.wait(2_000)
    return job.job


def expired_host():
    bench = member(HOST)
    meet(bench, ALICE, BOB)
    job = hosted(bench, kept())
    return bench, job, later(bench, 21)


def deleted(told):
    return [one.job for one in only(ef.ForgetJob, told)]


def sent(kind, told, to=PAULA):
    sends = (one for one in only(ef.Send, told) if to in one.peers)
    return [one.message for one in sends if isinstance(one.message, kind)]


def load(bench, job):
    """Answer ``LoadFrames``, and return the effects before the last page and those of it."""
    (saved,) = (one for one in only(ef.SaveJob, bench.effects) if one.job == job)
    told = bench.tell(ev.JobRestored(unseal(saved.manifest), False, ef.KEPT, None, (), ()))
    first, *others = frames(bench).values()
    told += bench.tell(ev.FramesLoaded(job, (), (first,), last=False))
    told += bench.tell(ev.HaltReceived(PAULA, job))
    return told, bench.tell(ev.FramesLoaded(job, (), tuple(others), last=True))


def closure(job, by=PAULA):
    return received(by, seal(ms.Closure(NETWORK, job, by, True, WALL_MS)))


def test_a_host_keeps_the_results_on_disk_and_serves_them_when_the_publisher_returns():
    bench, job, told = expired_host()
    output = cid_from_sha256(GOOD)
    assert (only(ef.CloseJob, told), deleted(told)) == ([ef.CloseJob(job, ef.KEPT, None)], [])
    assert not bench.node.jobs
    returns(bench, CAROL)
    assert not bench.node.may_fetch(CAROL, output)
    assert only(ef.LoadFrames, returns(bench, PAULA)) == [ef.LoadFrames(job, kept=True)]
    before, after = load(bench, job)
    assert not sent(ms.FramesSummary, before), "an early answer would let the publisher close it"
    (summary,) = sent(ms.FramesSummary, after)
    assert {one.author for one in summary.positions} == {ALICE, BOB, HOST}
    assert [bool(bench.node.may_fetch(one, output)) for one in (PAULA, CAROL)] == [True, False]
    assert not only(ef.OpenJob, after + bench.wait(60_000))
    assert not sent(ms.Deliver, bench.tell(ev.JobsSummaryReceived(CAROL, (), ())), CAROL)
    bench.tell(ev.PeerDisconnected(PAULA))
    assert (deleted(bench.wait(10_000)), bench.node.jobs) == ([], {})
    returns(bench, PAULA)
    load(bench, job)
    assert deleted(bench.tell(closure(job))) == [job]
    assert (bench.node.kept_bytes, bench.node.registry.kept) == (0, {})


def test_a_job_with_an_explicit_expiry_is_deleted():
    bench = member(HOST)
    meet(bench, ALICE, BOB)
    job = hosted(bench, unseal(seal(manifest())))
    assert deleted(later(bench, 2)) == [job]


def test_results_are_deleted_180_days_after_publication_also_after_a_restart():
    bench, job, _ = expired_host()
    assert not deleted(later(bench, 158.9))
    assert deleted(later(bench, 0.2)) == [job]
    bench = restarted(expired_host()[0], roles=("bootstrap",))
    assert (list(bench.node.registry.kept), bench.node.jobs) == ([job], {})
    bench.tell(ev.ClockSet(bench.node.wall_offset + 200 * DAY_MS))
    assert not deleted(later(bench, 0.9)), "its clock may be wrong, and it has no peer to ask"
    assert deleted(later(bench, 0.2)) == [job]


def test_denying_a_publisher_deletes_its_kept_results():
    bench, job, _ = expired_host()
    assert not deleted(bench.tell(ev.ChoiceMade(Choice(deny=(BOB,)))) + bench.wait(60_000))
    assert deleted(bench.tell(ev.ChoiceMade(Choice(deny=(PAULA,)))) + bench.wait(60_000)) == [job]


def test_a_clock_that_is_set_a_year_ahead_and_back_deletes_nothing():
    bench, job, _ = expired_host()
    right, told = bench.node.wall_offset, []
    for offset in (right + 365 * DAY_MS, right):
        told += bench.tell(ev.ClockSet(offset)) + bench.wait(60_000)
    assert not deleted(told)
    assert only(ef.LoadFrames, returns(bench, PAULA)) == [ef.LoadFrames(job, kept=True)]


def test_a_volunteer_that_was_off_at_the_expiry_computes_nothing_more():
    bench, job = Bench(), kept()
    bench.meet(BOB)
    bench.tell(ev.ManifestReceived(BOB, job))
    bench.tell(ev.JobOpened(job.job))
    bench.wait(6_000)
    execute(bench, job, min(bench.volunteer().held))
    bench.wait(60_000)
    bench = restarted(bench)
    told = bench.tell(ev.ClockSet(bench.node.wall_offset + 21 * DAY_MS)) + returns(bench, BOB)
    told += bench.wait(1) + bench.tell(ev.JobOpened(job.job)) + bench.wait(60_000)
    assert (executed_units(told), list(bench.node.registry.kept)) == ([], [job.job])


def test_a_keeper_asks_its_peers_for_the_closure_and_takes_only_the_publishers():
    bench, job, _ = expired_host()
    (summary,) = sent(ms.JobsSummary, returns(bench, CAROL), CAROL)
    assert (summary.open, summary.closed) == ((job,), ())
    assert not deleted(bench.tell(closure(job, by=CAROL)))
    assert deleted(bench.tell(closure(job))) == [job]
    later(bench, 100)
    assert sent(ms.Deliver, bench.tell(ev.JobsSummaryReceived(CAROL, (job,), ())), CAROL)


@pytest.mark.parametrize("computes", [True, False])
def test_a_volunteer_keeps_a_job_only_for_a_last_copy(computes):
    bench, job = Bench(), kept()
    bench.meet(BOB)
    bench.tell(ev.ManifestReceived(BOB, job))
    bench.tell(ev.JobOpened(job.job))
    bench.wait(6_000)
    if computes:
        execute(bench, job, min(bench.volunteer().held))
        bench.wait(60_000)
    told = later(bench, 15) + bench.wait(60_000)
    assert (job.job in bench.node.registry.kept, not deleted(told)) == (computes, computes)
    assert not executed_units(told)


def test_a_job_stays_loaded_at_its_expiry_while_its_publisher_is_connected():
    bench = member(HOST)
    meet(bench, PAULA, ALICE, BOB)
    job = hosted(bench, kept())
    arrive(bench, job, bench.wait(15_000))
    told = later(bench, 15) + bench.wait(60_000)
    assert ef.CloseJob(job, ef.KEPT, None) in told
    assert bench.node.may_fetch(PAULA, cid_from_sha256(GOOD))
    assert not only(ef.LoadFrames, told) + only(ef.OpenJob, told)


def test_a_kept_job_goes_whole_only_when_its_outputs_are_evicted_and_room_is_short():
    bench, job, _ = expired_host()
    assert not deleted(bench.tell(ev.QuotaReached(digest("other"), ((job, 500),))))
    assert deleted(bench.tell(ev.QuotaReached(digest("other"), ((job, 0),)))) == [job]


def test_memory_does_not_grow_with_kept_rows_and_the_oldest_of_too_many_jobs_goes(monkeypatch):
    monkeypatch.setattr(job_registry, "ENDED_MAX", 1)
    monkeypatch.setattr(expiry, "KEPT_MAX", 6)
    bench, jobs, sizes = member(HOST), [], []
    meet(bench, ALICE, BOB)
    tracemalloc.start()
    for _ in range(7):
        job = kept(units=40, issued_ms=bench.node.wall_ms(bench.now) - 14 * DAY_MS + 6_000)
        jobs.append(hosted(bench, job, units=40))
        told = bench.wait(20_000)
        bench.effects.clear()
        collect()
        own = tracemalloc.take_snapshot().filter_traces(
            [tracemalloc.Filter(True, "*/core/state/*")]
        )
        sizes.append(sum(one.size for one in own.statistics("filename")))
    tracemalloc.stop()
    assert (deleted(told), sorted(bench.node.registry.kept)) == (jobs[:1], sorted(jobs[1:]))
    assert (sizes[-1] - sizes[2]) / 4 < 1_000


def published(bench, units=100):
    job = kept(units=units, trust=Trust(audit_ppm=100_000))
    bench.tell(received(PAULA, job.sealed))
    return job.job


@pytest.mark.parametrize(("answer", "counts"), [(GOOD, 7), (digest("a lie"), 0)])
def test_the_publisher_collects_and_audits_before_it_closes_an_expired_job(answer, counts):
    bench = member(PAULA)
    job = published(bench)
    later(bench, 21)
    bench.wait(60_000)
    assert bench.node.jobs[job].collection.obstacle == collecting.NO_HOST
    assert sent(ms.Halt, returns(bench, HOST), HOST)
    night = votes(job, 7, answer)
    told = attend(bench, bench.hear(*night, source=HOST))
    assert {one.sources for one in only(ef.Fetch, told)} == {(HOST,)}, "it has declared nothing"
    assert executed_units(told)
    last = {(one.author, one.frame.incarnation): one.frame.sequence + 1 for one in night}
    positions = tuple(ms.AuthorPosition(*key, count) for key, count in sorted(last.items()))
    bench.tell(ev.FramesSummaryReceived(HOST, job, positions, whole=False))
    ended = bench.node.ended[job]
    own = 0 if counts else len(set(executed_units(told)))
    assert (ended.state, ended.counts.get("settled", 0)) == ("expired", counts + own)
    assert ended.closure is not None


def test_without_a_host_an_expired_job_waits_for_each_of_its_volunteers():
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE, BOB)
    job = published(bench)
    attend(bench, bench.hear(*votes(job, 2)))
    for one in (ALICE, BOB):
        bench.tell(ev.PeerDisconnected(one))
    attend(bench, later(bench, 21) + bench.wait(600_000))
    state = bench.node.jobs[job].collection
    assert not state.is_deserted, "this machine may be the one that is offline"
    returns(bench, ALICE)
    bench.tell(ev.FramesSummaryReceived(ALICE, job, (), whole=False))
    bench.wait(collecting.DESERTED_MS - 5_000)
    assert (state.obstacle, state.is_deserted) == (collecting.NOT_ALL, False)
    bench.wait(10_000)
    assert (state.is_deserted, job in bench.node.jobs) == (True, True)
    assert only(ef.CloseJob, later(bench, 160)) == [ef.CloseJob(job, "expired", None)]
