"""Several cores together finish their jobs.

Repeated crashes, partitions and an absent publisher are left to the simulator's scenarios.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfleet.core import events as ev
from p2pfleet.core.model.permission import PAUSED
from p2pfleet.core.rules.reputation import score, served
from p2pfleet.sim.compute import Task
from tests.core.cluster import Cluster
from tests.core.cluster_machine import Machine
from tests.core.samples import peer
from tests.support.core.fleet import (
    VOLUNTEERS,
    check_ledger,
    check_records,
    finish,
    fleet,
    records,
    torment,
)

# ---- without faults --------------------------------------------------------------------------


def test_five_volunteers_settle_every_unit_and_the_liar_loses_its_vote() -> None:
    cluster = fleet(seed=1)
    job = cluster.publish("paula", units=40, quorum=2)
    finish(cluster, job, 60_000)
    known = records(cluster)
    liar = known[peer("erin")]
    assert liar.agreed == 0
    assert liar.contradicted >= 1
    for name in VOLUNTEERS[:-1]:
        assert known[peer(name)].contradicted == 0
        assert score(known[peer(name)]) > score(liar)
        assert served(known[peer(name)])


def test_without_liars_no_unit_runs_much_more_often_than_the_quorum() -> None:
    cluster = fleet(seed=2, liars=0)
    job = cluster.publish("paula", units=100, quorum=2)
    finish(cluster, job, 60_000)
    runs = [task for machine in cluster.machines.values() for task in machine.executed]
    assert 200 <= len(runs) <= 220
    assert all(len(m.executed) == len(set(m.executed)) for m in cluster.machines.values())


def test_a_quorum_of_one_and_a_job_of_one_unit_settle_too() -> None:
    cluster = fleet(seed=3, liars=0)
    for units, quorum in ((10, 1), (1, 1), (1, 5)):
        finish(cluster, cluster.publish("paula", units=units, quorum=quorum), 60_000)


def test_two_publishers_jobs_settle_side_by_side() -> None:
    cluster = fleet(seed=4)
    cluster.add("pete", slots=0)
    one = cluster.publish("paula", units=20)
    two = cluster.publish("pete", units=20)
    cluster.run(lambda: cluster.closed(one) and cluster.closed(two), 120_000)
    check_ledger(cluster, one)
    check_ledger(cluster, two, "pete")
    check_records(cluster)


def test_fewer_volunteers_than_the_quorum_wait_and_finish_when_one_more_comes() -> None:
    cluster = Cluster(seed=5)
    cluster.add("paula", slots=0)
    cluster.add("alice")
    job = cluster.publish("paula", units=10, quorum=2)
    cluster.wait(60_000)
    assert sorted(cluster["alice"].executed) == [(job, unit) for unit in range(10)]
    assert not cluster["paula"].disk.jobs[job].units
    cluster.add("bob")
    finish(cluster, job, 30_000)


def test_a_volunteer_that_joins_late_takes_part() -> None:
    cluster = fleet(seed=6, work_ms=2_000)
    job = cluster.publish("paula", units=40, quorum=2)
    cluster.wait(10_000)
    cluster.add("frank", work_ms=2_000)
    finish(cluster, job)
    assert peer("frank") in records(cluster)
    assert records(cluster, "frank") == {}, "only who publishes judges"


def test_units_far_longer_than_the_lease_settle() -> None:
    cluster = fleet(seed=7, liars=0, work_ms=60_000)
    finish(cluster, cluster.publish("paula", units=20, quorum=2, lease_ms=1_000), 3_600_000)


def test_units_that_cannot_be_run_fail_with_their_reason_and_the_job_completes() -> None:
    cluster = fleet(seed=8, liars=0)
    cluster.fault = lambda machine, task: (
        ev.UnitFaulted(*task, "memory", "2 GiB") if task[1] % 2 else None
    )
    job = cluster.publish("paula", units=10, quorum=2)
    cluster.run(lambda: cluster.closed(job), 60_000)
    rows = cluster["paula"].disk.jobs[job].units
    assert [rows[unit].state for unit in range(10)] == ["settled", "failed"] * 5
    assert rows[1].detail == b"memory: 2 GiB"


@pytest.mark.parametrize("seed", range(2))
def test_a_failure_that_only_volunteers_count_does_not_keep_a_job_open(seed: int) -> None:
    cluster = fleet(seed)
    finish(cluster, cluster.publish("paula", units=40, quorum=2), 60_000)
    finish(cluster, cluster.publish("paula", units=41, quorum=2), 60_000)
    assert not served(records(cluster)[peer("erin")]), "its publisher knows the liar by now"
    cluster.fault = lambda machine, task: ev.UnitFaulted(*task, "output", "too large")
    job = cluster.publish("paula", units=10, quorum=2)
    cluster.run(lambda: cluster.closed(job), 120_000)
    assert {row.state for row in cluster["paula"].disk.jobs[job].units.values()} == {"failed"}


@pytest.mark.parametrize("seed", range(2))
def test_crashes_slowness_and_missing_inputs_delay_but_do_not_stop(seed: int) -> None:
    cluster = fleet(seed, liars=0)

    def fault(machine: Machine, task: Task) -> ev.Event | None:
        kinds = {0: "wall", 1: "killed", 2: "crash"}
        draw = cluster.random.randrange(12)
        if draw == 3:
            return ev.UnitUnavailable(*task, "nobody has it")
        return ev.UnitFaulted(*task, kinds[draw], "bad luck") if draw in kinds else None

    cluster.fault = fault
    finish(cluster, cluster.publish("paula", units=20, quorum=2))


# ---- with faults -----------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(2))
def test_a_job_completes_though_a_third_of_the_messages_is_lost_and_others_come_twice(
    seed: int,
) -> None:
    cluster = fleet(seed, loss=0.3, doubled=0.1)
    finish(cluster, cluster.publish("paula", units=20, quorum=2))


def test_a_volunteer_that_never_comes_back_is_replaced() -> None:
    cluster = fleet(seed=10, liars=0)
    job = cluster.publish("paula", units=40, quorum=3)
    cluster.wait(2_000)
    cluster.kill("alice")
    finish(cluster, job, 60_000)


def test_a_stopping_volunteers_units_are_taken_over_at_once() -> None:
    cluster = fleet(seed=11, liars=0, work_ms=5_000)
    job = cluster.publish("paula", units=2, quorum=5, lease_ms=3_600_000)
    cluster.wait(3_000)
    cluster.happen(cluster["alice"], ev.StopRequested())
    cluster.wait(200)
    cluster.kill("alice")
    cluster.add("frank", work_ms=5_000)
    finish(cluster, job, 60_000)


def test_a_paused_volunteer_holds_nobody_up_for_longer_than_a_lease() -> None:
    cluster = fleet(seed=12, liars=0)
    job = cluster.publish("paula", units=40, quorum=4)
    cluster.wait(2_000)
    cluster.happen(cluster["alice"], ev.PermissionChanged(PAUSED))
    before = len(cluster["alice"].executed)
    finish(cluster, job, 60_000)
    assert len(cluster["alice"].executed) == before


def test_a_node_that_was_away_when_the_job_ended_hears_of_it() -> None:
    cluster = fleet(seed=13, liars=0)
    job = cluster.publish("paula", units=20, quorum=2)
    cluster.wait(1_000)
    cluster.partition(lambda one, other: one == "alice")
    rows = cluster["paula"].disk.jobs[job].units
    cluster.run(lambda: sum(row.state == "settled" for row in rows.values()) == 20, 60_000)
    cluster.wait(1_000)
    node = cluster["alice"].node
    assert node is not None
    assert job in node.jobs
    cluster.kill("paula")
    cluster.partition(lambda one, other: False)
    cluster.wait(30_000)
    assert job in node.ended


def test_a_job_that_nobody_finishes_expires_everywhere() -> None:
    cluster = Cluster(seed=14)
    cluster.add("paula", slots=0)
    cluster.add("alice")
    job = cluster.publish("paula", units=3, quorum=2, lasts_ms=1_000_000)
    cluster.wait(1_001_000)
    assert cluster.closed(job)
    assert [m.disk.jobs[job].state for m in cluster.machines.values()] == ["expired"] * 2


# ---- known and open --------------------------------------------------------------------------


def test_volunteers_go_on_where_the_publisher_counts_a_vote_less_than_they_do() -> None:
    cluster = fleet(seed=15)
    finish(cluster, cluster.publish("paula", units=20, quorum=2))
    for name in VOLUNTEERS[:-1]:
        cluster.kill(name)
    cluster["erin"].lies = ""
    cluster.add("frank")
    cluster.add("gina")
    finish(cluster, cluster.publish("paula", units=20, quorum=2), 600_000)


def test_an_output_that_is_lost_for_good_is_made_again() -> None:
    cluster = fleet(seed=16, liars=0)
    cluster.kill("carol")
    job = cluster.publish("paula", units=10, quorum=2)
    cluster.wait(400)
    cluster.kill("paula")
    cluster.run(
        lambda: all(
            node is None or node.jobs[job].settlement.count("certified") == 10
            for node in (cluster[name].node for name in VOLUNTEERS)
        )
    )
    for name in VOLUNTEERS:
        cluster[name].disk.outputs.clear()
    cluster.start("carol")
    cluster.start("paula")
    finish(cluster, job, 600_000)


# ---- determinism -----------------------------------------------------------------------------

DRIVE = """
from tests.support.core.fleet import fleet, finish, torment, VOLUNTEERS
cluster = fleet({seed}, loss=0.1, doubled=0.1)
job = cluster.publish("paula", units=20, quorum=2)
torment(cluster, job, (*VOLUNTEERS, "paula"), 6)
finish(cluster, job)
print(cluster.trace.digest())
"""


def drive(hash_seed: int, seed: int) -> str:
    paths = str(Path(__file__).parents[2])
    result = subprocess.run(
        [sys.executable, "-c", DRIVE.format(seed=seed)],
        env={**os.environ, "PYTHONHASHSEED": str(hash_seed), "PYTHONPATH": paths},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    return result.stdout


def test_a_seed_gives_the_same_trace_whatever_pythons_hash_seed() -> None:
    first = drive(hash_seed=1, seed=1)
    assert len(first) == 65
    assert drive(hash_seed=2, seed=1) == first
    assert drive(hash_seed=1, seed=2) != first


@pytest.mark.parametrize("seed", range(2))
def test_a_node_read_back_before_every_event_goes_on_as_if_nothing_had_happened(seed: int) -> None:
    traces = set()
    for snapshots in (False, True):
        cluster = fleet(seed, loss=0.1, snapshots=snapshots)
        job = cluster.publish("paula", units=8, quorum=2)
        torment(cluster, job, VOLUNTEERS, 3)
        finish(cluster, job)
        traces.add(cluster.trace.digest())
    assert len(traces) == 1
    assert isinstance(cluster.random, random.Random)
