"""The apostrophe that keeps a spreadsheet from running a cell of CSV as a formula.

A formula behind apostrophes of its own gets one more, so removing one always gives the text.
"""

import pyarrow as pa
import pyarrow.compute as pc

_FORMULA = r"^'*(?:[\t\r]|\s*[=+\-@])"
# Also with a decimal comma, and the single dash that stands for a missing number.
_NUMBER = r"^'* *(?:-|[+-](?:\d[\d.,]*|[.,]\d+)(?:[eE][+-]?\d+)?%?) *$"
# A formula proper, a function, a program (DDE), or a reference to another workbook.
_CALL = r"^[\t\r']|^\s*=|[(|\[\x{FF08}\x{FF5C}]|![\pL$_\\]"


def guarded(texts: pa.Array, copied: bool = False) -> pa.Array:
    """Put an apostrophe before each text that needs one.

    Cells that are ``copied`` from a CSV file need none unless they could call something.
    """
    needs = _is_formula(texts)
    if copied:
        needs = pc.and_(needs, pc.match_substring_regex(texts, _CALL))
    return pc.if_else(needs, pc.binary_join_element_wise("'", texts, ""), texts)


def unguarded(texts: pa.Array) -> pa.Array:
    """Undo :func:`guarded`."""
    has_guard = pc.and_(pc.starts_with(texts, "'"), _is_formula(texts))
    return pc.if_else(has_guard, pc.utf8_replace_slice(texts, 0, 1, ""), texts)


def _is_formula(texts: pa.Array) -> pa.Array:
    matches = pc.match_substring_regex
    return pc.and_not(matches(texts, _FORMULA), matches(texts, _NUMBER))
