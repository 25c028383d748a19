"""Short of memory, a node drops a job's votes from memory and keeps its results."""

import msgspec
import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import Millis, cid_from_sha256
from p2pfleet.core.state.node import job_registry
from p2pfleet.core.state.node.handlers import frames
from p2pfleet.core.state.node.handlers.jobs import free_votes
from p2pfleet.core.state.node.handlers.stored import reload
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.replication import archive
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.views.idle import idle_reason
from tests.core.bench import execute, executed_units, only, restarted, reveals
from tests.core.samples import ALICE, BOB, CAROL, GOOD, PAULA, WALL_MS, Poll, digest, unseal
from tests.support.core.crowd import HOUR_MS, announce, close, full
from tests.support.core.custody import arrive, kept, wanted
from tests.support.core.hosts import HOST, OTHER, PACK, hosting, meet, member, opened

UNITS = 400
OUTPUTS = [digest(f"output {unit}") for unit in range(UNITS)]


@pytest.fixture(autouse=True)
def _little_memory(monkeypatch):
    monkeypatch.setattr(frames, "STEP_BYTES", 5_000)
    monkeypatch.setattr(frames, "HOST_ROOM_BYTES", 100_000)
    monkeypatch.setattr(frames, "ROOM_BYTES", 100_000)
    monkeypatch.setattr(archive, "RECENT_MAX", 16)


def compute(bench, job, poll, units):
    for unit in units:
        told = bench.hear(*poll.closed({who: {unit: OUTPUTS[unit]} for who in (ALICE, BOB)}))
        arrive(bench, job, told + bench.wait(300))
    for _ in range(3):
        arrive(bench, job, bench.wait(1_000))


def archived():
    bench, job, poll = hosting()
    free_votes(bench.node, bench.node.jobs[job], bench.now)
    return bench, job, poll


def may_fetch(bench, output, *peers):
    return [bool(bench.node.may_fetch(one, cid_from_sha256(output))) for one in peers]


def offered(bench, job):
    """Count the frames that the returning publisher gets."""
    have = {}
    while True:
        bench.wait(600)
        positions = tuple(ms.AuthorPosition(*key, end) for key, end in have.items())
        sent = only(ef.SendFrames, bench.tell(ev.FramesSummaryReceived(PAULA, job, positions)))
        if not sent:
            return sum(have.values())
        have |= {(one.author, one.incarnation): one.end for one in sent}


def test_a_host_keeps_every_frame_and_output_in_little_memory_also_after_a_restart():
    bench, job, poll = hosting(units=UNITS)
    bench.tell(ev.PeerDisconnected(PAULA))
    compute(bench, job, poll, range(100))
    size = len(msgspec.msgpack.encode(bench.node))
    compute(bench, job, poll, range(100, 300))
    state = msgspec.msgpack.encode(bench.node)
    assert len(state) - size < 200 * 40
    assert (
        msgspec.msgpack.decode(state, type=Node).jobs[job].archive == bench.node.jobs[job].archive
    )
    assert "only on disk" in idle_reason(bench.node)

    again = restarted(bench, roles=("bootstrap",))
    assert not again.settlement().units
    meet(again, ALICE, BOB)
    opened(again, units=UNITS)
    arrive(again, job, again.effects)
    assert again.node.kept_bytes == bench.node.kept_bytes
    compute(again, job, poll, range(300, UNITS))
    effects = bench.effects + again.effects
    assert sorted(one for one in kept(effects) if one in OUTPUTS) == sorted(OUTPUTS)
    meet(again, PAULA)
    assert offered(again, job) == len(only(ef.SaveFrame, effects)) > 4 * UNITS
    assert all(may_fetch(again, one, PAULA, CAROL) == [True, False] for one in OUTPUTS)
    assert may_fetch(again, PACK, PAULA, CAROL) == [True, False]


def test_a_finished_job_is_archived_before_a_larger_one():
    bench, job, poll = hosting(units=8)
    compute(bench, job, poll, range(8))
    other = opened(bench, units=UNITS).job
    compute(bench, other, Poll(other), range(14))
    assert [one.archive is not None for one in bench.node.jobs.values()] == [True, False]


def test_votes_that_are_under_way_are_not_lost():
    bench, job, poll = hosting()
    first, second = poll[ALICE].commits({0: GOOD}), poll[BOB].commits({1: OTHER})
    bench.hear(first, poll[BOB].reveals(second))
    free_votes(bench.node, bench.node.jobs[job], bench.now)
    assert set(wanted(bench.hear(poll[ALICE].reveals(first), second))) == {GOOD, OTHER}
    assert may_fetch(bench, GOOD, ALICE, BOB) == [True, False]


