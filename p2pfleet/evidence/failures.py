"""Describe a failed item by the file or rows that it came from."""

from collections.abc import Sequence
from typing import Final

VOID: Final = "withdrawn: its volunteers were caught giving wrong results"


def name_of(names: Sequence[str], item: int) -> str:
    """Return the name of ``item``; empty if it is not known."""
    return names[item] if item < len(names) else ""


def failure_text(item: int, name: str, reason: str) -> str:
    """Return a line such as ``scan3: unit 2 failed: out of memory``.

    A name that is empty or only repeats the item's number is left out.
    """
    text = f"unit {item} failed: {reason}"
    return text if name in ("", f"{item:06d}", f"unit {item}") else f"{name}: {text}"
