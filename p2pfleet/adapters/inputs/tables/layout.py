"""Infer the delimiter and the header of a CSV file from its first lines.

``csv.Sniffer`` is not used: it splits prose at letters and spaces, and fails on a title or on
decimal commas.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise

from p2pfleet.adapters.inputs.tables.spelling import MISSING, is_number, readings
from p2pfleet.adapters.inputs.tables.text import FENCE

ONE_COLUMN = "\x1f"
"""The delimiter of a file that has none."""
HEAD_ROWS, HEAD_CHARS = 200, 2**20
"""How much of a file shows its layout."""

# On a tie the earlier wins: commas also occur in numbers and prose.
_DELIMITERS = "\t;,|"
_DECLARED = re.compile(r'"?sep=([^\w"\r\n])"?[,;\t]*\s*', re.IGNORECASE)
_TOTAL = re.compile(r"\s*((grand )?totals?|sum|summe|gesamt):?\s*", re.IGNORECASE)
_TITLE_ROWS = 30
_SAMPLE_ROWS, _SAMPLE_COLUMNS = 20, 200


@dataclass(frozen=True, slots=True)
class Layout:
    """How to read a file.

    Attributes:
        delimiter: The character between cells.
        padded: Spaces after a delimiter are not part of the cell.
        names: The header's cells; empty strings if the file has no header.
        skip: The number of lines above the first row.
        notes: Clauses that follow the file's name.
    """

    delimiter: str
    padded: bool
    names: Sequence[str]
    skip: int
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Record:
    """The cells of a row with content, and the numbers of its first and last line."""

    first: int
    last: int
    cells: list[str]

    @property
    def filled(self) -> int:
        return sum(1 for cell in self.cells if cell.strip())


def find_layout(head: Sequence[str]) -> Layout | None:
    """Return the layout of a file that starts with these lines, or None if they are all empty."""
    lines = ["\n" if FENCE.fullmatch(line) else line for line in head]
    if lines and (declared := _DECLARED.fullmatch(lines[0])):
        lines[0], delimiter = "\n", declared[1]
    else:
        delimiter = _delimiter(lines)
    records = list(_records(lines, delimiter))
    if not records or not any(line.strip(f"{_DELIMITERS} \r\n") for line in lines):
        return None
    position, is_header = find_header(records)
    top, body = records[position], records[position + 1 :]
    line = lines[top.first - 1].rstrip()
    padded = delimiter == " " or line.count(delimiter) == line.count(f"{delimiter} ") > 0
    width = len(top.cells)
    while not any("".join(row.cells[width - 1 : width]).strip() for row in (top, *body)):
        width -= 1
    layout = Layout(delimiter, padded, top.cells[:width], top.last)
    if not is_header:
        note = f"has no header: line {top.first} holds numbers and is the first row"
        layout = Layout(delimiter, padded, [""] * width, top.first - 1, (note,))
    elif any(map(is_number, top.cells[:_SAMPLE_COLUMNS])):
        layout = replace(layout, notes=(f"has numbers in line {top.first}, taken as its header",))
    elif line.startswith("# "):  # numpy.savetxt writes the header as a comment
        layout = replace(layout, names=[top.cells[0][2:], *layout.names[1:]])
    if position:
        note = f"starts at line {top.first}; the title above it was skipped"
        layout = replace(layout, notes=(*layout.notes, note))
    return layout


def find_header(records: Sequence[Record]) -> tuple[int, bool]:
    """Return the position of the first record below any title, and whether it is a header."""
    position = _header_position(records)
    return position, not _is_data(records[position], records[position + 1 :])


def is_total(cells: Sequence[str]) -> bool:
    """Tell whether a table's last row seems to sum up the others."""
    return len(cells) > 1 and any(map(_TOTAL.fullmatch, cells[:2]))


def is_tabular(head: Sequence[str]) -> bool:
    """Tell whether the lines of a ``.txt`` file are cells, as spreadsheets and numpy write them."""
    tabs = [line.strip("\r\n").count("\t") for line in head if line.strip()]
    aligned = len(tabs) > 1 and len(set(tabs)) == 1 and tabs[0] > 0
    indented = all(line.startswith("\t") for line in head if line.strip())
    return (aligned and not indented) or _is_matrix(head, "[ ,]+")


def _is_matrix(lines: Sequence[str], between: str) -> bool:
    rows = [re.split(between, line.strip()) for line in lines[:_SAMPLE_ROWS] if line.strip()]
    return (
        len({len(row) for row in rows}) == 1
        and len(rows[0]) > 1
        and all("." in readings(cell) for row in rows for cell in row[:_SAMPLE_COLUMNS])
    )


def _records(lines: Sequence[str], delimiter: str) -> Iterator[Record]:
    """Yield the records that have any content."""
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
    last = 0
    with suppress(csv.Error):
        for cells in reader:
            record = Record(last + 1, reader.line_num, cells)
            last = record.last
            if record.filled:
                yield record


