"""Recognise a table's format and choose its reader."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import IO, Any

from p2pfleet import extras
from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.file_names import uncompressed_name
from p2pfleet.tables.inputs.file_state import InputFile
from p2pfleet.tables.inputs.formats.header import Hints, Record, doubt_stored_names, parse_header
from p2pfleet.tables.inputs.formats.table import Table, TableBatch, add_note, is_missing
from p2pfleet.tables.inputs.formats.votes import SAMPLE_COLUMNS, SAMPLE_ROWS

PARQUET_MAGIC = b"PAR1"
ARROW_MAGIC = b"ARROW1"
_STREAM_MAGIC = b"\xff\xff\xff\xff"
_DELIMITED = (".csv", ".tsv", ".tab")
_JSON = (".jsonl", ".ndjson", ".json")
_BINARY = (".parquet", ".arrow", ".arrows", ".feather")
_EXCEL = (".xlsx", ".xlsm")
TEXT_FORMATS = (*_DELIMITED, *_JSON)
FOLDER_FORMATS = (_BINARY, (*_DELIMITED, ".jsonl", ".ndjson"), _EXCEL, (".json",))
"""A folder's tables are those of the first group that it has. Others are often their exports."""
_OTHER_WORKBOOKS = (".xls", ".xlsb", ".ods", ".numbers")
_ZIP_MAGIC = b"PK\x03\x04"
_COMPOUND_MAGIC = b"\xd0\xcf\x11\xe0"
"""Starts both an encrypted workbook and one of Excel 97-2003."""
_SAVE_AS = 'save it as "Excel Workbook (.xlsx)" or "CSV UTF-8".'


def table_suffix(path: Path | InputFile) -> str:
    """Return the suffix in lower case, looking past that of gzip or zstd."""
    return Path(uncompressed_name(path.name)).suffix


def is_table(source: object) -> bool:
    """Tell whether :func:`open_table` is the reader for ``source``.

    Args:
        source: A path, which is judged by its suffix, or any other object. Any spreadsheet counts
            as a table, so that opening it gives the remedy.
    """
    if isinstance(source, str | os.PathLike):
        path = Path(os.fsdecode(source))
        known = (*_DELIMITED, *_JSON, ".txt", *_BINARY, *_EXCEL, *_OTHER_WORKBOOKS)
        return table_suffix(path) in known and not os.path.isdir(path)
    kind = type(source)
    # A Series or an Arrow array is a stream too, but has no columns.
    has_columns = hasattr(kind, "columns") or hasattr(kind, "schema")
    readers = "__arrow_c_stream__", "iloc", "scanner", "sink_parquet"
    return has_columns and any(hasattr(kind, one) for one in readers)


def is_records(source: Any) -> bool:
    """Tell whether ``source`` is a list of dicts or a ``datasets.Dataset``.

    :func:`open_table` reads these too. To ``submit`` they are no tables: each dict is a unit.
    """
    if isinstance(source, list | tuple):
        return all(isinstance(one, Mapping) or is_missing(one) for one in source) and any(
            isinstance(one, Mapping) and one for one in source
        )
    is_dataset = all(hasattr(type(source), one) for one in ("with_format", "features", "format"))
    return is_dataset and source.format["type"] != "custom"  # Arrow would bypass its transform


@contextmanager
def open_table(
    source: object,
    sheet: str | None = None,
    header: int | str | None = None,
    names: Sequence[str] = (),
) -> Iterator[Table]:
    """Open a table for streaming.

    Args:
        source: A path or ``InputFile``, or what :func:`is_table` or :func:`is_records` accepts.
        sheet: The name of a sheet, if the source is an Excel workbook with several.
        header: The line of the column names, ``"1-2"`` to skip a second one, or ``"none"``.
        names: Columns that the caller will look for. They help to find the sheet and header.

    Yields:
        The table, to be read inside the block.

    Raises:
        P2pfleetError: The source is not a readable table, or pyarrow is missing. Reading the
            batches raises it for damage, or a line beyond the limit, later in the file.
    """
    hints = Hints(parse_header(header), names)
    if isinstance(source, str | os.PathLike):
        source = InputFile.of(Path(os.fsdecode(source)).expanduser())
    if isinstance(path := source, InputFile):
        with path.open() as stream:
            start = stream.read(len(ARROW_MAGIC))
            is_workbook = table_suffix(path) in (*_EXCEL, *_OTHER_WORKBOOKS)
            if is_workbook or start.startswith((_ZIP_MAGIC, _COMPOUND_MAGIC)):
                yield _open_workbook(path, stream, start, sheet, hints)
                return
        check_no_sheet(sheet, str(path))
        yield _checked(_open_file(path, start, hints), hints)
        return
    check_no_sheet(sheet, f"a {type(source).__name__}")
    if not (is_table(source) or is_records(source)):
        raise usage_error(
            f"a {type(source).__name__} is not a table.",
            "Pass the path of a table, a DataFrame or an Arrow table.",
        )
    extras.require("pyarrow", f"reading a {type(source).__name__}")
    from p2pfleet.tables.inputs.formats import objects

    yield _checked(objects.open_object(source), hints)


