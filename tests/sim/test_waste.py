"""A unit at quorum 2 takes two executions, also on slow and sparse networks and in small jobs."""

from __future__ import annotations

import pytest

from p2pfleet.sim.compute import Compute
from p2pfleet.sim.run import simulate
from tests.sim.worlds import world

LOOPBACK = {"latency_ms": [1, 5], "jitter_ms": 5}
PUBLISHED_MS = 12_000


def run(volunteers, units, unit_ms, network, seed=0, slow=()):
    outcome = simulate(
        world(
            machines=[
                {"name": "paula", "slots": 0},
                {"name": "v", "count": volunteers, "unit_ms": unit_ms},
                *slow,
            ],
            jobs=[{"publisher": "paula-0", "units": units, "at_ms": PUBLISHED_MS}],
            network=network,
            expect={"within_ms": 300_000},
        ),
        seed,
    )
    assert (outcome.violations, outcome.settled) == ((), units)
    return outcome


@pytest.fixture
def begun(monkeypatch):
    """The executions that volunteers begin, with those that are stopped before they finish."""
    tasks, begin = [], Compute._begin

    def counted(self, task, token, sources):
        if self._under_way.get(task) == token and not self._is_own(task):
            tasks.append(task)
        begin(self, task, token, sources)

    monkeypatch.setattr(Compute, "_begin", counted)
    return tasks


@pytest.mark.parametrize("unit_ms", [[50, 400], [2_000, 6_000]])
def test_latencies_of_one_to_five_seconds_cost_at_most_2_2_executions_a_unit(unit_ms):
    outcome = run(8, 60, unit_ms, {"latency_ms": [1_000, 5_000]})
    assert outcome.executions <= 2.2 * 60


def test_24_peers_of_4_links_each_take_at_most_2_2_executions_a_unit():
    outcome = run(24, 72, [2_000, 6_000], {"degree": 4})
    assert outcome.executions <= 2.2 * 72


@pytest.mark.long
def test_shards_whose_messages_take_up_to_15_seconds_do_not_repeat_each_others_work():
    outcome = simulate(
        world(
            machines=[
                {"name": "paula", "slots": 0},
                {"name": "v", "count": 48, "unit_ms": [19_000, 21_000]},
            ],
            jobs=[{"publisher": "paula-0", "units": 144, "shards": 4, "crowd": 4, "at_ms": 60_000}],
            network={"latency_ms": [3_000, 15_000], "degree": 6},
            expect={"within_ms": 600_000},
        ),
        0,
    )
    assert (outcome.violations, outcome.settled) == ((), 144)
    assert outcome.executions <= 2.5 * 144


@pytest.mark.parametrize("volunteers", [4, 12])
def test_small_jobs_begin_two_executions_a_unit_and_leave_no_volunteer_idle(begun, volunteers):
    sizes = (1, 2, 3, 5, 8, 12)
    for seed, units in enumerate(sizes):
        outcome = run(volunteers, units, [900, 1_100], LOOPBACK, seed)
        rounds = -(-2 * units // volunteers) + 1  # the last unit may be left to one volunteer
        assert outcome.ended_ms - PUBLISHED_MS <= 1_100 * rounds + 2_000
    assert len(begun) <= 2.05 * sum(sizes)


def test_the_units_assigned_to_a_slow_volunteer_are_stolen(begun):
    outcome = run(3, 60, [200, 300], LOOPBACK, slow=[{"name": "slow", "unit_ms": [3_000, 4_000]}])
    assert len(begun) <= 2.05 * 60
    assert outcome.ended_ms - PUBLISHED_MS < 20_000, "its own 30 units would take it 100 s"


@pytest.mark.parametrize("greedy", [False, True])
def test_a_volunteer_that_is_20_times_slower_adds_at_most_a_tenth(begun, greedy):
    slow = {"name": "slow", "unit_ms": [39_000, 41_000], "greedy": greedy}
    outcome = run(4, 40, [1_950, 2_050], LOOPBACK, slow=[slow])
    assert outcome.ended_ms - PUBLISHED_MS <= 1.1 * 42_000, "four volunteers take over 42 s"
    assert len(begun) <= 2.1 * 40
