"""Open several tables as the parts of one, one at a time."""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from pathlib import Path

import pyarrow as pa

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.tables.inputs.carried import OF_SEVERAL
from p2pfleet.tables.inputs.column_metadata import LABEL, PANDAS, mark
from p2pfleet.tables.inputs.file_state import InputFile
from p2pfleet.tables.inputs.formats.opening import (
    FOLDER_FORMATS,
    TEXT_FORMATS,
    open_table,
    table_suffix,
)
from p2pfleet.tables.inputs.formats.table import Table, TableBatch
from p2pfleet.tables.inputs.formats.text import is_empty
from p2pfleet.tables.inputs.row_index import printable


def open_tables(
    files: Sequence[tuple[str, Path]],
    hold: Callable[[Path], AbstractContextManager[Path | InputFile]],
    sheet: str | None,
    header: int | str | None,
    names: Sequence[str],
) -> Generator[tuple[Path, Table]]:
    """Yield the path and the table of each file, under the name that ``files`` gives it.

    A file is read within ``hold``. The other arguments and the errors are those of ``open_table``.
    """
    index, spellings = _row_labels(files), dict[str, str]()
    for name, path in files:
        with hold(path) as file:
            if _is_empty(file):  # jobs that write shards leave some empty
                continue
            with open_table(file, sheet, header, names) as table:
                yield path, _part(table, printable(name), index, spellings)


def _is_empty(file: Path | InputFile) -> bool:
    """An empty Parquet file or workbook is damaged, and opening it says so."""
    if table_suffix(file) not in TEXT_FORMATS:
        return False
    with suppress(P2pfleetError):  # such as a workbook under another name
        return is_empty(InputFile.of(file) if isinstance(file, Path) else file)
    return False


def _row_labels(files: Sequence[tuple[str, Path]]) -> pa.Field | None:
    """Return the field of an unnamed integer index, if a table has one.

    pandas stores no index for the first slice of a frame, but it does for the others.
    """
    for _, path in files:
        if table_suffix(path) in FOLDER_FORMATS[0]:
            with open_table(path) as table:
                if table.index:
                    field, *others = map(table.schema.field, table.index)
                    is_unnamed = mark(field, LABEL) == [field.name, None]
                    return field if is_unnamed and not others and field.type == pa.int64() else None
    return None


def _part(table: Table, name: str, index: pa.Field | None, spellings: dict[str, str]) -> Table:
    """Give ``table`` the ``index`` if it has pandas' default, and the earlier tables' spellings."""
    fields, metadata = list(table.schema), table.schema.metadata or {}
    if len({one.name.casefold() for one in fields}) == len(fields):
        fields = [
            one.with_name(spellings.setdefault(one.name.casefold(), one.name)) for one in fields
        ]
    renamed = {old: new.name for old, new in zip(table.schema.names, fields, strict=True)}
    lacks_index = index and PANDAS in metadata and not (table.index or table.find(index.name))
    schema = pa.schema([*fields, index] if lacks_index else fields, metadata | {OF_SEVERAL: b"1"})

    def batches() -> Iterator[TableBatch]:
        end = 0
        for batch in table.batches():
            start, end = end, end + len(batch.rows)
            labels = [pa.array(range(start, end), pa.int64())] if lacks_index else []
            rows = pa.record_batch([*batch.rows.columns, *labels], schema=schema)
            broken = {row: [renamed[one] for one in names] for row, names in batch.broken.items()}
            yield replace(batch, rows=rows, broken=broken)

    return replace(table, name=name, schema=schema, batches=batches)