def test_only_a_revealed_commitment_entitles_to_the_other_output_of_a_unit():
    bench, job, poll = archived()
    meet(bench, CAROL)
    arrive(bench, job, bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {1: OTHER}})))
    commit, unsent = poll[BOB].commits({0: OTHER}), poll[CAROL].commits({0: OTHER})
    bench.hear(commit, poll[CAROL].reveals(unsent))
    assert may_fetch(bench, GOOD, BOB, CAROL) == [False, False]
    bench.hear(poll[BOB].reveals(commit))
    assert may_fetch(bench, GOOD, BOB, CAROL) == [True, False]


def test_an_output_is_fetched_when_its_voter_returns_and_none_of_a_banned_one():
    bench, job, poll = archived()
    bench.tell(ev.BannedReceived(PAULA, job, (BOB,)))
    (fetch,) = only(ef.Fetch, bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {1: OTHER}})))
    bench.tell(ev.PeerDisconnected(ALICE))
    assert wanted(bench.tell(ev.BlobFailed(job, fetch.ref, "gone")) + bench.wait(60_000)) == []
    assert wanted(meet(bench, ALICE) + bench.wait(2_000)) == [GOOD]


def test_outputs_that_never_arrive_stop_a_host_at_its_limit_and_delete_nothing():
    bench, job, poll = hosting(units=UNITS)
    for unit, output in enumerate(OUTPUTS):
        bench.hear(*poll.closed({ALICE: {unit: output}}))
    assert 100_000 < frames.room_taken(bench.node.jobs[job]) < 110_000
    assert "memory is full" in idle_reason(bench.node)
    arrive(bench, job, bench.effects)
    arrive(bench, job, bench.wait(11_000))
    assert not bench.node.rationed


def test_a_host_deletes_no_job_for_a_full_disk_a_full_table_or_a_ban(monkeypatch):
    bench, lasting = member(HOST, publishers=(PAULA, CAROL)), WALL_MS + 336 * HOUR_MS
    meet(bench, CAROL, BOB)
    bench.tell(ev.JobOpened(job := announce(bench, PAULA, "old", expires_ms=lasting)))
    bench.now = Millis(bench.now + 48 * HOUR_MS)
    bench.tell(ev.Tick())
    live = announce(bench, CAROL, "live", expires_ms=lasting)
    for _ in range(2):
        full(bench, live, {job: 0.9})
        bench.wait(70_000)
    monkeypatch.setattr(job_registry, "JOBS_MAX", 2)
    announce(bench, CAROL, "third", expires_ms=lasting)
    bench.tell(ev.PeerRefused(PAULA, 600_000))
    assert (list(bench.node.jobs), only(ef.ShutJob, bench.effects)) == ([job, live], [])


def test_a_volunteer_leaves_a_job_that_is_too_large_and_still_delivers_its_results():
    bench = member(CAROL, slots=1)
    meet(bench, ALICE, BOB)
    job = opened(bench, units=UNITS)
    bench.wait(6_000)
    execute(bench, job, min(bench.volunteer().held))
    compute(bench, job.job, Poll(job.job), range(40))
    assert [output for _, _, output in reveals(bench.effects)] == [GOOD]
    assert [one.keep for one in only(ef.ShutJob, bench.effects)] == [True]
    saved = len(only(ef.SaveFrame, bench.effects))
    for node in bench, restarted(bench):
        told = [type(one.message) for one in only(ef.Send, meet(node, PAULA))]
        assert ms.FramesSummary in told
        assert "its results are kept" in idle_reason(node.node)
        assert (offered(node, job.job), node.settlement().units) == (saved, {})
        assert may_fetch(node, GOOD, PAULA, HOST, digest("a stranger")) == [True, True, False]


def test_a_volunteer_takes_the_parts_of_a_task_in_order_but_other_jobs_at_once():
    bench = member(CAROL, slots=1)
    meet(bench, BOB)
    names = [*(f"task (part {number})" for number in (1, 2, 3, 4, 1)), *["job"] * 3]
    jobs = [announce(bench, PAULA, one, issued_ms=WALL_MS + at) for at, one in enumerate(names)]
    for job in jobs:
        bench.tell(ev.JobOpened(job))
    bench.wait(10_000)
    assert list(bench.node.quotas.waiting) == jobs[2:4]
    close(bench, jobs[0])
    bench.wait(5_000)
    assert list(bench.node.quotas.waiting) == jobs[3:4]


