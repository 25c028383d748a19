"""Infer the delimiter and the header of a CSV file from its first lines.

``csv.Sniffer`` is not used: it splits prose at letters and spaces, and fails on a title or on
decimal commas.
"""

import csv
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from p2pfleet.tables.inputs.formats.header import (
    TITLE_ROWS,
    Header,
    Hints,
    Record,
    find_header,
    numeric_columns,
)
from p2pfleet.tables.inputs.formats.spelling import is_number, readings
from p2pfleet.tables.inputs.formats.text import FENCE
from p2pfleet.tables.inputs.formats.votes import SAMPLE_COLUMNS, SAMPLE_ROWS, shape

ONE_COLUMN = "\x1f"
"""The delimiter of a file that has none."""
HEAD_ROWS, HEAD_CHARS = 200, 2**20
"""How much of a file shows its layout."""

# On a tie the earlier wins: commas also occur in numbers and prose.
_DELIMITERS = "\t;,|"
_DECLARED = re.compile(r'"?sep=([^\w"\r\n])"?[,;\t]*\s*', re.IGNORECASE)
_TOTAL = re.compile(r"\s*((grand )?totals?|sum|summe|gesamt):?\s*", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Layout:
    """How to read a file.

    Attributes:
        delimiter: The character between cells.
        padded: Spaces after a delimiter are not part of the cell.
        names: The header's cells; empty strings if the file has no header.
        skip: The number of lines above the first row.
        header: How the header was found.
    """

    delimiter: str
    padded: bool
    names: Sequence[str]
    skip: int
    header: Header


def find_layout(head: Sequence[str], hints: Hints, name: str) -> Layout | None:
    """Return the layout of a file that starts with these lines, or None if they are all empty."""
    declared = _DECLARED.fullmatch(head[0]) if head else None
    skipped = max(hints.first - 1, bool(declared))
    lines = ["\n" if at < skipped or FENCE.fullmatch(one) else one for at, one in enumerate(head)]
    delimiter = declared[1] if declared else _delimiter(lines)
    records = list(_records(lines, delimiter))
    is_empty = not records or not any(line.strip(f"{_DELIMITERS} \r\n") for line in lines)
    if is_empty and hints.first == 1:
        return None
    header = find_header(records, hints, name, "line")
    top = header.top
    line = lines[top.first - 1].rstrip()
    padded = delimiter == " " or line.count(delimiter) == line.count(f"{delimiter} ") > 0
    width = _width(records, header)
    names = top.cells[:width] if header.named else [""] * width
    if header.named and line.startswith("# "):  # numpy.savetxt writes the header as a comment
        names[0] = names[0][2:]
    skip = header.skip
    if not header.named and top is records[0]:  # only rows without values can lie above it
        skip = next((at for at in range(skip) if '"' in lines[at]), skip)
    return Layout(delimiter, padded, names, max(skip, skipped), header)


def _width(records: Sequence[Record], header: Header) -> int:
    """Count the columns, without the empty ones at the right."""
    rows = [record for record in records if record.first >= header.top.first]
    width = len(header.top.cells)
    if not header.named:
        width = max(width, Counter(len(row.cells) for row in rows).most_common(1)[0][0])
    while not any("".join(row.cells[width - 1 : width]).strip() for row in rows):
        width -= 1
    return width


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
    rows = [re.split(between, line.strip()) for line in lines[:SAMPLE_ROWS] if line.strip()]
    return (
        len({len(row) for row in rows}) == 1
        and len(rows[0]) > 1
        and all("." in readings(cell) for row in rows for cell in row[:SAMPLE_COLUMNS])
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


def _are_sentences(lines: Sequence[str], records: Sequence[Record], delimiter: str) -> bool:
    """Tell unquoted sentences with commas, the first one included, from cells."""
    texts = [lines[record.first - 1].strip() for record in records]
    marks, spaced = (sum(text.count(delimiter + end) for text in texts) for end in ("", " "))
    if delimiter not in ",;" or spaced < 0.9 * marks or any(f'{delimiter} "' in t for t in texts):
        return False
    if shape(texts[0]) != "prose" or numeric_columns(records) or texts[0].startswith('"'):
        return False
    alike = sum(len(record.cells) == len(records[0].cells) for record in records)
    return alike < 0.8 * len(records) or texts[0].endswith((".", "!"))


def _is_one_column(lines: Sequence[str], records: Sequence[Record], delimiter: str) -> bool:
    """Tell a column whose cells contain the delimiter from a table with a title."""
    if len(records[0].cells) > 1:
        return _are_sentences(lines, records, delimiter)
    start = next(place for place, record in enumerate(records) if len(record.cells) > 1)
    table = records[start:]
    widths = Counter(len(record.cells) for record in table)
    if start > TITLE_ROWS or len(table) < 2 or widths[1] > max(1, len(table) / 5):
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
    return prose and not numeric_columns(table[1:])
