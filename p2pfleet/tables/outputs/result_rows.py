"""Join a job's outputs to its inputs, as a stream of rows in input order.

``task_join`` makes the rows of a task, and ``submit_join`` those of any other job.

Files and messages call an item a unit, as the commands do.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from p2pfleet.tables.inputs.carried import OF_SEVERAL
from p2pfleet.tables.inputs.reading import Refused
from p2pfleet.tables.inputs.row_index import (
    IndexedRows,
    ResultColumns,
    TaskResults,
    printable,
    read_row_index,
)
from p2pfleet.tables.outputs.input_columns import InputColumn, agreed
from p2pfleet.tables.outputs.output_spool import Cells, Integers, Mask, SpooledOutput

if TYPE_CHECKING:
    import pyarrow as pa

UNIT, FILE, ERROR = "unit", "file", "error"
NONE = -1
"""In place of an item, an offset or a row number that a row does not have."""

_BATCH_ROWS = 16_384
_BATCH_BYTES = 4 * 2**20

Texts = list[str | None]


class IndexedPart(NamedTuple):
    """A part's ``row_index``, the job's number for its ``first`` item, and the ``task`` there.

    ``sources`` has the number of the first item of each job that its rows refer to. If later
    parts have taken items over, ``places`` gives each item's last number.
    """

    row_index: Path
    first: int
    task: TaskResults | None
    sources: Sequence[int] = ()
    places: Integers | None = None

    def rows(self) -> Iterator[IndexedRows]:
        """Read its rows, with the job's numbers for their items."""
        import pyarrow as pa

        firsts = np.array([*self.sources, self.first])
        for rows in read_row_index(self.row_index):
            sources, items, _ = (rows if self.sources else replace(rows, references=())).places()
            numbers = items + firsts[sources]
            numbers = numbers if self.places is None else self.places[numbers]
            yield replace(rows, units=pa.array(numbers, mask=items < 0))


@dataclass(frozen=True, slots=True)
class JobInputs:
    """What is known of a job besides its outputs.

    Attributes:
        items: The number of items.
        name_of: Gives an item's name, if the names are known.
        error_of: Why an item has no output.
        row_index: The job's row index, if its input was a table.
        task: How the task that the row index names turns outputs into columns.
        rejected: Receives each item whose output does not fit its rows, and why, before
            ``error_of`` is asked about it.
        indexes: All row indexes of a task, in place of ``row_index`` alone.
        sizes: The rows that each item was computed with, if the table does not have them all.
        warnings: Receives the task's doubts, once all rows have been read.
    """

    items: int = 0
    name_of: Callable[[int], str] | None = None
    error_of: Callable[[int], str] = "unit {} has no result".format
    row_index: Path | None = None
    task: TaskResults | None = None
    rejected: dict[int, str] = field(default_factory=dict)
    indexes: Sequence[IndexedPart] = ()
    sizes: Sequence[int] = ()
    warnings: list[str] = field(default_factory=list)

    @property
    def parts(self) -> list[IndexedPart]:
        """All parts; none if there is no row index."""
        alone = [IndexedPart(self.row_index, 0, self.task)] if self.row_index else []
        return [*self.indexes] or alone

    def indexed_rows(self) -> Iterator[IndexedRows]:
        """Read the row indexes as one."""
        return (rows for part in self.parts for rows in part.rows())


@dataclass(frozen=True, slots=True)
class ResultColumn:
    """A column of results. ``dtype`` is ``None`` for text, and ``shape`` for ragged values.

    Texts may be ``json``. A number that is ``optional`` can be missing in a row that has a result.
    """

    dtype: np.dtype[Any] | None
    rank: int = 0
    shape: tuple[int, ...] | None = ()
    json: bool = False
    optional: bool = False


