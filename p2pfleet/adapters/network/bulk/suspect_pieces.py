"""Track the pieces of a blob that failed its hash check, to identify the bad ones."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence

from p2pfleet.core.model.ids import PeerId
from p2pfleet.ports.bulk import ArrivingPieces


class SuspectPieces:
    """Remembers each piece's hash and sender (see ``PieceFetch.senders``). Its methods block."""

    def __init__(self, pieces: ArrivingPieces, senders: Mapping[int, tuple[PeerId, bool]]) -> None:
        self._senders = dict(senders)
        self._hashes = {piece: _hash(pieces, piece) for piece in self._senders}
        self._count = len(pieces.held())
        self.answers: list[str] = []
        self.blamed: set[PeerId] = set()

    def alone(self) -> PeerId | None:
        """Return the peer that sent every piece and claimed to have verified them, if any."""
        claims = set(self._senders.values())
        if len(self._senders) < self._count or len(claims) != 1:
            return None
        peer, complete = claims.pop()
        return peer if complete else None

    def unchecked(self) -> list[PeerId]:
        """Return the peers that forwarded pieces of an unverified blob, sorted."""
        return sorted({peer for peer, complete in self._senders.values() if not complete})

    def in_order_of_trust(self, sources: Sequence[PeerId]) -> list[PeerId]:
        """Return the sources not yet blamed, those that sent the fewest suspect pieces first."""
        sent = Counter(peer for peer, _ in self._senders.values())
        return sorted((one for one in sources if one not in self.blamed), key=sent.__getitem__)

    def compared(self, right: ArrivingPieces) -> tuple[list[PeerId], list[PeerId]]:
        """Compare with the right pieces. Return the peers that sent wrong ones as verified, and the
        peers that sent no wrong one; both sorted."""
        wrong: set[PeerId] = set()
        wrong_unchecked: set[PeerId] = set()
        for piece, (peer, complete) in self._senders.items():
            if self._hashes[piece] != _hash(right, piece):
                (wrong if complete else wrong_unchecked).add(peer)
        senders = {peer for peer, _ in self._senders.values()}
        return sorted(wrong), sorted(senders - wrong - wrong_unchecked)


def _hash(pieces: ArrivingPieces, piece: int) -> bytes:
    return hashlib.sha256(pieces.read(piece)).digest()
