"""Regular expressions for the JSON numbers in a range."""

import math
from collections.abc import Iterator, Mapping
from decimal import Decimal
from fractions import Fraction
from typing import Any

BOUNDS = ("minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum")
INTEGER_MAX = 10**18 - 1
"""Fits a column of int64, and ends a run of digits."""
FRACTION_MAX = 2**53
"""A bounded number above this would not compare exactly as a float."""
DECIMALS = 6
MULTIPLES_MAX = 1_000
ANY_NUMBER = r"-?(?:0|[1-9][0-9]{0,17})(?:\.[0-9]{1,20})?(?:[eE][+-]?[0-9]{1,2})?"


def number_regex(schema: Mapping[str, Any], whole: bool) -> str:
    """Return the expression for the numbers within the bounds of ``schema``; empty if none is.

    A bounded number has no exponent, and up to ``DECIMALS`` decimals or one more than a bound.
    """
    if not whole and schema.keys().isdisjoint(BOUNDS):
        return ANY_NUMBER
    return _between(*_range(schema, whole))


def multiples_regex(schema: Mapping[str, Any], whole: bool) -> str | None:
    """Like ``number_regex`` with ``multipleOf``; ``None`` if there are too many to list."""
    low, high, _ = _range(schema, whole)
    step = Fraction(repr(schema["multipleOf"]))
    step = Fraction(step.numerator) if whole else step
    if step.numerator == 1 and str(step.denominator).rstrip("0") == "1":
        return _between(low, high, min(20, len(str(step.denominator)) - 1))
    first, last = math.ceil(low / step), math.floor(high / step)
    if last - first > MULTIPLES_MAX:
        return None
    texts = (f"{Decimal(n * step.numerator) / step.denominator:f}" for n in range(first, last + 1))
    zero = "" if whole else r"(?:\.0)?"
    return "|".join(one.replace(".", r"\.") if "." in one else one + zero for one in texts)


def _range(schema: Mapping[str, Any], whole: bool) -> tuple[Fraction, Fraction, int]:
    """Return the inclusive bounds and the number of decimals."""
    given = {key: schema[key] for key in BOUNDS if key in schema}
    high = Fraction(INTEGER_MAX if whole else FRACTION_MAX)
    low, decimals = -high, 0 if whole else DECIMALS
    for key, stated in given.items():
        is_low, value = key in BOUNDS[:2], stated
        if not whole:
            decimals = max(decimals, min(20, 1 - int(Decimal(repr(value)).as_tuple().exponent)))
        if key.startswith("exclusive") and whole:
            value = math.floor(value) + 1 if is_low else math.ceil(value) - 1
        elif key.startswith("exclusive") and abs(value) <= FRACTION_MAX:
            value = math.nextafter(value, math.inf if is_low else -math.inf)
        bound = Fraction(value if whole else repr(value))
        low, high = (max(low, bound), high) if is_low else (low, min(high, bound))
    return low, high, decimals


def _between(low: Fraction, high: Fraction, decimals: int) -> str:
    found: list[str] = []
    for places in range(decimals + 1):
        first, last = math.ceil(low * 10**places), math.floor(high * 10**places)
        found += _decimals(max(first, 0), last, places)
        found += (f"-{one}" for one in _decimals(max(-last, 1), -first, places))
    return f"(?:{'|'.join(found)})" if found else ""


def _decimals(first: int, last: int, places: int) -> Iterator[str]:
    """Cover the integers from ``first`` to ``last``, with a point before ``places`` digits."""
    while first <= last:
        free = 0  # the largest block of numbers that share all digits before the last `free` + 1
        while first % 10 ** (free + 1) == 0 and first + 10 ** (free + 1) - 1 <= last:
            if not first and free == places:  # longer ones would have leading zeros
                break
            free += 1
        digits = [*str(first).zfill(places + 1)]
        digit = int(digits[-free - 1])
        count = min(10 - digit, (last + 1 - first) // 10**free)
        digits[-free - 1 :] = [f"[{digit}-{digit + count - 1}]", *["[0-9]"] * free]
        if places:
            digits.insert(-places, r"\.")
        yield "".join(digits)
        first += count * 10**free
