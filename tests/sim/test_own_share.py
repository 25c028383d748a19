"""Whole simulated jobs in which the publisher computes beside its volunteers."""

from __future__ import annotations

import pytest

from p2pfleet.sim.run import simulate
from p2pfleet.sim.scenario import Fault, JobPlan, MachineKind, Scenario

UNITS, UNIT_MS, CORES = 400, (450, 550), 4
ALONE_MS = UNITS * 500 // CORES


def run(*volunteers, faults=(), **terms):
    publisher = MachineKind(name="publisher", slots=0, unit_ms=UNIT_MS, cores=CORES)
    job = JobPlan("publisher-0", UNITS, own_cores=CORES, at_ms=0, **terms)
    found = simulate(
        Scenario(name="own", machines=(publisher, *volunteers), jobs=(job,), faults=faults), 1
    )
    assert (found.violations, found.settled) == ((), UNITS)
    return found


def crowd(count, **how):
    return MachineKind(name="volunteer", count=count, **{"slots": 2, "unit_ms": UNIT_MS, **how})


@pytest.mark.parametrize(
    "volunteers",
    [(), (crowd(1),), (crowd(2, unit_ms=(40_000, 50_000)),)],
    ids=["none", "one", "slow"],
)
def test_a_job_takes_no_longer_than_on_the_publishers_cores_alone(volunteers):
    found = run(*volunteers)
    assert found.ended_ms < 1.1 * ALONE_MS
    assert found.audits == UNITS


@pytest.mark.parametrize("how", [{}, {"greedy": True}], ids=["fair", "greedy"])
def test_volunteers_add_their_speed_and_seldom_repeat_the_publishers_units(how):
    found = run(crowd(2, **how), quorum=1)
    assert found.executions - found.audits > 0.4 * UNITS
    assert found.executions < 1.15 * UNITS, "5 % are audits"
    assert found.ended_ms < 0.62 * ALONE_MS


def test_a_sharded_job_survives_crashes_of_its_publisher():
    crashes = Fault("crash", "publisher", from_ms=5_000, until_ms=25_000, every_ms=(9_000, 11_000))
    found = run(crowd(8), faults=(crashes,), shards=2)
    assert found.crashes
    assert 0 < found.audits < UNITS
