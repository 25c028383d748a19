"""Decide whether a vote for another digest than the certified one is a disagreement.

A certificate lists every such vote as ``against``. In a job with a tolerance, right answers differ
in their bytes too, and only the publisher's own execution of a unit leaves a record of which are.
"""

from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec

from p2pfleet.core.effects import ReputationUpdate
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.job import Exact
from p2pfleet.core.rules.reputation import CAUGHT, DIFFERED, EXECUTED
from p2pfleet.core.wire.messages import Manifest

Verdict = Literal["right", "overruled", "unjudged"]
VerdictRow = tuple[int, str, Literal["right", "overruled"]]
"""An entry of ``verdicts`` in a report: a unit or batch, a peer id, and the publisher's verdict."""


def recorded(moves: Iterable[ReputationUpdate]) -> list[VerdictRow]:
    """Return the verdicts among a job's reputation updates, sorted."""
    return sorted(
        (move.unit, peer_text(move.peer), "right" if move.kind in EXECUTED else "overruled")
        for move in moves
        if move.kind in (*EXECUTED, *CAUGHT, DIFFERED)
    )


class Verdicts(msgspec.Struct, frozen=True):
    """The verdicts on a job's votes for other digests. The default overrules them all."""

    known: Mapping[tuple[int, str], Verdict] = {}
    otherwise: Verdict = "overruled"

    @classmethod
    def of(cls, manifest: Manifest, rows: Iterable[VerdictRow]) -> Verdicts:
        """Combine the publisher's verdicts with what the job's terms say of other bytes."""
        known: dict[tuple[int, str], Verdict] = {(unit, peer): one for unit, peer, one in rows}
        return cls(known, "overruled" if isinstance(manifest.comparison, Exact) else "unjudged")

    def on(self, unit: int, peer: PeerId) -> Verdict:
        """Return the verdict on a peer's vote for another digest."""
        return self.known.get((unit, peer_text(peer)), self.otherwise)
