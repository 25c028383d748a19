"""Keep a job's outputs in temporary files, from which rows can be read in any order.

Items arrive in any order, but are written output by output, or in the order of the input's rows.
Memory holds each item's shape, and the rows that were asked for.
"""

import tempfile
from array import array
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from p2pfleet.system.files import read_at
from p2pfleet.tables.inputs.reading import Refused

Integers = NDArray[np.int64]
Mask = NDArray[np.bool_]

_PIECE_BYTES = 2**20
_USE_A_FOLDER = "Fetch a folder instead, with one file per unit: --output DIR"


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
    """One output of the model, for all finished items. Call :meth:`finish` before reading.

    Attributes:
        items: The finished items, in order.
        shapes: The output's shape in each of them, ``[items, rank]``.
    """

    def __init__(self, folder: Path, dtype: np.dtype[Any]) -> None:
        super().__init__(folder)
        self.dtype = dtype
        self.items: Integers = np.zeros(0, np.int64)
        self.shapes: Integers = np.zeros((0, 0), np.int64)
        self._starts: Integers = np.zeros(0, np.int64)
        self._ranks: Integers = np.zeros(0, np.int64)
        self._kinds: dict[tuple[int, ...], int] = {}  # a number for each distinct shape
        self._added = array("q")

    def add(self, value: NDArray[Any]) -> None:
        """Append the output of one item."""
        self.file.write(value.tobytes())
        self._added.append(self._kinds.setdefault(value.shape, len(self._kinds)))

    def finish(self, items: Integers, places: Integers) -> None:
        """Index the sorted ``items``; ``places`` says which call of :meth:`add` was for each."""
        self.file.flush()
        added = np.asarray(self._added)
        ranks = np.fromiter(map(len, self._kinds), np.int64)[added]
        # A model that squeezes its output drops the batch axis in an item of one row.
        rank = int(ranks.max())
        padded = [(1,) * (rank - len(shape)) + shape for shape in self._kinds]
        shapes = np.array(padded, np.int64).reshape(len(padded), rank)[added]
        sizes = shapes.prod(axis=1)
        self.items, self.shapes, self._ranks = items, shapes[places], ranks[places]
        self._starts = (sizes.cumsum() - sizes)[places]

    def pieces(self) -> Iterator[bytes]:
        """Read the elements of all finished items, in their order."""
        return self._elements(self._starts, self.shapes.prod(axis=1))

    def values(self) -> Iterator[tuple[int, NDArray[Any]]]:
        """Read each finished item's output in its own shape."""
        for (item, shape), start in zip(self.own_shapes(), self._starts, strict=True):
            data = b"".join(self._elements(np.array([start]), np.array([prod(shape)])))
            yield item, np.frombuffer(data, self.dtype).reshape(shape)

    def own_shapes(self) -> Iterator[tuple[int, list[int]]]:
        """Yield each finished item, and its shape with its own number of axes."""
        for item, shape, rank in zip(self.items, self.shapes, self._ranks, strict=True):
            yield int(item), shape[len(shape) - rank :].tolist()

    def keep(self, kept: Mask) -> None:
        """Forget the finished items that are not ``kept``; one at least must be."""
        self.items, self._starts = self.items[kept], self._starts[kept]
        self._ranks = self._ranks[kept]
        self.shapes = self.shapes[kept, self.shapes.shape[1] - self._ranks.max() :]

    def heights(self, whole: bool = False) -> Integers:
        """Return the number of rows in each finished item; with ``whole`` an item is one row."""
        if whole or not self.shapes.shape[1]:
            return np.ones(len(self.items), np.int64)
        return self.shapes[:, 0]

    def row_shapes(self, whole: bool) -> Integers:
        """Return the shape of a row in each finished item."""
        return self.shapes if whole else self.shapes[:, 1:]

    def row_shape(self, whole: bool) -> tuple[int, ...] | None:
        """Return the shape that all rows have, or ``None`` if they are ragged."""
        shapes = self.row_shapes(whole)
        return tuple(shapes[0].tolist()) if (shapes == shapes[0]).all() else None

    def read(self, items: Integers, offsets: Integers, present: Mask, whole: bool) -> Cells:
        """Read the row at each offset of each item, for the positions that are ``present``."""
        at = np.searchsorted(self.items, items[present])
        shapes = self.row_shapes(whole)[at]
        sizes = shapes.prod(axis=1)
        data = bytearray()
        for piece in self._elements(self._starts[at] + offsets[present] * sizes, sizes):
            data += piece
        return Cells(present, shapes, np.frombuffer(data, self.dtype))

    def _elements(self, starts: Integers, sizes: Integers) -> Iterator[bytes]:
        """Read ranges of elements, with adjacent ones together."""
        if not len(starts):
            return
        starts, ends = starts * self.dtype.itemsize, (starts + sizes) * self.dtype.itemsize
        breaks = np.flatnonzero(starts[1:] != ends[:-1])
        starts, ends = starts[np.r_[0, breaks + 1]], ends[np.r_[breaks, -1]]
        for start, end in zip(starts.tolist(), ends.tolist(), strict=True):
            for at in range(start, end, _PIECE_BYTES):
                yield read_at(self.file.fileno(), min(_PIECE_BYTES, end - at), at)


class OutputSpools:
    """All outputs of a job, in temporary files in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._outputs: dict[str, SpooledOutput] = {}
        self._items = array("q")

    def add(self, item: int, outputs: Mapping[str, NDArray[Any]]) -> None:
        """Keep the outputs of ``item``, in place of any earlier ones. Raises :class:`Refused`."""
        for name, value in () if self._items else outputs.items():
            self._outputs[name] = SpooledOutput(self._folder, value.dtype)
        if outputs.keys() != self._outputs.keys():
            clause = f"cannot hold unit {item}: its outputs have other names than the first's"
            raise Refused(clause, _USE_A_FOLDER)
        for name, value in outputs.items():
            if value.dtype != (dtype := self._outputs[name].dtype):
                clause = f"it is {value.dtype.name} in unit {item} and {dtype.name} in others"
                raise Refused(f"cannot hold the output {name!r}: {clause}", _USE_A_FOLDER)
            self._outputs[name].add(value)
        self._items.append(item)

    def finish(self) -> dict[str, SpooledOutput]:
        """Return the outputs by name, ready to be read."""
        items, from_end = np.unique(np.array(self._items[::-1], np.int64), return_index=True)
        for output in self._outputs.values():
            output.finish(items, len(self._items) - 1 - from_end)
        return self._outputs

    def close(self) -> None:
        """Delete the files."""
        for output in self._outputs.values():
            output.close()
