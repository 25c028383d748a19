"""Batch encoded rows by length into unit files, and record where each row went."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.inputs.row_index import RowIndexWriter
from p2pfleet.jobs.tasks.options import BadItem
from p2pfleet.jobs.tasks.sources import Chunk

MIN_UNITS = 8
"""A window is cut into at least this many units, so that several volunteers share a small job."""
WINDOW_BYTES = 64 * 2**20


class Encoder(Protocol):
    """Turns items into a model's inputs: ``TextEncoder`` or ``PictureEncoder``.

    ``window`` is the number of rows that are sorted by length together.
    """

    pictures: bool
    window: int
    notes: list[str]

    def encode(self, items: Sequence[object]) -> list[Array | BadItem]:
        """Return each item as an array whose first axis is its length, or its fault."""
        ...

    def rows_per_unit(self, longest: Array) -> int:
        """Return how many rows a unit may have if ``longest`` is its longest."""
        ...

    def can_join(self, longest: Array, row: Array) -> bool:
        """Whether ``row`` may share a unit with ``longest``."""
        ...

    def batch(self, rows: Sequence[Array]) -> dict[str, Array]:
        """Return the model's inputs for ``rows``."""
        ...

    def warnings(self) -> list[str]:
        """Say what was lost in encoding."""
        ...


class UnitWriter:
    """Writes units into ``folder``. Their row counts are multiples of ``step``, up to ``most``.

    Attributes:
        count: Rows added so far.
        failed: Rows that could not be encoded.
        first_fault: The name and fault of the first such row.
        units: Units written so far.
    """

    def __init__(
        self, encoder: Encoder, folder: Path, index: RowIndexWriter, step: int, most: int | None
    ) -> None:
        self.count = self.failed = self.units = 0
        self.first_fault = ""
        self._encoder = encoder
        self._folder = folder
        self._index = index
        self._step = step
        self._most = most
        self._chunks: list[Chunk] = []
        self._rows: list[Array | BadItem] = []
        self._bytes = 0

    def add(self, chunk: Chunk) -> None:
        """Encode ``chunk``, and write the window's units if it is full."""
        usable = [item for item in chunk.items if not isinstance(item, BadItem)]
        encoded = iter(self._encoder.encode(usable))
        for at, item in enumerate(chunk.items):
            row = item if isinstance(item, BadItem) else next(encoded)
            if isinstance(row, BadItem):
                self.failed += 1
                self.first_fault = self.first_fault or f"{chunk.name(at, self.count)}: {row}"
            self._rows.append(row)
            self.count += 1
        self._chunks.append(Chunk([], chunk.columns, chunk.source))
        self._bytes += chunk.columns.nbytes
        if len(self._rows) >= self._encoder.window or self._bytes >= WINDOW_BYTES:
            self.flush()

    def flush(self) -> None:
        """Write the units and index entries of the rows that are waiting."""
        rows = {at: row for at, row in enumerate(self._rows) if not isinstance(row, BadItem)}
        units: list[int | None] = [None] * len(self._rows)
        offsets = [0] * len(self._rows)
        for group in self._groups(rows):
            for offset, at in enumerate(group):
                units[at], offsets[at] = self.units, offset
            filler = group[-1:] * (-len(group) % self._step)
            first = self.count - len(self._rows) + min(group) + 1
            name = f"row {first}" + (f" and {len(group) - 1} more" if len(group) > 1 else "")
            self._write([rows[at] for at in group + filler], name)
        start = 0
        for chunk in self._chunks:
            part = slice(start, start + chunk.columns.num_rows)
            faults = enumerate(self._rows[part])
            errors = {at: str(row) for at, row in faults if isinstance(row, BadItem)}
            self._index.add(chunk.columns, units[part], offsets[part], errors, source=chunk.source)
            start = part.stop
        self._chunks, self._rows, self._bytes = [], [], 0

    def _groups(self, rows: Mapping[int, Array]) -> Iterator[list[int]]:
        share = -(-len(rows) // MIN_UNITS)
        group: list[int] = []
        room = 0
        for at in sorted(rows, key=lambda at: -len(rows[at])):
            if group and (
                len(group) == room or not self._encoder.can_join(rows[group[0]], rows[at])
            ):
                yield group
                group = []
            if not group:
                room = min(share, self._encoder.rows_per_unit(rows[at]))
                room = self._most or max(self._step, room - room % self._step)
            group.append(at)
        if group:
            yield group

    def _write(self, rows: Sequence[Array], name: str) -> None:
        arrays: Any = self._encoder.batch(rows)
        # The number keeps the units in order; messages show the file's name.
        np.savez(self._folder / f"batch {self.units:06d}, {name}.npz", **arrays)
        self.units += 1
