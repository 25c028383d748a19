"""Test a job's budget, its deadline, and its priority among the jobs of its publisher."""

from __future__ import annotations

from collections import Counter

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import JobId, Millis
from p2pfleet.core.model.job import Effort
from p2pfleet.core.rules.effort import COLLECT_MS, QUIET_MS, outranked, part_of, passed
from p2pfleet.core.state.voting.expiry import LOST, LOST_MS
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.views.jobs import job_view
from tests.core.bench import Bench, arrive, executed_units, only, publishing, working
from tests.core.cluster import Cluster
from tests.core.judge_bench import unable
from tests.core.samples import (
    ALICE,
    BAD,
    BOB,
    CAROL,
    GOOD,
    OUTPUT_BYTES,
    PAULA,
    WALL_MS,
    Poll,
    digest,
    manifest,
    seal,
    unseal,
)

VOLUNTEERS = ("alice", "bob", "carol", "dave")
LOW, NORMAL, HIGH = range(3)
JOBS = [JobId(digest(name)) for name in ("one", "two", "three")]


def fleet(seed: int, work_ms: int = 300) -> Cluster:
    """One publisher, and four honest volunteers."""
    cluster = Cluster(seed)
    cluster.add("paula", slots=0)
    for name in VOLUNTEERS:
        cluster.add(name, work_ms=work_ms)
    return cluster


def executions(cluster: Cluster, job: JobId) -> int:
    return sum(task[0] == job for one in cluster.machines.values() for task in one.executed)


def states(cluster: Cluster, job: JobId) -> Counter[str]:
    return Counter(row.state for row in cluster["paula"].disk.jobs[job].units.values())


def reason(cluster: Cluster, job: JobId) -> str:
    node = cluster["paula"].node
    assert node is not None
    return node.ended[job].reason


# ---- the budget ------------------------------------------------------------------------------


@pytest.mark.parametrize(("work_ms", "beyond"), [(5, 12), (300, 2), (2_000, 0)])
def test_the_budget_is_kept_but_for_what_is_done_before_others_hear_of_it(
    work_ms: int, beyond: int
) -> None:
    cluster = fleet(0, work_ms)
    job = cluster.publish("paula", units=40, effort=Effort(budget=30))
    cluster.run(lambda: cluster.closed(job), 120_000)
    assert 28 <= executions(cluster, job) <= 30 + beyond
    found = states(cluster, job)
    assert found["settled"] >= 8
    assert found["settled"] + found["failed"] == 40
    assert reason(cluster, job) == "the job's budget of executions is used up"


def test_a_budget_that_is_enough_changes_nothing() -> None:
    cluster = fleet(5)
    job = cluster.publish("paula", units=20, effort=Effort(budget=60))
    cluster.run(lambda: cluster.closed(job), 120_000)
    assert states(cluster, job) == {"settled": 20}
    assert reason(cluster, job) == ""


def test_the_parts_of_a_budget_add_up() -> None:
    for budget, shards in ((1, 1), (3, 5), (1_000, 7)):
        assert sum(part_of(budget, shards, one) for one in range(shards)) == budget


def test_answers_that_wait_for_an_endorsement_outlast_the_budget() -> None:
    how = {"comparison": Tolerance(), "effort": Effort(budget=2), "units": 1}
    bench, _, poll = publishing(votes=(), **how)
    bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {0: BAD}}))
    bench.wait(5_000)
    assert bench.state(0) == "open"
    leading = bench.unit(0).leading
    assert leading is not None
    (who,) = (peer for peer, votes in bench.unit(0).votes.items() if votes[0].digest != leading)
    own = bench.unit(0).votes[who][0].ref
    bench.hear(poll[who].says(ms.Endorse(0, 1, own, leading)))
    assert bench.state(0) == "certified"


def test_answers_that_have_to_be_committed_to_again_outlast_the_budget() -> None:
    bench, _, poll = publishing(votes=(), effort=Effort(budget=2), units=1)
    for who in (ALICE, BOB):
        made = poll[who].commits({0: GOOD})
        bench.hear(made, poll[who].reveals(made))
    bench.wait(5_000)
    bench.hear(*poll.closed({max(ALICE, BOB): {0: GOOD}}, attempt=1))
    assert bench.state(0) == "certified"


def test_a_lost_output_is_made_again_however_much_else_the_budget_leaves_open() -> None:
    bench, job = working(units=40, effort=Effort(budget=14))
    poll = Poll(job.job)
    bench.seasoned(BOB)
    bench.hear(*poll.closed({BOB: dict.fromkeys(range(12), GOOD)}))
    bench.hear(*poll.closed({who: {39: GOOD} for who in (BOB, CAROL)}))
    told = [*bench.tell(ev.WantedReceived(PAULA, job.job, (39,))), *bench.wait(10_000)]
    assert executed_units(told) == [39]


# ---- the deadline ----------------------------------------------------------------------------


def test_after_the_deadline_nobody_holds_a_unit_and_the_job_ends() -> None:
    cluster = fleet(6, work_ms=2_000)
    job = cluster.publish("paula", units=200, effort=Effort(deadline_ms=WALL_MS + 30_000))
    cluster.wait(30_500)
    done = executions(cluster, job)
    for name in VOLUNTEERS:
        node = cluster[name].node
        assert node is not None
        held = node.jobs[job].volunteer
        assert held is not None
        assert not held.held
    cluster.run(lambda: cluster.closed(job), 60_000)
    assert executions(cluster, job) == done
    found = states(cluster, job)
    assert found["settled"] >= 10
    assert found["settled"] + found["failed"] == 200
    assert reason(cluster, job) == "the job's deadline passed"


