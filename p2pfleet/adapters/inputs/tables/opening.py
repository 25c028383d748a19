"""Recognise a table's format and choose its reader."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfleet import extras
from p2pfleet.adapters.inputs.reading import open_regular
from p2pfleet.adapters.inputs.tables.table import Table
from p2pfleet.core.errors import usage_error

PARQUET_MAGIC = b"PAR1"
ARROW_MAGIC = b"ARROW1"
_DELIMITED = (".csv", ".tsv", ".tab")
_JSON = (".jsonl", ".ndjson", ".json")
_BINARY = (".parquet", ".arrow", ".feather")
_WORKBOOKS = (".xlsx", ".xlsm", ".xls", ".ods", ".numbers")
_WORKBOOK_MAGICS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")


def table_suffix(path: Path) -> str:
    """Return the suffix in lower case, looking past ``.gz``."""
    return Path(path.name.lower().removesuffix(".gz")).suffix


def is_table(source: object) -> bool:
    """Tell whether :func:`open_table` is the reader for ``source``.

    Args:
        source: A path, which is judged by its suffix, or any other object. A spreadsheet counts
            as a table, so that opening it gives the remedy.
    """
    if isinstance(source, str | os.PathLike):
        path = Path(os.fsdecode(source))
        known = (*_DELIMITED, *_JSON, ".txt", *_BINARY, *_WORKBOOKS)
        return table_suffix(path) in known and not os.path.isdir(path)
    kind = type(source)
    # A Series or an Arrow array is a stream too, but has no columns.
    has_columns = hasattr(kind, "columns") or hasattr(kind, "schema")
    return has_columns and (hasattr(kind, "__arrow_c_stream__") or hasattr(kind, "iloc"))


@contextmanager
def open_table(source: object) -> Iterator[Table]:
    """Open a table for streaming.

    Args:
        source: A path, a pandas DataFrame, or an object that exports an Arrow stream.

    Yields:
        The table, to be read inside the block.

    Raises:
        P2pfleetError: The source is not a readable table, or pyarrow is missing. Reading the
            batches raises it for damage, or a line beyond the limit, later in the file.
    """
    if isinstance(source, str | os.PathLike):
        yield _open_file(Path(os.fsdecode(source)).expanduser())
        return
    if not is_table(source):
        raise usage_error(
            f"a {type(source).__name__} is not a table.",
            "Pass the path of a table, a DataFrame or an Arrow table.",
        )
    extras.require("pyarrow", f"reading a {type(source).__name__}")
    from p2pfleet.adapters.inputs.tables import columnar

    yield columnar.open_object(source)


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
        from p2pfleet.adapters.inputs.tables import columnar

        columnar.write_arrow(table, path)
    return path


def _open_file(path: Path) -> Table:
    with open_regular(path) as stream:
        start = stream.read(len(ARROW_MAGIC))
    suffix = table_suffix(path)
    if suffix in _WORKBOOKS or start.startswith(_WORKBOOK_MAGICS):
        raise usage_error(
            f"{path} is a spreadsheet workbook or an archive, which p2pfleet does not read.",
            'Save the sheet as "CSV UTF-8", or pass pandas.read_excel(...) in Python.',
        )
    extras.require("pyarrow", f"reading {path}")
    from p2pfleet.adapters.inputs.tables import columnar, delimited, json_rows

    if start.startswith(PARQUET_MAGIC):
        return columnar.open_parquet(path)
    if start == ARROW_MAGIC:
        return columnar.open_arrow(path)
    if suffix in _BINARY:
        raise usage_error(f"{path} does not start like a {suffix} file.", "Write it again.")
    if suffix in _JSON:
        return json_rows.open_json(path, whole=suffix == ".json")
    if suffix in _DELIMITED:
        return delimited.open_delimited(path)
    return delimited.open_text(path)
