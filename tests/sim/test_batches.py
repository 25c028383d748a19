"""Batched jobs in the simulator: the error bound and the cost of audits hold in items."""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean

import pytest

from p2pfleet.sim.run import simulate
from tests.sim.attacks import ATTACKS, WRONG_MAX, Attack, measure, scenario
from tests.sim.worlds import with_adversary, world


def test_honest_batches_cost_the_publisher_what_plain_units_do():
    outcome = simulate(scenario(Attack(4, {}), 0, 2_000, batch=48), 0)
    assert (outcome.violations, outcome.settled) == ((), 2_000)
    assert outcome.audits in (83, 84)


@pytest.mark.long
@pytest.mark.parametrize(("rate", "items"), [(1.0, 1), (0.3, 4)])
def test_a_few_wrong_items_in_each_batch_stay_within_the_bound(rate, items):
    """These are the cheat's best rates. The bound is a mean, so it takes many seeds."""
    row = measure("keys-20", rate, "default", 2_000, range(40), batch=50, items=items)
    assert row.met, row


def test_the_sample_finds_batches_of_which_a_fifth_is_wrong():
    row = measure("keys-2", 1.0, "default", 2_000, range(1), batch=50, items=10)
    assert (row.met, row.wrong) == (True, 0)


def test_without_the_sample_one_wrong_item_in_each_batch_exceeds_the_bound():
    attack = replace(ATTACKS["keys-20"], faulty=ATTACKS["keys-20"].faulty | {"items": 1})
    made = scenario(attack, 1.0, 2_000, batch=50, audit=0.0)
    assert fmean(simulate(made, seed).wrong / 2_000 for seed in range(2)) > WRONG_MAX[2_000]


@pytest.mark.parametrize("items", [1, 0], ids=["one item", "every item"])
def test_false_failures_of_200_keys_neither_settle_nor_leave_the_job_to_the_publisher(items):
    row = measure(
        "keys-200", 1, "default", 2_000, range(1), batch=50, items=items, as_failures=True
    )
    assert (row.broken, row.wrong) == ([], 0)
    assert row.publisher < 0.25


@pytest.mark.parametrize("seed", range(2))
def test_a_batched_job_survives_crashes_true_failures_and_a_liar(seed):
    job = {"publisher": "paula-0", "units": 150, "batch": 7, "failing": 0.05, "confidence": 0.99}
    made = world(
        machines=with_adversary("liar", items=2),
        jobs=[job],
        faults=[{"kind": "crash", "machines": "paula", "until_ms": 20_000}],
        expect={"within_ms": 300_000},
    )
    outcome = simulate(made, seed)
    assert (outcome.violations, outcome.settled) == ((), 150)
    assert outcome.crashes
