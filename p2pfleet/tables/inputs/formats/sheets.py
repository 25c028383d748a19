"""Read one sheet of an Excel workbook as a table.

A first pass finds the header, the merged cells and each column's type, and checks the limits. A
column of only numbers or only truth values keeps that type; any other holds strings.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from itertools import islice
from typing import IO

import pyarrow as pa

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.tables.inputs.file_state import InputFile
from p2pfleet.tables.inputs.formats.csv_layout import HEAD_CHARS, HEAD_ROWS, is_total
from p2pfleet.tables.inputs.formats.header import Hints, Record, find_header
from p2pfleet.tables.inputs.formats.table import (
    Table,
    add_note,
    batch_of,
    listed,
    matching,
    spacer_warning,
    text_batches,
    unique_names,
)
from p2pfleet.tables.inputs.formats.workbook import (
    MAX_ROWS,
    MAX_UNPACKED_BYTES,
    Merge,
    Row,
    Sheet,
    Value,
    Workbook,
    cell_name,
    too_large,
)

MAX_CELLS = 100_000_000
"""Rows times columns. Empty cells take no room in the file, but they do in the table."""

_EXACT_BELOW = 10**15
_TITLES = 6
_Cells = Mapping[int, Value]
_Wide = Mapping[tuple[int, int], Merge]
"""The merges of several columns, by their first row and column."""


def open_sheet(path: InputFile, stream: IO[bytes], asked: str | None, hints: Hints) -> Table:
    """Open the sheet named ``asked``, or the only visible one that fits. Keep ``stream`` open."""
    workbook, notes, warnings = Workbook(path, stream), list[str](), list[str]()
    sheet = _only_sheet(workbook, hints, notes) if asked is None else _named_sheet(workbook, asked)
    where = f"the sheet {sheet.name!r} of {path.name}"
    survey = _Survey(workbook, sheet, where, notes, hints.first)
    header, start = _header(survey, hints, where, notes, warnings)
    body = [row for row in _filled(survey.head, survey.merges) if row.number >= start]
    columns = sorted(set(header).union(*(row.cells for row in body), *(row.errors for row in body)))
    for row in body:
        survey.add_types(row)
    if survey.rows * len(columns) > MAX_CELLS:
        what = f"{where} has {survey.rows:,} rows of {len(columns):,} columns"
        raise too_large(path, what, f"{MAX_CELLS:,} cells")
    for merge in survey.merges:  # a value above the table's rows may reach into them
        if merge.top < start <= merge.bottom:
            survey.types[merge.left].add(str)
    if outside := [(survey.first[one], one) for one in survey.first.keys() - set(columns)]:
        notes.append(
            f"{where} has cells beside its table, which are left out (first: "
            f"{cell_name(*min(outside))}); give their column a name to include it"
        )
    names = unique_names((_text(header.get(one, "")) for one in columns), path.name, notes)
    schema = pa.schema(zip(names, (_type(survey.types[one]) for one in columns), strict=True))
    used = frozenset(columns)

    def rows() -> Iterator[tuple[int, int, _Cells]]:
        last: Row | None = None
        size, spacer = 0, 0
        for row in _filled(
            (one for one in workbook.read(sheet) if isinstance(one, Row)), survey.merges
        ):
            if row.number >= start and not used.isdisjoint((*row.cells, *row.errors)):
                if not spacer and row.number > (due := last.number + 1 if last else start):
                    spacer = due
                    add_note(warnings, spacer_warning(where, "row", due, "number all rows"))
                last, size = row, size + row.size
                _check_text(path, where, size)  # merged cells were counted only once so far
                yield row.number, row.size + 8 * len(columns), row.cells
        if last and is_total([_text(last.cells.get(one, "")) for one in columns]):
            add_note(
                notes, f"row {last.number} of {where} looks like a total, but is used as a row"
            )

    def convert(held: list[_Cells]) -> tuple[pa.RecordBatch, dict[int, list[str]]]:
        arrays = []
        for column, kind in zip(columns, schema.types, strict=True):
            values = [cells.get(column) for cells in held]
            if kind == pa.string():
                values = [None if value is None else _text(value) for value in values]
            arrays.append(values)
        return batch_of(arrays, schema)

    return Table(
        path.name,
        "excel",
        schema,
        lambda: text_batches(rows(), {}, convert),
        notes,
        warnings=warnings,
    )


def _check_text(path: InputFile, where: str, size: int) -> None:
    if size > MAX_UNPACKED_BYTES:
        raise too_large(path, f"{where} has too much text", f"{MAX_UNPACKED_BYTES:,} characters")


def _named_sheet(workbook: Workbook, asked: str) -> Sheet:
    names = [sheet.name for sheet in workbook.sheets]
    found = matching(asked, names)
    if len(found) != 1:
        raise usage_error(
            f"{workbook.path} has no sheet {asked[:80]!r}.",
            f"Choose from {listed(found or names)}.",
        )
    return workbook.sheets[names.index(found[0])]


def _only_sheet(workbook: Workbook, hints: Hints, notes: list[str]) -> Sheet:
    filled = [one for one in workbook.sheets if isinstance(next(workbook.read(one), None), Row)]
    if not filled:
        raise usage_error(
            f"{workbook.path} has no sheet with data.", "Check that it is the right file."
        )
    visible = [sheet for sheet in filled if not sheet.hidden]
    if len(visible) > 1 and hints.names:
        found = {sheet: _named_columns(workbook, sheet, hints) for sheet in visible}
        ranks = {sheet: (len(names), plain) for sheet, (names, plain) in found.items()}
        best, second, *_ = sorted(visible, key=ranks.__getitem__, reverse=True)
        if ranks[best] > ranks[second]:
            others = [sheet.name for sheet in filled if sheet != best]
            notes.append(
                f"using the sheet {best.name!r} of {workbook.path.name}, whose header has "
                f"{listed(found[best][0])}; {option('sheet')} can name another: {listed(others)}"
            )
            return best
    if len(visible) != 1:
        names = [sheet.name for sheet in visible or filled]
        raise usage_error(
            f"{workbook.path} has data {'in several' if visible else 'only in hidden'} sheets: "
            f"{listed(names)}.",
            f"Choose one with {option('sheet')}"
            + (f", or check the column names {listed(hints.names)}." if hints.names else "."),
        )
    if hidden := [sheet.name for sheet in filled if sheet.hidden]:
        notes.append(
            f"using the sheet {visible[0].name!r} of {workbook.path.name}; {option('sheet')} "
            f"can name a hidden one: {listed(hidden)}"
        )
    return visible[0]


def _named_columns(workbook: Workbook, sheet: Sheet, hints: Hints) -> tuple[list[str], bool]:
    """Look for ``hints.names`` in a sheet's header, reading only the first rows.

    Returns:
        The names that it has, and whether that row is taken as the header without their help.
        This tells the data from a sheet that describes each column in a row of its own.
    """
    rows = (
        one for one in workbook.read(sheet) if isinstance(one, Row) and one.number >= hints.first
    )
    head, size = [], 0
    for row in islice((one for one in rows if one.cells), HEAD_ROWS):
        head.append(row)
        if (size := size + row.size + len(row.cells)) > HEAD_CHARS and len(head) >= 3:
            break
    if not head:
        return [], False
    records = _records(head)
    try:
        header = find_header(records, hints, sheet.name, "row")
    except P2pfleetError:  # the sheet lacks the rows that --header names
        return [], False
    cells = header.top.cells if header.named else []
    names = [name for name in dict.fromkeys(hints.names) if matching(name, cells)]
    if not names:
        return [], False
    return names, find_header(records, Hints(hints.lines), sheet.name, "row").top == header.top


def _records(head: Sequence[Row]) -> list[Record]:
    used = sorted(set[int]().union(*(row.cells for row in head)))
    return [
        Record(row.number, row.number, [_text(row.cells.get(one, "")) for one in used])
        for row in head
    ]


class _Survey:
    """What one pass over a sheet finds, from the row ``start`` on.

    Attributes:
        head: The first rows.
        rows: The number of rows with content.
        types: The types in each column, at first only below ``head``.
        first: The first row below ``head`` in which each column has a value.
    """

    def __init__(
        self, workbook: Workbook, sheet: Sheet, where: str, notes: list[str], start: int
    ) -> None:
        self.head: list[Row] = []
        self.merges: list[Merge] = []
        self.rows = size = 0
        self.types: dict[int, set[type]] = defaultdict(set)
        self.first: dict[int, int] = {}
        self._where, self._notes, self._noted = where, notes, set[str]()
        for found in workbook.read(sheet):
            if isinstance(found, Merge):
                self.merges.append(found)
                if len(self.merges) > MAX_ROWS:
                    raise too_large(workbook.path, "it has too many merged ranges", f"{MAX_ROWS:,}")
                continue
            if found.number < start:
                continue
            self._check(found)
            near = not self.head or found.number < self.head[0].number + HEAD_ROWS
            if near and len(self.head) == self.rows and (size < HEAD_CHARS or self.rows < 3):
                self.head.append(found)
            else:
                self.add_types(found)
                for column in found.cells.keys() - self.first.keys():
                    self.first[column] = found.number
            self.rows += 1
            size += found.size + len(found.cells)
            _check_text(workbook.path, where, size)

    def add_types(self, row: Row) -> None:
        for column, value in row.cells.items():
            kind = type(value)
            if not isinstance(value, str) and abs(value) >= _EXACT_BELOW:
                kind = str if kind is int else kind  # neither int64 nor float64 holds them all
                self._note(
                    "has numbers of more than 15 digits, of which Excel keeps only 15 (first: {}); "
                    "store identifiers as text",
                    cell_name(row.number, column),
                )
            self.types[column].add(kind)

    def _check(self, row: Row) -> None:
        if row.uncomputed:
            raise usage_error(
                f"the formula in {cell_name(row.number, row.uncomputed[0])} of {self._where} has "
                "no computed value.",
                "Open the file in a spreadsheet program, recalculate it and save it.",
            )
        for column, error in row.errors.items():
            first = f"{error} in {cell_name(row.number, column)}"
            self._note("has error values, which are read as empty cells (first: {})", first)
        if row.hidden:
            self._note(
                "has hidden or filtered rows, which are read too (first: {}); delete them to "
                "leave them out",
                f"row {row.number}",
            )

    def _note(self, clause: str, first: str) -> None:
        if clause not in self._noted:
            self._noted.add(clause)
            self._notes.append(f"{self._where} {clause.format(first)}")


def _header(
    survey: _Survey, hints: Hints, where: str, notes: list[str], warnings: list[str]
) -> tuple[_Cells, int]:
    """Return the header's cells, if there is one, and the number of the first row below it."""
    head = [row for row in _filled(survey.head, survey.merges) if row.cells]
    if not head and hints.first == 1:
        raise usage_error(f"{where} is empty.", f"Choose another with {option('sheet')}.")
    wide = {(one.top, one.left): one for one in survey.merges if one.right > one.left}
    first = head[0].number if head else 0
    if hints.lines is None:
        head = _below_titles(head, wide)
    found = find_header(_records(head), hints, where, "row")
    top = next(row for row in head if row.number == found.top.first)
    if top is head[0] and top.number > first:
        notes.append(f"{where} starts at row {top.number}; the title above it was skipped")
    notes += [f"{where} {clause}" for clause in found.notes]
    warnings += [f"{where} {clause}" for clause in found.warnings]
    if not found.named:
        return {}, found.skip + 1
    guessed = hints.lines is None and found.skip == top.number
    if guessed:
        top = _last_row_of_header(top, head, survey)
    _refuse_merged_names(top, head, wide, where)
    if guessed and not warnings and _is_doubtful(top, head):
        notes.append(f"row {top.number} of {where} is taken as its header; check that it is")
    return top.cells, max(top.number, found.skip) + 1


