"""Read typed tables: Parquet and Arrow files, DataFrames and Arrow streams."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal

import pyarrow as pa

from p2pfleet.adapters.inputs.file_state import InputFile
from p2pfleet.adapters.inputs.tables.table import (
    BATCH_BYTES,
    BATCH_ROWS,
    SURROGATE,
    Table,
    TableBatch,
    batch_of,
    unique_names,
)
from p2pfleet.core.errors import P2pfleetError

UNNAMED_INDEX = re.compile(r"__index_level_\d+__")
"""The name under which pandas stores an index level that has none."""

_FIRST_LEVEL = "__index_level_0__"
_BUFFER_BYTES = 2**16


def open_parquet(path: InputFile) -> Table:
    """Open a Parquet file."""
    from pyarrow import parquet

    def read() -> Iterator[pa.RecordBatch]:
        with path.open() as stream:
            file = parquet.ParquetFile(stream, buffer_size=_BUFFER_BYTES, pre_buffer=False)
            # The first row gives the size: damaged statistics of a column can abort the process.
            first = next(file.iter_batches(1, use_threads=False), None)
            if first is None:
                return
            done = 0
            for batch in file.iter_batches(_batch_rows(first), use_threads=False):
                if labels is None:
                    yield batch
                    continue
                part = pa.array(labels[done : done + batch.num_rows], pa.int64())
                done += batch.num_rows
                yield batch.append_column(name, part)

    with path.open() as stream, _damage_reported(str(path)):
        opened = parquet.ParquetFile(stream)
        stored = opened.schema_arrow
        name, labels = _range_index(stored, opened.metadata.num_rows)
        if labels is None:
            return _table(path.name, "parquet", stored, read, path)
        table = _table(path.name, "parquet", stored.append(pa.field(name, pa.int64())), read, path)
        table.index = frozenset(table.schema.names[-1:])
        table.stored_names = [*stored.names, _FIRST_LEVEL]
        return table


def _range_index(schema: pa.Schema, rows: int) -> tuple[str, range | None]:
    """Return the name and values of an evenly spaced index, which pandas stores as metadata."""
    match _index_columns(schema):
        case [{"name": name, "start": int(start), "stop": int(stop), "step": int(step)}] if step:
            labels = range(start, stop, step)
            if len(labels) == rows and (name is not None or labels != range(rows)):
                return _FIRST_LEVEL if name is None else str(name), labels
    return "", None


def open_arrow(path: InputFile) -> Table:
    """Open a file in Arrow's IPC format, also known as Feather."""

    def read() -> Iterator[pa.RecordBatch]:
        with path.open() as stream:
            file = pa.ipc.open_file(stream, options=pa.ipc.IpcReadOptions(use_threads=False))
            for number in range(file.num_record_batches):
                batch = file.get_batch(number)
                for column in batch.columns:  # broken characters are mended later
                    (_bytes(column) if _is_string(column) else column).validate(full=True)
                yield batch

    with path.open() as stream, _damage_reported(str(path)):
        return _table(path.name, "arrow", pa.ipc.open_file(stream).schema, read, path)


def open_object(source: Any) -> Table:
    """Open a pandas DataFrame, or any object that exports an Arrow stream."""
    name = "the DataFrame" if type(source).__name__ == "DataFrame" else "the table"
    with _damage_reported(name):
        if hasattr(source, "iloc"):
            source = _from_pandas(source)
        if isinstance(source, pa.Table):
            return _table(name, "arrow", source.schema, source.to_batches)
        reader = pa.RecordBatchReader.from_stream(source)
        return _table(name, "arrow", reader.schema, lambda: reader)


def write_arrow(table: Table, path: Path) -> None:
    """Write ``table`` so that :func:`open_arrow` finds the same columns and index."""
    schema = table.schema.with_metadata({"index_columns": json.dumps(sorted(table.index))})
    with path.open("wb") as stream, pa.ipc.new_file(stream, schema) as writer:
        for batch in table.batches():
            writer.write_batch(batch.rows)


def _from_pandas(frame: Any) -> pa.Table:
    """Convert column by column, because pyarrow refuses repeated names and mixed types."""
    index = frame.index
    is_default = index.names == [None] and index.equals(frame.reset_index(drop=True).index)
    levels = [] if is_default else list(index.names)
    labels = [
        f"__index_level_{level}__" if name is None else str(name)
        for level, name in enumerate(levels)
    ]
    columns = [index.get_level_values(level).to_series() for level in range(len(levels))]
    columns += [frame.iloc[:, number] for number in range(frame.shape[1])]
    return pa.Table.from_arrays(
        [_from_series(column) for column in columns],
        names=[*labels, *map(str, frame.columns)],
        metadata={"index_columns": json.dumps(labels)},
    )


