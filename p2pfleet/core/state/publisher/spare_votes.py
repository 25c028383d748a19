"""Checks for votes that a settled result did not need (``protocol/reputation.md``)."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from p2pfleet.core.effects import ReputationUpdate
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.job import Confidence
from p2pfleet.core.rules import certificate as rule
from p2pfleet.core.state.voting.settlement import Settlement

PENDING_MAX = 128

Checks = Callable[[PeerId], int]


class SpareVotes(msgspec.Struct):
    """The first lot settles before there are records, so its votes are weighed once more.

    Attributes:
        pending: By unit of the last lot, votes that may become spare as records grow.
    """

    pending: dict[int, rule.Candidate] = {}

    def weigh(
        self, settlement: Settlement, lot: dict[int, rule.Candidate], checks: Checks
    ) -> list[ReputationUpdate]:
        """Return the reputation updates for settling ``lot``, given the current ``checks``."""
        updates = [
            update
            for number, winner in self.pending.items()
            for update in _updates(settlement, number, winner, checks)
            if update.kind == "confirmed"
        ]
        self.pending = {}
        room = PENDING_MAX if isinstance(settlement.manifest.stop, Confidence) else 0
        for number, winner in lot.items():
            more = _updates(settlement, number, winner, checks)
            updates += more
            needed = any(update.kind == "matched" for update in more)
            if needed and len(more) > 2 and len(self.pending) < room:
                self.pending[number] = winner
        return updates


def _updates(
    settlement: Settlement, number: int, winner: rule.Candidate, checks: Checks
) -> list[ReputationUpdate]:
    updates = []
    for ballot in winner.votes:
        others = [checks(each.peer) for each in winner.votes if each is not ballot]
        spare = rule.holds(settlement.manifest.stop, others, winner.others, settlement.trusting)
        updates.append(ReputationUpdate(number, ballot.peer, "confirmed" if spare else "matched"))
    return updates