def test_who_was_away_at_the_deadline_first_hears_what_others_know() -> None:
    at = Millis(1_000_000)
    back = Millis(at + 5_000)
    there, heard = Millis(back + COLLECT_MS), Millis(back + COLLECT_MS - QUIET_MS)
    assert not passed(at, Millis(at - 1), since=Millis(0), quiet_since=Millis(0), company=True)
    assert passed(at, at, since=Millis(0), quiet_since=at, company=False)
    assert passed(at, there, since=back, quiet_since=heard, company=True)
    assert not passed(at, there, since=back, quiet_since=Millis(heard + 1), company=True)
    assert not passed(at, Millis(there - 1), since=back, quiet_since=back, company=True)
    assert not passed(at, there, since=back, quiet_since=heard, company=False)


def test_a_publisher_that_comes_back_after_the_deadline_gets_what_was_computed() -> None:
    cluster = fleet(7)
    job = cluster.publish("paula", units=20, effort=Effort(deadline_ms=WALL_MS + 40_000))
    cluster.wait(4_000)
    cluster.kill("paula")
    cluster.wait(60_000)
    cluster.start("paula")
    cluster.run(lambda: cluster.closed(job), 300_000)
    assert states(cluster, job) == {"settled": 20}


def test_a_publisher_that_slept_through_the_deadline_first_hears_what_others_know() -> None:
    deadline = Effort(deadline_ms=WALL_MS + 60_000)
    bench, job, poll = publishing(votes=(), effort=deadline, units=2)
    bench.wait(10_000)
    bench.now = Millis(bench.now + 600_000)
    bench.wait(30_000)
    assert bench.state(0) == "open"
    bench.hear(*poll.closed({who: {0: GOOD} for who in (ALICE, BOB)}))
    arrive(bench, job)
    bench.wait(COLLECT_MS)
    assert bench.node.ended[job].counts == {"failed": 1, "settled": 1}


def test_an_output_that_nobody_has_an_hour_after_the_deadline_holds_up_no_job() -> None:
    bench, job, _ = publishing(effort=Effort(deadline_ms=WALL_MS + 10_000), units=1)
    bench.tell(ev.PeerDisconnected(ALICE))  # she may come back with it
    told = list(bench.effects)
    while job in bench.node.jobs:
        for fetch in only(ef.Fetch, told):
            bench.tell(ev.BlobFailed(job, fetch.ref, "gone"))
        unable(bench, told)
        assert bench.node.wall_ms(bench.now) < WALL_MS + 10_000 + LOST_MS + 120_000
        told = bench.wait(30_000)
    assert bench.node.ended[job].failures == ((0, LOST),)
    assert bench.node.wall_ms(bench.now) >= WALL_MS + 10_000 + LOST_MS


# ---- the priority ----------------------------------------------------------------------------


def test_a_job_past_its_deadline_keeps_no_other_one_waiting() -> None:
    cluster = fleet(9)
    low = cluster.publish("paula", units=40, name="low", effort=Effort(priority=LOW))
    urgent = Effort(priority=HIGH, deadline_ms=WALL_MS + 5_000)
    cluster.publish("paula", units=400, name="high", effort=urgent)
    cluster.wait(4_000)
    cluster.kill("paula")
    cluster.wait(30_000)
    assert executions(cluster, low) >= 80


def test_of_one_publishers_jobs_the_one_with_the_highest_priority_goes_first() -> None:
    cluster = fleet(8)
    low = cluster.publish("paula", units=40, name="low", effort=Effort(priority=LOW))
    cluster.wait(1_000)
    high = cluster.publish("paula", units=40, name="high", effort=Effort(priority=HIGH))
    node = cluster["paula"].node
    assert node is not None
    told = job_view(node, node.jobs[low], cluster["paula"].clock.monotonic(cluster.now), {})
    assert told["priority"] == "low"
    assert told["reason"] == f"job {high.hex()[:12]} has a higher priority: volunteers do it first"
    cluster.run(lambda: states(cluster, high)["settled"] == 40, 120_000)
    assert states(cluster, low)["settled"] <= 20
    cluster.run(lambda: cluster.closed(low), 120_000)
    assert states(cluster, low) == {"settled": 40}


@pytest.mark.parametrize("answered", [False, True])
def test_a_job_with_nothing_left_to_claim_leaves_idle_cores_to_the_next(answered: bool) -> None:
    bench = Bench(slots=4)
    bench.meet(PAULA, BOB)
    jobs = {}
    for name, units, priority in (("high", 1, HIGH), ("low", 10, LOW)):
        sealed = seal(manifest(name=name, units=units, effort=Effort(priority=priority)))
        bench.tell(ev.ManifestReceived(PAULA, unseal(sealed)))
        jobs[name] = ms.job_id(sealed)
    for job in jobs.values():
        bench.tell(ev.JobOpened(job))
    if answered:
        bench.tell(ev.UnitExecuted(jobs["high"], 0, GOOD, OUTPUT_BYTES, 100))
    bench.wait(3_000)
    runs = Counter(effect.job for effect in only(ef.Execute, bench.effects))
    assert runs[jobs["high"]] == 1
    assert runs[jobs["low"]] >= 3


def test_a_priority_pushes_no_other_publisher_aside() -> None:
    first, second, third = JOBS
    jobs = {first: (ALICE, HIGH), second: (ALICE, NORMAL), third: (BOB, LOW)}
    assert outranked(jobs, dict.fromkeys(JOBS, True)) == {second}
    assert outranked(jobs, {second: True, third: True}) == set()
