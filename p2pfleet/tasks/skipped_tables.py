"""Notice the tables of an input that would be left out or misread."""

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.tables.inputs.formats import open_table

_UNREAD = re.compile(
    r"\.(orc|avro|(csv|tsv|jsonl?|ndjson|parquet)\.(7z|br|bz2|lz4|lzma|snappy|xz|zip))$", re.I
)
_SETTINGS = ("dataset_dict.json", "dataset_info.json", "dataset_infos.json", "state.json")
"""The library datasets writes these beside its tables."""
_LOGS = {"Delta": "_delta_log", "Hudi": ".hoodie", "Iceberg": "metadata/*.metadata.json"}
"""Formats whose folder also keeps deleted and replaced rows, and the log that marks each."""
_PARTITIONS = re.compile(r".+=.*|data")
UNREAD_REMEDY = "Unpack them, or save them as Parquet; gzip and zstd are read."


def is_unread_table(name: str | Path) -> bool:
    """Whether ``name`` is that of a table in a format or a compression that is not read."""
    return _UNREAD.search(str(name)) is not None


def is_settings(path: Path, table: Path) -> bool:
    """Whether ``path`` is a JSON file that shares no column with ``table``, and so is no shard."""
    if path.suffix != ".json" or path.name in _SETTINGS:
        return path.suffix == ".json"
    with suppress(P2pfleetError), open_table(path) as other:
        with suppress(P2pfleetError), open_table(table) as first:
            return not any(map(first.find, other.schema.names))
        return False
    return True


def check_no_log(tables: Iterable[Path]) -> None:
    """Raise :class:`P2pfleetError` if some of ``tables`` are the data files of a log's table."""
    for inner in sorted({one.absolute().parent for one in tables if one.suffix == ".parquet"}):
        for folder in (inner, *inner.parents):
            if name := next((name for name, log in _LOGS.items() if any(folder.glob(log))), ""):
                raise usage_error(
                    f"{folder} is a table in the format {name}, whose files also hold deleted and "
                    "replaced rows.",
                    f"Export its current rows to Parquet with a library for {name}, or pass them "
                    "in Python as an Arrow table.",
                )
            if not (_PARTITIONS.fullmatch(folder.name) or folder.name.startswith("_")):
                break
