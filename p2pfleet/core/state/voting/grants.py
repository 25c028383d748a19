"""Grant each author the right to answer the units that it claimed, within its allowance.

A lease (``leases``) depends on when a claim arrives. A grant must not, because nodes that receive
the same frames late or out of order have to count the same votes. The limit on grants therefore
depends only on the author's own commitments. It is twice the allowance that an honest author keeps
to, and is applied again whenever an earlier frame arrives.
"""

from collections.abc import Iterable
from itertools import islice

import msgspec

from p2pfleet.core.rules import sortition
from p2pfleet.core.wire.messages import Claim, Entry, Release

SLACK = 2


class Grants(msgspec.Struct):
    """The claims of one author that it has not answered yet, the oldest first.

    Attributes:
        claimed: Claims that stand.
        released: Claims given back. An execution that was running may still be committed to.
        excess: Claims beyond the limit. They grant nothing, unless earlier frames raise the limit.
        committed: Units that the author has committed to under a grant.
    """

    claimed: dict[int, bool] = {}
    released: dict[int, bool] = {}
    excess: dict[int, bool] = {}
    committed: int = 0

    def hear(self, entries: Iterable[Entry], in_order: bool, limited: bool = True) -> None:
        """Take in the claims and releases of one frame.

        Args:
            entries: The frame's entries.
            in_order: No later frame of the author has arrived before this one.
            limited: False where this node cannot see all of the author's commitments.
        """
        for entry in entries:
            if type(entry) is Claim:
                into = self.claimed if in_order or not limited else self.excess
                for number in entry.units:
                    into.pop(number, None)
                    into[number] = True
            elif type(entry) is Release and in_order:
                for number in entry.units:
                    if self.claimed.pop(number, False):
                        self.released[number] = True
        if limited and in_order:
            for held in (self.claimed, self.released):
                for number in list(islice(held, max(0, len(held) - self._limit))):
                    self.excess[number] = held.pop(number)

    def widen(self) -> None:
        """An earlier frame has arrived: grant the newest excess claims, up to the limit."""
        for number in list(islice(reversed(self.excess), self._limit)):
            self.claimed[number] = self.excess.pop(number)

    def holds(self, number: int) -> bool:
        """Whether the author may answer a unit."""
        return number in self.claimed or number in self.released

    def take(self, number: int) -> bool:
        """Use up the grant for a unit; return whether there was one."""
        return self.claimed.pop(number, False) | self.released.pop(number, False)

    @property
    def _limit(self) -> int:
        return SLACK * sortition.allowance(self.committed, 0)
