"""A trusted volunteer that begins to lie on few rows is caught, and its rows are computed again."""

from p2pfleet.core.rules import audit
from tests.sim.faults import Fault, FaultyHome

SLEEPER = Fault(rows=0, sleeps=True)


def lone_sleeper(seed):
    """Nobody else happens to compute its batches, and it has finished some before it lies."""
    home = FaultyHome(SLEEPER, 40_000, None, seed, volunteers=1, own_cores=0, speeds=(1, 1))
    home.from_ms = 70_000
    return home.complete()


def test_second_executions_catch_a_sleeper_that_the_audits_miss(monkeypatch):
    monkeypatch.setattr(audit, "REPEATED_PERCENT", 20)  # as many as in a longer task
    bound, caught = lone_sleeper(0)
    assert (caught, bound.settled, bound.wrong) == (True, 40_000, 0)
    monkeypatch.setattr(audit, "REPEATED_PERCENT", 0)
    runs = map(lone_sleeper, range(5))
    assert any(bound.wrong and not caught for bound, caught in runs)
