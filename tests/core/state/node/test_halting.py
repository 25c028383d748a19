"""A job that ends early is halted first, and closed only when no finished unit would be lost."""

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.job import Trust
from p2pfleet.core.state.node import collecting
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, commits, entries, execute, executed_units, only, working
from tests.core.judge_bench import attend
from tests.core.samples import ALICE, BOB, CAROL, GOOD, OUTPUT_BYTES, PAULA, Poll, digest
from tests.support.core.hosts import HOST, described, hosting, meet, member, opened

TENTH = Trust(audit_ppm=100_000)


def halts(told):
    sent = (one for one in only(ef.Send, told) if isinstance(one.message, ms.Halt))
    return {peer for one in sent for peer in one.peers}


def summary(bench, sender, job, frames=()):
    """``sender`` lists these frames."""
    last = {(one.author, one.frame.incarnation): one.frame.sequence + 1 for one in frames}
    positions = tuple(ms.AuthorPosition(*key, count) for key, count in sorted(last.items()))
    return bench.tell(ev.FramesSummaryReceived(sender, job, positions, whole=False))


def night(job, units):
    """The frames of two volunteers that have finished the first ``units``."""
    poll = Poll(job)
    return [f for n in range(units) for f in poll.closed({ALICE: {n: GOOD}, BOB: {n: GOOD}})]


def halted_with_host(**how):
    bench = member(PAULA)
    job = bench.publish(units=100, trust=TENTH, **how)
    return bench, job, bench.tell(ev.HaltRequested(job))


def keeps(job):
    return Poll(job)[HOST].says(ms.Keep((GOOD,)))


def test_a_volunteer_stops_at_once_and_still_commits_to_what_it_has_finished():
    bench, job = working(units=100, slots=2)
    bench.wait(6_000)
    first, *others = executed_units(bench.effects)
    execute(bench, job, first)
    told = bench.tell(ev.HaltReceived(PAULA, job.job))
    assert {unit for one in only(ef.Withdraw, told) for unit in one.units} >= set(others) != set()
    assert [type(one.message) for one in only(ef.Send, told) if PAULA in one.peers][-1] is (
        ms.FramesSummary
    )
    later = bench.wait(120_000)
    assert (executed_units(later), only(ms.Claim, entries(later)[1:])) == ([], [])
    assert (first, 0) in commits(bench.effects)
    assert (job.job in bench.node.jobs, only(ef.ShutJob, bench.effects)) == (True, [])


def test_only_the_publisher_and_a_present_host_can_halt_a_job():
    bench = member(CAROL, slots=1)
    meet(bench, PAULA, BOB, HOST)
    job = bench.node.jobs[opened(bench).job]
    bench.tell(ev.HaltReceived(BOB, job.id))
    assert not job.halted
    bench.tell(ev.HaltReceived(HOST, job.id))
    assert job.halted
    bench.tell(ev.DescriptionReceived(PAULA, described(sequence=2)))
    assert not job.halted, "its sender is no longer a host"


def test_a_publisher_that_does_not_repeat_its_halt_gets_its_volunteers_back():
    bench, job = working(units=100)
    bench.tell(ev.HaltReceived(PAULA, job.job))
    bench.tell(ev.PeerDisconnected(PAULA))
    assert not executed_units(bench.wait(60_000))
    assert executed_units(meet(bench, PAULA) + bench.wait(60_000))


def test_a_host_passes_the_halt_on_also_to_volunteers_that_come_later():
    bench, job, _ = hosting()
    assert not halts(bench.tell(ev.HaltReceived(ALICE, job))), "a volunteer cannot halt it"
    assert halts(bench.tell(ev.HaltReceived(PAULA, job))) == {ALICE, BOB}
    assert halts(meet(bench, CAROL)) == {CAROL}
    assert halts(summary(bench, CAROL, job)) == {CAROL}
    assert not halts(summary(bench, PAULA, job))


