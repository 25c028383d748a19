"""The random adversary breaks no bound and stalls no job, unless a rule is removed."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from p2pfleet.core.rules import error_bound
from p2pfleet.sim.adversaries import forgers
from p2pfleet.sim.checkers.bound import PrintedBound
from p2pfleet.sim.rates import bound_rate
from p2pfleet.sim.run import simulate
from tests.sim.fuzz import KINDS, RULES, run
from tests.sim.worlds import table, world

FIRST_SEEDS = {
    "rows are drawn": 5,
    "shapes are screened": 5,
    "withdrawn draws count": 42,
    "near counts": 35,
    "unchecked counts": 16,
    "inputs come before the draw": 16,
    "the class is enforced": 80,
}
"""Where each search begins. It goes on with the same kind of job, since any change moves traces."""


def broken(outcome):
    return not outcome.held or any(bound.missed for bound in outcome.bounds)


@pytest.mark.long
def test_every_kind_of_job_ends_with_a_true_bound_at_both_quorums():
    runs = [run(seed) for seed in range(2 * len(KINDS))]
    assert len({each.scenario.removesuffix(", own") for each in runs}) == 2 * len(set(KINDS))
    assert sum(each.scenario.endswith(", own") for each in runs) >= 3
    assert [each.violations for each in runs] == [()] * len(runs)
    assert all(each.settled + each.failed == each.units for each in runs)
    assert bound_rate(runs).printed >= len(KINDS)
    assert bound_rate(runs).missed <= 1


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
def test_the_search_fails_without_each_rule(rule, monkeypatch):
    if rule == "shapes are screened":  # among other lies, the sample mostly finds these too
        monkeypatch.setattr(forgers, "get_args", lambda _: ("misshapen", "misshapen"))
    seeds = range(FIRST_SEEDS[rule], FIRST_SEEDS[rule] + 40 * len(KINDS), len(KINDS))
    assert any(broken(run(seed, rule)) and not broken(run(seed)) for seed in seeds)


def test_a_bound_that_misses_by_more_than_chance_is_a_violation(monkeypatch):
    ring = {"name": "ring", "count": 2, "adversary": "colluder"}
    scenario = world(
        machines=[table()["machines"][0], ring],
        jobs=[{"publisher": "paula-0", "units": 8, "audit": 0.0}],
        expect={"wrong_settled_max": 8},
    )
    assert simulate(scenario, 1).bounds == ()
    monkeypatch.setattr(error_bound, "wrong_share_max", lambda *_: 0.5)
    monkeypatch.setattr(error_bound, "unaudited", lambda *_: 0)
    outcome = simulate(scenario, 1)
    assert outcome.bounds == (PrintedBound(0.5, 8, 8),)
    assert [found.checker for found in outcome.violations] == ["bound"]


@pytest.mark.parametrize(("missed", "held"), [(25, True), (41, True), (42, False)])
def test_bounds_may_miss_as_often_as_their_confidence_allows(missed, held):
    bounds = tuple(PrintedBound(0.1, 100, 10 + (n < missed)) for n in range(500))
    rate = bound_rate([replace(simulate(world(), 1), bounds=bounds)])
    assert (rate.printed, rate.missed, rate.held) == (500, missed, held)
