"""Collect the remarks and gaps that the reader finds in a recording."""

from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

MERGE_S = 3.0
"""Gaps that are at most so far apart share a row."""
SHORTEST_S = 0.05
"""The length of the row for damage whose length is unknown."""


class Remark(Enum):
    """What was done to some recordings. ``{which}`` counts them, and ``{track}`` is the option."""

    INVERTED = "inverted a channel of {which}, because the channels would cancel each other"
    MIXED = "mixed the sound tracks of {which}; {track} chooses one"
    LEFT_OUT = (
        "left out further sound tracks of {which}, such as other languages or a commentary; "
        "{track} chooses one."
    )


class Gap(NamedTuple):
    """A damaged stretch, in seconds. After a ``shifted`` one, times may be wrong."""

    start: float
    end: float
    shifted: bool

    def __str__(self) -> str:
        doubt = "; later times may be shifted" if self.shifted else ""
        return f"the file is damaged between {self.start:.2f} and {self.end:.2f} s{doubt}"


@dataclass
class Findings:
    """The ``gaps`` of a recording in time order, and the ``remarks`` on it."""

    gaps: list[Gap] = field(default_factory=list)
    remarks: set[Remark] = field(default_factory=set)

    def add_gap(self, start: float, end: float, shifted: bool) -> None:
        """Add a gap, merged with those near it. Another track may have reported later ones."""
        gap, later = Gap(start, max(end, start + SHORTEST_S), shifted), []
        while self.gaps and self.gaps[-1].end + MERGE_S >= gap.start:
            old = self.gaps.pop()
            if old.start > gap.end + MERGE_S:
                later.append(old)
            else:
                gap = Gap(
                    min(old.start, gap.start), max(old.end, gap.end), old.shifted | gap.shifted
                )
        self.gaps += gap, *reversed(later)
