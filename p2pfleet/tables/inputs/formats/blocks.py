"""Convert the rows of a table to a model's inputs, batch by batch."""

from collections.abc import Iterator, Sequence
from itertools import chain
from math import prod
from pathlib import Path

import numpy as np
import pyarrow as pa

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.ports.sandbox import TensorSpec
from p2pfleet.tables.inputs.bundles import Array, describe
from p2pfleet.tables.inputs.casting import cast_note
from p2pfleet.tables.inputs.formats import cells
from p2pfleet.tables.inputs.formats.column_choice import Choice, choose_columns, exact_choice
from p2pfleet.tables.inputs.formats.messages import Block, Numbers, Request
from p2pfleet.tables.inputs.formats.opening import open_table
from p2pfleet.tables.inputs.formats.spelling import readings
from p2pfleet.tables.inputs.formats.table import Table, TableBatch, listed

_Shape = tuple[int, ...]


def read_blocks(path: Path, request: Request) -> Iterator[Block]:
    """Yield a block for each batch of the table. Raises :class:`P2pfleetError`."""
    asked = request.columns or [spec.name for spec in request.inputs]
    # A comma or a colon separates names, unless it is part of one.
    parts = [asked, *asked.split(",")] if isinstance(asked, str) else asked
    names = [*parts, *(end for part in parts if request.columns for end in part.split(":"))]
    with open_table(path, request.sheet, request.header, names) as table:
        batches = table.batches()
        first = next(batches, None)
        if first is None:
            raise P2pfleetError(f"{path} has no rows.", "Write a file with at least one.")
        if len(first.errors) == first.rows.num_rows:
            raise usage_error(
                f"{path} does not start with a readable row: {first.errors[0]}.",
                "Correct the file, or export it again.",
            )
        converter = _Converter(table, first, request)
        start = 0
        for batch in chain([first], batches):
            yield converter.block(batch, start)
            start += batch.rows.num_rows
        yield Block(notes=table.notes)


class _Converter:
    def __init__(self, table: Table, sample: TableBatch, request: Request) -> None:
        self._table = table
        self._request = request
        self._specs = [_freed(spec, request.axis) for spec in request.inputs]
        self._choice = choose_columns(table, sample.rows, self._specs, request.columns)
        self._exact = request.columns is None and self._choice == exact_choice(table, self._specs)
        used = dict.fromkeys(name for names in self._choice.values() for name in names)
        self._unused = [
            name for name in table.schema.names if name not in used or name in table.index
        ]
        self._marks = cells.DecimalMarks(table, list(used))
        for name in used:
            _check_type(table, name)
        if not self._exact:
            table.notes += _notes(table, self._specs, self._choice, request.columns is None)

    def block(self, batch: TableBatch, start: int) -> Block:
        """Convert ``batch``, whose first row is number ``start`` of the table."""
        errors = dict(batch.errors)

        def place(row: int) -> str:
            if batch.lines is None:
                return f"row {start + row + 1}"
            return f"{'row' if self._table.format == 'excel' else 'line'} {batch.lines[row]}"

        inputs: list[list[cells.Cells]] = []
        for spec in self._specs:
            inputs.append([])
            for name in self._choice[spec.name]:
                try:
                    found = cells.read_cells(batch.rows.column(name), name, spec.dtype, self._marks)
                except cells.AmbiguousNumber as number:
                    raise _ambiguous(self._table, place(number.row), name, number.cell) from None
                for row, fault in found.errors.items():
                    errors.setdefault(row, f"{place(row)}, column {name[:60]!r}: {fault}")
                inputs[-1].append(found)

        good = np.ones(batch.rows.num_rows, np.bool_)
        good[list(errors)] = False
        runs = []
        for rows in _runs(np.flatnonzero(good), list(chain(*inputs))):
            try:
                pairs = zip(self._request.inputs, inputs, strict=True)
                runs.append([self._numbers(spec, columns, rows) for spec, columns in pairs])
            except _WrongShape as fault:
                errors |= {row: f"{place(row)}: {fault}" for row in rows.tolist()}
        carried = b""
        if self._request.carry and self._unused:
            unused = batch.carried().select(self._unused)
            sink = pa.BufferOutputStream()
            with pa.ipc.new_stream(sink, unused.schema) as writer:
                writer.write_batch(unused)
            carried = sink.getvalue().to_pybytes()
        errors, warnings = dict(sorted(errors.items())), self._table.warnings
        return Block(batch.rows.num_rows, runs, errors, carried, self._exact, warnings=warnings)

    def _numbers(self, spec: TensorSpec, columns: Sequence[cells.Cells], rows: Array) -> Numbers:
        """Gather ``rows``, which have one shape, from the columns of one input."""
        shapes = [column.shapes[column.kinds[rows[0]]] for column in columns]
        size = sum(map(prod, shapes))
        if len(shapes) == 1:
            kind = self._table.schema.field(self._choice[spec.name][0]).type
            shape: _Shape = tuple(getattr(kind, "shape", shapes[0]))
        else:
            shape = (len(shapes), *shapes[0]) if len(set(shapes)) == 1 else (size,)
        fitted = _fitted(shape, spec, self._request.axis)
        if not size or fitted is None:
            given = f"the shape {list(shape)}" if size else "an empty list"
            wants = describe(spec.dtype, spec.shape)
            raise _WrongShape(f"the row has {given}, but input {spec.name!r} is {wants}")
        parts = []
        for column, length in zip(columns, map(prod, shapes), strict=True):
            first, last = column.bounds[rows[0]], column.bounds[rows[-1] + 1]
            if last - first == len(rows) * length:
                parts.append(column.values[first:last].reshape(-1, length))
            else:  # bad rows lie in between
                parts.append(column.values[column.bounds[rows][:, None] + np.arange(length)])
        values = parts[0] if len(parts) == 1 else np.concatenate(parts, axis=1)
        return Numbers((len(rows), *fitted), values.tobytes())


