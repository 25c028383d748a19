"""What is made of the counters that were read while a job ran."""

from __future__ import annotations

from own_load import Moment, Run


def moment(at_s: float, settled: int, executed: int, spent_s: float = 0.0) -> Moment:
    return Moment(at_s, settled, executed, {"publisher": 0.0, "volunteers": spent_s}, 0, 0, 0.0)


def run(*moments: Moment, units: int = 100) -> Run:
    return Run("tiny", units, moments[-1].settled, moments[-1].at_s, 1.0, moments)


def test_speed_and_cost_are_those_of_the_middle() -> None:
    slow_at_both_ends = run(
        moment(0, 0, 1_000),
        moment(10, 25, 1_050, 5),
        moment(15, 75, 1_150, 6),
        moment(60, 100, 1_200, 9),
    )

    assert slow_at_both_ends.executed == 200
    assert slow_at_both_ends.rate == 10  # 100 executions in 5 s, two a unit
    assert slow_at_both_ends.cpu_ms == 20  # 1 s for 50 units
    assert (slow_at_both_ends.whole.rate, slow_at_both_ends.whole.cpu_ms) == (100 / 60, 90)


def test_executions_that_nobody_needed_do_not_make_it_faster() -> None:
    half_in_vain = run(
        moment(0, 0, 0), moment(10, 25, 100), moment(15, 75, 300), moment(20, 100, 400)
    )

    assert half_in_vain.rate == 10


def test_a_job_that_was_over_between_two_looks_is_taken_whole() -> None:
    quick = run(
        moment(0, 0, 0), moment(5, 100, 200, 1), moment(5, 100, 200, 1), moment(5, 100, 200, 1)
    )

    assert quick.rate == 20
    assert quick.cpu_ms == 10
