"""Join a job's outputs to its inputs, as a stream of rows in input order.

A row of an input table is one row of the results. An output that has one row for each row of its
unit is split among them; any other output is stored whole in the unit's first row. If no output can
be split and units have several rows, the results have the outputs' rows and none of the input's
columns. So do the units of array files. A unit without a result still has a row, with its error.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from p2pfleet.adapters.inputs.answer_text import (
    ANSWER,
    COMPLETION_TOKENS,
    FINISH_REASON,
    AnswerDecoder,
)
from p2pfleet.adapters.inputs.misfits import MALFORMED, row_misfits, task_misfits
from p2pfleet.adapters.inputs.output_spool import Cells, Integers, Mask, SpooledOutput
from p2pfleet.adapters.inputs.reading import Refused
from p2pfleet.adapters.inputs.row_index import IndexedRows, printable, read_row_index

if TYPE_CHECKING:
    import pyarrow as pa

UNIT, FILE, ERROR = "unit", "file", "error"
NONE = -1
"""In place of a unit, an offset or a row number that a row does not have."""

_BATCH_ROWS = 16_384
_BATCH_BYTES = 4 * 2**20
_FLOAT = np.dtype("<f4")
_TASK_OUTPUTS = {"embed": "embedding", "classify": "scores", "generate": "tokens"}

Texts = list[str | None]


@dataclass(frozen=True, slots=True)
class JobInputs:
    """What is known of a job besides its outputs.

    Attributes:
        units: The number of units.
        names: The units' names; empty if they are not known.
        error_of: Why a unit has no output.
        reject: Told of each unit whose output does not fit its rows, and why, before ``error_of``
            is asked about it.
        row_index: The job's row index, if its input was a table.
    """

    units: int = 0
    names: Sequence[str] = ()
    error_of: Callable[[int], str] = "unit {} has no result".format
    row_index: Path | None = None
    reject: Callable[[int, str], None] = lambda unit, reason: None

    def name_of(self, unit: int) -> str | None:
        """Return the name of ``unit``, if it is known."""
        return printable(self.names[unit]) if 0 <= unit < len(self.names) else None


@dataclass(frozen=True, slots=True)
class ResultColumn:
    """A column of results. ``dtype`` is ``None`` for text, and ``shape`` for ragged values."""

    dtype: np.dtype[Any] | None
    rank: int = 0
    shape: tuple[int, ...] | None = ()


@dataclass(slots=True)
class InputColumn:
    """A column of the input tables: its types in them, and how many rows have a value."""

    types: list[pa.DataType] = field(default_factory=list)
    values: int = 0


@dataclass(frozen=True, slots=True)
class Rows:
    """A batch of rows. ``numbers`` count the rows of all input tables, from 0."""

    units: Integers
    numbers: Integers
    files: Texts
    errors: Texts
    inputs: Mapping[str, pa.Array]
    results: Mapping[str, Cells | Texts]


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
        outputs: The finished units' outputs by name.
        job: The job's inputs and failures.
        stack: Store each unit's outputs whole, in one row.
        parquet: The results go to a Parquet file.
        note: Receives remarks for the user.

    Attributes:
        task: The task of the row index, if any.
        inputs: The input's columns that are carried over.
        results: The columns of results.
        whole: The outputs that are stored whole in the first row of their unit.
        by_input_row: Each row of an input table is exactly one row of the results.
        named: Rows need the name of their file to be told apart.
        gaps: Some cell of ``results`` is empty.
        count: The number of rows.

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
        self.task = cast("Mapping[str, Any] | None", None)  # set by _survey
        self.inputs: dict[str, InputColumn] = {}
        self._finished = next(iter(outputs.values())).units if outputs else np.zeros(0, np.int64)
        self.units = max(job.units, int(self._finished.max(initial=NONE)) + 1)
        # Arrays by unit have one more element, which NONE indexes.
        self.done: Mask = np.zeros(self.units + 1, bool)
        self.done[self._finished] = True
        self._input_rows: Integers = np.zeros(self.units + 1, np.int64)
        self._heights: Integers = np.ones(self.units + 1, np.int64)
        self._sources: list[str] = []
        self._first_units: list[int] = []
        self._unsent = 0
        for batch in self._index():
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
            or not self.done[:NONE].all()
            or (self.whole and heights.max(initial=0) > 1)
            or (self._attributed and not self._heights.all())
        )

    # ---- planning ----------------------------------------------------------------------------

    def _index(self) -> Iterator[IndexedRows]:
        return iter(()) if self.job.row_index is None else read_row_index(self.job.row_index)

    def _survey(self, batch: IndexedRows) -> None:
        units, offsets = _places(batch)
        sent = units != NONE
        if units.max() >= self.units:
            raise self._misfit(f"it names unit {units.max()} of {self.units}")
        np.maximum.at(self._input_rows, units[sent], offsets[sent] + 1)
        self._unsent += int((~sent).sum())
        self.task = batch.task
        if self._sources[-1:] != [batch.source]:
            self._sources.append(batch.source)
            self._first_units.append(NONE)
        if self._first_units[-1] == NONE and sent.any():
            self._first_units[-1] = int(units[sent].min())
        for name, array in _by_name(batch.columns).items():
            column = self.inputs.setdefault(name, InputColumn())
            column.values += len(array) - array.null_count
            if array.type not in column.types:
                column.types.append(array.type)

    def _misfits(self) -> dict[int, str]:
        """Return why the outputs of some units do not fit their input rows."""
        rows = self._input_rows[self._finished]
        if self.task is None:
            found: dict[int, str] = {}
            for name, one in () if self.stack else self.outputs.items():
                found |= row_misfits(name, self._finished, one.heights(), rows)
            return found
        output = self.outputs.get(_TASK_OUTPUTS[self.task["kind"]])
        if self.task["kind"] == "generate":
            self._decoder = AnswerDecoder(self.task)
            return {} if output is None else dict(self._undecodable(output))
        if output is None:
            return {}
        wanted = dict(zip(self._finished.tolist(), rows.tolist(), strict=True))
        found = task_misfits(output.own_shapes(), wanted, len(self.task.get("labels", ())) or None)
        return found if len(found) < len(wanted) else {}  # or else the row index is at fault

    def _undecodable(self, output: SpooledOutput) -> Iterator[tuple[int, str]]:
        for unit, shape in output.own_shapes().items():
            cells = output.read(np.array([unit]), np.zeros(1, np.int64), np.ones(1, bool), True)
            if len(shape) != 1:
                yield unit, f"{MALFORMED}: the answer has the shape {shape}"
            elif fault := self._decoder.fault(cells.elements.tolist()):
                yield unit, fault

    def _reject(self, reasons: Mapping[int, str]) -> None:
        """Treat these finished units as failed."""
        if not reasons:
            return
        for unit, reason in reasons.items():
            self.done[unit] = False
            self.job.reject(unit, reason)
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
                reason = "--stack gives" if self.stack else "the model does not give"
                amount = "one row per unit" if self.stack else "one output row per input row"
                self.note(
                    f"The input's columns are left out, because {reason} {amount}. A job that is "
                    "submitted with --split 0:1 keeps them."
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

    def _plan_task(self, task: Mapping[str, Any]) -> dict[str, ResultColumn]:
        if self.stack:
            raise Refused(
                f"cannot be stacked: the results of {task['kind']} have one row per input row",
                "Leave out --stack.",
            )
        name = _TASK_OUTPUTS[task["kind"]]
        output = self.outputs.get(name)
        if task["kind"] == "generate":
            if self.outputs and (output is None or output.row_shape(False) != ()):
                raise self._misfit(f"the job has no output {name!r} of the expected shape")
            text, count = ResultColumn(None), ResultColumn(np.dtype("<i8"))
            return {ANSWER: text, FINISH_REASON: text, COMPLETION_TOKENS: count}
        if self.outputs and (
            output is None
            or len(output.row_shape(False) or ()) != 1
            or (output.heights() < self._input_rows[self._finished]).any()
            or ("labels" in task and output.row_shape(False) != (len(task["labels"]),))
        ):
            raise self._misfit(f"the job has no output {name!r} of the expected shape")
        if task["kind"] == "embed":
            shape = (0,) if output is None else output.row_shape(False)
            return {name: ResultColumn(_FLOAT, 1, shape)}
        columns = {}
        for place in range(1, task.get("top", 1) + 1):
            suffix = f"_{place}" if place > 1 else ""
            columns[f"label{suffix}"] = ResultColumn(None)
            columns[f"score{suffix}"] = ResultColumn(_FLOAT)
        return columns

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
        first_units = iter(self._first_units)
        source = None
        for batch in self._index():
            if batch.source != source:
                source = batch.source
                before, loose = np.split(loose, [np.searchsorted(loose, next(first_units))])
                yield from self._array_rows(before, limit)
            yield from self._table_rows(batch, number, limit)
            number += len(batch.units)
        yield from self._array_rows(loose, limit)

    def _array_rows(self, units: Integers, limit: int) -> Iterator[Rows]:
        for at, offsets in expand(self._heights[units], limit):
            some = units[at]
            yield Rows(
                some,
                np.full(len(some), NONE),
                self._names(some),
                self._errors(some, [None] * len(some)),
                {},
                self._results(some, offsets),
            )

    def _table_rows(self, batch: IndexedRows, number: int, limit: int) -> Iterator[Rows]:
        units, offsets = _places(batch)
        columns = _by_name(batch.columns) if self.inputs else {}
        repeats = np.ones(len(units), np.int64)
        if not self.by_input_row:
            heights = np.maximum(self._heights[units], int(self._attributed))
            repeats = np.where((offsets == 0) | (units == NONE), heights, 0)
        for at, within in expand(repeats, limit):
            some = units[at]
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
            yield Rows(some, number + at, files, errors, inputs, self._results(some, places))

    def _names(self, units: Integers) -> Texts:
        names = {unit: self.job.name_of(unit) for unit in np.unique(units).tolist()}
        return [names[unit] for unit in units.tolist()]

    def _errors(self, units: Integers, errors: Texts) -> Texts:
        for row in np.flatnonzero(~self.done[units]).tolist():
            if units[row] == NONE:
                errors[row] = errors[row] or "this row was not sent"
            else:
                errors[row] = printable(self.job.error_of(int(units[row])))
        return errors

    def _results(self, units: Integers, offsets: Integers) -> dict[str, Cells | Texts]:
        present = self.done[units] & (offsets != NONE)
        if self.task is None:
            return {
                name: one.read(units, offsets, present & (offsets == 0), True)
                if name in self.whole
                else one.read(units, offsets, present, False)
                for name, one in self.outputs.items()
            }
        name = _TASK_OUTPUTS[self.task["kind"]]
        if self.task["kind"] == "generate":
            return self._answers(name, units, present)
        if self.outputs:
            cells = self.outputs[name].read(units, offsets, present, False)
            cells = replace(cells, elements=cells.elements.astype(_FLOAT, copy=False))
        else:
            cells = Cells(present, np.zeros((0, 1), np.int64), np.zeros(0, _FLOAT))
        if self.task["kind"] == "embed":
            return {name: cells}
        best = _best(cells, self.task["labels"], len(self.results) // 2)
        return dict(zip(self.results, best, strict=True))

    def _answers(self, name: str, units: Integers, present: Mask) -> dict[str, Cells | Texts]:
        texts: Texts = [None] * len(units)
        reasons, counts = texts.copy(), np.zeros(0, np.int64)
        if present.any():
            cells = self.outputs[name].read(units, np.zeros_like(units), present, True)
            counts = cells.shapes[:, 0]
            answers = np.split(cells.elements, counts.cumsum()[:-1])
            for row, tokens in zip(np.flatnonzero(present).tolist(), answers, strict=True):
                texts[row], reasons[row] = self._decoder.decode(tokens.tolist())
        counted = Cells(present, np.zeros((len(counts), 0), np.int64), counts)
        return {ANSWER: texts, FINISH_REASON: reasons, COMPLETION_TOKENS: counted}


def expand(repeats: Integers, limit: int) -> Iterator[tuple[Integers, Integers]]:
    """Repeat each position, ``limit`` rows at a time; yield the positions and repeat numbers."""
    ends = repeats.cumsum()
    total = int(repeats.sum())
    for start in range(0, total, limit):
        rows = np.arange(start, min(start + limit, total))
        at = np.searchsorted(ends, rows, side="right")
        yield at, np.asarray(rows - (ends[at] - repeats[at]), np.int64)


def _best(cells: Cells, labels: Sequence[str], top: int) -> Iterator[Cells | Texts]:
    """Yield the label and the score of the best class, then of the second best, and so on."""
    scores = cells.elements.reshape(-1, len(labels))
    order = np.argsort(-scores, axis=1, kind="stable")
    rows = np.flatnonzero(cells.present)
    for place in range(top):
        classes = order[:, place]
        score = scores[np.arange(len(scores)), classes]
        texts: Texts = [None] * len(cells.present)
        ranked = ~np.isnan(score)
        for row, index in zip(rows[ranked].tolist(), classes[ranked].tolist(), strict=True):
            texts[row] = printable(labels[index])
        yield texts
        yield Cells(cells.present, cells.shapes[:, :0], score)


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
