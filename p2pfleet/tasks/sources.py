"""Read a task's rows from a table, files and folders, or Python values, a few at a time."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs.carried import OF_SEVERAL
from p2pfleet.tables.inputs.file_state import InputFile, file_state
from p2pfleet.tables.inputs.formats import Table, is_table, open_table
from p2pfleet.tables.inputs.formats.opening import check_no_table, is_records
from p2pfleet.tables.inputs.formats.table import TableBatch, add_note, is_missing, matching
from p2pfleet.tables.inputs.row_index import printable
from p2pfleet.tasks.listing import Listing, names_tables, resolved
from p2pfleet.tasks.medium import TEXTS, Medium

if TYPE_CHECKING:
    import pyarrow as pa

SAMPLE_ROWS = 200
MISSING = "the value is missing"
MODIFIED = "the file was modified while it was being read"
_NO_TABLE = (
    "Omit it for a list of values. A table is a DataFrame, a list of dicts, the paths of existing "
    "tables, or one split of a Dataset that neither streams nor has a transform."
)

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
    A relative path in a cell starts at ``folder``, or else at the current one.
    """

    items: list[object]
    columns: pa.RecordBatch
    source: str = ""
    of_files: bool = False
    read: Sequence[str] = ()
    numbers: Sequence[int] = ()
    folder: Path = Path()

    def name(self, at: int, row: int) -> str:
        """Name the item ``at``, which is number ``row`` of the input from 0, for a message."""
        if self.of_files:
            page = self.columns["page"][at].as_py() if "page" in self.columns.schema.names else 0
            return str(self.columns[0][at].as_py()) + (f", page {page}" if page else "")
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
        warnings: Receives doubtful guesses, before the rows that they concern.

    Raises:
        P2pfleetError: The source cannot be read, or a column is missing or ambiguous.
    """
    import pyarrow as pa

    source = resolved(source, medium, names_a_column(columns, names))
    warnings = [] if warnings is None else warnings
    hints = [*names, *filter(None, columns.values())]
    reader = _TableReader(columns, notes, warnings, medium, choose)
    if isinstance(source, Listing):
        has_tables = source.has_tables
        notes += source.notes
        warnings += source.warnings
        if source.is_one_table:
            with (
                source.hold(source.paths[0]) as held,
                open_table(held, sheet, header, hints) as table,
            ):
                yield from reader.chunks(table, source.paths[0].parent)
            return
        if has_tables:
            from p2pfleet.tables.inputs.formats.several import open_tables

            with closing(
                open_tables([*source.files()], source.hold, sheet, header, hints)
            ) as tables:
                for path, table in tables:
                    yield from reader.chunks(table, path.parent)
            return
    elif isinstance(source, InputFile) or is_table(source) or is_records(source):
        file = source.path if isinstance(source, InputFile) else source
        with open_table(source, sheet, header, hints) as table:
            if (
                table.format == "records"
                and not hints
                and {*table.schema.names} == {"role", "content"}
            ):
                raise usage_error(
                    f"{table.name} looks like the messages of one conversation.",
                    f"Put it into a list, or give {option('column', 'content')} for a row each.",
                )
            yield from reader.chunks(table, file.parent if isinstance(file, Path) else Path())
        return
    check_no_table(sheet, header, "other files or lists")
    for word, column in columns.items():
        if column is not None:
            raise usage_error(
                f"{option(word)} applies only to a table.",
                "Omit it for files and lists of values."
                if isinstance(source, Listing)
                else _NO_TABLE,
            )
    if isinstance(source, Listing):
        if len(columns) > 1:
            raise usage_error(
                f"this task reads {len(columns)} values for each row, but a file gives one.",
                f"Give a table, and name its columns with {' and '.join(map(option, columns))}."
                + f" Or give the query's text as {option('query')}." * ("query" in columns),
            )
        files = source.files()
        while some := list(islice(files, medium.chunk)):
            shown = pa.record_batch({"file": [printable(name) for name, _ in some]})
            yield Chunk([path for _, path in some], shown, of_files=True)
        return
    if hasattr(source, "to_frame") and hasattr(source, "iloc"):
        yield from _series(source, len(columns), medium)
        return
    if names_tables(source) and not medium.in_files:
        warnings.append(
            "the list has the names of tables, but the model reads each name as a text. To read "
            f"the tables, give {option('column')} or pathlib.Path objects."
        )
    values, start = _values(source), 0
    while items := list(islice(values, medium.chunk)):
        rows = pa.record_batch({"row": np.arange(start, start + len(items), dtype=np.int64)})
        yield Chunk([_item(item, len(columns)) for item in items], rows, read=["row"])
        start += len(items)


def names_a_column(columns: Mapping[str, str | None], names: Sequence[str]) -> bool:
    """Whether these arguments of :func:`read_source` ask for a table. Any item is a ``text``."""
    return any(columns.values()) or (bool(names) and not matching("text", names))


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
        raise BadItem(f"the file cannot be read: {reason}: {printable(str(path)):.200}") from None
    if not stat.S_ISREG(status.st_mode):
        raise BadItem("not a regular file")
    if status.st_size > limit:
        raise BadItem(f"the file has {status.st_size:,} bytes; the limit is {limit:,}")

    def check() -> None:
        if file_state(path) not in (None, (status.st_size, status.st_mtime_ns)):
            raise BadItem(MODIFIED)

    try:
        yield check
    except Exception:  # a half-saved file looks damaged
        check()
        raise
    check()


def _series(series: Any, count: int, medium: Medium) -> Iterator[Chunk]:
    """Read a pandas Series. Its index is carried over, and so are its values if they are texts."""
    if all(isinstance(one, str) or is_missing(one) for one in series):
        unnamed = "path" if medium.in_files else "text"
        frame = series.to_frame(unnamed if series.name is None else series.name)
    else:
        frame = series.to_frame("row").assign(row=np.arange(len(series)))
    values = iter(series)
    with open_table(frame, header=1) as table:
        for batch in table.batches():
            for start in range(0, batch.rows.num_rows, medium.chunk):
                rows = batch.carried().slice(start, medium.chunk)
                items = [_item(one, count) for one in islice(values, len(rows))]
                yield Chunk(items, rows, read=table.schema.names[-1:])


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
            "Pass a list of texts or pictures, a DataFrame, one split of a Dataset, or the path "
            "of a table or folder.",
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
    return BadItem(MISSING) if is_missing(item) else item


# ---- tables ------------------------------------------------------------------------------------


@dataclass
class _TableReader:
    """Reads one or more tables. The first that has rows decides which columns hold the items."""

    asked: Mapping[str, str | None]
    notes: list[str]
    warnings: list[str]
    medium: Medium
    choose: Choose
    _names: list[str] | None = None
    _as_tuples: bool = False

    def chunks(self, table: Table, folder: Path) -> Iterator[Chunk]:
        try:
            for batch in table.batches():
                if self._names is None:
                    self._names = self._columns(table, batch.rows.slice(0, SAMPLE_ROWS))
                for warning in table.warnings:
                    add_note(self.warnings, warning)
                yield from self._chunks(table, batch, list(map(table.column, self._names)), folder)
            for warning in table.warnings:  # its only row may have been taken for the header
                add_note(self.warnings, warning)
        finally:  # also if the caller takes only the first rows
            self.notes += table.notes

    def _columns(self, table: Table, sample: pa.RecordBatch) -> list[str]:
        if (chosen := self.choose(table)) is not None:
            self._as_tuples = isinstance(chosen, list)
            return [chosen] if isinstance(chosen, str) else chosen
        if not any(self.asked.values()) and is_batch_file(table):
            raise usage_error(
                f"{table.name} is an OpenAI batch file, which this task cannot read.",
                "Use generate, or embed with a text model, or put the inputs into a table.",
            )
        if list(self.asked.values()) != [None]:
            return [_named_column(table, *one, self.medium) for one in self.asked.items()]
        name = _only_column(table, sample, self.medium, *self.asked)
        if sample.num_columns > 1:
            self.notes.append(f"using the column {name!r} of {table.name}")
        return [name]

    def _chunks(
        self, table: Table, batch: TableBatch, names: list[str], folder: Path
    ) -> Iterator[Chunk]:
        carried = batch.carried()
        for start in range(0, len(carried), self.medium.chunk):
            part = slice(start, start + self.medium.chunk)
            rows = carried[part]
            cells = [
                batch.values[name][part] if batch.values else batch.rows[name][part].to_pylist()
                for name in names
            ]
            if self.medium.in_files:
                cells = [[cell_file(cell, folder) for cell in column] for column in cells]
            items: list[object] = list(zip(*cells, strict=True)) or [()] * rows.num_rows
            if not self._as_tuples:
                values = cells[0] if len(names) == 1 else items
                items = [_item(value, len(names)) for value in values]
            for at in range(rows.num_rows):
                if fault := batch.fault(start + at, names):
                    items[at] = BadItem(fault)
            yield Chunk(items, rows, table.name, read=names, folder=folder)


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
    if not _can_hold(kind, medium.in_files) and not _is_empty(table, column):
        raise usage_error(
            f"the column {column!r} of {table.name} holds {kind}, not "
            f"{medium.plural}{' or their paths' if medium.in_files else ''}.",
            f"Choose another with {option(word)}.",
        )
    return column


def _is_empty(table: Table, column: str) -> bool:
    """Whether a column has no values. pandas stores it as double in a shard without any."""
    if OF_SEVERAL in (table.schema.metadata or {}):
        return all(one.rows[column].null_count == len(one.rows) for one in table.batches())
    return str(table.schema.field(column).type) == "null"


def _shown(schema: pa.Schema) -> str:
    return ", ".join(repr(name[:80]) for name in schema.names[:40])


def cell_file(cell: object, folder: Path) -> object:
    """Resolve a cell: a path beside the table or from here, bytes, or the hub's struct."""
    if isinstance(cell, dict):
        cell = cell.get("bytes") or cell.get("path")
    if not isinstance(cell, str):
        return cell
    if not cell.strip():
        return None
    name = cell if "\0" in cell else os.path.expanduser(cell.strip())
    spellings = dict.fromkeys((name, name.replace("\\", "/")))  # the table may be from Windows
    places = (start / one for one in spellings for start in (folder, Path()))
    return next(filter(os.path.exists, places), Path(name))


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