def _from_series(series: Any) -> pa.Array:
    try:
        return pa.array(series, from_pandas=True)
    except UnicodeError:  # as in a file, the broken characters become bytes that are not UTF-8
        texts = [b"\xff".join(map(str.encode, SURROGATE.split(str(cell)))) for cell in series]
        return pa.array(texts, pa.binary(), mask=series.isna().to_numpy()).view(pa.string())
    except (pa.ArrowException, OverflowError, TypeError):
        cells = [cell.tolist() if hasattr(cell, "tolist") else cell for cell in series]
    missing = series.isna().to_numpy()
    try:
        return pa.array(cells, mask=missing)
    except (pa.ArrowException, OverflowError, TypeError):
        return pa.array([str(cell) for cell in cells], pa.string(), mask=missing)


def _table(
    name: str,
    form: Literal["parquet", "arrow"],
    stored: pa.Schema,
    read: Callable[[], Iterable[pa.RecordBatch]],
    path: InputFile | None = None,
) -> Table:
    notes: list[str] = []
    given = ["index" if UNNAMED_INDEX.fullmatch(one) else one for one in stored.names]
    names = unique_names(given, name, notes)
    schema = pa.schema(zip(names, map(_plain_type, stored.types), strict=True))

    def batches() -> Iterator[TableBatch]:
        with _damage_reported(str(path or name)):
            for batch in read():
                step = _batch_rows(batch)
                for start in range(0, batch.num_rows, step):
                    columns = [
                        column if column.type == kind else _plain(column, kind)
                        for column, kind in zip(
                            batch.slice(start, step).columns, schema.types, strict=True
                        )
                    ]
                    yield _mended(columns, schema)

    labels = _index_columns(stored)
    index = frozenset(
        new
        for new, old in zip(names, stored.names, strict=True)
        if old in labels or UNNAMED_INDEX.fullmatch(old)
    )
    return Table(name, form, schema, batches, notes, index=index, stored_names=stored.names)


def _is_string(column: pa.Array) -> bool:
    return bool(pa.types.is_string(column.type) or pa.types.is_large_string(column.type))


def _bytes(strings: pa.Array) -> pa.Array:
    return strings.view(pa.binary() if pa.types.is_string(strings.type) else pa.large_binary())


def _mended(columns: list[pa.Array], schema: pa.Schema) -> TableBatch:
    """Return the batch with valid UTF-8 in its strings, which Parquet does not check."""
    broken: dict[int, list[str]] = {}
    for place, column in enumerate(columns):
        try:
            column.validate(full=_is_string(column))
        except pa.ArrowInvalid:
            if not _is_string(column):
                raise
            cells = _bytes(column).to_pylist()
            texts = [None if one is None else one.decode(errors="surrogateescape") for one in cells]
            valid, rows = batch_of([texts], pa.schema([schema.field(place)]))
            columns[place] = valid.column(0)
            for row, names in rows.items():
                broken.setdefault(row, []).extend(names)
    return TableBatch(pa.RecordBatch.from_arrays(columns, schema=schema), {}, broken=broken)


def _index_columns(schema: pa.Schema) -> list[object]:
    metadata = schema.metadata or {}
    try:
        if b"index_columns" in metadata:
            return list(json.loads(metadata[b"index_columns"]))
        return list(json.loads(metadata[b"pandas"])["index_columns"])
    except (KeyError, TypeError, ValueError):
        return []


def _plain_type(kind: pa.DataType) -> pa.DataType:
    """Drop dictionary encoding, which differs by batch, and views, which few kernels take."""
    if pa.types.is_dictionary(kind):
        return _plain_type(kind.value_type)
    return pa.large_string() if pa.types.is_string_view(kind) else kind


def _plain(column: pa.Array, kind: pa.DataType) -> pa.Array:
    if pa.types.is_dictionary(column.type):
        return column.dictionary.cast(kind).take(column.indices)
    return column.cast(kind)


def _batch_rows(sample: pa.RecordBatch) -> int:
    rows: int = BATCH_BYTES * sample.num_rows // max(1, sample.nbytes)
    return max(1, min(BATCH_ROWS, rows))


@contextmanager
def _damage_reported(name: str) -> Iterator[None]:
    try:
        yield
    except MemoryError as error:
        raise P2pfleetError(
            f"{name} has a row that needs more memory than is available.",
            "Write the file again with smaller rows.",
        ) from error
    except (pa.ArrowException, OSError, ValueError, OverflowError) as error:
        reason = " ".join(str(error).split())[:200].rstrip(".")
        raise P2pfleetError(f"{name} is damaged: {reason}.", "Write it again.") from error
