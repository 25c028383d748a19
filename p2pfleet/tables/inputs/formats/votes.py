"""Compare a row with the rows below it, to tell column names and units from values."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Literal

from p2pfleet.tables.inputs.formats.spelling import MISSING, is_number
from p2pfleet.tables.inputs.formats.table import matching

SAMPLE_ROWS, SAMPLE_COLUMNS = 20, 200

Vote = Literal["asked", "known", "name", "maybe", "value"]
"""What one cell says about its row, from a name that the user gave to a value like those below."""
Rows = Sequence[Sequence[str]]

_USUAL_NAME = re.compile(
    "(?:(?:abstract|answer|author|body|caption|category|city|class|code|comment|content|context|"
    "country|date|description|doc|document|feedback|file|filename|headline|hypothesis|id|image|"
    "index|input|instruction|key|keyword|label|message|name|note|output|passage|path|photo|picture|"
    "premise|product|prompt|query|question|rating|remark|response|review|score|sentence|source|"
    r"summary|target|text|title|topic|tweet|type|url|user|value|word|year)s?[ _.-]?\d{0,2}){1,3}"
)
_SNAKE_CASE = re.compile(r"[^\W\d_]+(?:_[^\W_]+)+")
_SHAPES = {
    "list": re.compile(r'\[\s*[-\d\[{"].*|\{\s*".*', re.DOTALL),
    "date": re.compile(r"\d{1,4}[-/.:]\d{1,2}[-/.:\d ,+TZAPM]*"),
    "file": re.compile(r"\w+://\S+|.*\w\.[A-Za-z][A-Za-z0-9]{1,3}"),
    "prose": re.compile(
        r"(?:\S+\s+){3}.*|.*[.!?\u3002]|.*[\u0e00-\u0eff\u3040-\u9fff]{8}.*", re.DOTALL
    ),
    "code": re.compile(r"\S*\d\S*"),
}
_SYMBOL = (
    "(?:[GMkhdcmµμunp]?(?:m|g|s|A|K|mol|Hz|N|Pa|J|Wh?|V|Ω|[Oo]hm|[lL]|bar|eV|B|S|T|Gy|Sv|M)|"
    "[°º] ?[CFKNEW]?|deg(?:rees?)? ?[CFK]?|[%‰$€£¥]|pp[mbt]|dBA?|rpm|bpm|mmHg|psi|k?cal|rad|"
    "min|h|d|t|ha|ft|lbs?|oz|mph|USD|EUR|GBP|CHF|a\\.u\\.|"
    "(?:sec|second|minute|hour|day|week|month|year|yr|meter|metre|gram|percent|count|[Vv]olt)s?)"
    r"(?:\^?-?[1-4]|⁻?[¹²³])?"
)
_UNIT = re.compile(rf"(?:in |1?/)?{_SYMBOL}(?:[/·* ]{_SYMBOL}){{0,4}}")
_BRACKETED = re.compile(r"\((.*)\)|\[(.*)\]")
_NO_UNIT = re.compile(r"[-\u2013\u2014]*|units?:?|[ymdhs]{2,4}(?:[-/.: ][ymdhs]{2,4})+", re.I)
_UNIT_CHARS = 24


def column(rows: Rows, place: int) -> list[str]:
    """Return the cells of a column that have a value."""
    cells = (row[place].strip() for row in rows if place < len(row))
    return [cell for cell in cells if cell.lower() not in MISSING]


def shape(cell: str) -> str:
    """Return "number", a key of ``_SHAPES``, or "short"."""
    if is_number(cell):
        return "number"
    cell = cell if len(cell) <= 200 else cell[:100] + cell[-100:]
    return next((name for name, form in _SHAPES.items() if form.fullmatch(cell)), "short")


def usual_shape(cells: Sequence[str]) -> str:
    """Return the commonest shape of the first cells; empty if there are none."""
    counts = Counter(map(shape, cells[:SAMPLE_ROWS]))
    return counts.most_common(1)[0][0] if counts else ""


def count_votes(top: Sequence[str], body: Rows, asked: Sequence[str]) -> Counter[Vote]:
    """Count what the cells of ``top`` say. Numbers abstain: they can be years or wavelengths."""
    # Concatenated files repeat their header.
    return Counter(_votes(top, [row for row in body if row != top], asked))


def _votes(top: Sequence[str], body: Rows, asked: Sequence[str]) -> Iterator[Vote]:
    for place, cell in enumerate(one.strip() for one in top[:SAMPLE_COLUMNS]):
        if cell.lower() in MISSING or (own := shape(cell)) == "number":
            continue
        below = column(body, place)
        usual = usual_shape(below) if body else "prose"
        if matching(cell, asked):
            yield "asked"
        elif not usual:  # it may be a remark beside the row
            continue
        elif below.count(cell) > 1:
            yield "value"
        elif _USUAL_NAME.fullmatch(cell.lower()):
            yield "known"
        elif own == usual != "short":
            # A survey's header holds its questions.
            asks = cell.endswith(("?", ":")) and not any(one[-1] == cell[-1] for one in below)
            yield "maybe" if asks else "value"
        elif (usual in ("number", "list", "date", "file") and any(map(str.isalpha, cell))) or (
            _SNAKE_CASE.fullmatch(cell) and not any(map(_SNAKE_CASE.fullmatch, below))
        ):
            yield "name"
        elif usual in ("prose", "code"):
            yield "maybe"


def are_units(row: Sequence[str], names: Sequence[str], body: Rows) -> bool:
    """Tell whether ``row`` has units of measurement, and no number, above columns of numbers."""
    if {cell.strip() for cell in row} - {""} == {"-"}:  # all are without a dimension
        return any(usual_shape(column(body, at)) == "number" for at in range(SAMPLE_COLUMNS))
    units = others = 0
    for place, given in enumerate(row[:SAMPLE_COLUMNS]):
        bracketed = _BRACKETED.fullmatch(given.strip())
        cell = (bracketed[0][1:-1] if bracketed else given).strip()
        # A merged cell repeats the name.
        if _NO_UNIT.fullmatch(cell) or cell.lower() in MISSING or [given] == names[place:][:1]:
            continue
        if len(cell) > _UNIT_CHARS or is_number(cell):
            return False
        if usual_shape(column(body, place)) != "number":
            others += not bracketed
        elif bracketed or _UNIT.fullmatch(cell):
            units += 1
    return units > others
