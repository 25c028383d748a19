"""Test the executions per unit among honest volunteers at confidence 0.99, ringers included."""

from __future__ import annotations

import pytest

from p2pfleet.core.model.job import Confidence
from p2pfleet.core.rules.terms import batch_for_records
from p2pfleet.sim.run import simulate
from tests.sim.worlds import world

STOP = Confidence(error_ppb=10_000_000, faulty_ppm=100_000, replicas_max=9)


def executions(volunteers, *jobs):
    made = world(
        machines=[{"name": "paula", "slots": 0}, {"name": "v", "count": volunteers}],
        jobs=[{"publisher": "paula-0", "confidence": 0.99, **job} for job in jobs],
        expect={"within_ms": 3_600_000},
    )
    outcome = simulate(made, 0)
    assert (outcome.violations, outcome.settled) == ((), outcome.units)
    return outcome.executions + outcome.ringers


@pytest.mark.long
@pytest.mark.parametrize("batch", [0, batch_for_records(STOP, 10_000, [0] * 4)])
def test_a_first_job_of_10_000_units_takes_at_most_1_1_executions_a_unit(batch):
    assert executions(4 if batch else 8, {"units": 10_000, "batch": batch}) <= 11_000


def test_600_items_after_one_small_job_take_at_most_1_2_executions_each():
    small, large = {"units": 40}, {"units": 600, "batch": 15, "at_ms": 60_000}
    assert executions(4, small, large) - executions(4, small) <= 720
