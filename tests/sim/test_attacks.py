"""A small set of the attacks in ``attacks.py``, each beside a run that shows it can succeed."""

from __future__ import annotations

from statistics import fmean

import pytest

from p2pfleet.sim.run import simulate
from tests.sim.attacks import ATTACKS, WRONG_MAX, Attack, measure, scenario


@pytest.mark.parametrize(
    ("attack", "rate", "terms", "seeds"),
    [
        ("keys-2", 1.0, "default", 1),
        pytest.param("keys-20", 0.1, "default", 8, marks=pytest.mark.long),
        pytest.param("keys-200", 0.1, "confidence", 1, marks=pytest.mark.long),
        ("third-returning", 0.3, "default", 1),
        ("two-thirds", 1.0, "default", 1),
        ("fast-trusted", 0.3, "confidence", 2),
    ],
)
def test_an_attack_stays_within_the_targets(attack, rate, terms, seeds):
    row = measure(attack, rate, terms, 200, range(seeds))
    assert row.met, row


def test_without_the_sample_fresh_keys_exceed_the_target():
    made = scenario(ATTACKS["keys-20"], 0.1, 200, audit=0.0)
    assert fmean(simulate(made, seed).wrong / 200 for seed in range(2)) > WRONG_MAX[200]


@pytest.mark.long
def test_honest_volunteers_take_at_most_2_1_executions_a_unit():
    outcome = simulate(scenario(Attack(4, {}), 0, 2_000), 0)
    assert (outcome.violations, outcome.settled, outcome.audits) == ((), 2_000, 84)
    assert outcome.executions <= 2.1 * 2_000
