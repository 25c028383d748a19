"""Amounts of work as people count them: texts, pictures or hours of recordings.

An amount is a number of rows or, for sound, of milliseconds. Different kinds do not add up.
"""

from collections.abc import Container, Mapping
from typing import Final, Literal

TEXTS, PROMPTS, PICTURES, SPEECH, SOUND = "texts", "prompts", "pictures", "speech", "sound"
ROWS, ITEMS = "rows", "items"
"""The kinds of a job that is no task: with a table as its input, and with arrays."""
KINDS: Final = (SPEECH, SOUND, PICTURES, TEXTS, PROMPTS, ROWS, ITEMS)
TIMED: Final = (SPEECH, SOUND)

Size = Literal["exact", "about", "least"]
"""A total is known, or extrapolated, or only a lower bound while the input is being read."""

_SIZES: Final = {"exact": "", "about": "about ", "least": "at least "}
_SCALES: Final = ("million", "billion", "trillion", "quadrillion", "quintillion", "sextillion")
_TIMES: Final = (("hour", 3_600_000), ("minute", 60_000), ("second", 1_000))


def known_kind(kind: str) -> str:
    """Return ``kind``, or ``ITEMS`` for one that a later version has added."""
    return kind if kind in KINDS else ITEMS


def count_text(count: int) -> str:
    """Write a count, never rounded up: ``999,999``, ``6.49 billion``."""
    if count < 10**6:
        return f"{count:,}"
    step = min((len(str(count)) - 7) // 3, len(_SCALES) - 1)
    dropped = 10 ** (len(str(count)) - 3)
    return f"{count // dropped * dropped / 1000 ** (step + 2):,g} {_SCALES[step]}"


def amount_text(kind: str, amount: int, exact: bool = True) -> str:
    """Write an amount, never rounded up: ``300 texts``, ``about 1.5 hours of recordings``."""
    number, noun = _number(kind, amount, amount)
    return f"{'' if exact else 'about '}{number} {noun}"


def amounts_text(amounts: Mapping[str, int], estimated: Container[str] = ()) -> list[str]:
    """Write each of the ``amounts``, by kind, that is not 0. Some kinds are ``estimated``."""
    return [amount_text(k, amounts[k], k not in estimated) for k in KINDS if amounts.get(k)]


def progress_text(kind: str, done: int, total: int, size: Size = "exact") -> str:
    """Write a part of a total: ``0.5 of about 2 hours of sound``."""
    return f"{_number(kind, done, total)[0]} of {_SIZES[size]}{amount_text(kind, total)}"


def _number(kind: str, amount: int, whole: int) -> tuple[str, str]:
    """Return ``amount`` in the unit that suits ``whole``, and the name of that unit."""
    kind = known_kind(kind)
    if kind not in TIMED:
        return count_text(amount), kind[:-1] if amount == 1 else kind
    unit, size = next((one for one in _TIMES if whole >= one[1]), _TIMES[-1])
    tenths = 10 * amount // size
    number = count_text(tenths // 10) if whole >= 100 * size else f"{tenths / 10:g}"
    noun = "recordings" if kind == SPEECH else kind  # the amount includes their pauses
    return number, f"{unit}{'' if number == '1' else 's'} of {noun}"


def duration(seconds: float) -> str:
    """Write a time span for people: ``45 s``, ``3 min 10 s``, ``2 h 5 min``, ``3 d 4 h``."""
    whole = max(0, round(seconds))
    if whole < 60:
        return f"{whole} s"
    if whole < 3600:
        return f"{whole // 60} min {whole % 60} s"
    if whole < 48 * 3600:
        return f"{whole // 3600} h {whole % 3600 // 60} min"
    return f"{whole // 86400} d {whole % 86400 // 3600} h"
