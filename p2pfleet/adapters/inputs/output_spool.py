"""Keep a job's outputs in temporary files, from which rows can be read in any order.

Results arrive unit by unit but are written output by output, or in the order of the input's rows.
Memory holds each unit's shape, and the rows that were asked for.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from p2pfleet.adapters.inputs.reading import Refused
from p2pfleet.core.wire.tensors import Tensor

Integers = NDArray[np.int64]
Mask = NDArray[np.bool_]

_PIECE_BYTES = 2**20


@dataclass(frozen=True, slots=True)
class Cells:
    """One column of a batch of rows, with an array in each cell.

    Attributes:
        present: Which rows have a value.
        shapes: The shape of each value, ``[values, rank]``.
        elements: The elements of all values, flat.
    """

    present: Mask
    shapes: Integers
    elements: NDArray[Any]


class Spool:
    """An anonymous temporary file in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.file: IO[bytes] = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115

    def pieces(self) -> Iterator[bytes]:
        """Read the file from its start."""
        self.file.seek(0)
        while data := self.file.read(_PIECE_BYTES):
            yield data

    def close(self) -> None:
        """Delete the file."""
        self.file.close()


class SpooledOutput(Spool):
    """One output of the model, for all finished units. Call :meth:`finish` before reading.

    Attributes:
        units: The finished units, in order.
        shapes: The output's shape in each of them, ``[units, rank]``.
    """

    def __init__(self, folder: Path, dtype: str) -> None:
        super().__init__(folder)
        self.dtype = np.dtype(dtype).newbyteorder("<")
        self.units: Integers = np.zeros(0, np.int64)
        self.shapes: Integers = np.zeros((0, 0), np.int64)
        self._starts: Integers = np.zeros(0, np.int64)
        self._ranks: Integers = np.zeros(0, np.int64)
        self._added: dict[int, tuple[int, ...]] = {}

    def add(self, unit: int, tensor: Tensor) -> None:
        """Append the output of ``unit``. Units come in ascending order."""
        if tensor.dtype != self.dtype.name:
            raise Refused(
                f"cannot hold the output {tensor.name!r}: it is {tensor.dtype} in unit {unit} and "
                f"{self.dtype.name} in others",
                "Fetch a folder instead, with one file per unit: --output DIR",
            )
        self.file.write(tensor.data)
        self._added[unit] = tensor.shape

    def finish(self) -> None:
        """Index what was added."""
        self.file.flush()
        added, self._added = self._added, {}
        self._ranks = np.fromiter(map(len, added.values()), np.int64)
        # A model that squeezes its output drops the batch axis in a unit of one row.
        rank = int(self._ranks.max())
        shapes = [(1,) * (rank - len(shape)) + shape for shape in added.values()]
        self.units = np.fromiter(added, np.int64)
        self.shapes = np.array(shapes, np.int64).reshape(len(added), rank)
        sizes = self.shapes.prod(axis=1)
        self._starts = sizes.cumsum() - sizes

    def own_shapes(self) -> dict[int, list[int]]:
        """Return each finished unit's shape with its own number of axes."""
        found = zip(self.units.tolist(), self.shapes.tolist(), self._ranks.tolist(), strict=True)
        return {unit: shape[len(shape) - rank :] for unit, shape, rank in found}

    def keep(self, kept: Mask) -> None:
        """Forget the finished units that are not ``kept``; one at least must be."""
        self.units, self._starts = self.units[kept], self._starts[kept]
        self._ranks = self._ranks[kept]
        self.shapes = self.shapes[kept, self.shapes.shape[1] - self._ranks.max() :]

    def heights(self, whole: bool = False) -> Integers:
        """Return the number of rows in each finished unit; with ``whole`` a unit is one row."""
        if whole or not self.shapes.shape[1]:
            return np.ones(len(self.units), np.int64)
        return self.shapes[:, 0]

    def row_shapes(self, whole: bool) -> Integers:
        """Return the shape of a row in each finished unit."""
        return self.shapes if whole else self.shapes[:, 1:]

    def row_shape(self, whole: bool) -> tuple[int, ...] | None:
        """Return the shape that all rows have, or ``None`` if they are ragged."""
        shapes = self.row_shapes(whole)
        return tuple(shapes[0].tolist()) if (shapes == shapes[0]).all() else None

    def read(self, units: Integers, offsets: Integers, present: Mask, whole: bool) -> Cells:
        """Read the row at each offset of each unit, for the positions that are ``present``."""
        at = np.searchsorted(self.units, units[present])
        shapes = self.row_shapes(whole)[at]
        sizes = shapes.prod(axis=1)
        starts = (self._starts[at] + offsets[present] * sizes) * self.dtype.itemsize
        ends = starts + sizes * self.dtype.itemsize
        data = bytearray()
        if len(at):
            breaks = np.flatnonzero(starts[1:] != ends[:-1])
            starts, ends = starts[np.r_[0, breaks + 1]], ends[np.r_[breaks, -1]]
            descriptor = self.file.fileno()
            for start, end in zip(starts.tolist(), ends.tolist(), strict=True):
                data += os.pread(descriptor, end - start, start)
        return Cells(present, shapes, np.frombuffer(data, self.dtype))
