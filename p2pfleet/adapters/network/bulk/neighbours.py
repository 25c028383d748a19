"""Divide a download from a host among neighbours that want the same blob.

Each piece belongs to one of them by rendezvous hashing. That one takes it from the host, and the
others take it from there. A node that falls behind a minimum rate takes any piece from the host.
"""

import hashlib
from bisect import bisect_right

from p2pfleet.adapters.network.bulk.responder import packed, unpacked
from p2pfleet.core.model.ids import Cid, PeerId
from p2pfleet.core.wire.blobs import Pieces

GRACE_S = 3.0
PIECE_S = 0.5


class Neighbours:
    """The pieces of one blob that this node expects from each neighbour, as bit masks."""

    def __init__(self, me: PeerId, cid: Cid, held: bytearray) -> None:
        self._me, self._cid, self._count = me, cid, len(held)
        self._expected: dict[PeerId, int] = {}
        self._due = [0.0] * held.count(1)
        """By when this node should have one piece, two pieces, and so on."""
        self.begun = False
        """Whether a host has the blob or is getting it. Until then, no neighbour is asked."""

    def _ranks(self, peer: PeerId) -> bytes:
        return hashlib.shake_128(self._cid + peer).digest(self._count)

    def _mask(self, answer: Pieces) -> int:
        every = (1 << self._count) - 1
        return every if answer.complete else every & int.from_bytes(answer.held, "little")

    def expect(self, peer: PeerId, answer: Pieces | None = None) -> None:
        """Leave a neighbour its own pieces, and those that its ``answer`` shows."""
        if peer not in self._expected:
            ranks = zip(self._ranks(peer), self._ranks(self._me), strict=True)
            theirs = packed(bytearray(other < own for other, own in ranks))
            self._expected[peer] = int.from_bytes(theirs, "little")
        self._expected[peer] |= 0 if answer is None else self._mask(answer)

    def forget(self, peer: PeerId) -> None:
        """Expect nothing of a neighbour that lacks the blob or has failed."""
        self._expected.pop(peer, None)

    def host_has(self, answer: Pieces, now: float) -> None:
        """Extend the schedule by the pieces that are new at a host."""
        self.begun = True
        for _ in range(len(self._due), self._mask(answer).bit_count()):
            self._due.append(max(now + GRACE_S, self._due[-1] + PIECE_S if self._due else 0))

    @property
    def scheduled(self) -> bool:
        """Whether a host has every piece, so that it has no more news."""
        return len(self._due) == self._count

    def from_host(self, wanted: bytearray, held: int, now: float) -> bytearray:
        """Return those of the ``wanted`` pieces to ask a host for, with ``held`` pieces here."""
        if held < bisect_right(self._due, now):
            return wanted
        mask = 0
        for one in self._expected.values():
            mask |= one
        left = unpacked(mask.to_bytes(self._count // 8 + 1, "little"), self._count)
        return bytearray(0 if other else want for want, other in zip(wanted, left, strict=True))
