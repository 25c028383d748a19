"""Aggregate the gradients of a round's units by weighted mean or coordinate-wise median."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from p2pfleet.adapters.inputs import Array

Aggregate = Callable[[Sequence[Array], Sequence[int]], Array]


def weighted_mean(found: Sequence[Array], rows: Sequence[int]) -> Array:
    """The mean over all rows, where each of ``found`` is the mean over so many of them.

    Added up in double precision, in the order given: so it does not depend on who was first.
    """
    total = np.zeros(found[0].shape, np.float64)
    for one, count in zip(found, rows, strict=True):
        total += one.astype(np.float64) * count
    return np.asarray(total / sum(rows), found[0].dtype)


def coordinate_median(found: Sequence[Array], rows: Sequence[int]) -> Array:
    """The median of each element, whatever the number of rows (D. Yin and others, 2018).

    While less than half of the units are wrong, each element lies between those of right ones.
    """
    return np.asarray(np.median(np.stack(found), axis=0), found[0].dtype)


AGGREGATES: dict[str, Aggregate] = {"mean": weighted_mean, "median": coordinate_median}
