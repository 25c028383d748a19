"""Find a table's header among its first rows, below any title and above any row of units."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import NamedTuple

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs.formats.spelling import MISSING, is_number, readings
from p2pfleet.tables.inputs.formats.votes import (
    SAMPLE_COLUMNS,
    SAMPLE_ROWS,
    Vote,
    are_units,
    column,
    count_votes,
    usual_shape,
)

TITLE_ROWS = 30

_LINES = re.compile(r"([1-9][0-9]{0,5})(?:-([1-9][0-9]{0,5}))?")


class Hints(NamedTuple):
    """What the user says about a table's header.

    Attributes:
        lines: Its first and last line; ``(0, 0)`` if there is none, and ``None`` to guess.
        names: The columns that the user asks for. A row that has one of them is the header.
    """

    lines: tuple[int, int] | None = None
    names: Sequence[str] = ()

    @property
    def first(self) -> int:
        """The first line that is read."""
        return max(1, self.lines[0]) if self.lines else 1


@dataclass(frozen=True, slots=True)
class Record:
    """The cells of a row with content, and the numbers of its first and last line."""

    first: int
    last: int
    cells: list[str]

    @property
    def filled(self) -> int:
        return sum(1 for cell in self.cells if cell.strip())


@dataclass(slots=True)
class Header:
    """Where a table starts.

    Attributes:
        top: Its first record, which holds the column names if ``named``.
        skip: The number of lines above the first row.
        notes: Clauses that follow the table's name.
        warnings: Such clauses for doubtful guesses, each followed by the remedy.
    """

    top: Record
    named: bool
    skip: int
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def parse_header(given: object) -> tuple[int, int] | None:
    """Return ``Hints.lines`` for the option ``header``. Raises :class:`P2pfleetError`."""
    if given is None:
        return None
    if str(given).lower() == "none":
        return 0, 0
    if (match := _LINES.fullmatch(str(given))) and int(match[2] or match[1]) >= int(match[1]):
        return int(match[1]), int(match[2] or match[1])
    raise usage_error(
        f"{option('header')} cannot be {given!r:.80}.",
        f"Give the line of the column names, counted from 1; {option('header', '1-2')} to skip "
        f"line 2 as well; or {option('header', 'none')}.",
    )


def find_header(records: Sequence[Record], hints: Hints, where: str, word: str) -> Header:
    """Find the header of the table ``where``, whose lines are called ``word``.

    Raises:
        P2pfleetError: The line that the user names is empty.
    """
    if hints.lines == (0, 0):
        return Header(records[0], False, 0)
    if hints.lines:
        first, last = hints.lines
        if not records or records[0].first != first:
            raise usage_error(
                f"{word} {first} of {where} has no column names.",
                f"Correct {option('header')}; it counts from 1, including empty {word}s.",
            )
        return Header(records[0], True, max(last, records[0].last))
    position = _beside_remarks(records, _header_position(records), hints.names)
    top, body = records[position], records[position + 1 :]
    units = body[0] if _has_units(records, position) else None
    named, sure = (True, True) if units else _judge(top, body, hints.names)
    header = Header(top, named, (units or top).last if named else top.first - 1)
    line, as_header = f"{word} {top.first}", option("header", top.first)
    as_row = option("header", "none")
    if units:
        header.warnings.append(
            f"seems to have units in {word} {units.first} ({_quoted(units)}), which is skipped. "
            f"Confirm that with {option('header', f'{top.first}-{units.last}')}, or keep the row "
            f"with {as_header}."
        )
    elif not sure and named:
        header.warnings.append(
            f"may have no header, but {line} ({_quoted(top)}) is taken for one and gets no "
            f"result. Confirm that with {as_header}, or keep the row with {as_row}."
        )
    elif not sure:
        header.warnings.append(
            f"seems to have no header, so {line} ({_quoted(top)}) is used as a row. Confirm that "
            f"with {as_row}, or give {as_header} if it names the columns."
        )
    elif not named:
        header.notes.append(f"has no header: {line} holds numbers and is the first row")
    elif any(map(is_number, top.cells[:SAMPLE_COLUMNS])):
        header.notes.append(f"has numbers in {line}, taken as its header")
    elif (
        top.filled == 1
        and top.cells[0].lower() not in ("text", *hints.names)
        and usual_shape(column(_cells(body), 0)) == "short"
    ):  # a list of words may start with "city"
        header.notes.append(f"has the header {_quoted(top)} in {line}")
    if position:
        _report_title(header, records[position - 1], word, sure)
    return header


def _report_title(header: Header, above: Record, word: str, sure: bool) -> None:
    top = header.top
    clause = f"starts at {word} {top.first}; the title above it was skipped ({_quoted(above)})"
    like_a_row = above.filled > 1 or top.filled == 1 or not header.named
    if not sure or (like_a_row and above.last + 1 == top.first):
        header.warnings.append(
            f"{clause}. Give the header's {word} with {option('header')}, or delete the title."
        )
    else:
        header.notes.append(clause)


def doubt_stored_names(records: Sequence[Record], asked: Sequence[str]) -> str:
    """Return a warning's clause if the program that made a table seems to have misread its header.

    ``records`` are the stored column names and the first rows. Nothing is changed, because results
    must line up with the caller's DataFrame.
    """
    top, confirm = records[0], f"or confirm the table with {option('header', 1)}."
    if _has_units(records, 0):
        units = _quoted(records[1])
        return f"seems to have units in its first row ({units}). Remove that row, {confirm}"
    labels = all(map(is_number, top.cells)) and _ascend(top.cells)
    if labels or _judge(top, records[1:], asked)[0]:
        return ""
    return (
        f"has column names that look like a row ({_quoted(top)}), and they get no result. Read "
        f"the original again without a header, {confirm}"
    )


def _quoted(record: Record) -> str:
    text = ", ".join(cell.strip()[:60] for cell in record.cells[:60] if cell.strip())
    return repr(text if len(text) <= 50 else f"{text[:47]}...")


def _cells(records: Sequence[Record]) -> list[list[str]]:
    return [record.cells for record in records]


def _has_units(records: Sequence[Record], position: int) -> bool:
    top, *body = _cells(records[position:])
    return len(body) > 1 and not all(map(is_number, top)) and are_units(body[0], top, body[1:])


def _strength(votes: Counter[Vote]) -> int:
    """Return a positive number if the votes show a header beyond doubt."""
    return SAMPLE_COLUMNS * votes["asked"] + 2 * votes["known"] + votes["name"] - votes["value"]


def _judge(top: Record, body: Sequence[Record], asked: Sequence[str]) -> tuple[bool, bool]:
    """Return whether ``top`` is a header, and whether that is beyond doubt."""
    rows, cells = _cells(body), top.cells[:SAMPLE_COLUMNS]
    votes = count_votes(cells, rows, asked)
    is_clear = _strength(votes) > 0
    if votes["asked"]:
        return True, True
    if _is_data(top, body):
        return False, not is_clear
    if is_clear:
        return True, True
    # A remark beside the row has nothing below it.
    core = [cell if column(rows, place) else "" for place, cell in enumerate(cells)]
    like_values = votes["value"] >= max(1, votes["maybe"]) and not votes["known"] + votes["name"]
    if like_values or _is_data(replace(top, cells=core), body):
        return False, False
    # pandas numbers the columns of a frame that has no names, and leaves the index unnamed.
    numbered = cells[1:] if cells[0] == "" else cells
    return True, len(cells) > 2 and numbered == [str(n) for n in range(len(numbered))]


def _beside_remarks(records: Sequence[Record], position: int, asked: Sequence[str]) -> int:
    """Correct a position that was found by width, which remarks beside the table distort."""

    def votes(place: int) -> Counter[Vote]:
        return count_votes(records[place].cells, _cells(records[place + 1 :]), asked)

    def merit(place: int) -> tuple[int, int]:
        below, cells = _cells(records[position + 2 :]), records[place].cells[:SAMPLE_COLUMNS]
        above_values = (at for at, cell in enumerate(cells) if cell.strip() and column(below, at))
        return _strength(count_votes(cells, below, asked)), sum(1 for _ in above_values)

    if _has_units(records, position):
        return position
    if position + 2 < len(records):  # a remark makes a title as wide as the header
        cells = [cell.strip() for cell in records[position + 1].cells if cell.strip()]
        are_words = all(cell[0].isalpha() and not is_number(cell) for cell in cells)
        if are_words and merit(position + 1) > max(merit(position), (0, SAMPLE_COLUMNS)):
            return position + 1
    if not _judge(records[position], records[position + 1 :], asked)[1]:
        for place in reversed(range(position)):  # remarks make rows wider than the header
            if (found := votes(place))["asked"] or found["known"] == records[place].filled:
                return place
    return position


def _header_position(records: Sequence[Record]) -> int:
    """Return the first record that is about as wide as the table, passing over a title."""
    usual = Counter(record.filled for record in reversed(records)).most_common(1)[0][0]
    numeric = numeric_columns(records[-SAMPLE_ROWS:])
    position = 0
    for place, record in enumerate(records[:TITLE_ROWS]):
        # pandas leaves the name of the index empty.
        unnamed_index = not record.cells[0].strip() and record.filled == len(record.cells) - 1
        if record.filled + unnamed_index > usual / 2 or (
            _names_all(record, numeric)
            and not _has_wide_header(records[place + 1 : TITLE_ROWS], numeric, usual)
        ):
            position = place
            break
    # Export details can be as wide as the table. An empty line separates them from it.
    for place in range(position + 1, min(len(records) - 1, TITLE_ROWS)):
        above, record = records[place - 1], records[place]
        if record.first > above.last + 1 and record.filled >= usual:
            # A remark widens one row; a table is wider in most.
            widths = sorted(other.filled for other in records[place:])
            wider = all(widths[(len(widths) - 1) // 2] > one.filled for one in records[:place])
            below = numeric_columns(records[place + 1 :])
            details = records[position:place]
            # A single row of names above an empty line is the header itself.
            is_header = len(details) == 1 and _names_all(details[0], below)
            is_data = any(below and set(below) <= set(numeric_columns([one])) for one in details)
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


def numeric_columns(records: Sequence[Record]) -> list[int]:
    """Return the columns in which most of the first records have a number."""
    sample = records[:SAMPLE_ROWS]
    counts = Counter(
        place
        for record in sample
        for place, cell in enumerate(record.cells[:SAMPLE_COLUMNS])
        if is_number(cell)
    )
    return sorted(place for place, count in counts.items() if count > len(sample) / 2)


def _is_data(top: Record, body: Sequence[Record]) -> bool:
    """Tell whether the first record is a row, although headers can hold years or wavelengths."""
    cells = [cell.strip() for cell in top.cells[:SAMPLE_COLUMNS]]
    numbers = [cell for cell in cells if is_number(cell)]
    words = [(place, cell) for place, cell in enumerate(cells) if cell and not is_number(cell)]
    if not numbers or (len(numbers) > 1 and numbers == [str(n) for n in range(len(numbers))]):
        return False  # pandas numbers the columns of a frame that has no names
    if not words:
        return True
    numeric = numeric_columns(body)
    if sum(place in numeric for place, _ in words) >= len(numbers):
        return False
    if any(row.cells[place : place + 1] == [cell] for place, cell in words for row in body):
        return True
    return not (_ascend(numbers) and (len(numbers) > 2 or _value(numbers[0]) >= 1_000))


def _value(number: str) -> float:
    return float(next(iter(readings(number).values())))


def _ascend(numbers: Sequence[str]) -> bool:
    return all(left < right for left, right in pairwise(map(_value, numbers)))
