"""Read the tables of Python libraries, which are recognised by their methods and not imported."""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import pyarrow as pa

from p2pfleet.core.errors import usage_error
from p2pfleet.tables.inputs.column_metadata import DTYPE, LABEL, LEVEL, PANDAS, marked
from p2pfleet.tables.inputs.formats.columnar import batch_rows, damage_reported, typed_table
from p2pfleet.tables.inputs.formats.table import SURROGATE, Table, TableBatch, is_missing, mended

_SCANNED_ROWS = 1_024
_NO_TYPE = (pa.ArrowException, OverflowError, TypeError, ValueError)


def open_object(source: Any) -> Table:
    """Open an object for which ``is_table`` or ``is_records`` holds."""
    kind = type(source)
    known = kind.__name__ in ("DataFrame", "LazyFrame", "Dataset")
    name = f"the {kind.__name__ if known else 'table'}"
    with damage_reported(name):
        if isinstance(source, list | tuple):
            return _open_dicts(source)
        if hasattr(kind, "with_format"):
            return _open_dataset(name, source)
        if hasattr(kind, "sink_parquet"):
            return _open_lazy_frame(name, source)
        if hasattr(kind, "scanner"):
            how = {"batch_size": _SCANNED_ROWS, "batch_readahead": 0, "fragment_readahead": 0}
            return typed_table(
                name, "arrow", source.schema, lambda: source.to_batches(use_threads=False, **how)
            )
        if hasattr(kind, "iloc"):
            source = _from_pandas(source)
        if isinstance(source, pa.Table):
            return typed_table(name, "arrow", source.schema, source.to_batches, source.__len__)
        reader = pa.RecordBatchReader.from_stream(source)
        return typed_table(name, "arrow", reader.schema, lambda: reader)


def _open_dataset(name: str, dataset: Any) -> Table:
    """Open a ``datasets.Dataset``. Unlike its ``data``, slices follow a filter or a shuffle."""
    rows = dataset.with_format("arrow")

    def read() -> Iterator[pa.RecordBatch]:
        start, step = 0, 1
        while start < len(rows):
            batches = rows[start : start + step].combine_chunks().to_batches()
            yield from batches
            start, step = start + step, min(16 * step, batch_rows(batches[0]))

    return typed_table(name, "records", rows.data.schema, read)


def _open_lazy_frame(name: str, frame: Any) -> Table:
    if not hasattr(frame, "collect_batches"):
        raise usage_error(
            "this version of polars cannot stream a LazyFrame.",
            "Upgrade polars, or pass frame.collect().",
        )

    @contextmanager
    def running() -> Iterator[None]:
        try:
            yield
        except Exception as error:  # a query may run the user's own functions
            raise usage_error(
                f"the query of {name} failed: {' '.join(str(error).split()):.200}.",
                "Correct it, so that frame.collect() would work.",
            ) from error

    def read() -> Iterator[pa.RecordBatch]:
        with running():
            for part in frame.collect_batches(chunk_size=_SCANNED_ROWS):
                yield from part.to_arrow().to_batches()

    with running():
        schema = frame.clear().collect().to_arrow().schema
    return typed_table(name, "arrow", schema, read)


def _open_dicts(rows: Sequence[Mapping[Any, Any] | None]) -> Table:
    keys = list(dict.fromkeys(key for row in rows for key in row or ()))
    columns = [[row.get(key) if row else None for row in rows] for key in keys]
    whole = pa.table(list(map(_from_values, columns)), [mended(str(key)) for key in keys])
    table = typed_table("the list", "records", whole.schema, whole.to_batches)

    def batches() -> Iterator[TableBatch]:
        end = 0
        for batch in table.batches():
            start, end = end, end + batch.rows.num_rows
            values = (column[start:end] for column in columns)
            yield replace(batch, values=dict(zip(table.schema.names, values, strict=True)))

    return replace(table, batches=batches)


def _from_values(values: list[Any]) -> pa.Array:
    cells = [None if is_missing(one) else one for one in values]
    # A struct would give each dict the keys of all others.
    if {type(one) for one in cells} - {type(None)} == {dict}:
        with suppress(*_NO_TYPE):
            return pa.array([one if one is None else json.dumps(one) for one in cells], pa.json_())
    return _from_cells(cells)


def _from_pandas(frame: Any) -> pa.Table:
    """Convert column by column, because pyarrow refuses repeated names and mixed types."""
    from pyarrow.pandas_compat import get_column_metadata

    index, fields, arrays = frame.index, [], []

    def add(name: str, label: object, series: Any, marks: dict[bytes, object]) -> None:
        try:
            array = pa.array(series, from_pandas=True)
        except _NO_TYPE:
            cells = zip(series, series.isna(), strict=True)
            array = _from_cells([None if missing else cell for cell, missing in cells])
        else:
            with suppress(*_NO_TYPE, AttributeError):
                entry = get_column_metadata(series, name, array.type, name)
                marks[DTYPE] = {key: one for key, one in entry.items() if "name" not in key}
        arrays.append(array)
        fields.append(marked(pa.field(name, array.type), {LABEL: [name, label], **marks}))

    is_default = index.names == [None] and index.dtype == "int64"
    if not (is_default and index.equals(frame.reset_index(drop=True).index)):
        for level, label in enumerate(index.names):
            name = f"__index_level_{level}__" if label is None else str(label)
            add(name, label, index.get_level_values(level).to_series(), {LEVEL: level})
    for number, label in enumerate(frame.columns):
        add(str(label), label, frame.iloc[:, number], {})
    axes = [{"name": name, "field_name": name} for name in frame.columns.names]
    metadata = {PANDAS: json.dumps({"column_indexes": axes}, default=str)}
    with suppress(TypeError, ValueError):
        metadata |= {b"PANDAS_ATTRS": json.dumps(frame.attrs)} if frame.attrs else {}
    return pa.Table.from_arrays(arrays, schema=pa.schema(fields, metadata))


def _from_cells(cells: list[Any]) -> pa.Array:
    """Convert Python values to their common type, or else to text."""
    cells = [cell.tolist() if hasattr(cell, "tolist") else cell for cell in cells]
    with suppress(*_NO_TYPE):
        return pa.array(cells)
    # As in a file, broken characters become bytes that are not UTF-8.
    texts = [
        None if cell is None else b"\xff".join(map(str.encode, SURROGATE.split(str(cell))))
        for cell in cells
    ]
    return pa.array(texts, pa.binary()).view(pa.string())
