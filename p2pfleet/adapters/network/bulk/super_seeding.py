"""Super-seeding: assign pieces to downloaders so that they share the upload load.

Pieces that were never uploaded go first, so early downloaders get different ones and can exchange
them. A piece is offered again only to a peer that has waited one second per existing copy. This is
cooperative load balancing, not a defence: a plain request is always answered.
"""

from collections import OrderedDict
from collections.abc import Callable

import trio

from p2pfleet.adapters.network.guard.rate_limits import remember
from p2pfleet.core.model.ids import Cid, PeerId

WAIT_PER_COPY_MS = 1_000
_MAX_BLOBS = 64
_MAX_PEERS = 128
_FORGET_S = 60.0


class _Given:
    def __init__(self, pieces: int) -> None:
        self.counts = [0] * pieces
        self.to: OrderedDict[PeerId, bytearray] = OrderedDict()
        self.next = 0
        self.at = 0.0


class PieceAllocator:
    """Remembers which pieces of each blob were recently granted, and to whom."""

    def __init__(self, now: Callable[[], float] = trio.current_time) -> None:
        self._now = now
        self._given: OrderedDict[tuple[Cid, int, int], _Given] = OrderedDict()

    def grant(
        self,
        blob: tuple[Cid, int, int],
        peer: PeerId,
        held: bytearray,
        asker_held: bytearray,
        most: int,
        waited_ms: int,
    ) -> tuple[tuple[int, ...], int]:
        """Return the pieces that ``peer`` should fetch now, ascending, and the ms to wait if there
        are none (0: it lacks nothing that is here).

        ``held`` and ``asker_held`` have one byte a piece; at most ``most`` are granted.
        """
        given = self._of(blob, len(held))
        own = given.to.get(peer, bytearray(len(held)))
        remember(given.to, peer, own, _MAX_PEERS)
        levels: dict[int, list[int]] = {}
        for piece in (*range(given.next, len(held)), *range(given.next)):
            if held[piece] and not asker_held[piece]:
                # A piece that this peer was granted and still lacks is granted again at once.
                copies = 0 if own[piece] else given.counts[piece]
                levels.setdefault(copies, []).append(piece)
        if not levels:
            return (), 0
        copies = min(levels)
        if waited_ms < copies * WAIT_PER_COPY_MS:
            return (), copies * WAIT_PER_COPY_MS - waited_ms
        take = levels[copies][:most]
        for piece in take:
            if not own[piece]:
                own[piece] = 1
                given.counts[piece] += 1
        given.next = (take[-1] + 1) % len(held)
        given.at = self._now()
        return tuple(sorted(take)), 0

    def _of(self, blob: tuple[Cid, int, int], pieces: int) -> _Given:
        given = self._given.get(blob)
        if given is None or given.at + _FORGET_S < self._now():
            given = _Given(pieces)
            given.at = self._now()
        remember(self._given, blob, given, _MAX_BLOBS)
        return given
