"""Deterministic assignment of data rows to units, and of units to rounds."""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

Rows = npt.NDArray[np.intp]


class Order(NamedTuple):
    """``rows`` of data, shuffled once by ``seed`` and cut into ``units`` of nearly equal size.

    A round takes ``a_round`` of them at most. Each unit comes once before one comes again, and then
    in another order. It is the same order everywhere and always: numpy promises that the bits of
    Philox do not change, but not so for what its generators make of them.
    """

    seed: int
    rows: int
    units: int
    a_round: int

    def cut(self) -> list[Rows]:
        """The rows of each unit, ascending."""
        return [np.sort(part) for part in np.array_split(self._shuffled(self.rows, 0), self.units)]

    def of_round(self, number: int) -> list[int]:
        """The units of round ``number`` (from 0), ascending."""
        rounds = -(-self.units // self.a_round)
        again, part = divmod(number, rounds)
        order = self._shuffled(self.units, 1 + again)
        return sorted(int(unit) for unit in np.array_split(order, rounds)[part])

    def _shuffled(self, count: int, purpose: int) -> Rows:
        bits = np.random.Philox(key=np.array([self.seed, purpose], np.uint64)).random_raw(count)
        return np.argsort(bits, kind="stable")
