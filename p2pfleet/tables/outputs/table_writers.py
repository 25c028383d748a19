"""Write joined results as a table: Parquet, CSV, TSV, JSON Lines, or Arrow in memory."""

import codecs
import csv
import io
import json
from collections.abc import Iterator
from math import prod
from typing import IO

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from p2pfleet.tables.inputs.carried import bytes_of_rows
from p2pfleet.tables.inputs.column_metadata import collected
from p2pfleet.tables.inputs.row_index import ROW_DATA
from p2pfleet.tables.outputs.cell_text import json_objects, plain_text, spreadsheet_text
from p2pfleet.tables.outputs.output_spool import Cells
from p2pfleet.tables.outputs.result_rows import ERROR, FILE, NONE, UNIT, Join, Names, ResultColumn

_GROUP_BYTES = 16 * 2**20
_GROUP_BATCHES = 1024


class _Table:
    """The columns of the results: their names, order and types."""

    def __init__(self, join: Join) -> None:
        self._join = join
        names = Names(join.results, join.note)
        self._unit = None if join.task else names.own(UNIT)
        self._file = names.own(FILE) if join.named else None
        self._error = names.own(ERROR)
        self._inputs = names.of_inputs(join.inputs)
        self.copied = set(self._inputs.values() if join.of_csv else ())
        unit = {} if self._unit is None else {self._unit: pa.int64()}
        file = {} if self._file is None else {self._file: pa.string()}
        rows, _ = join.row_counts() or (0, 0)
        inputs = {self._inputs[name]: one for name, one in join.inputs.items()}
        results = {name: _type(one, join.gaps) for name, one in join.results.items()}
        # Without input columns, the unit comes first.
        types = file | inputs | results | unit if inputs else unit | results | file
        fields = [
            one.described(name, rows) if name in inputs else pa.field(name, one)
            for name, one in {**types, self._error: pa.string()}.items()
        ]
        gaps = {name for name, one in inputs.items() if one.values < rows}
        self.schema = collected(fields, join.metadata if inputs else {}, gaps)

    def columns(self) -> Iterator[list[pa.Array]]:
        """Read batches of columns. The input's columns have the type of their own table."""
        for rows in self._join.batches():
            found = {self._inputs[name]: array for name, array in rows.inputs.items()}
            for name, cells in rows.results.items():
                kind = self.schema.field(name).type
                found[name] = (
                    _array(cells, kind) if isinstance(cells, Cells) else pa.array(cells, kind)
                )
            if self._unit is not None:
                found[self._unit] = pa.array(rows.items, mask=rows.items == NONE)
            if self._file is not None:
                found[self._file] = pa.array(rows.files, pa.string())
            found[self._error] = pa.array(rows.errors, pa.string())
            yield [found.get(name, pa.nulls(len(rows.items))) for name in self.schema.names]

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Read batches that all have :attr:`schema`."""
        for name, one in self._join.inputs.items():
            is_text = self.schema.field(self._inputs[name]).type == pa.string()
            if is_text and {*one.differing} - {"string", "large_string"}:
                self._join.note(
                    f"The column {name!r} becomes text, because its type differs between the "
                    f"tables: {', '.join(one.differing):.200}"
                )
        for columns in self.columns():
            arrays = list(map(converted, columns, self.schema.types, strict=True))
            yield pa.record_batch(arrays, schema=self.schema)


def arrow_table(join: Join) -> pa.Table:
    """Return the results in memory, with the columns of the Parquet file."""
    table = _Table(join)
    return pa.Table.from_batches(table.batches(), table.schema)


def write_parquet(stream: IO[bytes], join: Join) -> None:
    """Write a Parquet file."""
    table = _Table(join)
    with pq.ParquetWriter(stream, table.schema) as writer:
        group: list[pa.RecordBatch] = []
        size = 0
        for batch in table.batches():
            group.append(batch)
            size += bytes_of_rows(batch)
            if size >= _GROUP_BYTES or len(group) >= _GROUP_BATCHES:
                writer.write_table(pa.Table.from_batches(group))
                group, size = [], 0
        if group:
            writer.write_table(pa.Table.from_batches(group))


def write_jsonl(stream: IO[bytes], join: Join) -> None:
    """Write one JSON object a line: each row, or what the task makes of it."""
    table = _Table(join)
    if join.task and join.task.json_lines and (index := join.job.row_index):
        rows = (row for batch in table.batches() for row in batch.to_pylist())
        data = (text for batch in join.job.indexed_rows() for text in batch.data.to_pylist())
        whole = ({**row, ROW_DATA: text} for row, text in zip(rows, data, strict=True))
        for line in join.task.json_lines(whole, int(index.stat().st_mtime)):
            stream.write(f"{json.dumps(line, default=str)}\n".encode())
        return
    for columns in table.columns():
        lines = json_objects(table.schema.names, columns).cast(pa.binary()).to_pylist()
        stream.write(b"\n".join([*lines, b""]))


def write_delimited(stream: IO[bytes], join: Join, delimiter: str) -> None:
    """Write CSV or TSV in UTF-8, quoted as in RFC 4180.

    Excel recognises UTF-8 only by a byte order mark, which many other programs take for a part of
    the first column's name. So the file starts with one only if it is not all ASCII.
    """
    table = _Table(join)
    for text in _delimited(table, delimiter):
        if not text.isascii():
            break
        stream.write(text.encode())
    else:
        return
    stream.seek(0)
    stream.truncate()
    stream.write(codecs.BOM_UTF8)
    stream.writelines(text.encode() for text in _delimited(table, delimiter))


def _delimited(table: _Table, delimiter: str) -> Iterator[str]:
    copied = [name in table.copied for name in table.schema.names]

    def lines(columns: list[pa.Array]) -> str:
        cells = (one.to_pylist() for one in map(spreadsheet_text, columns, copied, strict=True))
        text = io.StringIO()
        csv.writer(text, delimiter=delimiter).writerows(zip(*cells, strict=True))
        return text.getvalue()

    yield lines([pa.array([name]) for name in table.schema.names])
    yield from map(lines, table.columns())


# ---- types -----------------------------------------------------------------------------------


def converted(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Convert a column to the type that it has in the results."""
    if array.type == kind:
        return array
    if array.null_count == len(array):
        return pa.nulls(len(array), kind)
    return plain_text(array) if kind == pa.string() else array.cast(kind)