@dataclass(frozen=True, slots=True)
class Rows:
    """A batch of rows. ``numbers`` count the rows of all input tables, from 0.

    ``results`` are the cells of a file. ``values`` are all the columns that a task made, among
    them those that files do not show.
    """

    items: Integers
    numbers: Integers
    files: Texts
    errors: Texts
    inputs: Mapping[str, pa.Array]
    results: Mapping[str, Cells | Texts]
    values: ResultColumns = field(default_factory=dict)


class Names:
    """Hands out column names, adding a prefix to one that is taken."""

    def __init__(self, taken: Iterable[str], note: Callable[[str], None]) -> None:
        self._taken = set(taken)
        self._note = note

    def own(self, name: str) -> str:
        """Return the name for a column that p2pfleet adds."""
        return self._free(name, "p2pfleet_", "The column")

    def of_inputs(self, names: Collection[str]) -> dict[str, str]:
        """Return the name for each of the input's columns; call it after :meth:`own`."""
        kept = set(names) - self._taken
        self._taken |= kept
        return {
            name: name if name in kept else self._free(name, "input_", "The input's column")
            for name in names
        }

    def _free(self, name: str, prefix: str, subject: str) -> str:
        free = name
        while free in self._taken:
            free = prefix + free
        self._taken.add(free)
        if free != name:
            self._note(f"{subject} {name!r} is written as {free!r}: the results use that name.")
        return free