def _below_titles(head: list[Row], wide: _Wide) -> list[Row]:
    """Skip the titles. One is merged across the table, but so may be every row of one column."""
    lone = [len(row.cells) == 1 and (row.number, *row.cells) in wide for row in head]
    if all(lone[:_TITLES]):
        return head
    titles = [wide[row.number, min(row.cells)] for row in head[: lone.index(False)]]
    end = max((title.bottom for title in titles), default=0)
    return [row for row in head if row.number > end] or head


def _last_row_of_header(top: Row, head: list[Row], survey: _Survey) -> Row:
    """Of a header in several rows, the last has a name for each column."""
    bottom = max((one.bottom for one in survey.merges if one.top == top.number), default=0)
    return next((row for row in reversed(head) if top.number < row.number <= bottom), top)


def _refuse_merged_names(top: Row, head: list[Row], wide: _Wide, where: str) -> None:
    below = set[int]().union(*(row.cells for row in head if row.number > top.number))
    for (number, left), merge in wide.items():
        if number == top.number and any(left < column <= merge.right for column in below):
            raise usage_error(
                f"the header of {where} has one name for several columns, in the merged cells "
                f"{cell_name(number, left)}:{cell_name(merge.bottom, merge.right)}.",
                "Give each column a name of its own, in one row.",
            )


