"""Read a task's rows from a table, files and folders, or Python values, a few at a time."""

from __future__ import annotations

import glob
import os
import re
import stat
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.adapters.inputs.file_state import InputFile, file_state
from p2pfleet.adapters.inputs.row_index import printable
from p2pfleet.adapters.inputs.tables import Table, is_table, open_table
from p2pfleet.adapters.inputs.tables.opening import check_no_table
from p2pfleet.core.errors import option, usage_error
from p2pfleet.jobs.submit.input_files import check_exists
from p2pfleet.jobs.tasks.medium import TEXTS, Medium

if TYPE_CHECKING:
    import pyarrow as pa

SAMPLE_ROWS = 200
MISSING = "the value is missing"

_DIGITS = re.compile(r"([0-9]{1,18})")
# Two words, or a run of letters of a script that is written without spaces.
_PROSE = re.compile(r"[^\W\d_]\S{0,40}\s+\S{0,40}[^\W\d_]|[\u0e00-\u0eff\u3040-\u9fff]{4}")

Choose = Callable[[Table], str | list[str] | None]


class BadItem(Exception):
    """One row cannot be used. The message goes into that row's error column."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """Consecutive rows: their ``items``, the ``columns`` to carry over, and the table's name.

    An item is a row's value, or a tuple of values if the task reads several columns, or a
    :class:`BadItem` if the row is already known to be unusable. ``read`` names the columns that
    the items come from. ``numbers`` has each item's row in the input, if a row has several items.
    """

    items: list[object]
    columns: pa.RecordBatch
    source: str = ""
    of_files: bool = False
    read: Sequence[str] = ()
    numbers: Sequence[int] = ()

    def name(self, at: int, row: int) -> str:
        """Name the item ``at``, which is number ``row`` of the input from 0, for a message."""
        if self.of_files:
            return str(self.columns[0][at].as_py())
        row = self.numbers[at] if self.numbers else row
        return f"row {row + 1}" if self.source else f"item {row}"


def read_source(
    source: object,
    columns: Mapping[str, str | None],
    notes: list[str],
    *,
    medium: Medium = TEXTS,
    choose: Choose = lambda table: None,
    sheet: str | None = None,
    header: int | str | None = None,
    names: Sequence[str] = (),
    warnings: list[str] | None = None,
) -> Generator[Chunk]:
    """Yield the rows of ``source`` in order.

    Args:
        source: As for ``prepare_task``. For several columns, a table or an iterable of tuples.
        columns: The column that each option names, as in ``{"column": "abstract"}``. A
            single column may be ``None``, which takes the only plausible one.
        notes: Receives the choices that were made for the user.
        medium: What the values are.
        choose: May name a table's single column, which is then read whatever its type. For a
            list of names, an item is the tuple of those cells, with ``None`` for an empty one.
        sheet: The sheet of an Excel workbook.
        header: Where a table's header is, as for ``open_table``.
        names: Further columns that ``choose`` will look for.
        warnings: Receives doubtful guesses, before the first rows.

    Raises:
        P2pfleetError: The source cannot be read, or a column is missing or ambiguous.
    """
    import pyarrow as pa

    source = resolved(source, medium)
    if isinstance(source, InputFile) or is_table(source):
        file = source.path if isinstance(source, InputFile) else source
        folder = file.parent if isinstance(file, Path) else Path()
        with open_table(source, sheet, header, [*names, *filter(None, columns.values())]) as table:
            doubts = [] if warnings is None else warnings
            try:
                yield from _table(table, folder, columns, notes, doubts, medium, choose)
            finally:  # also if the caller takes only the first rows
                notes.extend(table.notes)
        return
    check_no_table(sheet, header, "other files or lists")
    for word, column in columns.items():
        if column is not None:
            raise usage_error(
                f"{option(word)} applies only to a table.", "Omit it for files and lists."
            )
    if isinstance(source, Listing):
        if len(columns) > 1:
            raise usage_error(
                f"this task reads {len(columns)} values for each row, but a file gives one.",
                f"Give a table, and name its columns with {' and '.join(map(option, columns))}.",
            )
        files = source.files()
        notes += source.notes if source.groups else ()
        while some := list(islice(files, medium.chunk)):
            shown = pa.record_batch({"file": [printable(name) for name, _ in some]})
            yield Chunk([path for _, path in some], shown, of_files=True)
        return
    values, start = _values(source), 0
    while items := list(islice(values, medium.chunk)):
        rows = pa.record_batch({"row": np.arange(start, start + len(items), dtype=np.int64)})
        yield Chunk([_item(item, len(columns)) for item in items], rows, read=["row"])
        start += len(items)


def resolved(source: object, medium: Medium) -> object:
    """Return a table's ``Path``, a :class:`Listing` of other files, or else ``source`` itself."""
    if isinstance(source, str | os.PathLike):
        source = _existing(source)
    if isinstance(source, Path) and not is_table(source):
        source = [source]
    if isinstance(source, list | tuple) and source and all(isinstance(p, Path) for p in source):
        return Listing(source, medium)
    return source


