"""Join the outputs of any model to the tables or array files that were submitted.

A row of an input table is one row of the results. An output that has one row for each row of its
item is split among them; any other output is stored whole in the item's first row. If no output can
be split and items have several rows, the results have the outputs' rows and none of the input's
columns. So do the items of array files. An item without a result still has a row, with its error.
"""

from collections.abc import Callable, Iterator, Mapping

import numpy as np

from p2pfleet.core.errors import option
from p2pfleet.tables.inputs.row_index import IndexedRows
from p2pfleet.tables.outputs.misfits import row_misfits
from p2pfleet.tables.outputs.output_spool import Cells, Integers, SpooledOutput
from p2pfleet.tables.outputs.result_rows import (
    NONE,
    JobInputs,
    Join,
    ResultColumn,
    Rows,
    Texts,
    by_name,
    expand,
    places_of,
)


class SubmitJoin(Join):
    """The rows of a job that is no task: a column for each output of the model.

    With ``stack``, each item's outputs are stored whole, in one row. ``parquet`` says that the
    results go to a Parquet file.
    """

    def __init__(
        self,
        outputs: Mapping[str, SpooledOutput],
        job: JobInputs,
        note: Callable[[str], None],
        *,
        stack: bool,
        parquet: bool,
    ) -> None:
        super().__init__(outputs, job, note)
        self.stack, self._attributed = stack, self.by_input_row
        self._heights: Integers = np.ones(self.items + 1, np.int64)
        misfits: dict[int, str] = {}
        for name, one in () if stack else outputs.items():
            misfits |= row_misfits(name, one.items, one.heights(), self._input_rows[one.items])
        self._reject(misfits)
        self._plan(parquet)
        self.results = {
            name: _column(one, name in self.whole) for name, one in self.outputs.items()
        }
        if not self._attributed:
            self.inputs = {}
        self.named = not self._attributed or len(self._sources) > 1 or bool(len(self._loose))
        heights = self._heights[:NONE]
        if self._attributed:
            indexed = self._input_rows[:NONE]
            rows = indexed if self.by_input_row else np.maximum(heights, 1)
            heights = np.where(indexed > 0, rows, heights)
        self.count = int(heights.sum()) + self._unsent
        self.gaps |= bool(
            (self.whole and heights.max(initial=0) > 1)
            or (self._attributed and not self._heights.all())
        )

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
        elif single and not (parquet and even and self._is_plain_parquet_job()):
            lead = None
        elif self._sources:
            self.by_input_row, self._attributed = False, bool(single)
            if not single:
                reason = "the model does not give one output row per input row"
                if self.stack:
                    reason = f"{option('stack', True)} gives one row per unit"
                self.note(
                    f"The input's columns are left out, because {reason}. A job that is "
                    f"submitted with {option('split', '0:1')} keeps them."
                )
        self.whole = set(heights)
        if lead is None:
            return
        self._heights[self._finished] = lead
        if not self.stack:
            self.whole = {name for name, one in heights.items() if (one != lead).any()}
            for name in sorted(self.whole):
                self.note(
                    f"The output {name!r} does not have one row per input row, so it is stored "
                    "once for each unit."
                )

    def _is_plain_parquet_job(self) -> bool:
        """Whether it reads only Parquet files into outputs of fixed rows, and writes each row."""
        return all(name.lower().endswith(".parquet") for name in self._sources) and all(
            one.row_shape(False) is not None for one in self.outputs.values()
        )

    def batches(self) -> Iterator[Rows]:
        """Read all rows in input order. Memory holds one batch."""
        limit = self._batch_rows()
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
                self._results(some, offsets),
            )

    def _table_rows(self, batch: IndexedRows, number: int, limit: int) -> Iterator[Rows]:
        items, offsets = places_of(batch)
        columns = by_name(batch.columns) if self.inputs else {}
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
            yield Rows(some, number + at, files, errors, inputs, self._results(some, places))

    def _names(self, items: Integers) -> Texts:
        names = {item: self.name_of(item) for item in np.unique(items).tolist()}
        return [names[item] for item in items.tolist()]

    def _results(self, items: Integers, offsets: Integers) -> dict[str, Cells]:
        present = self.done[items] & (offsets != NONE)
        results = {}
        for name, one in self.outputs.items():
            whole = name in self.whole
            wanted = present & (offsets == 0) if whole else present
            results[name] = one.read(items, offsets, wanted, whole)
        return results


def _column(output: SpooledOutput, whole: bool = False) -> ResultColumn:
    return ResultColumn(output.dtype, output.row_shapes(whole).shape[1], output.row_shape(whole))