def _is_doubtful(top: Row, head: list[Row]) -> bool:
    """Whether a header has a gap below it, or a cell that is no text."""
    following = next((row.number for row in head if row.number > top.number), 0)
    return following > top.number + 1 or not all(isinstance(one, str) for one in top.cells.values())


def _filled(rows: Iterable[Row], merges: Sequence[Merge]) -> Iterator[Row]:
    """Repeat the value of merged cells in each row that they span, in their first column."""
    ends = {(one.top, one.left): one.bottom for one in merges if one.bottom > one.top}
    spans: dict[int, tuple[int, Value]] = {}
    for row in rows:
        if not ends:
            yield row
            continue
        spans = {column: span for column, span in spans.items() if span[0] >= row.number}
        repeated = {column: value for column, (_, value) in spans.items()}
        for column, value in row.cells.items():
            if (row.number, column) in ends:
                spans[column] = ends[row.number, column], value
        size = row.size + sum(len(value) for value in repeated.values() if isinstance(value, str))
        yield row._replace(cells=row.cells | repeated, size=size)


def _type(kinds: set[type]) -> pa.DataType:
    if kinds == {bool}:
        return pa.bool_()
    if kinds and kinds <= {int, float}:
        return pa.float64() if float in kinds else pa.int64()
    return pa.string()


def _text(value: Value) -> str:
    if isinstance(value, bool):
        return str(value).upper()
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e30:
        return str(int(Decimal(repr(value))))
    return str(value)