@contextmanager
def item_file(path: Path, limit: int) -> Iterator[Callable[[], None]]:
    """Guard the reading of a row's file. It yields the check that it makes after the block.

    Raises:
        BadItem: It is no regular file of at most ``limit`` bytes, or was modified meanwhile.
    """
    try:
        status = path.stat()
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise BadItem(f"the file cannot be read: {reason}") from None
    if not stat.S_ISREG(status.st_mode):
        raise BadItem("not a regular file")
    if status.st_size > limit:
        raise BadItem(f"the file has {status.st_size:,} bytes; the limit is {limit:,}")

    def check() -> None:
        if file_state(path) not in (None, (status.st_size, status.st_mtime_ns)):
            raise BadItem("the file was modified while it was being read")

    try:
        yield check
    except Exception:  # a half-saved file looks damaged
        check()
        raise
    check()


def _existing(given: str | os.PathLike[str]) -> Path | list[Path]:
    check_exists(given)
    name = os.path.expanduser(given)
    return Path(name) if os.path.exists(name) else _matches(name)


def _matches(pattern: str) -> list[Path]:
    found = [] if "\0" in pattern else glob.glob(pattern, recursive=True)
    return [Path(one) for one in sorted(found, key=_natural) if not os.path.isdir(one)]


def _values(source: Any) -> Iterator[object]:
    import pyarrow as pa

    if isinstance(source, pa.Array | pa.ChunkedArray):
        return (value.as_py() for value in source)
    is_picture = isinstance(source, np.ndarray) and source.ndim == 3 and source.shape[2] in (3, 4)
    if is_picture or hasattr(source, "getexif"):
        return iter([source])
    if not isinstance(source, Iterable) or isinstance(source, Mapping | Set | bytes):
        raise usage_error(
            f"the input cannot be of type {type(source).__name__}.",
            "Pass a list of texts or pictures, a DataFrame, or the path of a table or folder.",
        )
    return iter(source)


def _item(value: object, count: int) -> object:
    """Return the item of a row with ``count`` values, which are a sequence unless it is 1."""
    if count == 1:
        return _present(value)
    value = value.tolist() if isinstance(value, np.ndarray) else value
    if not isinstance(value, list | tuple) or len(value) != count:
        return BadItem(f"expected a tuple of {count} values")
    for number, one in enumerate(value, 1):
        if isinstance(_present(one), BadItem):
            return BadItem(f"value {number} of {count} is missing")
    return tuple(value)


def _present(item: object) -> object:
    missing = getattr(sys.modules.get("pandas"), "NA", None)
    if item is None or item is missing or (isinstance(item, float) and np.isnan(item)):
        return BadItem(MISSING)
    return item


# ---- files -------------------------------------------------------------------------------------


@dataclass
class Listing:
    """The files of some ``paths``, which are files, folders and patterns. It is made only once."""

    paths: Sequence[Path]
    medium: Medium
    notes: list[str] = field(default_factory=list)

    @cached_property
    def groups(self) -> list[Path | tuple[Path, list[str]]]:
        """Each file, and each folder with the names in it. Raises :class:`P2pfleetError`."""
        found: list[Path | tuple[Path, list[str]]] = []
        for path in self.paths:
            if os.path.isdir(path):
                found.append((path, _folder(path, self.medium, self.notes)))
            elif not os.path.lexists(path) and (matches := _matches(str(path))):
                found += matches
            elif path.suffix.lower() not in self.medium.suffixes and is_table(path):
                raise usage_error(
                    f"the table {path} is given in a list of files.", "Name it alone."
                )
            else:
                found.append(path)
        return found

    def files(self) -> Iterator[tuple[str, Path]]:
        """Yield each file's name for the results, and its path."""
        for group in self.groups:
            if isinstance(group, Path):
                yield str(group), group
                continue
            folder, names = group
            for name in names:
                yield name if len(self.paths) == 1 else str(folder / name), folder / name


def _folder(folder: Path, medium: Medium, notes: list[str]) -> list[str]:
    def unreadable(error: OSError) -> None:
        raise usage_error(
            f"the folder {error.filename} cannot be read: {error.strerror}.",
            "Check its permissions, or move it away.",
        )

    found: list[str] = []
    others: list[str] = []
    seen = set()
    for parent, folders, files in os.walk(folder, onerror=unreadable, followlinks=True):
        real = os.path.realpath(parent)
        if real in seen:  # a link that leads in a circle
            folders.clear()
            continue
        seen.add(real)
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        for file in files:
            if not file.startswith("."):
                name = os.path.relpath(os.path.join(parent, file), folder).replace(os.sep, "/")
                (found if file.lower().endswith(medium.suffixes) else others).append(name)
    if not found:
        raise usage_error(
            f"the folder {folder} has no file that this model can read.",
            f"It takes {', '.join(medium.suffixes[:8])} files, or a table.",
        )
    if others:
        notes.append(f"skipped files of other types in {folder}: {len(others):,} ({min(others)})")
    return sorted(medium.select(found, notes), key=_natural)


def _natural(name: str) -> tuple[list[str | int], str]:
    """Sort ``scan9`` before ``scan10``."""
    return [int(part) if at % 2 else part for at, part in enumerate(_DIGITS.split(name))], name


