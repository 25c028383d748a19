"""How each volunteer's answers compared with the publisher's own executions in one job."""

from __future__ import annotations

import msgspec

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.reputation import DIFFERED, EXECUTED, PROVED

MISMATCHES_FREE = 2
"""Mismatches that prove nothing are tolerated this often, and once more for each check passed."""


class Conduct(msgspec.Struct):
    """Checks passed and mismatches, by peer. Rebuilt from the job's moves after a restart."""

    passes: dict[PeerId, int] = {}
    mismatches: dict[PeerId, int] = {}
    most_passes: int = 0

    def note(self, peer: PeerId, kind: str) -> bool:
        """Count one move; return whether it excludes the peer from the job."""
        if kind in EXECUTED:
            self.passes[peer] = self.passes.get(peer, 0) + 1
            self.most_passes = max(self.most_passes, self.passes[peer])
        elif kind == DIFFERED:
            self.mismatches[peer] = self.mismatches.get(peer, 0) + 1
            return self.mismatches[peer] > MISMATCHES_FREE + self.passes.get(peer, 0)
        return kind in PROVED

    def expel(self, peer: PeerId) -> None:
        """Use up the peer's tolerated mismatches, so that its next one excludes it."""
        self.mismatches[peer] = MISMATCHES_FREE + self.passes.get(peer, 0)

    def proven(self, peer: PeerId) -> bool:
        """Whether the peer has passed more checks in this job than it has failed."""
        return self.passes.get(peer, 0) > self.mismatches.get(peer, 0)

    def established(self, peer: PeerId) -> bool:
        """Whether the peer is proven and has passed at least a third as many checks as any other.

        A caught key that returns as a new one passes a single check easily, but not that many.
        """
        return self.proven(peer) and 3 * self.passes[peer] >= self.most_passes