class _WrongShape(Exception):
    """Rows whose shape the model does not take."""


def _runs(rows: Array, columns: Sequence[cells.Cells]) -> list[Array]:
    """Cut ``rows`` wherever the shape of a column changes."""
    changes = np.zeros(max(0, len(rows) - 1), np.bool_)
    for column in columns:
        if len(column.shapes) > 1:
            changes |= np.diff(column.kinds[rows]) != 0
    return np.split(rows, np.flatnonzero(changes) + 1) if len(rows) else []


def _freed(spec: TensorSpec, axis: int) -> TensorSpec:
    """Make the axis of a split dynamic: a row may be longer there than a unit."""
    shape = [None if 0 < place == axis else length for place, length in enumerate(spec.shape)]
    return TensorSpec(spec.name, spec.dtype, tuple(shape))


def _fitted(shape: _Shape, spec: TensorSpec, axis: int) -> _Shape | None:
    """Return the shape in which the model takes a row of ``shape``, if there is one."""
    wanted = spec.shape[1:]
    fixed = tuple(length for length in wanted if length is not None)
    if len(fixed) == len(wanted) and prod(fixed) == prod(shape):
        return fixed
    if len(shape) == len(wanted):
        pairs = zip(_freed(spec, axis).shape[1:], shape, strict=True)
        return shape if all(want in (None, have) for want, have in pairs) else None
    if len(shape) <= 1 and len(fixed) == len(wanted) - 1 and prod(fixed) == 1:
        return tuple(length or prod(shape) for length in wanted)
    return None


def _check_type(table: Table, name: str) -> None:
    kind = table.schema.field(name).type
    element = cells.element_type(kind)
    if not (cells.is_numeric(element) or cells.is_text(element) or pa.types.is_null(element)):
        raise usage_error(
            f"{table.name}: column {name[:60]!r} has the type {str(kind)[:80]}.",
            "A model takes numbers or lists of numbers: convert the column, or choose others "
            f"with {option('columns')}.",
        )


def _notes(table: Table, specs: Sequence[TensorSpec], choice: Choice, guessed: bool) -> list[str]:
    notes = []
    for spec in specs:
        names = choice[spec.name]
        if guessed and names != table.find(spec.name):
            notes.append(
                f"input {spec.name!r} is read from the column{'s' if len(names) > 1 else ''} "
                f"{listed(names)}; {option('columns')} chooses others or another order"
            )
        kinds = {cells.element_type(table.schema.field(name).type) for name in names}
        given = {
            "decimal" if pa.types.is_decimal(kind) else np.dtype(kind.to_pandas_dtype()).name
            for kind in kinds
            if cells.is_numeric(kind)
        } - {spec.dtype}
        if given and table.format not in ("json", "excel"):  # their numbers have no declared type
            notes.append(cast_note(spec.name, " and ".join(sorted(given)), spec.dtype))
    return notes


def _ambiguous(table: Table, place: str, name: str, cell: str) -> P2pfleetError:
    first, second = sorted(readings(cell).values(), key=lambda number: abs(float(number)))
    problem = (
        f"{table.name}, {place}, column {name[:60]!r}: {cell[:40]!r} can mean {first} or {second}"
    )
    if table.format == "excel":
        return usage_error(f"{problem}.", "Convert the numbers that the sheet stores as text.")
    return usage_error(
        f"{problem}, and no other cell shows the decimal mark.",
        "Save the numbers without thousands separators; for decimals, add a 0 to this one.",
    )
