"""Read typed tables: Parquet and Arrow files, and any other source of Arrow batches."""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import IO, Any, Literal

import pyarrow as pa

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.tables.inputs.carried import bytes_of_rows
from p2pfleet.tables.inputs.column_metadata import (
    LABEL,
    LEVEL,
    distributed,
    index_columns,
    mark,
    marked,
)
from p2pfleet.tables.inputs.file_state import InputFile
from p2pfleet.tables.inputs.formats.table import (
    BATCH_BYTES,
    BATCH_ROWS,
    Table,
    TableBatch,
    batch_of,
    unique_names,
)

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
            # Damaged statistics of a column can abort the process, so they do not give the size.
            first = next(file.iter_batches(1, use_threads=False), None)
            if first is None:
                return
            groups = map(file.metadata.row_group, range(file.num_row_groups))
            widest = max(one.total_byte_size // max(1, one.num_rows) for one in groups)
            rows = min(batch_rows(first), max(1, BATCH_BYTES // max(1, widest)))
            yield from file.iter_batches(rows, use_threads=False)

    with path.open() as stream, damage_reported(str(path)):
        opened = parquet.ParquetFile(stream)
        rows = opened.metadata.num_rows
        return typed_table(path.name, "parquet", opened.schema_arrow, read, lambda: rows, path)


def open_arrow(path: InputFile, is_stream: bool) -> Table:
    """Open a file in Arrow's IPC format, also known as Feather, or in its streaming format."""

    def opened(stream: IO[bytes]) -> Any:
        reader = pa.ipc.open_stream if is_stream else pa.ipc.open_file
        return reader(stream, options=pa.ipc.IpcReadOptions(use_threads=False))

    def read() -> Iterator[pa.RecordBatch]:
        with path.open() as stream:
            file = opened(stream)
            for batch in file if is_stream else map(file.get_batch, range(file.num_record_batches)):
                for column in batch.columns:  # broken characters are mended later
                    (_bytes(column) if _is_string(column) else column).validate(full=True)
                yield batch

    with path.open() as stream, damage_reported(str(path)):
        schema = opened(stream).schema
        return typed_table(path.name, "arrow", schema, read, lambda: sum(map(len, read())), path)


def write_arrow(table: Table, path: Path) -> None:
    """Write ``table`` as a stream, in which :func:`open_arrow` finds the same columns and index."""
    batches = (batch.carried() for batch in table.batches())
    first = next(batches, None)
    schema = table.schema if first is None else first.schema
    with path.open("wb") as stream, pa.ipc.new_stream(stream, schema) as writer:
        for batch in () if first is None else chain([first], batches):
            writer.write_batch(batch)


def typed_table(
    name: str,
    form: Literal["parquet", "arrow", "records"],
    stored: pa.Schema,
    read: Callable[[], Iterable[pa.RecordBatch]],
    count: Callable[[], int | None] = lambda: None,
    path: InputFile | None = None,
) -> Table:
    """Return the table whose batches ``read`` yields. ``count`` gives the number of its rows."""
    notes: list[str] = []
    stored_names = stored.names
    if spaced := _range_index(stored, count):
        stored, stored_names = stored.append(spaced[0]), [*stored_names, _FIRST_LEVEL]
    given = ["index" if UNNAMED_INDEX.fullmatch(one) else one for one in stored.names]
    # A column keeps its name if the index has the same.
    order = sorted(range(len(given)), key=lambda at: mark(stored.field(at), LEVEL) is not None)
    names = dict(zip(order, unique_names([given[at] for at in order], name, notes), strict=True))
    described = distributed(stored, [names[at] for at in sorted(names)])
    fields = [one.with_type(_plain_type(one.type)) for one in described]
    schema = pa.schema(fields, described.metadata)

    def batches() -> Iterator[TableBatch]:
        done = 0
        with damage_reported(str(path or name)):
            for batch in read():
                step = batch_rows(batch)
                for start in range(0, batch.num_rows, step):
                    rows = batch.slice(start, step)
                    labels = [pa.array(spaced[1][done:][: len(rows)], pa.int64())] if spaced else []
                    done += len(rows)
                    yield _converted([*rows.columns, *labels], schema)

    index = frozenset(
        field.name
        for field, old in zip(fields, stored_names, strict=True)
        if mark(field, LEVEL) is not None or UNNAMED_INDEX.fullmatch(old)
    )
    return Table(name, form, schema, batches, notes, index=index, stored_names=stored_names)


def _range_index(
    schema: pa.Schema, count: Callable[[], int | None]
) -> tuple[pa.Field, range] | None:
    """Return the field and values of an evenly spaced index, which pandas stores as metadata."""
    match index_columns(schema):
        case [{"name": name, "start": int(start), "stop": int(stop), "step": int(step)}] if step:
            labels = range(start, stop, step)
            if (name is not None or labels != range(len(labels))) and len(labels) == count():
                field = pa.field(_FIRST_LEVEL if name is None else str(name), pa.int64())
                return marked(field, {LABEL: [field.name, name], LEVEL: 0}), labels
    return None


def _converted(stored: list[pa.Array], schema: pa.Schema) -> TableBatch:
    pairs = zip(stored, schema.types, strict=True)
    batch = _mended([one if one.type == kind else _plain(one, kind) for one, kind in pairs], schema)
    categories = {
        at: _categories(one, batch.rows[at])
        for at, one in enumerate(stored)
        # Parquet restores no other dictionary.
        if pa.types.is_dictionary(one.type) and _is_string(batch.rows[at])
    }
    return replace(batch, categories=categories)


def _categories(stored: pa.Array, texts: pa.Array) -> pa.Array:
    """Return ``texts`` with their ``stored`` dictionary, or a new one if that is unfit to copy."""
    kind, values = stored.type, stored.dictionary
    if (kind.ordered or values.nbytes <= BATCH_BYTES) and not values.null_count:
        with suppress(pa.ArrowInvalid):  # a broken character
            (values := values.cast(texts.type)).validate(full=True)
            return pa.DictionaryArray.from_arrays(stored.indices, values, ordered=kind.ordered)
    return texts.dictionary_encode().cast(pa.dictionary(kind.index_type, texts.type, kind.ordered))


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


def _plain_type(kind: pa.DataType) -> pa.DataType:
    """Drop dictionary encoding, which differs by batch, and views, which few kernels take."""
    if pa.types.is_dictionary(kind):
        return _plain_type(kind.value_type)
    return pa.large_string() if pa.types.is_string_view(kind) else kind


def _plain(column: pa.Array, kind: pa.DataType) -> pa.Array:
    if pa.types.is_dictionary(column.type):
        return column.dictionary.cast(kind).take(column.indices)
    return column.cast(kind)


def batch_rows(sample: pa.RecordBatch) -> int:
    """Return how many rows like those of ``sample`` make a batch."""
    rows: int = BATCH_BYTES * sample.num_rows // max(1, bytes_of_rows(sample))
    return max(1, min(BATCH_ROWS, rows))


@contextmanager
def damage_reported(name: str) -> Iterator[None]:
    """Turn the errors of Arrow into a :class:`P2pfleetError` about the table ``name``."""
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
