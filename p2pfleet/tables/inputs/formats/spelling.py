"""Parse one number as people and spreadsheets write it."""

import re
import unicodedata

MISSING = frozenset({"", "-", "?", "na", "n/a", "#n/a", "null", "none"})
"""What people write for a missing number, in lower case."""

_SPECIAL = {"true": "1", "false": "0", "nan": "nan", "inf": "inf", "infinity": "inf"}
# Superscripts and fractions would become ordinary digits under NFKC.
_PLAIN = {ord(wide): unicodedata.normalize("NFKC", wide) for wide in "０１２３４５６７８９．，－＋"}
_PLAIN |= {0x2212: "-", 0x2013: "-", 0x2019: "'", 0xA0: " ", 0x2009: " ", 0x202F: " "}


def _pattern(mark: str, groups: str) -> re.Pattern[str]:
    grouped = rf"[1-9]\d{{0,2}}(?P<group>[{groups} '])(?:\d{{2,3}}(?P=group))*\d{{3}}"
    if mark == ",":  # Groups of two digits are Indian; with points they would match dates.
        grouped = grouped.replace("{2,3}", "{3}")
    return re.compile(
        rf"(?=[{mark}]?\d)(?P<whole>\d*|{grouped})(?:[{mark}](?P<part>\d*))?(?P<power>e[+-]?\d{{1,4}})?",
        re.ASCII,
    )


_PATTERNS = {".": _pattern(".", ","), ",": _pattern(",", ".")}


def readings(cell: str) -> dict[str, str]:
    """Return the number in ``cell`` in Python's spelling, for each decimal mark that fits.

    ``"1,5"`` has one reading, ``"1,500"`` has two that differ, and ``"n/a"`` has none.
    """
    text = (cell if cell.isascii() else cell.translate(_PLAIN)).strip().lower()
    sign = ""
    if text.startswith(("-", "+")):
        sign, text = text[0], text[1:]
    elif text.endswith("-"):
        sign, text = "-", text[:-1]
    elif text.startswith("(") and text.endswith(")"):
        sign, text = "-", text[1:-1]
    if text in _SPECIAL:
        return dict.fromkeys(_PATTERNS, sign + _SPECIAL[text])
    found = {}
    for mark, pattern in _PATTERNS.items():
        if match := pattern.fullmatch(text):
            whole = match["whole"].replace(match["group"] or " ", "") or "0"
            part = f".{match['part']}" if match["part"] else ""
            found[mark] = f"{sign}{whole}{part}{match['power'] or ''}"
    return found


def is_number(cell: str) -> bool:
    """Tell whether ``cell`` is a number with either decimal mark."""
    return bool(readings(cell))