def _type(column: ResultColumn, gaps: bool) -> pa.DataType:
    if column.dtype is None:
        return pa.json_() if column.json else pa.string()
    kind = pa.from_numpy_dtype(column.dtype)
    # Many versions of pyarrow cannot read a null in a fixed-size list from Parquet.
    if column.shape and prod(column.shape) and not gaps:
        if column.rank > 1:
            return pa.fixed_shape_tensor(kind, column.shape)
        return pa.list_(kind, column.shape[0])
    for _ in range(column.rank):
        kind = pa.list_(kind)
    return kind


def _array(cells: Cells, kind: pa.DataType) -> pa.Array:
    array = pa.array(cells.elements)
    storage = getattr(kind, "storage_type", kind)
    if pa.types.is_fixed_size_list(storage):
        array = pa.FixedSizeListArray.from_arrays(array, type=storage)
        return array if storage is kind else pa.ExtensionArray.from_storage(kind, array)
    for axis in reversed(range(cells.shapes.shape[1])):
        lengths = np.repeat(cells.shapes[:, axis], cells.shapes[:, :axis].prod(axis=1))
        array = pa.ListArray.from_arrays(pa.array(np.r_[0, lengths.cumsum()], pa.int32()), array)
    if cells.present.all():
        return array
    return array.take(pa.array(cells.present.cumsum() - 1, mask=~cells.present))
