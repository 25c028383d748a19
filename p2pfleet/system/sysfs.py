"""Read one-line kernel files, which may disappear at any time."""

import os
from pathlib import Path

from p2pfleet.system.files import opened

MAX_BYTES = 64 * 1024


def text(path: Path) -> str:
    """What a file holds, without white space around it; empty if it cannot be read."""
    try:
        with opened(path, os.O_RDONLY) as descriptor:
            return os.read(descriptor, MAX_BYTES).decode(errors="replace").strip()
    except OSError, ValueError:
        return ""


def whole(path: Path) -> int | None:
    """The whole number that a file holds, if it does."""
    found = text(path)
    digits = found.removeprefix("-")
    return int(found) if digits.isascii() and digits.isdigit() and len(digits) < 20 else None


def inside(folder: Path) -> list[Path]:
    """What is in a folder, in order; nothing if it cannot be read."""
    try:
        return sorted(folder.iterdir())[:256]
    except OSError:
        return []
