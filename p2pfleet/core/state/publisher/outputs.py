"""The outputs that are at the publisher, and opening their voters' commitments against them."""

import msgspec

from p2pfleet.core.effects import CheckCommitments, Effect, OpenedCommitment
from p2pfleet.core.model.ids import Digest, PeerId, cid_from_sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.state.voting.units import Unit

Key = tuple[int, int, PeerId]
"""A commitment's unit, attempt and author."""


class LocalOutputs(msgspec.Struct):
    """The outputs of one job.

    Attributes:
        here: The length of each output that is durably here; 0 if it is not known.
        checking: Commitments that are being opened.
    """

    here: dict[Digest, int] = {}
    checking: dict[Key, bool] = {}

    def open(self, settlement: Settlement, number: int, digest: Digest) -> list[Effect] | None:
        """Open the commitments to a unit's output; return ``None`` once all of them are."""
        unit, items, waits = settlement.units[number], [], False
        for peer in sorted(unit.votes):
            for vote in unit.votes[peer]:
                key = (number, vote.attempt, peer)
                if key in self.checking:
                    waits = waits or vote.digest == digest
                elif vote.digest == digest and (peer, vote.attempt) not in unit.opened:
                    self.checking[key] = True
                    items.append(OpenedCommitment(*key, vote.seed, vote.commitment))
        if items:
            return [CheckCommitments(settlement.job, digest, tuple(items))]
        return [] if waits else None

    def opened(self, settlement: Settlement, keys: tuple[Key, ...], held: bool) -> None:
        """Record whether these commitments matched the output (``held``)."""
        for number, attempt, peer in keys:
            self.checking.pop((number, attempt, peer), None)
            settlement.unit(number).opened[peer, attempt] = held

    def ref(self, unit: Unit, digest: Digest) -> BlobRef:
        """Return the blob of a voted output, with the voters' length unless it is here."""
        length = self.here.get(digest)
        if not length:
            lengths = [length for _, length in unit.holders(digest)]
            length = max(sorted(set(lengths)), key=lengths.count)
        return BlobRef(cid_from_sha256(digest), 0, length, bytes(digest))
