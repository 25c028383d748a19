"""Leave a table's unusually long rows to a later pass over the input.

A job has one memory limit, which is fitted to its longest row. One long row would therefore keep
volunteers from all the others, or leave them fewer slots.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median_low
from typing import Final

from p2pfleet.tasks.sources import BadItem

SPARE_TOKENS: Final = 1024
"""A row is long if it exceeds the median by more than this, and by more than the median."""


class Postponed(BadItem):
    """The error of a long row until a later pass has published it."""


def usual_tokens(lengths: Sequence[int]) -> int:
    """Return the length up to which rows share a job with the median one."""
    median = median_low(lengths)
    return median + max(median, SPARE_TOKENS)


@dataclass
class LongRows:
    """The long rows of one pass. A length is that of a prompt and its token limit.

    Attributes:
        postpones: Whether the caller can make a further pass.
        estimates: This is a dry run, whose estimate includes the long rows.
        most: The longest usual row; 0 until the first rows have decided it.
        found: The lengths of the longer ones that have no result.
    """

    postpones: bool = False
    estimates: bool = False
    most: int = 0
    found: list[int] = field(default_factory=list)

    @property
    def waiting(self) -> int:
        """The number of rows that need a further pass."""
        return len(self.found) if self.postpones else 0

    def fault(self, tokens: int, rows: int) -> Postponed | None:
        """Take the length of equal ``rows`` without a result; return their error if they wait."""
        if tokens > self.most:
            self.found += [tokens] * rows
        if tokens <= self.most or self.estimates or not self.postpones:
            return None
        return Postponed(
            f"with up to {tokens:,} tokens it needs more memory than the other rows, so it was "
            "left for last and has not been computed; run the task again, or shorten it"
        )

    def next_pass(self) -> int:
        """Admit at least half of the waiting rows, and return how many."""
        self.most, lengths, self.found = usual_tokens(self.found), self.found, []
        return sum(one <= self.most for one in lengths)
