"""Format a benchmark's figures as rows, and judge each against its target.

This module measures nothing. A row has one figure per round, and shows their median and range.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

import msgspec

WALL_NOISE = 0.05
"""Times by the clock differ so much between two runs on a shared machine."""
CPU_NOISE = 0.02
"""Processor time is steadier."""


class Verdict(StrEnum):
    """What a row says of its target."""

    MET = "met"
    MISSED = "MISSED"
    NOISE = "inside the noise"
    UNMEASURED = "NOT MEASURED"
    NONE = ""


@dataclass(frozen=True)
class Target:
    """A figure to reach: at least (or else at most) ``value``.

    A median within the share ``noise`` of it says nothing: the next run may fall on the other side.
    """

    value: float
    least: bool
    noise: float = 0.0

    def verdict(self, median: float) -> Verdict:
        ahead = (median - self.value) / self.value
        if abs(ahead) < self.noise:
            return Verdict.NOISE
        return Verdict.MET if ahead == 0 or (ahead > 0) == self.least else Verdict.MISSED

    def __str__(self) -> str:
        return f"{'>=' if self.least else '<='} {number(self.value)}"


@dataclass(frozen=True)
class Series:
    """A figure of every round."""

    name: str
    rounds: tuple[float, ...]

    @property
    def median(self) -> float:
        return statistics.median(self.rounds)

    def __str__(self) -> str:
        return f"{self.name} {number(self.median)}"


@dataclass(frozen=True)
class Row:
    """One figure of ours, and what was measured in the same rounds.

    ``limit`` is what this machine can do at all, ``peers`` are what others do. Without rounds the
    row could not be measured, and ``note`` says why.
    """

    what: str
    rounds: tuple[float, ...]
    target: Target | None = None
    limit: Series | None = None
    peers: tuple[Series, ...] = ()
    note: str = ""

    @property
    def median(self) -> float | None:
        return statistics.median(self.rounds) if self.rounds else None

    @property
    def verdict(self) -> Verdict:
        if self.median is None:
            return Verdict.UNMEASURED
        return self.target.verdict(self.median) if self.target else Verdict.NONE

    @property
    def holds(self) -> bool:
        """Whether nothing has to be said against it: neither missed nor left out."""
        return self.verdict not in (Verdict.MISSED, Verdict.UNMEASURED)


def ratios(ours: Sequence[float], theirs: Sequence[float]) -> tuple[float, ...]:
    """Ours to theirs, round by round: neighbours in time share the machine's mood."""
    return tuple(one / other for one, other in zip(ours, theirs, strict=True))


def percentile(values: Sequence[float], percent: float) -> float:
    """The least value that so many percent of all do not exceed (nearest rank)."""
    ranked = sorted(values)
    return ranked[max(0, -int(-len(ranked) * percent // 100) - 1)]


def number(value: float) -> str:
    """Three digits that count, or all before the point."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}"


# ---- for people ----------------------------------------------------------------------------------

_HEADINGS = ("what", "measured", "rounds", "target", "verdict", "in the same rounds")


def table(rows: Sequence[Row]) -> str:
    """The rows as a table of Markdown that can also be read as it is."""
    lines = [_HEADINGS, *(_cells(row) for row in rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(_HEADINGS) - 1)]
    rule = "|".join(["", *("-" * (width + 2) for width in widths), " --- ", ""])
    shown = [
        " | ".join(
            [*(cell.ljust(width) for cell, width in zip(line[:-1], widths, strict=True)), line[-1]]
        )
        for line in lines
    ]
    return "\n".join([f"| {shown[0]} |", rule, *(f"| {line} |" for line in shown[1:])])


def _cells(row: Row) -> tuple[str, ...]:
    beside = [str(row.limit)] if row.limit else []
    beside += [str(peer) for peer in row.peers]
    notes = [", ".join(beside), row.note]
    if row.median is None:
        measured, spread = "-", "0"
    else:
        measured = number(row.median)
        spread = f"{number(min(row.rounds))} to {number(max(row.rounds))} ({len(row.rounds)})"
    return (
        row.what, measured, spread, str(row.target) if row.target else "", row.verdict,
        "; ".join(note for note in notes if note),
    )  # fmt: skip


# ---- for programs --------------------------------------------------------------------------------


def document(row: Row) -> dict[str, Any]:
    """The row as JSON has it: all rounds, so that others may judge for themselves, and what follows
    from them."""
    plain = json.loads(msgspec.json.encode(row), parse_float=lambda text: rounded(float(text)))
    median = None if row.median is None else rounded(row.median)
    return {**plain, "median": median, "verdict": row.verdict.value}


def row_of(found: dict[str, Any]) -> Row:
    """The row that a document was made of."""
    return msgspec.convert(found, Row)


def rounded(value: float) -> float:
    """To four digits that count."""
    return float(f"{value:.4g}")