# ---- tables ------------------------------------------------------------------------------------


def _table(
    table: Table,
    folder: Path,
    asked: Mapping[str, str | None],
    notes: list[str],
    warnings: list[str],
    medium: Medium,
    choose: Choose,
) -> Iterator[Chunk]:
    batches = table.batches()
    first = next((batch for batch in batches if batch.rows.num_rows), None)
    if first is None:
        return
    if (chosen := choose(table)) is not None:
        names = [chosen] if isinstance(chosen, str) else chosen
    elif not any(asked.values()) and is_batch_file(table):
        raise usage_error(
            f"{table.name} is an OpenAI batch file, which this task cannot read.",
            "Use generate, or embed with a text model, or put the inputs into a table.",
        )
    elif list(asked.values()) == [None]:
        sample = first.rows.slice(0, SAMPLE_ROWS)
        names = [_only_column(table, sample, medium, *asked)]
        if first.rows.num_columns > 1:
            notes.append(f"using the column {names[0]!r} of {table.name}")
    else:
        names = [_named_column(table, *one, medium) for one in asked.items()]
    warnings += table.warnings
    for batch in chain([first], batches):
        for start in range(0, batch.rows.num_rows, medium.chunk):
            rows = batch.rows.slice(start, medium.chunk)
            cells = [rows.column(name).to_pylist() for name in names]
            if medium.in_files:
                cells = [[_file(cell, folder) for cell in column] for column in cells]
            items: list[object] = list(zip(*cells, strict=True)) or [()] * rows.num_rows
            if not isinstance(chosen, list):
                values = cells[0] if len(names) == 1 else items
                items = [_item(value, len(names)) for value in values]
            for at in range(rows.num_rows):
                if fault := batch.fault(start + at, names):
                    items[at] = BadItem(fault)
            yield Chunk(items, rows, table.name, read=names)


def is_batch_file(table: Table) -> bool:
    """Whether ``table`` holds OpenAI requests, and not texts in a column named 'body'."""
    import pyarrow as pa

    if len(found := table.find("body")) != 1:
        return False
    nested = isinstance(table.schema.field(found[0]).type, pa.JsonType | pa.StructType)
    addressed = bool(table.find("method") and table.find("url"))
    return nested + addressed + bool(table.find("custom_id")) > 1


def _named_column(table: Table, word: str, asked: str | None, medium: Medium) -> str:
    if asked is None:
        raise usage_error(
            f"{option(word)} is needed to read {table.name}; its columns are "
            f"{_shown(table.schema)}.",
            " ".join(["Name a column with it.", *table.warnings]),
        )
    column = table.column(asked)
    kind = table.schema.field(column).type
    if not _can_hold(kind, medium.in_files):
        raise usage_error(
            f"the column {column!r} of {table.name} holds {kind}, not "
            f"{medium.plural}{' or their paths' if medium.in_files else ''}.",
            f"Choose another with {option(word)}.",
        )
    return column


def _shown(schema: pa.Schema) -> str:
    return ", ".join(repr(name[:80]) for name in schema.names[:40])


def _file(cell: object, folder: Path) -> object:
    """Resolve a cell: a path beside the table or from here, bytes, or the hub's struct."""
    if isinstance(cell, dict):
        cell = cell.get("bytes") or cell.get("path")
    if not isinstance(cell, str):
        return cell
    if not cell.strip():
        return None
    name = os.path.expanduser(cell.strip())
    return folder / name if os.path.exists(folder / name) else Path(name)


def _can_hold(kind: pa.DataType, files: bool) -> bool:
    import pyarrow as pa

    kind = kind.value_type if pa.types.is_dictionary(kind) else kind
    if pa.types.is_struct(kind):
        return files and kind.get_field_index("bytes") >= 0
    return str(kind) in ("string", "large_string", "string_view") or (
        files and str(kind) in ("binary", "large_binary", "binary_view")
    )


def _only_column(table: Table, sample: pa.RecordBatch, medium: Medium, word: str) -> str:
    """Return the only column that can hold items, or the only one whose values look like them."""
    files = medium.in_files

    def is_item(cell: object) -> bool:
        if not isinstance(cell, str):
            return True
        if files:
            return cell.strip().lower().endswith(medium.suffixes)
        return _PROSE.search(cell[:200]) is not None

    def is_plausible(name: str) -> bool:
        cells = [cell for cell in sample.column(name).to_pylist() if cell]
        # An empty column may be filled further down, so it cannot be ruled out for texts.
        return 4 * sum(map(is_item, cells)) > len(cells) or not (cells or files)

    names: list[str] = [field.name for field in sample.schema if _can_hold(field.type, files)]
    if len(names) > 1:
        names = [name for name in names if is_plausible(name)]
    if len(names) != 1:
        raise usage_error(
            f"cannot tell which column of {table.name} holds the "
            f"{medium.plural}; its columns are {_shown(sample.schema)}.",
            " ".join([f"Choose one with {option(word)}.", *table.warnings]),
        )
    return names[0]
