"""Join a job's outputs to its inputs, as a stream of rows in input order.

A row of an input table is one row of the results. An output that has one row for each row of its
item is split among them; any other output is stored whole in the item's first row. If no output can
be split and items have several rows, the results have the outputs' rows and none of the input's
columns. So do the items of array files. An item without a result still has a row, with its error.
A task that ``splits`` makes any number of rows of each.

Files and messages call an item a unit, as the commands do.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import repeat
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.adapters.inputs.bundles import Array
from p2pfleet.adapters.inputs.reading import Refused
from p2pfleet.adapters.inputs.row_index import (
    HIDDEN,
    ROW_ERROR,
    ROW_SOURCE,
    IndexedRows,
    JsonTexts,
    ResultColumns,
    TaskResults,
    WithData,
    printable,
    read_row_index,
    taken,
)
from p2pfleet.adapters.outputs.misfits import row_misfits, task_misfits
from p2pfleet.adapters.outputs.output_spool import Cells, Integers, Mask, SpooledOutput
from p2pfleet.core.errors import option

if TYPE_CHECKING:
    import pyarrow as pa

UNIT, FILE, ERROR = "unit", "file", "error"
NONE = -1
"""In place of an item, an offset or a row number that a row does not have."""

_BATCH_ROWS = 16_384
_BATCH_BYTES = 4 * 2**20
_FLOAT = np.dtype("<f4")

Texts = list[str | None]


@dataclass(frozen=True, slots=True)
class JobInputs:
    """What is known of a job besides its outputs.

    Attributes:
        items: The number of items.
        names: The items' names; empty if they are not known.
        error_of: Why an item has no output.
        row_index: The job's row index, if its input was a table.
        task: How the task that the row index names turns outputs into columns.
        rejected: Receives each item whose output does not fit its rows, and why, before
            ``error_of`` is asked about it.
        later: For a task in parts, each further row index, and the task's number for its item 0.
    """

    items: int = 0
    names: Sequence[str] = ()
    error_of: Callable[[int], str] = "unit {} has no result".format
    row_index: Path | None = None
    task: TaskResults | None = None
    rejected: dict[int, str] = field(default_factory=dict)
    later: Sequence[tuple[Path, int]] = ()

    def indexed_rows(self) -> Iterator[IndexedRows]:
        """Read the row indexes as one."""
        if self.row_index is not None:
            yield from read_row_index(self.row_index)
            for index, first in self.later:
                import pyarrow.compute as pc

                for rows in read_row_index(index):
                    yield replace(rows, units=pc.add(rows.units, first))

    def name_of(self, item: int) -> str | None:
        """Return the name of ``item``, if it is known."""
        return printable(self.names[item]) if 0 <= item < len(self.names) else None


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


@dataclass(slots=True)
class InputColumn:
    """A column of the input tables: its types in them, and how many rows have a value."""

    types: list[pa.DataType] = field(default_factory=list)
    values: int = 0


@dataclass(frozen=True, slots=True)
class Rows:
    """A batch of rows. ``numbers`` count the rows of all input tables, from 0.

    ``values`` are what a task made its ``results`` from, for the rows that have a result. Of a
    task that ``splits``, they are all its columns.
    """

    items: Integers
    numbers: Integers
    files: Texts
    errors: Texts
    inputs: Mapping[str, pa.Array]
    results: Mapping[str, Cells | Texts]
    values: Any = None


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


class Join:
    """Plans the rows and columns of a job's results, and then reads them.

    Args:
        outputs: The finished items' outputs by name.
        job: The job's inputs and failures.
        stack: Store each item's outputs whole, in one row.
        parquet: The results go to a Parquet file.
        note: Receives remarks for the user.

    Attributes:
        inputs: The input's columns that are carried over.
        results: The columns of results.
        whole: The outputs that are stored whole in the first row of their item.
        by_input_row: Each row of an input table is exactly one row of the results.
        named: Rows need the name of their file to be told apart.
        sent: The number of input rows of each item.
        gaps: Some cell of ``results`` is empty.
        count: The number of rows, before a task splits them.
        unusable: The task's reason for each row read so far whose output is no answer.

    Raises:
        Refused: The row index does not fit the outputs.
    """

    def __init__(
        self,
        outputs: Mapping[str, SpooledOutput],
        job: JobInputs,
        *,
        stack: bool,
        parquet: bool,
        note: Callable[[str], None],
    ) -> None:
        self.outputs, self.job, self.stack, self.note = outputs, job, stack, note
        self.task = job.task
        self.inputs: dict[str, InputColumn] = {}
        self.unusable: dict[int, str] = {}
        self._finished = next(iter(outputs.values())).items if outputs else np.zeros(0, np.int64)
        self.items = max(job.items, int(self._finished.max(initial=NONE)) + 1)
        # Arrays by item have one more element, which NONE indexes.
        self.done: Mask = np.zeros(self.items + 1, bool)
        self.done[self._finished] = True
        self._input_rows: Integers = np.zeros(self.items + 1, np.int64)
        self.sent: Integers = np.zeros(self.items + 1, np.int64)
        self._heights: Integers = np.ones(self.items + 1, np.int64)
        self._sources: list[str] = []
        self._first_items: list[int] = []
        self._unsent = 0
        for batch in self.job.indexed_rows():
            self._survey(batch)
        self._reject(self._misfits())
        self._loose = np.flatnonzero(self._input_rows[:NONE] == 0)
        self.whole: set[str] = set()
        self.by_input_row = bool(self._sources)
        self._attributed = self.by_input_row
        if self.task is None:
            self._plan(parquet)
            self.results = {
                name: _column(one, name in self.whole) for name, one in self.outputs.items()
            }
        else:
            self.results = self._plan_task(self.task)
        if not self._attributed:
            self.inputs = {}
        self.named = not self._attributed or len(self._sources) > 1 or bool(len(self._loose))
        heights = self._heights[:NONE]
        if self._attributed:
            indexed = self._input_rows[:NONE]
            rows = indexed if self.by_input_row else np.maximum(heights, 1)
            heights = np.where(indexed > 0, rows, heights)
        self.count = int(heights.sum()) + self._unsent
        self.gaps = bool(
            self._unsent
            or (self.task and self.task.splits)
            or not self.done[:NONE].all()
            or (self.whole and heights.max(initial=0) > 1)
            or (self._attributed and not self._heights.all())
        )

    def row_counts(self) -> tuple[int, int] | None:
        """Count the rows of the input tables, if there are any, and those without a result.

        Call it after reading them.
        """
        rows = int(self.sent.sum()) + self._unsent
        answered = int(self.sent[self.done].sum()) - len(self.unusable)
        return (rows, rows - answered) if self._sources else None

    # ---- planning ----------------------------------------------------------------------------

    def _survey(self, batch: IndexedRows) -> None:
        items, offsets = _places(batch)
        sent = items != NONE
        if items.max() >= self.items:
            raise self._misfit(f"it names unit {items.max()} of {self.items}")
        np.maximum.at(self._input_rows, items[sent], offsets[sent] + 1)
        np.add.at(self.sent, items[sent], 1)
        self._unsent += int((~sent).sum())
        if self._sources[-1:] != [batch.source]:
            self._sources.append(batch.source)
            self._first_items.append(NONE)
        if self._first_items[-1] == NONE and sent.any():
            self._first_items[-1] = int(items[sent].min())
        for name, array in _by_name(batch.columns).items():
            column = self.inputs.setdefault(name, InputColumn())
            column.values += len(array) - array.null_count
            if array.type not in column.types:
                column.types.append(array.type)

    def _misfits(self) -> dict[int, str]:
        """Return why the outputs of some items do not fit their input rows."""
        rows = self._input_rows[self._finished]
        if self.task is None:
            found: dict[int, str] = {}
            for name, one in () if self.stack else self.outputs.items():
                found |= row_misfits(name, self._finished, one.heights(), rows)
            return found
        output = self.outputs.get(self.task.output)
        if output is None:
            return {}
        if (fault := self.task.fault) is not None:
            return {item: why for item, value in output.values() if (why := fault(value))}
        wanted = dict(zip(self._finished.tolist(), rows.tolist(), strict=True))
        found = task_misfits(output.own_shapes(), wanted, self.task.width)
        return found if len(found) < len(wanted) else {}  # or else the row index is at fault

    def _reject(self, reasons: Mapping[int, str]) -> None:
        """Treat these finished items as failed."""
        if not reasons:
            return
        self.done[list(reasons)] = False
        self.job.rejected.update(reasons)
        kept = self.done[self._finished]
        self._finished = self._finished[kept]
        if not kept.any():
            self.outputs = {}
        for output in self.outputs.values():
            output.keep(kept)

    def _plan(self, parquet: bool) -> None:
        """Decide which outputs are split into rows, and whether those are the input's rows."""
        heights = {name: one.heights(self.stack) for name, one in self.outputs.items()}
        if not heights:
            return
        wanted = self._input_rows[self._finished]
        indexed = wanted > 0
        first = next(iter(heights.values()))
        even = all((one == first).all() for one in heights.values())
        fitting = [one for one in heights.values() if (one == wanted)[indexed].all()]
        single = self._input_rows.max() == 1
        lead: Integers | None = first if even else None
        if self._sources and fitting:
            lead = fitting[0]
        elif single and not (parquet and even and self._as_released()):
            lead = None
        elif self._sources:
            self.by_input_row, self._attributed = False, bool(single)
            if not single:
                reason = (
                    f"{option('stack', True)} gives" if self.stack else "the model does not give"
                )
                amount = "one row per unit" if self.stack else "one output row per input row"
                self.note(
                    f"The input's columns are left out, because {reason} {amount}. A job that is "
                    f"submitted with {option('split', '0:1')} keeps them."
                )
        if lead is not None:
            self._heights[self._finished] = lead
        self.whole = {
            name
            for name, one in heights.items()
            if self.stack or lead is None or (one != lead).any()
        }
        if lead is not None and not self.stack:
            for name in sorted(self.whole):
                self.note(
                    f"The output {name!r} does not have one row per input row, so it is stored "
                    "once for each unit."
                )

    def _as_released(self) -> bool:
        """Whether 0.1.0 could run this job. Its Parquet file has a row for each output row."""
        return all(name.lower().endswith(".parquet") for name in self._sources) and all(
            one.row_shape(False) is not None for one in self.outputs.values()
        )

    def _plan_task(self, task: TaskResults) -> dict[str, ResultColumn]:
        if self.stack:
            raise Refused(
                "cannot be stacked: these results have one row per input row",
                f"Leave out {option('stack', True)}.",
            )
        if self.outputs and not self._fits(task):
            raise self._misfit(f"the job has no output {task.output!r} of the expected shape")
        nothing = np.zeros(0, np.int64)
        values = [] if task.splits else self._values(task, nothing, nothing)
        return {
            name: ResultColumn(None, json=isinstance(one, JsonTexts))
            if isinstance(one, list)
            else ResultColumn(one.dtype, one.ndim - 1, one.shape[1:], optional=np.ma.isMA(one))
            for name, one in task.columns(values).items()
            if name != ROW_ERROR and not (task.splits and name.startswith(HIDDEN))
        }

    def _fits(self, task: TaskResults) -> bool:
        output = self.outputs.get(task.output)
        if output is None or (shape := output.row_shape(False)) is None:
            return False
        if task.whole:
            return shape == ()
        tall = (output.heights() >= self._input_rows[self._finished]).all()
        return bool(tall) and len(shape) == 1 and task.width in (None, shape[0])

    def _misfit(self, clause: str) -> Refused:
        return Refused(
            f"cannot be joined to the row index {self.job.row_index}: {clause}",
            "Delete that file to get the outputs without the input's columns.",
        )

    # ---- reading -----------------------------------------------------------------------------

    def batches(self) -> Iterator[Rows]:
        """Read all rows in input order. Memory holds one batch."""
        widest = sum(
            int(one.row_shapes(name in self.whole).prod(axis=1).max()) * one.dtype.itemsize
            for name, one in self.outputs.items()
        )
        limit = min(_BATCH_ROWS, max(1, _BATCH_BYTES // max(1, widest)))
        loose, number = self._loose, 0
        first_items = iter(self._first_items)
        source = None
        for batch in self.job.indexed_rows():
            if batch.source != source:
                source = batch.source
                before, loose = np.split(loose, [np.searchsorted(loose, next(first_items))])
                yield from self._array_rows(before, limit)
            yield from self._table_rows(batch, number, limit)
            number += len(batch.units)
        yield from self._array_rows(loose, limit)

    def _array_rows(self, items: Integers, limit: int) -> Iterator[Rows]:
        for at, offsets in expand(self._heights[items], limit):
            some = items[at]
            yield Rows(
                some,
                np.full(len(some), NONE),
                self._names(some),
                self._errors(some, [None] * len(some)),
                {},
                *self._results(some, offsets),
            )

    def _table_rows(self, batch: IndexedRows, number: int, limit: int) -> Iterator[Rows]:
        items, offsets = _places(batch)
        columns = _by_name(batch.columns) if self.inputs else {}
        repeats = np.ones(len(items), np.int64)
        if not self.by_input_row:
            heights = np.maximum(self._heights[items], int(self._attributed))
            repeats = np.where((offsets == 0) | (items == NONE), heights, 0)
        for at, within in expand(repeats, limit):
            some = items[at]
            if self.by_input_row:
                inputs = {name: one.slice(at[0], len(at)) for name, one in columns.items()}
                places = offsets[at]
            else:
                inputs = {name: one.take(at) for name, one in columns.items()}
                places = np.where(self._heights[some] > 0, within, NONE)
            files: Texts = [batch.source or None] * len(at)
            if not self._attributed:
                files = [name or batch.source or None for name in self._names(some)]
            errors = self._errors(some, batch.errors.take(at).to_pylist())
            if self.task and self.task.splits:
                whole = Rows(some, number + at, files, errors, inputs, {})
                yield from self._split(self.task, whole, places, batch.data.take(at).to_pylist())
                continue
            results, values = self._results(some, places, batch.data.take(at))
            if self.task and isinstance(reasons := results.pop(ROW_ERROR, None), list):
                for row, reason in enumerate(reasons):
                    if reason is not None:
                        errors[row] = self.unusable[number + int(at[row])] = reason
            yield Rows(some, number + at, files, errors, inputs, results, values)

    def _split(
        self, task: TaskResults, rows: Rows, offsets: Integers, data: Texts
    ) -> Iterator[Rows]:
        """Yield the rows that ``task`` makes of ``rows``, if there are any."""
        present = self.done[rows.items]
        values, more = (
            iter(self._values(replace(task, output=name), rows.items[present], offsets[present]))
            for name in (task.output, task.second)
        )
        columns = task.columns([
            WithData(next(values), text, next(more, None)) if done else WithData(np.zeros(0), text)
            for done, text in zip(present.tolist(), data, strict=True)
        ])  # fmt: skip
        at = np.asarray(columns[ROW_SOURCE])
        errors = columns[ROW_ERROR] = [
            rows.errors[row] or own for row, own in zip(at, columns[ROW_ERROR], strict=True)
        ]
        for row, reason in zip(at, errors, strict=True):
            if reason and present[row]:
                self.unusable[int(rows.numbers[row])] = reason
        if len(at):
            files = [rows.files[row] for row in at]
            inputs = {name: taken(one, at) for name, one in rows.inputs.items()}
            results = _cells({name: columns[name] for name in self.results}, np.ones(len(at), bool))
            yield Rows(rows.items[at], rows.numbers[at], files, errors, inputs, results, columns)

    def no_rows(self) -> Rows:
        """Return a batch without rows of a task that ``splits``, which may have no other."""
        assert self.task is not None
        columns, nothing = self.task.columns([]), np.zeros(0, np.int64)
        results = _cells({name: columns[name] for name in self.results}, np.zeros(0, bool))
        return Rows(nothing, nothing, [], [], {}, results, columns)

    def _names(self, items: Integers) -> Texts:
        names = {item: self.job.name_of(item) for item in np.unique(items).tolist()}
        return [names[item] for item in items.tolist()]

    def _errors(self, items: Integers, errors: Texts) -> Texts:
        for row in np.flatnonzero(~self.done[items]).tolist():
            if items[row] == NONE:
                errors[row] = errors[row] or "this row was not sent"
            else:
                errors[row] = printable(self.job.error_of(int(items[row])))
        return errors

    def _results(
        self, items: Integers, offsets: Integers, data: pa.Array | None = None
    ) -> tuple[dict[str, Cells | Texts], Any]:
        """Return the ``results`` and ``values`` of some :class:`Rows`."""
        present = self.done[items] & (offsets != NONE)
        results: dict[str, Cells | Texts] = {}
        if self.task is None:
            for name, one in self.outputs.items():
                whole = name in self.whole
                wanted = present & (offsets == 0) if whole else present
                results[name] = one.read(items, offsets, wanted, whole)
            return results, None
        values: Any = self._values(self.task, items[present], offsets[present])
        if self.task.whole and data is not None:
            second = replace(self.task, output=self.task.second)
            more = list(self._values(second, items[present], offsets[present])) or repeat(None)
            values = list(map(WithData, values, data.filter(present).to_pylist(), more))
        return _cells(self.task.columns(values), present), values

    def _values(self, task: TaskResults, items: Integers, offsets: Integers) -> Array | list[Array]:
        """Read the rows of finished items in the form that ``task.columns`` takes."""
        output = self.outputs.get(task.output)
        if output is None:
            return [] if task.whole else np.zeros((0, task.width or 0), _FLOAT)
        cells = output.read(items, offsets, np.ones(len(items), bool), task.whole)
        if task.whole:
            return np.split(cells.elements, cells.shapes.prod(axis=1).cumsum())[:-1]
        return cells.elements.astype(_FLOAT, copy=False).reshape(len(items), output.shapes[0, 1])


def _cells(columns: ResultColumns, present: Mask) -> dict[str, Cells | Texts]:
    """Spread a task's ``columns`` over the rows that are ``present``."""
    results: dict[str, Cells | Texts] = {}
    for name, column in columns.items():
        if isinstance(column, list):
            texts = iter(column)
            results[name] = [next(texts) if one else None for one in present.tolist()]
            continue
        filled, numbers = present.copy(), column
        if isinstance(column, np.ma.MaskedArray):
            given = ~np.ma.getmaskarray(column).any(axis=tuple(range(1, column.ndim)))
            filled[present], numbers = given, column.data[given]
        shapes = np.tile(np.array(numbers.shape[1:], np.int64), (len(numbers), 1))
        results[name] = Cells(filled, shapes, numbers.ravel())
    return results


def expand(repeats: Integers, limit: int) -> Iterator[tuple[Integers, Integers]]:
    """Repeat each position, ``limit`` rows at a time; yield the positions and repeat numbers."""
    ends = repeats.cumsum()
    total = int(repeats.sum())
    for start in range(0, total, limit):
        rows = np.arange(start, min(start + limit, total))
        at = np.searchsorted(ends, rows, side="right")
        yield at, np.asarray(rows - (ends[at] - repeats[at]), np.int64)


def _column(output: SpooledOutput, whole: bool = False) -> ResultColumn:
    return ResultColumn(output.dtype, output.row_shapes(whole).shape[1], output.row_shape(whole))


def _places(batch: IndexedRows) -> tuple[Integers, Integers]:
    return batch.units.fill_null(NONE).to_numpy(), batch.offsets.fill_null(0).to_numpy()


def _by_name(batch: pa.RecordBatch) -> dict[str, pa.Array]:
    """Return the columns by name, numbering a name that repeats."""
    names = batch.schema.names
    columns: dict[str, pa.Array] = {}
    for name, array in zip(names, batch.columns, strict=True):
        free, number = name, 1
        while free in columns or (number > 1 and free in names):
            number += 1
            free = f"{name}_{number}"
        columns[free] = array
    return columns
