"""Track whether a peer other than a gateway's own visitors can still vote on a unit.

A connected volunteer may be paused or may have refused the job, so only its frames show that it
works.
"""

from collections.abc import Iterable

import msgspec

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.voting.settlement import Counts, Settlement

SILENCE_MS = 8_000
"""Shorter than the time after which a publisher takes over an idle job's units."""
LOOK_MS = 1_000


class OtherVoters(msgspec.Struct):
    """The volunteers, and the visitors of other gateways, in one job.

    Attributes:
        commitments: How many each peer had made at the last look.
        committed_at: When any of them last made one; at first, when one of them first claimed.
        working: When each was last seen to claim or commit, if that was recently.
        offered: Since when each unit waits for a volunteer that is connected but not working.
    """

    commitments: dict[PeerId, int] = {}
    committed_at: Millis | None = None
    working: dict[PeerId, Millis] = {}
    offered: dict[int, Millis] = {}
    look_at: Millis = Millis(0)

    def look(self, settlement: Settlement, is_other: Counts, now: Millis) -> None:
        """Note who works, at most once a second. Claims that lead to nothing stop counting."""
        if now < self.look_at:
            return
        self.look_at, leases = Millis(now + LOOK_MS), settlement.leases
        for peer in filter(is_other, settlement.grants):
            committed = settlement.grants[peer].committed
            if committed > self.commitments.get(peer, 0):
                self.commitments[peer] = committed
                self.working[peer] = self.committed_at = now
            elif any(peer in leases.claimants(n, now) for n in leases.holding.get(peer, ())):
                self.committed_at = self.committed_at or now
                if now < self.committed_at + leases.hold_ms:
                    self.working[peer] = now
        self.working = {
            peer: at
            for peer, at in self.working.items()
            if now < at + SILENCE_MS and is_other(peer)
        }
        self.offered = {n: at for n, at in self.offered.items() if n in settlement.begun}

    def may_vote(
        self, settlement: Settlement, number: int, connected: Iterable[PeerId], now: Millis
    ) -> bool:
        """Whether to leave a unit to them. Idle ``connected`` volunteers get some seconds."""
        unit = settlement.units.get(number)

        def is_free(peer: PeerId) -> bool:
            return unit is None or not (peer in unit.commits or peer in unit.failures)

        if any(map(is_free, self.working)):
            return True
        if not any(map(is_free, connected)):
            return False
        return now < self.offered.setdefault(number, now) + SILENCE_MS