class Join(ABC):
    """Plans the rows and columns of a job's results, and then reads them.

    Args:
        outputs: The finished items' outputs by name.
        job: The job's inputs and failures.
        note: Receives remarks for the user.

    Attributes:
        inputs: The input's columns that are carried over.
        metadata: The metadata of their schema, as far as all tables agree.
        results: The columns of results.
        whole: The outputs that are stored whole in the first row of their item.
        by_input_row: Each row of an input table is exactly one row of the results.
        of_csv: All input tables are CSV or TSV files.
        named: Rows need the name of their file to be told apart.
        sent: The number of input rows of each item.
        gaps: Some cell of ``results`` is empty.
        count: The number of rows, before a task splits them.
        unusable: The reason for each row of a task, as far as read, whose output is no answer.

    Raises:
        Refused: The row index does not fit the outputs.
    """

    task: TaskResults | None = None
    stack = False

    def __init__(
        self, outputs: Mapping[str, SpooledOutput], job: JobInputs, note: Callable[[str], None]
    ) -> None:
        self.outputs, self.job, self.note = outputs, job, note
        self.results: dict[str, ResultColumn] = {}
        self.inputs: dict[str, InputColumn] = {}
        self.metadata: dict[bytes, bytes] = {}
        self.unusable: dict[int, str] = {}
        self._finished = next(iter(outputs.values())).items if outputs else np.zeros(0, np.int64)
        self.items = max(job.items, int(self._finished.max(initial=NONE)) + 1)
        # Arrays by item have one more element, which NONE indexes.
        self.done: Mask = np.zeros(self.items + 1, bool)
        self.done[self._finished] = True
        self._input_rows: Integers = np.zeros(self.items + 1, np.int64)
        self.sent: Integers = np.zeros(self.items + 1, np.int64)
        self._sources: list[str] = []
        self._first_items: list[int] = []
        self._unsent = 0
        for batch in self.job.indexed_rows():
            self._survey(batch)
        wanted = self.sent[:NONE] > 0 if job.sizes else slice(None)
        if job.sizes:
            self._input_rows[:NONE] = np.maximum(self._input_rows[:NONE], job.sizes)
        self._loose = np.flatnonzero(self._input_rows[:NONE] == 0)
        self.whole: set[str] = set()
        self.by_input_row = bool(self._sources)
        self.of_csv = all(re.search(r"(?i)\.[ct]sv(\.\w+)?$", one) for one in self._sources)
        self.named = len(self._sources) > 1 or OF_SEVERAL in self.metadata
        self.count = int(self.sent.sum()) + self._unsent
        self.gaps = bool(self._unsent or not self.done[:NONE][wanted].all())

    @abstractmethod
    def batches(self) -> Iterator[Rows]:
        """Read all rows in input order. Memory holds one batch."""

    def name_of(self, item: int) -> str | None:
        """Return the name of ``item``, if it is known."""
        if self.job.name_of is None or item == NONE:
            return None
        return printable(self.job.name_of(item)) or None

    def row_counts(self) -> tuple[int, int] | None:
        """Count the rows of the input tables, if there are any, and those without a result.

        Call it after reading them.
        """
        rows = int(self.sent.sum()) + self._unsent
        answered = int(self.sent[self.done].sum()) - len(self.unusable)
        return (rows, rows - answered) if self._sources else None

    def _survey(self, batch: IndexedRows) -> None:
        items, offsets = places_of(batch)
        sent = items != NONE
        if items.max() >= self.items:
            raise self._misfit(f"it names unit {items.max()} of {self.items}")
        np.maximum.at(self._input_rows, items[sent], offsets[sent] + 1)
        np.add.at(self.sent, items[sent], 1)
        self._unsent += int((~sent).sum())
        if self._sources[-1:] != [batch.source]:
            self.metadata = agreed(self.metadata if self._sources else None, batch.columns.schema)
            self._sources.append(batch.source)
            self._first_items.append(NONE)
        if self._first_items[-1] == NONE and sent.any():
            self._first_items[-1] = int(items[sent].min())
        columns = zip(by_name(batch.columns).items(), batch.columns.schema, strict=True)
        for (name, array), described in columns:
            self.inputs.setdefault(name, InputColumn()).add(array, described)

    def _reject(self, reasons: Mapping[int, str]) -> None:
        """Treat these finished items as failed."""
        if not reasons:
            return
        self.done[list(reasons)], self.gaps = False, True
        self.job.rejected.update(reasons)
        kept = self.done[self._finished]
        self._finished = self._finished[kept]
        if not kept.any():
            self.outputs = {}
        for output in self.outputs.values():
            output.keep(kept)

    def _misfit(self, clause: str) -> Refused:
        return Refused(
            f"cannot be joined to the row index {self.job.row_index}: {clause}",
            "Delete that file to get the outputs without the input's columns.",
        )

    def _batch_rows(self) -> int:
        widest = sum(
            int(one.row_shapes(name in self.whole).prod(axis=1).max()) * one.dtype.itemsize
            for name, one in self.outputs.items()
        )
        return min(_BATCH_ROWS, max(1, _BATCH_BYTES // max(1, widest)))

    def _errors(self, items: Integers, errors: Texts) -> Texts:
        for row in np.flatnonzero(~self.done[items]).tolist():
            if items[row] == NONE:
                errors[row] = errors[row] or "this row was not sent"
            else:
                errors[row] = printable(self.job.error_of(int(items[row])))
        return errors


def expand(repeats: Integers, limit: int) -> Iterator[tuple[Integers, Integers]]:
    """Repeat each position, ``limit`` rows at a time; yield the positions and repeat numbers."""
    ends = repeats.cumsum()
    total = int(repeats.sum())
    for start in range(0, total, limit):
        rows = np.arange(start, min(start + limit, total))
        at = np.searchsorted(ends, rows, side="right")
        yield at, np.asarray(rows - (ends[at] - repeats[at]), np.int64)


def places_of(batch: IndexedRows) -> tuple[Integers, Integers]:
    """Return each row's item, and its offset there."""
    return batch.units.fill_null(NONE).to_numpy(), batch.offsets.fill_null(0).to_numpy()


def by_name(batch: pa.RecordBatch) -> dict[str, pa.Array]:
    """Return the columns by name, numbering a name that repeats."""
    from p2pfleet.tables.outputs.periods import with_periods

    names = batch.schema.names
    columns: dict[str, pa.Array] = {}
    for name, array, described in zip(names, batch.columns, batch.schema, strict=True):
        free, number = name, 1
        while free in columns or (number > 1 and free in names):
            number += 1
            free = f"{name}_{number}"
        columns[free] = with_periods(array, described)
    return columns