def _checked(table: Table, hints: Hints) -> Table:
    """Report broken characters, and a header that went wrong before the table was stored."""
    stores_names = table.format not in ("csv", "text")
    if stores_names and hints.lines not in (None, (1, 1)):
        raise usage_error(
            f"{table.name} stores its column names, so {option('header')} can only be 1.",
            "Omit it, and correct the table itself.",
        )

    def batches() -> Iterator[TableBatch]:
        unchecked = stores_names and hints.lines is None and table.format != "records"
        for batch in table.batches():
            if unchecked and (clause := doubt_stored_names(_records(batch), hints.names)):
                add_note(table.warnings, f"{table.name} {clause}")
            if batch.broken:
                add_note(table.notes, f"{table.name} has broken characters, replaced by U+FFFD")
            unchecked = False
            yield batch

    return replace(table, batches=batches)


def _records(batch: TableBatch) -> list[Record]:
    """Return the names and the first rows as text. Only strings and numbers keep their value."""
    from pyarrow import types

    sample = batch.rows.slice(0, SAMPLE_ROWS)
    plain = (types.is_string, types.is_large_string, types.is_integer, types.is_floating)
    columns = [
        [
            name,
            *(cells.to_pylist() if any(is_(cells.type) for is_ in plain) else ["[0]"] * len(cells)),
        ]
        for name, cells in zip(sample.schema.names[:SAMPLE_COLUMNS], sample.columns, strict=False)
    ]
    rows = list(zip(*columns, strict=True)) or [("",)]
    return [Record(0, 0, ["" if one is None else str(one) for one in row]) for row in rows]


def check_no_sheet(sheet: str | None, source: str) -> None:
    """Raise :class:`P2pfleetError` if a sheet is named for ``source``, which is no workbook."""
    if sheet is not None:
        raise usage_error(
            f"{option('sheet')} applies only to an Excel workbook, not to {source}.", "Omit it."
        )


def check_no_table(sheet: str | None, header: int | str | None, source: str) -> None:
    """Raise :class:`P2pfleetError` if an option of tables is given for ``source``."""
    check_no_sheet(sheet, source)
    if header is not None:
        raise usage_error(
            f"{option('header')} applies only to a table, not to {source}.", "Omit it."
        )


def write_table_input(source: object, folder: Path) -> Path:
    """Write a DataFrame or an Arrow table as a file that the node can read.

    Args:
        source: The table.
        folder: An existing folder.

    Returns:
        The new file, in Arrow's IPC format.

    Raises:
        P2pfleetError: The source is not a table, or pyarrow is missing.
    """
    path = folder / "table.arrow"
    with open_table(source) as table:
        from p2pfleet.tables.inputs.formats import columnar

        columnar.write_arrow(table, path)
    return path


def _open_workbook(
    path: InputFile, stream: IO[bytes], start: bytes, sheet: str | None, hints: Hints
) -> Table:
    suffix = table_suffix(path)
    if start.startswith(_COMPOUND_MAGIC) and suffix != ".xls":
        raise usage_error(
            f"{path} is encrypted, or has the format of Excel 97-2003.",
            f"Open it in a spreadsheet program, remove any password, and {_SAVE_AS}",
        )
    if suffix in _OTHER_WORKBOOKS:
        raise usage_error(
            f"{path} cannot be read: of spreadsheet formats, p2pfleet reads .xlsx and .xlsm.",
            f"Open it in a spreadsheet program, and {_SAVE_AS}",
        )
    if not start.startswith(_ZIP_MAGIC):
        raise usage_error(
            f"{path} is not an Excel workbook, despite its name.",
            f"If it is CSV, rename it to .csv. If a spreadsheet program opens it, {_SAVE_AS}",
        )
    if not isinstance(sheet, str | None):
        raise usage_error(f"{option('sheet')} cannot be {sheet!r}.", "Give the sheet's name.")
    for module in ("openpyxl", "pyarrow"):
        extras.require(module, f"reading {path}")
    from p2pfleet.tables.inputs.formats import sheets

    return sheets.open_sheet(path, stream, sheet, hints)


def _open_file(path: InputFile, start: bytes, hints: Hints) -> Table:
    suffix = table_suffix(path)
    extras.require("pyarrow", f"reading {path}")
    from p2pfleet.tables.inputs.formats import columnar, delimited, json_rows

    if start.startswith(PARQUET_MAGIC):
        return columnar.open_parquet(path)
    if start == ARROW_MAGIC or (start.startswith(_STREAM_MAGIC) and suffix in _BINARY):
        return columnar.open_arrow(path, is_stream=start != ARROW_MAGIC)
    if suffix in _BINARY:
        raise usage_error(f"{path} does not start like a {suffix} file.", "Write it again.")
    if suffix in _JSON:
        return json_rows.open_json(path, whole=suffix == ".json")
    if suffix in _DELIMITED:
        return delimited.open_delimited(path, hints)
    return delimited.open_text(path, hints)
