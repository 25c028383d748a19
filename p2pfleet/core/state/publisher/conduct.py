"""Record how each volunteer's answers in a job compared with the publisher's own executions."""

from collections.abc import Callable, Collection, Iterable

import msgspec

from p2pfleet.core.effects import ReputationUpdate
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.model.needs import CLASS, class_need
from p2pfleet.core.rules.reputation import DIFFERED, EXECUTED, PROVED
from p2pfleet.core.state.voting.settlement import Settlement

MISMATCHES_FREE = 2
"""Mismatches that prove nothing are tolerated this often, and once more for each check passed."""


class Conduct(msgspec.Struct):
    """Passed checks and mismatches by peer, rebuilt from reputation updates after a restart.

    - ``updates``: reputation updates that the next round applies.
    - ``pinned``: the need that restricts the job to one numeric class, if any.
    - ``barred``: peers that the next round excludes.
    - ``started_ms``: when the job's task began, if that was before the job.
    - ``lost_at``: when an output of a peer that could not be fetched last counted as a mismatch.
    - ``applied``: the state of the records that the job has followed last.
    """

    passes: dict[PeerId, int] = {}
    mismatches: dict[PeerId, int] = {}
    most_passes: int = 0
    updates: list[ReputationUpdate] = []
    pinned: str = ""
    barred: list[PeerId] = []
    started_ms: int = 0
    lost_at: dict[PeerId, Millis] = {}
    applied: tuple[int, int, bool] | None = None

    def pin(self, needs: Collection[str]) -> None:
        """Note the numeric class that the job's needs name, if any."""
        self.pinned = next((need for need in needs if need.startswith(CLASS)), "")

    def admits(
        self, settlement: Settlement, peers: Iterable[PeerId], class_of: Callable[[PeerId], bytes]
    ) -> bool:
        """Bar those ``peers`` that declare another class than the job's; return whether none does.

        A peer that has never been connected declares none. Its results are audited like all others.
        """
        before = len(self.barred)
        for peer in peers if self.pinned else ():
            declared = class_of(peer)
            if declared and class_need(declared) != self.pinned and peer not in settlement.excluded:
                self.barred.append(peer)
        return len(self.barred) == before

    def note(self, peer: PeerId, kind: str) -> bool:
        """Count one reputation update; return whether it excludes the peer from the job."""
        if kind in EXECUTED:
            self.passes[peer] = self.passes.get(peer, 0) + 1
            self.most_passes = max(self.most_passes, self.passes[peer])
        elif kind == DIFFERED:
            self.mismatches[peer] = self.mismatches.get(peer, 0) + 1
            return self.mismatches[peer] > MISMATCHES_FREE + self.passes.get(peer, 0)
        return kind in PROVED

    def counts_loss(self, peer: PeerId, voted: Millis, now: Millis) -> bool:
        """Whether an output that cannot be fetched is a further mismatch of its voter.

        An honest machine that is switched off takes a whole group of outputs with it. So all that
        it had voted for by then count as one.
        """
        if peer in self.lost_at and voted <= self.lost_at[peer]:
            return False
        self.lost_at[peer] = now
        return True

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
