"""Optimizers, aggregation and the order of data, against what they are defined to be."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfleet import SGD, Adam, P2pfleetError
from p2pfleet.training.optimizers import Optimizer
from p2pfleet.training.order import Order
from p2pfleet.training.rounds import coordinate_median, weighted_mean

F32 = np.float32


def walk(optimizer: Optimizer, gradients: list[float]) -> list[float]:
    """Where a parameter gets from 1."""
    value, kept = np.array([1], F32), {slot: np.zeros(1, F32) for slot in optimizer.slots}
    places = []
    for number, gradient in enumerate(gradients, 1):
        value, kept = optimizer.step(number, value, np.array([gradient], F32), kept)
        assert value.dtype == np.float32
        assert {one.dtype for one in kept.values()} == {np.dtype(F32)}
        places.append(float(value[0]))
    return places


def test_sgd_steps_against_the_gradient_and_keeps_its_momentum() -> None:
    assert walk(SGD(0.5), [1, -2]) == [0.5, 1.5]
    # v = 1, then 0.5 * 1 + 1 = 1.5
    assert walk(SGD(0.5, momentum=0.5), [1, 1]) == [0.5, -0.25]
    # The value itself is added to the gradient, a tenth of it.
    assert walk(SGD(0.5, weight_decay=0.1), [0]) == pytest.approx([0.95])


def test_adam_follows_its_paper() -> None:
    """The recurrences of the paper's algorithm 1, in double precision."""
    gradients, value, m, v, wanted = [0.3, -2.0, 0.01, 5.0], 1.0, 0.0, 0.0, []
    for t, g in enumerate(gradients, 1):
        m, v = 0.8 * m + 0.2 * g, 0.95 * v + 0.05 * g**2
        value -= 0.1 * (m / (1 - 0.8**t)) / ((v / (1 - 0.95**t)) ** 0.5 + 1e-6)
        wanted.append(value)
    found = walk(Adam(0.1, beta1=0.8, beta2=0.95, epsilon=1e-6), gradients)
    assert found == pytest.approx(wanted, rel=1e-5)
    assert walk(Adam(0.1, weight_decay=0.5), [0]) == pytest.approx([0.95])


@pytest.mark.parametrize(
    "wrong", [{"rate": 0}, {"rate": float("nan")}, {"momentum": 1}, {"weight_decay": -1}]
)
def test_numbers_that_mean_nothing_are_refused(wrong: dict[str, float]) -> None:
    with pytest.raises(P2pfleetError, match=f"{next(iter(wrong))} cannot be"):
        SGD(**wrong)


def test_the_mean_is_that_over_all_rows_however_they_were_cut() -> None:
    rows = np.random.default_rng(2).standard_normal((10, 4)).astype(F32)
    parts = [rows[:7], rows[7:]]
    found = weighted_mean([part.mean(axis=0) for part in parts], [7, 3])
    assert found.dtype == np.float32
    assert found == pytest.approx(rows.mean(axis=0), abs=1e-6)


def test_the_median_bears_wrong_gradients_in_less_than_half_of_the_units() -> None:
    right = [np.array([1, 10], F32), np.array([2, 11], F32), np.array([3, 12], F32)]
    wrong = [np.array([-1e30, 11], F32), np.array([1e30, np.inf], F32)]
    found = coordinate_median([*wrong, *right], [1] * 5)
    assert found.tolist() == [2, 11]


def test_each_unit_comes_once_before_one_comes_again() -> None:
    order = Order(seed=7, rows=103, units=10, a_round=3)
    cut = order.cut()
    assert sorted(np.concatenate(cut)) == list(range(103))
    assert {len(part) for part in cut} == {10, 11}
    first, second = ([order.of_round(4 * epoch + part) for part in range(4)] for epoch in (0, 1))
    for epoch in (first, second):
        assert sorted(unit for units in epoch for unit in units) == list(range(10))
        assert {len(units) for units in epoch} == {2, 3}
    assert first != second
    assert order._replace(seed=8).of_round(0) != first[0] or order._replace(seed=8).cut() != cut


def test_the_order_is_the_same_for_ever() -> None:
    """Who changes it makes every checkpoint worthless."""
    order = Order(seed=3, rows=8, units=4, a_round=2)
    assert [part.tolist() for part in order.cut()] == [[1, 6], [2, 5], [4, 7], [0, 3]]
    assert [order.of_round(number) for number in range(4)] == [[0, 3], [1, 2], [1, 2], [0, 3]]
