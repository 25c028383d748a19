"""Describe a failed unit by the file or rows that it came from."""

from __future__ import annotations


def failure_text(unit: int, name: str, reason: str) -> str:
    """Return a line such as ``scan3: unit 2 failed: out of memory``.

    A name that is empty or only repeats the unit's number is left out.
    """
    text = f"unit {unit} failed: {reason}"
    return text if name in ("", f"{unit:06d}", f"unit {unit}") else f"{name}: {text}"