def test_a_volunteer_archives_a_finished_job_to_go_on_with_the_next():
    bench = member(CAROL, slots=1)
    meet(bench, ALICE, BOB)
    first = opened(bench, units=8)
    bench.wait(6_000)
    execute(bench, first, unit := min(bench.volunteer().held), answer=OUTPUTS[unit])
    compute(bench, first.job, Poll(first.job), range(8))
    second = opened(bench, units=UNITS).job
    compute(bench, second, Poll(second), range(14))
    assert [one.joined for one in bench.node.jobs.values()] == [False, True]
    assert not bench.node.rationed


def crowded_out(units=40):
    """A volunteer that has answered a unit, and then archived the job because of another one."""
    bench = member(CAROL, slots=1)
    meet(bench, PAULA, ALICE, BOB)
    job = opened(bench, units=units)
    bench.wait(6_000)
    execute(bench, job, unit := min(bench.volunteer().held), answer=OUTPUTS[unit])
    compute(bench, job.job, Poll(job.job), range(min(units, 14)))
    other = opened(bench, units=UNITS).job
    compute(bench, other, Poll(other), range(13))
    assert [one.archive is not None for one in bench.node.jobs.values()] == [True, False]
    return bench, job, other


def load(bench, job, keeps=lambda frame: True):
    """Answer ``LoadFrames`` with a page for each frame."""
    saved = [unseal(one.frame) for one in only(ef.SaveFrame, bench.effects) if one.job == job]
    seeds = tuple(one.seed for one in only(ef.SaveSeed, bench.effects) if one.job == job)
    told = bench.tell(ev.FramesLoaded(job, seeds, (), last=False))
    for one in filter(keeps, saved):
        told += bench.tell(ev.FramesLoaded(job, (), (one,), last=False))
    assert bench.node.jobs[job].archive is not None, "it guards the outputs until the last page"
    return told + bench.tell(ev.FramesLoaded(job, (), (), last=True))


def test_a_volunteer_returns_to_an_archived_job_once_there_is_memory():
    bench, job, other = crowded_out()
    ((answered, _, output),) = reveals(bench.effects)
    assert only(ef.LoadFrames, bench.wait(30_000)) == []
    close(bench, other)
    assert only(ef.LoadFrames, bench.wait(30_000)) == [ef.LoadFrames(job.job)]
    assert [one.job for one in only(ef.OpenJob, load(bench, job.job))] == [job.job]
    assert {bench.state(unit) for unit in range(14)} == {"certified"}
    assert may_fetch(bench, output, PAULA, digest("a stranger")) == [True, False]

    told = bench.tell(ev.JobOpened(job.job)) + bench.wait(20_000)
    unit = executed_units(told)[0]
    assert unit not in (answered, *range(14))
    execute(bench, job, unit)
    bench.wait(10_000)
    assert [one[0] for one in reveals(bench.effects)] == [answered, unit]
    signed = [one.body for one in only(ef.Sign, bench.effects) if type(one.body) is ms.Frame]
    assert len({(one.job, one.incarnation, one.sequence) for one in signed}) == len(signed)


def test_it_returns_to_a_finished_job_only_if_the_publisher_wants_more():
    bench, job, other = crowded_out(units=8)
    close(bench, other)
    assert only(ef.LoadFrames, bench.wait(30_000)) == []
    bench.tell(ev.WantedReceived(PAULA, job.job, (3,)))
    assert only(ef.LoadFrames, bench.wait(10_000)) == [ef.LoadFrames(job.job)]


def test_it_stays_away_while_it_cannot_read_its_own_frames():
    bench, job, other = crowded_out()
    close(bench, other)
    bench.wait(10_000)
    assert only(ef.OpenJob, load(bench, job.job, lambda frame: frame.author != CAROL)) == []
    assert only(ef.LoadFrames, bench.wait(reload.PATIENCE_MS - 1)) == []
    assert only(ef.LoadFrames, bench.wait(10_001)) == [ef.LoadFrames(job.job)]


def test_it_stops_loading_when_memory_is_short_again():
    bench, job, other = crowded_out()
    close(bench, other)
    assert only(ef.LoadFrames, bench.wait(10_000))
    third = opened(bench, units=UNITS - 1).job
    compute(bench, third, Poll(third), range(13))
    assert only(ef.OpenJob, load(bench, job.job)) == []
    assert bench.node.reloading is None
