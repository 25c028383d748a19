"""Read kernel files that contain one number or word."""

from __future__ import annotations

from pathlib import Path

_MOST_BYTES = 64
_MOST = 2**63


def read_word(file: Path) -> str | None:
    """What stands in ``file``; ``None`` if it cannot be read, or is no short text."""
    try:
        with file.open("rb") as stream:
            data = stream.read(_MOST_BYTES + 1)
    except OSError:
        return None
    if len(data) > _MOST_BYTES:
        return None
    return data.decode("ascii", errors="replace").strip()


def read_number(file: Path) -> int | None:
    """The whole number in ``file``; ``None`` if there is none that the kernel would write."""
    word = read_word(file)
    digits = "" if word is None else word.removeprefix("-")
    if word is None or not (digits.isascii() and digits.isdigit()):
        return None
    value = int(word)
    return value if abs(value) < _MOST else None
