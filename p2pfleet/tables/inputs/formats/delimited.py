"""Read CSV, TSV and text lines. Every cell stays the string that the file has.

Only a results file of p2pfleet loses the apostrophes that protect its cells in a spreadsheet.

The parser is the standard library's. pyarrow's cannot report the line of a bad row, or continue
after an unbalanced quote.
"""

import csv
import re
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice

import pyarrow as pa

from p2pfleet.core.errors import usage_error
from p2pfleet.tables.inputs.apostrophes import unguarded
from p2pfleet.tables.inputs.evidence import stated_of
from p2pfleet.tables.inputs.file_state import InputFile
from p2pfleet.tables.inputs.formats import text
from p2pfleet.tables.inputs.formats.csv_layout import (
    HEAD_CHARS,
    HEAD_ROWS,
    ONE_COLUMN,
    Layout,
    find_layout,
    is_tabular,
    is_total,
)
from p2pfleet.tables.inputs.formats.header import Hints
from p2pfleet.tables.inputs.formats.table import (
    Table,
    TableBatch,
    add_note,
    batch_of,
    spacer_warning,
    text_batches,
    unique_names,
)

_SHORT = "has rows with too few cells, whose last columns were left empty"
_GUARDS_KEPT = (
    "{0} has cells with an apostrophe before =, +, - or @, which is read as part of the text. If "
    "p2pfleet wrote the file, put its evidence beside it as {0}.evidence to get the original text."
)

# The first line, the number of characters, and the cells (maybe too few) or their fault.
_Row = tuple[int, int, list[str] | str]


def open_delimited(path: InputFile, hints: Hints) -> Table:
    """Open a file of cells, whatever its delimiter."""
    # The limit is global, so it is only ever raised.
    csv.field_size_limit(max(csv.field_size_limit(), text.MAX_ROW_CHARS))
    notes: list[str] = []
    head = _head(path, notes, hints)
    text.check_width(path, max((max(map(line.count, ",;\t|")) for line in head[:1]), default=0))
    layout = find_layout(head, hints, path.name)
    if layout is None:
        raise usage_error(f"{path} is empty.", "Export it again.")
    text.check_width(path, len(layout.names))
    notes += [f"{path.name} {clause}" for clause in layout.header.notes]
    warnings = [f"{path.name} {clause}" for clause in layout.header.warnings]
    names = unique_names(layout.names, path.name, notes)
    if is_own := _is_own(path, names):
        names = unique_names(unguarded(pa.array(names)).to_pylist(), path.name, notes)
    schema = pa.schema((name, pa.string()) for name in names)

    def rows() -> Iterator[_Row]:
        last: _Row = (0, 0, "")
        short = 0
        with text.open_text_file(path, notes) as file:
            found = _rows(islice(file.lines(), layout.skip, None), layout)
            for last in _without_spacers(found, path, warnings, 'write "" in them', notes):
                if not short and isinstance(last[2], list) and len(last[2]) < len(schema):
                    short = last[0]
                    add_note(notes, f"{path.name} {_SHORT} (first: line {short})")
                yield last
        line, _, cells = last
        if isinstance(cells, list) and is_total(cells):
            add_note(notes, f"line {line} of {path.name} looks like a total, but is used as a row")

    def batches() -> Iterator[TableBatch]:
        for batch in _batches(rows(), schema):
            plain = batch.rows
            if is_own or "error" in names:
                plain = pa.record_batch(list(map(unguarded, plain.columns)), schema=schema)
                if not is_own and plain != batch.rows:
                    add_note(warnings, _GUARDS_KEPT.format(path.name))
            yield replace(batch, rows=plain) if is_own else batch

    return Table(path.name, "csv", schema, batches, notes, layout.delimiter, warnings=warnings)


def _is_own(path: InputFile, names: list[str]) -> bool:
    """Whether the file has evidence and its result columns. It may have been edited since."""
    results = stated_of(path.path).columns
    return bool(results) and results <= set(unguarded(pa.array(names)).to_pylist())


def _without_spacers(
    rows: Iterable[_Row], path: InputFile, warnings: list[str], keep: str, notes: list[str]
) -> Iterator[_Row]:
    """Skip the rows without cells, with a warning if another row follows, and else a note."""
    first, told = 0, False
    for row in rows:
        if not row[2]:
            first = first or row[0]
            continue
        if first and not told:
            add_note(warnings, spacer_warning(path.name, "line", first, keep))
            told = True
        yield row
    if first and not told:
        add_note(notes, f"{path.name} has no values from line {first} on, so that end is skipped")