def test_the_job_is_closed_only_when_all_that_the_host_lists_is_settled():
    bench, job, _ = halted_with_host()
    frames = [*night(job, 7), keeps(job)]
    assert HOST in halts(meet(bench, HOST))
    summary(bench, HOST, job, frames)
    bench.wait(collecting.PATIENCE_MS // 2)
    assert job in bench.node.jobs
    told = bench.hear(*frames, source=HOST)
    summary(bench, HOST, job, frames)
    assert job in bench.node.jobs, "the outputs are not here yet"
    attend(bench, told)
    summary(bench, HOST, job, frames)
    ended = bench.node.ended[job]
    assert (ended.state, ended.counts) == ("cancelled", {"settled": 7})
    assert 1 <= len(executed_units(bench.effects)) < 7, "a short last block is audited too"


def test_a_summary_from_before_the_last_vote_confirms_nothing():
    bench, job, _ = halted_with_host()
    meet(bench, HOST)
    frames = [*night(job, 2), keeps(job)]
    told = bench.hear(frames[-1], *frames[:4], source=HOST)
    summary(bench, HOST, job, frames[:4])
    attend(bench, told + bench.hear(*frames[4:8], source=HOST))
    assert job in bench.node.jobs
    assert halts(bench.wait(collecting.ASK_MS)) == {HOST}


def test_a_job_stays_open_while_its_host_is_away():
    bench, job, _ = halted_with_host()
    state = bench.node.jobs[job].collection
    bench.wait(collecting.CONNECT_MS - 1_000)
    assert not state.obstacle
    bench.wait(3_600_000)
    assert state.obstacle == collecting.NO_HOST
    assert collecting.uncollected(bench.node, bench.node.jobs[job]).at_stake == 100
    meet(bench, HOST)
    summary(bench, HOST, job)
    assert bench.node.ended[job].state == "cancelled"


@pytest.mark.parametrize("answers_once", [False, True])
def test_a_job_stays_open_while_its_host_hangs(answers_once):
    bench, job, _ = halted_with_host()
    meet(bench, HOST)
    if answers_once:
        summary(bench, HOST, job, night(job, 7))
    bench.wait(2 * collecting.QUIET_MS)
    assert bench.node.jobs[job].collection.obstacle == collecting.NO_ANSWER
    assert collecting.uncollected(bench.node, bench.node.jobs[job]).at_stake == 100
    summary(bench, HOST, job)
    assert bench.node.ended[job].state == "cancelled"


def test_a_host_says_that_it_has_nothing_of_an_unknown_job():
    bench, _, _ = hosting()
    (sent,) = only(ef.Send, bench.tell(ev.HaltReceived(PAULA, digest("another"))))
    assert (sent.peers, sent.message.positions) == ((PAULA,), ())


def test_an_answer_on_its_way_is_awaited():
    bench = Bench(PAULA, slots=0)
    meet(bench, ALICE)
    job = bench.publish(quorum=1)
    voter = Poll(job)[ALICE]
    commit = voter.commits({0: GOOD})
    bench.hear(commit)
    bench.tell(ev.HaltRequested(job))
    summary(bench, ALICE, job, [commit])
    assert job in bench.node.jobs
    reveal = voter.reveals(commit, [commit])
    attend(bench, bench.hear(reveal))
    summary(bench, ALICE, job, [reveal])
    assert bench.node.ended[job].counts == {"settled": 1}


def test_a_lost_output_keeps_the_job_open_and_holds_up_no_other_result():
    bench, job, _ = halted_with_host()
    meet(bench, HOST)
    poll, lost = Poll(job), digest("nobody has it")
    frames = poll.closed({who: {0: GOOD, 1: lost} for who in (ALICE, BOB)})
    attend(bench, bench.hear(*frames, keeps(job), source=HOST))
    for _ in range(60):
        attend(bench, bench.wait(1_000) + summary(bench, HOST, job))
    assert [bench.state(0), bench.state(1)] == ["settled", "certified"]
    assert 1 not in executed_units(bench.effects), "that would be new work"
    assert bench.node.jobs[job].collection.obstacle == collecting.UNDELIVERED
    assert collecting.uncollected(bench.node, bench.node.jobs[job]) == (1, 1)


def test_the_publishers_own_cores_stop_and_a_job_that_nobody_has_ends_at_once():
    bench = Bench(PAULA, slots=0)
    job = bench.publish(units=100)
    bench.tell(ev.OwnCoresSet(job, 1, 1_000))
    running = executed_units(bench.tell(ev.JobOpened(job)))
    told = bench.tell(ev.HaltRequested(job))
    assert [list(one.units) for one in only(ef.Withdraw, told)] == [running] != [[]]
    assert bench.node.ended[job].state == "cancelled"


def test_without_a_host_the_job_waits_for_one_of_its_volunteers():
    bench = Bench(PAULA, slots=0)
    meet(bench, ALICE)
    job = bench.publish()
    bench.hear(Poll(job)[ALICE].says(ms.Claim((0,))))
    bench.tell(ev.PeerDisconnected(ALICE))
    bench.tell(ev.HaltRequested(job))
    bench.wait(60_000)
    assert bench.node.jobs[job].collection.obstacle == collecting.NO_VOLUNTEER


@pytest.mark.parametrize(("units", "state"), [(1, "completed"), (2, "cancelled")])
def test_a_result_of_the_publisher_that_is_not_signed_yet_counts_at_the_halt(units, state):
    bench = Bench(PAULA, slots=0)
    job = bench.publish(units=units)
    bench.tell(ev.OwnCoresSet(job, 1, 1_000))
    unit, *_ = executed_units(bench.tell(ev.JobOpened(job)))
    bench.tell(ev.UnitExecuted(job, unit, GOOD, OUTPUT_BYTES, 100))
    assert bench.state(unit) == "open"
    bench.tell(ev.HaltRequested(job))
    assert (bench.node.ended[job].state, bench.node.ended[job].counts) == (state, {"settled": 1})
