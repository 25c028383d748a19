"""A trusted volunteer that begins to lie on few rows is caught, and its rows are computed again."""

from p2pfleet.core.rules import audit
from tests.sim.faults import Fault, FaultyHome

SLEEPER = Fault(rows=0, sleeps=True, foreign=True)


def test_second_executions_catch_a_sleeper_that_the_audits_miss(monkeypatch):
    monkeypatch.setattr(audit, "REPEATED_PERCENT", 20)  # as many as in a longer task
    bound, caught = FaultyHome(SLEEPER, 120_000, None, 0, own_cores=0).complete()
    assert (caught, bound.settled, bound.wrong) == (True, 120_000, 0)
    monkeypatch.setattr(audit, "REPEATED_PERCENT", 0)
    runs = (FaultyHome(SLEEPER, 120_000, None, seed, own_cores=0).complete() for seed in range(5))
    assert any(bound.wrong and not caught for bound, caught in runs)
