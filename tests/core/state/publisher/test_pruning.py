"""A publisher keeps only the most recently settled units in memory."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core.state.voting import pruning
from p2pfleet.core.state.voting.units import PRUNED, Unit
from p2pfleet.core.wire import messages as ms
from p2pfleet.sim.run import simulate
from tests.core.bench import Bench, arrive, only, restarted, states
from tests.core.samples import ALICE, BAD, BOB, CAROL, PAULA, Poll, digest
from tests.sim.worlds import with_adversary, world


@pytest.fixture(autouse=True)
def _few_kept(monkeypatch):
    monkeypatch.setattr(pruning, "KEPT_UNITS", 2)
    monkeypatch.setattr(pruning, "STEP_UNITS", 1)


def settled(count):
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE, BOB, CAROL)
    job = bench.publish(units=count + 1)
    poll = Poll(job)
    for number in range(count):
        bench.hear(*poll.closed({who: {number: digest(str(number))} for who in (ALICE, BOB)}))
        arrive(bench, job)
    return bench, poll


def test_old_settled_units_are_credited_and_dropped_also_after_a_restart():
    first, _ = settled(10)
    assert sum(len(each.rows) for each in only(ef.SaveEarnings, first.effects)) == 20
    for bench in (first, restarted(first)):
        bench.wait(3_000)
        settlement = bench.settlement()
        assert [n for n, unit in settlement.units.items() if unit is not PRUNED] == [8, 9]
        assert (settlement.count("settled"), settlement.votes) == (10, 20)
        assert len(settlement.commits) == 4
        assert list(settlement.answered[ALICE]) == [8, 9]


def test_a_late_answer_to_a_dropped_unit_changes_nothing_and_is_no_debt():
    bench, poll = settled(10)
    made = poll[CAROL].commits({0: BAD})
    told = bench.hear(made, poll[CAROL].reveals(made))
    told += bench.hear(poll[CAROL].says(ms.Claim((1,)), ms.Failure(1, 0, "no")))
    told += bench.wait(60_000)
    assert (states(told), only(ef.Prove, told)) == ([], [])
    assert not bench.settlement().in_debt(CAROL, bench.now)
    assert Unit("settled") == PRUNED


def test_a_job_with_liars_and_crashes_settles_while_units_are_dropped():
    scenario = world(
        machines=with_adversary("liar", rate=0.3),
        jobs=[{"publisher": "paula-0", "units": 60}],
        faults=[{"kind": "crash", "machines": "paula", "until_ms": 8_000}],
    )
    outcome = simulate(scenario, 1)
    assert (outcome.violations, outcome.settled) == ((), 60)
    assert Unit("settled") == PRUNED
