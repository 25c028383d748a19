"""Group the rows of a table into units, and record where each row went."""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.tables.inputs.bundles import Array
from p2pfleet.tables.inputs.casting import ignore
from p2pfleet.tables.inputs.formats.messages import Block, Request
from p2pfleet.tables.inputs.formats.process import blocks_from_process
from p2pfleet.tables.inputs.row_index import RowIndexWriter

DEFAULT_ROWS = 1_000
DEFAULT_BYTES = 4 * 2**20


@dataclass(slots=True)
class Group:
    """Consecutive usable rows of one shape, taken from the rows ``start`` to ``stop`` of a table.

    Attributes:
        whole: The table has no other group.
    """

    start: int
    stop: int = 0
    count: int = 0
    whole: bool = False
    parts: list[list[Array]] = field(default_factory=list)

    def take_arrays(self, signature: ModelSignature) -> dict[str, Array]:
        """Return the rows by input name, and release the parts."""
        parts, self.parts = self.parts, []
        joined = map(np.concatenate, zip(*parts, strict=True))
        return {spec.name: array for spec, array in zip(signature.inputs, joined, strict=True)}


@dataclass(frozen=True, slots=True)
class Grouping:
    """How the tables of one job are read.

    Attributes:
        size: Rows in a unit; None chooses a default. 0 keeps the table in one piece for the caller
            to cut, so every row must be usable and none is recorded.
        axis: The axis of the split.
    """

    signature: ModelSignature
    size: int | None
    axis: int
    max_bytes: int
    columns: str | tuple[str, ...] | None
    rows: RowIndexWriter | None
    note: Callable[[str], None]
    warn: Callable[[str], None] = ignore
    sheet: str | None = None
    header: int | str | None = None

    def groups(self, path: Path, unit: int) -> Iterator[Group]:
        """Yield the groups of a table; the first becomes unit number ``unit`` of the job.

        Raises:
            P2pfleetError: The table is refused, or has no usable row.
        """
        index = None if self.size == 0 else self.rows
        request = Request(
            self.signature.inputs,
            self.columns,
            self.axis,
            index is not None,
            sheet=self.sheet,
            header=self.header,
        )
        group: Group | None = None
        first_unit, start, unusable, reason = unit, 0, 0, ""
        with closing(blocks_from_process(path, request)) as blocks:
            for block in blocks:
                for text in block.warnings:
                    self.warn(text)
                unusable += len(block.errors)
                reason = reason or next(iter(block.errors.values()), "")
                if reason and self.size == 0:
                    raise _refused(f"{path} has a row that cannot be used: {reason}.")
                usable = (row for row in range(block.count) if row not in block.errors)
                units: list[int | None] = [None] * block.count
                offsets = [0] * block.count
                for run in self._runs(block):
                    limit = self._limit(path, run, block.exact)
                    while len(run[0]):
                        if group and (group.count == limit or not _alike(group.parts[0], run)):
                            self._check_cut(path, group, limit)
                            yield group
                            group, unit = None, unit + 1
                        taken = min(len(run[0]), limit - (group.count if group else 0))
                        for _ in range(taken):
                            row = next(usable)
                            group = group or Group(start + row)
                            units[row], offsets[row] = unit, group.count
                            group.count, group.stop = group.count + 1, start + row + 1
                        assert group is not None
                        group.parts.append([array[:taken] for array in run])
                        run = [array[taken:] for array in run]  # noqa: PLW2901
                if index is not None and block.count:
                    _record(index, path, block, units, offsets)
                start += block.count
                for text in block.notes:
                    self.note(text)
        if group is None:
            raise _refused(f"{path} has no usable row: {reason}.")
        if unusable:
            self.note(
                f"{unusable:,} of {start:,} rows of {path.name} are left out; first: {reason}"
            )
        group.whole = unit == first_unit
        yield group

    def _runs(self, block: Block) -> Iterator[list[Array]]:
        for run in block.runs:
            yield [
                np.frombuffer(numbers.data, spec.dtype).reshape(numbers.shape)
                for spec, numbers in zip(self.signature.inputs, run, strict=True)
            ]

    def _limit(self, path: Path, run: list[Array], exact: bool) -> int:
        """Return how many rows like those of ``run`` a group may have."""
        row_bytes: int = sum(array[0].nbytes for array in run)
        most = self.max_bytes // row_bytes
        if not most:
            raise self._too_large(path)
        if self.size is not None:
            return min(most, self.size or most)
        if batch := _fixed_batch(self.signature):
            return min(most, batch)
        if exact or not _rows_are_independent(self.signature):
            return most
        return max(1, min(most, DEFAULT_ROWS, DEFAULT_BYTES // row_bytes))

    def _check_cut(self, path: Path, group: Group, limit: int) -> None:
        """Refuse or explain the end of ``group`` before the end of the table."""
        full = group.count == limit and self._is_full(group)
        if full and group.count != self.size:
            raise self._too_large(path)
        if self.size == 0:
            raise _refused(f"{path} has rows of different lengths after row {group.stop}.")
        if group.count != limit:
            self.note("rows differ in length, so a unit holds only consecutive rows of one length")
        elif self.size is None:
            self.note(
                f"a unit holds up to {DEFAULT_ROWS:,} rows or {DEFAULT_BYTES >> 20} MiB of the "
                f"table; {option('split', '0:ROWS')} or {option('unit_seconds')} changes that"
                if not _fixed_batch(self.signature)
                else f"a unit holds {limit} of the table's rows, the model's batch size"
            )

    def _is_full(self, group: Group) -> bool:
        row_bytes: int = sum(one[0].nbytes for one in group.parts[0])
        return (group.count + 1) * row_bytes > self.max_bytes

    def _too_large(self, path: Path) -> P2pfleetError:
        return P2pfleetError(
            f"{path} gives a unit of more than {self.max_bytes} bytes, the most that is read into "
            "memory at a time.",
            f"Cut it into smaller units with {option('split', '0:SIZE')}, or write several smaller "
            "files.",
        )


def _fixed_batch(signature: ModelSignature) -> int | None:
    return next((spec.shape[0] for spec in signature.inputs if spec.shape and spec.shape[0]), None)


def _rows_are_independent(signature: ModelSignature) -> bool:
    """Tell whether every output has a batch axis. A sum over all rows, for example, has none."""
    return all(spec.shape[:1] == (None,) for spec in signature.outputs)


def _alike(one: list[Array], other: list[Array]) -> bool:
    return all(left.shape[1:] == right.shape[1:] for left, right in zip(one, other, strict=True))


def _record(
    index: RowIndexWriter, path: Path, block: Block, units: list[int | None], offsets: list[int]
) -> None:
    import pyarrow as pa

    columns = pa.record_batch({})
    if block.carried:
        columns = pa.ipc.open_stream(block.carried).read_next_batch()
    index.add(columns, units, offsets, block.errors, source=path.name)


def _refused(message: str) -> P2pfleetError:
    return usage_error(message, f"Correct the table, or choose with {option('columns')}.")
