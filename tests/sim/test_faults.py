"""A trusted volunteer that begins to lie on few rows is caught, and its rows are computed again."""

import pytest

from p2pfleet.core.rules import audit
from tests.sim.faults import Fault, FaultyHome
from tests.sim.strangers import colluders, single

SLEEPER = Fault(rows=0, sleeps=True)


def lone_sleeper(seed):
    """Nobody else happens to compute its batches, and it has finished some before it lies."""
    home = FaultyHome(SLEEPER, 40_000, "trusted", seed, volunteers=1, own_cores=0, speeds=(1, 1))
    home.from_ms = 70_000
    return home.complete()


def test_second_executions_catch_a_sleeper_that_the_audits_miss(monkeypatch):
    monkeypatch.setattr(audit, "REPEATED_PERCENT", 20)  # as many as in a longer task
    bound, caught = lone_sleeper(0)
    assert (caught, bound.settled, bound.wrong) == (True, 40_000, 0)
    monkeypatch.setattr(audit, "REPEATED_PERCENT", 0)
    runs = map(lone_sleeper, range(20))
    assert any(bound.wrong and not caught for bound, caught in runs)


def test_by_default_no_single_volunteer_gets_a_wrong_row_into_a_table():
    runs = [single(seed, most_rows=2_000) for seed in range(8)]
    assert [bound.wrong for bound, _ in runs] == [0] * 8
    assert sum(lies for _, lies in runs) > 0
    assert any(single(seed, "trusted", 2_000)[0].wrong for seed in range(30)), "the control"


@pytest.mark.long
def test_over_200_seeds_no_single_liar_succeeds_and_the_bound_holds_against_colluders():
    assert not any(single(seed)[0].wrong for seed in range(200))
    assert sum(colluders(seed)[0].missed for seed in range(200)) <= 10
