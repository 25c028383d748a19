"""Join a task's outputs to the rows of its input, and let the task make columns of them."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import repeat

import numpy as np

from p2pfleet.tables.inputs.bundles import Array
from p2pfleet.tables.inputs.reading import Refused
from p2pfleet.tables.inputs.row_index import (
    HIDDEN,
    ROW_DOUBT,
    ROW_ERROR,
    ROW_SOURCE,
    ROW_VALUE,
    IndexedRows,
    JsonTexts,
    OutputRows,
    ResultColumns,
    TaskResults,
    taken,
)
from p2pfleet.tables.outputs.misfits import task_misfits
from p2pfleet.tables.outputs.output_spool import Cells, Integers, Mask, SpooledOutput
from p2pfleet.tables.outputs.result_rows import (
    JobInputs,
    Join,
    ResultColumn,
    Rows,
    Texts,
    by_name,
    places_of,
)

_FLOAT = np.dtype("<f4")
_NO_ROWS = np.zeros(0, np.int64)


class TaskJoin(Join):
    """The rows of a task: one for each row of its input, or any number if the task ``splits``.

    A row whose output is NaN or infinite has an error and no result.
    """

    task: TaskResults

    def __init__(
        self, outputs: Mapping[str, SpooledOutput], job: JobInputs, note: Callable[[str], None]
    ) -> None:
        super().__init__(outputs, job, note)
        assert job.task is not None
        self.task = job.task
        if len(self._loose):
            raise self._misfit(f"it has no row of unit {self._loose[0]}")
        if self.task.whole:
            self.whole = set(outputs)
        if outputs:
            self._check_outputs()
        for part in job.parts:
            columns = self._result_columns(part.task or self.task)
            self.gaps |= bool(self.results) and columns.keys() != self.results.keys()
            self.results |= columns
        self.gaps = self.gaps or self.task.splits or self._has_non_finite_row()

    def _check_outputs(self) -> None:
        """Reject the items whose output does not fit their rows, or raise if none fits."""
        task = self.task
        if (output := self.outputs.get(task.output)) is None:
            raise self._misfit(f"the job has no output {task.output!r}")
        if (fault := task.fault) is not None:
            self._reject({item: why for item, value in output.values() if (why := fault(value))})
            return
        rows = self._input_rows[output.items]
        wanted = dict(zip(output.items.tolist(), rows.tolist(), strict=True))
        misfits = task_misfits(dict(output.own_shapes()), wanted, task.width, task.ragged)
        if len(misfits) < len(wanted):
            self._reject(misfits)
            return
        shape = output.row_shape(False) or ()  # of a model that squeezes a batch of one row, too
        if len(shape) != 1 or task.width not in (None, *shape) or (output.heights() < rows).any():
            labels = f" and {task.width} labels" if task.width else ""
            raise Refused(
                "cannot be joined to the input: the model returned the shape "
                f"{output.shapes[0].tolist()}, which does not fit its rows{labels}",
                "Check that the model and its config.json belong together. A results folder has "
                "the raw outputs.",
            )

    def _result_columns(self, task: TaskResults) -> dict[str, ResultColumn]:
        return {
            name: ResultColumn(None, json=isinstance(one, JsonTexts))
            if isinstance(one, list)
            else ResultColumn(one.dtype, one.ndim - 1, one.shape[1:], optional=np.ma.isMA(one))
            for name, one in task.columns(self._read(_NO_ROWS, _NO_ROWS, [])).items()
            if name not in (ROW_DOUBT, ROW_ERROR, ROW_VALUE)
            and not (task.splits and name.startswith(HIDDEN))
        }

    def _has_non_finite_row(self) -> bool:
        output = self.outputs[self.task.output]
        pieces = (np.frombuffer(piece, output.dtype) for piece in output.pieces())
        if all(np.isfinite(_floats(piece)).all() for piece in pieces):
            return False
        # It may be only in the rows that pad a batch.
        return any(any(rows.errors) for rows in self.batches())

    def batches(self) -> Iterator[Rows]:
        """Read all rows in input order. Memory holds one batch."""
        limit, number = self._batch_rows(), 0
        doubts, answered = Counter[str | None](), 0
        for part in self.job.parts:
            for batch in part.rows():
                step = len(batch.units) if self.task.ragged else limit
                for start in range(0, len(batch.units), step):
                    rows = self._rows(
                        part.task or self.task, batch.slice(start, step), number + start
                    )
                    if self.task.doubts:
                        doubts.update(rows.values[ROW_DOUBT])
                        answered += rows.errors.count(None)
                    if len(rows.items):
                        yield rows
                number += len(batch.units)
        self.job.warnings[:] = (
            f"in {doubts[text]:,} of {answered:,} answers, {text}"
            for text, share in (self.task.doubts or {}).items()
            if doubts[text] > share * answered
        )

    def _rows(self, task: TaskResults, batch: IndexedRows, number: int) -> Rows:
        items, offsets = places_of(batch)
        given, done = self._read(items, offsets, batch.data.to_pylist()), self.done[items]
        errors = self._errors(items, batch.errors.to_pylist())
        for row in np.flatnonzero(done & ~given.answered).tolist():
            errors[row] = task.not_finite
        columns, inputs = task.columns(given), by_name(batch.columns)
        at, shown = np.arange(len(items)), given.answered
        if task.splits:  # a row without a result still says where it is
            at = np.asarray(columns[ROW_SOURCE])
            inputs, shown = (
                {name: taken(one, at) for name, one in inputs.items()},
                np.ones(len(at), bool),
            )
        own = zip(at.tolist(), columns.get(ROW_ERROR, repeat(None)), strict=False)
        whole, errors = errors, [errors[row] or error for row, error in own]
        columns[ROW_ERROR] = errors
        # A window has a result even if one of its segments has an error.
        for row, error in enumerate(whole if task.splits else errors):
            if error and done[row]:
                self.unusable[number + row] = error
        files: Texts = [batch.source or None] * len(at)
        return Rows(
            items[at], number + at, files, errors, inputs, self._cells(columns, shown), columns
        )

    def no_rows(self) -> Rows:
        """Return a batch without rows. A task that ``splits`` may have no other."""
        return Rows(_NO_ROWS, _NO_ROWS, [], [], {}, self._cells({}, np.zeros(0, bool)))

    def _read(self, items: Integers, offsets: Integers, data: Texts) -> OutputRows:
        """Read the outputs of some rows, and set aside those that are not finite."""
        task, answered = self.task, self.done[items]
        values = self._values(task.output, items, offsets)
        second = self._values(task.second, items, offsets) if task.second in self.outputs else None
        if task.ragged:
            answered &= np.array([np.isfinite(one).all() for one in values], bool)
        elif not task.whole:  # tokens are integers, and the task checks their probabilities
            for one in (values,) if second is None else (values, second):
                answered &= np.isfinite(one).all(axis=1)
            values[~answered] = np.nan
        return OutputRows(values, answered, data, second)

    def _values(self, name: str, items: Integers, offsets: Integers) -> Array:
        output, done = self.outputs.get(name), self.done[items]
        if output is None:
            return np.full((len(items), self.task.width or 0), np.nan, _FLOAT)
        cells = output.read(items, offsets, done, self.task.whole)
        if self.task.whole or self.task.ragged:
            sizes = np.zeros(len(items), np.int64)
            sizes[done] = cells.shapes.prod(axis=1)
            elements = cells.elements if self.task.whole else _floats(cells.elements)
            return np.fromiter(np.split(elements, sizes.cumsum()), object, len(items))
        values = np.full((len(items), output.shapes[0, 1]), np.nan, _FLOAT)
        values[done] = _floats(cells.elements).reshape(len(cells.shapes), values.shape[1])
        return values

    def _cells(self, columns: ResultColumns, shown: Mask) -> dict[str, Cells | Texts]:
        """Return the cells of a file. Rows that are not ``shown`` and missing columns are empty."""
        results: dict[str, Cells | Texts] = {}
        for name, kind in self.results.items():
            if kind.dtype is None:
                texts = zip(shown.tolist(), columns.get(name, repeat(None)), strict=False)
                results[name] = [text if is_shown else None for is_shown, text in texts]
                continue
            if (column := columns.get(name)) is None:
                shapes = np.zeros((0, kind.rank), np.int64)
                results[name] = Cells(np.zeros_like(shown), shapes, np.zeros(0, kind.dtype))
                continue
            assert not isinstance(column, list)
            filled = shown & ~np.ma.getmaskarray(column).any(axis=tuple(range(1, column.ndim)))
            numbers = np.asarray(column)[filled]
            shapes = np.tile(np.array(numbers.shape[1:], np.int64), (len(numbers), 1))
            results[name] = Cells(filled, shapes, numbers.ravel())
        return results


def _floats(values: Array) -> Array:
    with np.errstate(over="ignore"):  # the row gets an error
        return values.astype(_FLOAT, copy=False)