def _delimiter(lines: Sequence[str]) -> str:
    """Choose the delimiter that gives the most records of one width."""
    best, most = ONE_COLUMN, 0.0
    for delimiter in _DELIMITERS:
        records = list(_records(lines, delimiter))
        widths = Counter(len(record.cells) for record in records if len(record.cells) > 1)
        if not widths:
            continue
        share = max(widths.values()) / len(records)
        if share > most and not _is_one_column(lines, records, delimiter):
            best, most = delimiter, share
    # Spaces separate cells only among numbers, and not where they group thousands.
    rows = [line for line in lines if line.strip()]
    spaced = _is_matrix(rows[1:] or rows, " +") and not all(map(is_number, rows[1:] or rows))
    if best == ONE_COLUMN and spaced and len(rows[0].split()) == len(rows[-1].split()):
        return " "
    return best


def _is_one_column(lines: Sequence[str], records: Sequence[Record], delimiter: str) -> bool:
    """Tell a column whose cells contain the delimiter from a table with a title."""
    if len(records[0].cells) > 1:
        return False
    start = next(place for place, record in enumerate(records) if len(record.cells) > 1)
    table = records[start:]
    widths = Counter(len(record.cells) for record in table)
    if start > _TITLE_ROWS or len(table) < 2 or widths[1] > max(1, len(table) / 5):
        return True
    texts = [lines[record.first - 1].strip() for record in table]
    if delimiter == "," and all(map(is_number, texts)):
        return True
    if records[start].first > records[start - 1].last + 1:  # an empty line ends a title
        return False
    if max(widths.values()) <= len(table) / 2:
        return True
    # In prose a space follows the comma.
    prose = sum(f"{delimiter} " in text for text in texts) > len(texts) / 2
    prose = prose and f"{delimiter} " in texts[0]
    return prose and not _numeric_columns(table[1:])


def _header_position(records: Sequence[Record]) -> int:
    """Return the first record that is about as wide as the table, passing over a title."""
    usual = Counter(record.filled for record in reversed(records)).most_common(1)[0][0]
    numeric = _numeric_columns(records[-_SAMPLE_ROWS:])
    position = 0
    for place, record in enumerate(records[:_TITLE_ROWS]):
        # pandas leaves the name of the index empty.
        unnamed_index = not record.cells[0].strip() and record.filled == len(record.cells) - 1
        if record.filled + unnamed_index > usual / 2 or (
            _names_all(record, numeric)
            and not _has_wide_header(records[place + 1 : _TITLE_ROWS], numeric, usual)
        ):
            position = place
            break
    # Export details can be as wide as the table. An empty line separates them from it.
    for place in range(position + 1, min(len(records) - 1, _TITLE_ROWS)):
        above, record = records[place - 1], records[place]
        if record.first > above.last + 1 and record.filled >= usual:
            wider = all(record.filled > other.filled for other in records[:place])
            below = _numeric_columns(records[place + 1 :])
            details = records[position:place]
            # A single row of names above an empty line is the header itself.
            is_header = len(details) == 1 and _names_all(details[0], below)
            is_data = any(below and set(below) <= set(_numeric_columns([one])) for one in details)
            follows_details = _names_all(record, below) and not is_header and not is_data
            if not any(map(is_number, record.cells)) and (wider or follows_details):
                return place
            break
    return position


def _names_all(record: Record, columns: Sequence[int]) -> bool:
    """Tell whether ``record`` has text above each of these columns, of which there are some."""
    cells = [record.cells[place].strip() if place < len(record.cells) else "" for place in columns]
    return bool(cells) and all(cell[:1].isalpha() and not is_number(cell) for cell in cells)


def _has_wide_header(records: Sequence[Record], numeric: Sequence[int], width: int) -> bool:
    """Tell whether a record names the numeric columns and most others, before any row of data."""
    for record in records:
        if not _names_all(record, numeric):
            break
        if any(record.cells[place].strip().lower() in MISSING for place in numeric):
            break
        if record.filled > width / 2:
            return True
    return False


def _numeric_columns(records: Sequence[Record]) -> list[int]:
    sample = records[:_SAMPLE_ROWS]
    counts = Counter(
        place
        for record in sample
        for place, cell in enumerate(record.cells[:_SAMPLE_COLUMNS])
        if is_number(cell)
    )
    return sorted(place for place, count in counts.items() if count > len(sample) / 2)


def _is_data(top: Record, body: Sequence[Record]) -> bool:
    """Tell whether the first record is a row, although headers can hold years or wavelengths."""
    cells = [cell.strip() for cell in top.cells[:_SAMPLE_COLUMNS]]
    numbers = [cell for cell in cells if is_number(cell)]
    words = [(place, cell) for place, cell in enumerate(cells) if cell and not is_number(cell)]
    if not numbers or (len(numbers) > 1 and numbers == [str(n) for n in range(len(numbers))]):
        return False  # pandas numbers the columns of a frame that has no names
    if not words:
        return True
    numeric = _numeric_columns(body)
    if sum(place in numeric for place, _ in words) >= len(numbers):
        return False
    if any(row.cells[place : place + 1] == [cell] for place, cell in words for row in body):
        return True
    values = [float(next(iter(readings(cell).values()))) for cell in numbers]
    ascending = all(left < right for left, right in pairwise(values))
    return not (ascending and (len(values) > 2 or all(value >= 1_000 for value in values)))