def open_text(path: InputFile, hints: Hints) -> Table:
    """Open a text file as the column "text", unless its lines are evidently cells."""
    notes: list[str] = []
    if is_tabular(_head(path, notes, hints)[hints.first - 1 :]):
        table = open_delimited(path, hints)
        table.notes.append(f"{path.name} has columns, so it was read as a table and not as lines")
        return table
    schema, warnings = pa.schema([("text", pa.string())]), list[str]()

    def rows() -> Iterator[_Row]:
        with text.open_text_file(path, notes) as file:
            for line in islice(file.lines(), hints.lines[1] if hints.lines else 0, None):
                yield file.line, len(line), [line.rstrip("\r\n")] if line.strip() else []

    def batches() -> Iterator[TableBatch]:
        return _batches(
            _without_spacers(rows(), path, warnings, "write a dash in them", []), schema
        )

    return Table(path.name, "text", schema, batches, notes, warnings=warnings)


def _head(path: InputFile, notes: list[str], hints: Hints) -> list[str]:
    """Return the first lines. Those above a given header are emptied, except for ``sep=``."""
    head: list[str] = []
    size = 0
    with text.open_text_file(path, notes) as file:
        for line in file.lines():
            head.append("\n" if 1 < file.line < hints.first else line)
            size += len(head[-1])
            count = len(head) - hints.first + 1
            if count == HEAD_ROWS or (size > HEAD_CHARS and count > 2):
                break
    return head


class _Lines:
    """Feed lines to the parser, and keep those of the current record to parse them again."""

    def __init__(self, lines: Iterator[str]) -> None:
        self.record: list[str] = []
        self.size = 0
        self.again: deque[str] = deque()
        self._lines = lines

    def __iter__(self) -> _Lines:
        return self

    def __next__(self) -> str:
        if self.size > text.MAX_ROW_CHARS:
            raise csv.Error("a quote is not closed")
        line = self.again.popleft() if self.again else next(self._lines)
        self.record.append(line)
        self.size += len(line)
        return line


def _rows(source: Iterator[str], layout: Layout) -> Iterator[_Row]:
    """Yield the rows, and without cells each spacer that another reader would count."""
    lines = _Lines(source)
    reader = csv.reader(
        lines, delimiter=layout.delimiter, skipinitialspace=layout.padded, strict=True
    )
    width = len(layout.names)
    number = layout.skip + 1
    while True:
        lines.record, lines.size = [], 0
        try:
            cells: list[str] | None = next(reader)
        except StopIteration:
            return
        except csv.Error:
            cells = None
        if cells is None or (len(lines.record) > 1 and not _fits(cells, width)):
            # A stray quote must not swallow the rows that follow it.
            lines.again.extendleft(reversed(lines.record[1:]))
            del lines.record[1:]
            cells = _with_stray_quote(lines.record[0], layout)
        line, number = number, number + len(lines.record)
        if cells is None:
            yield line, 0, "has an unbalanced quote; write a quote inside a cell as two"
            continue
        content = "".join(cells)
        if not content.strip() or text.FENCE.fullmatch(lines.record[0]):
            if '"' in lines.record[0]:  # as pandas writes a missing value
                yield line, width, [*cells, *[""] * width][:width]
            elif len(cells) > 1 or width == 1:  # polars writes one as an empty line
                yield line, 0, []
        elif _fits(cells, width):
            yield line, len(content) + width, cells[:width]
        elif width / 2 < len(cells) < width:  # some programs omit empty cells at the end
            yield line, len(content) + width, cells
        else:
            count = f"{len(cells)} cell{'s' if len(cells) > 1 else ''}"
            fix = f"quote cells that contain {layout.delimiter!r}"
            fix = fix if len(cells) > width else "add the missing ones, even if empty"
            yield line, width, f"has {count}, but the table has {width} columns; {fix}"


def _fits(cells: list[str], width: int) -> bool:
    return len(cells) == width or (len(cells) > width and not "".join(cells[width:]).strip())


def _with_stray_quote(line: str, layout: Layout) -> list[str] | None:
    """Parse one line that breaks the rules of quoting, if it has the right number of cells."""
    line = line.rstrip("\r\n")
    if layout.delimiter == ONE_COLUMN:
        return [line]
    between = re.escape(layout.delimiter)
    with suppress(csv.Error):  # spaces after a closing quote
        trimmed = re.sub(f'" +(?={between}|$)', '"', line)
        reader = csv.reader(
            [trimmed], delimiter=layout.delimiter, skipinitialspace=layout.padded, strict=True
        )
        return next(reader)
    cells = line.split(layout.delimiter)
    return cells if _fits(cells, len(layout.names)) else None


def _batches(rows: Iterable[_Row], schema: pa.Schema) -> Iterator[TableBatch]:
    nulls = [None] * len(schema)

    def padded(held: list[list[str]]) -> Iterator[list[str | None]]:
        return ([*cells, *nulls[len(cells) :]] for cells in held)

    return text_batches(rows, [], lambda held: batch_of(zip(*padded(held), strict=True), schema))
