"""A gateway's visitors, and its memory of their address blocks (``protocol/tabs.md``).

Lies are kept by publisher. In an open network anybody can publish a job and exclude every visitor,
and that must not affect the jobs of others.
"""

from collections.abc import Iterable

import msgspec

from p2pfleet.core.model.ids import JobId, PeerId, sha256
from p2pfleet.core.model.lies import Lies
from p2pfleet.core.state.job.visitors import Visit

REMEMBERED_MS = 24 * 3600 * 1000
WAIT_MS, WAIT_GROWTH, WAIT_MAX_MS = 5_000, 4, 600_000
"""How long a block's new keys wait after its first lie, and after further ones."""
ENTRIES_MAX = 8_192


class VisitorBlocks(msgspec.Struct):
    """Each table keeps its newest ``ENTRIES_MAX`` entries.

    Attributes:
        secret: Hides the blocks behind their labels. It outlasts a restart.
        lies: By publisher and block.
        caught: The visitors that each publisher has excluded.
        answered: The visitors that have answered a unit of any job.
    """

    secret: bytes = b""
    lies: dict[tuple[PeerId, str], Lies] = {}
    caught: dict[tuple[PeerId, PeerId], bool] = {}
    answered: dict[PeerId, bool] = {}

    def restore(self, secret: bytes, lies: Iterable[Lies], wall_ms: int) -> None:
        """Continue from an earlier run, whose clock may have been ahead."""
        self.secret = secret
        for one in lies:
            past = msgspec.structs.replace(one, wall_ms=min(one.wall_ms, wall_ms))
            _put(self.lies, (one.publisher, one.block), past)

    def label(self, job: JobId, block: str) -> bytes:
        """Return a name for a block that tells nothing of its addresses, or of other jobs."""
        return sha256(b"block:" + self.secret + job + block.encode())[:8]

    def note_answer(self, peer: PeerId) -> None:
        """Note that a visitor's key is not new any more."""
        _put(self.answered, peer, True)

    def note_lie(self, publisher: PeerId, peer: PeerId, block: str, wall_ms: int) -> None:
        """Remember an excluded visitor. Those caught during one wait count as one occasion."""
        if (publisher, peer) in self.caught:
            return
        _put(self.caught, (publisher, peer), True)
        if not self._waits(publisher, block, wall_ms):
            count = 1 + self.count(publisher, block, wall_ms)
            _put(self.lies, (publisher, block), Lies(publisher, block, count, wall_ms))

    def count(self, publisher: PeerId, block: str, wall_ms: int) -> int:
        """Return on how many occasions a block has lied; 0 after a day without any."""
        known = self.lies.get((publisher, block))
        return known.count if known is not None and _lasts(known, wall_ms) else 0

    def current(self, wall_ms: int) -> list[Lies]:
        """Return the lies that are still remembered."""
        return [one for one in self.lies.values() if _lasts(one, wall_ms)]

    def serves(self, publisher: PeerId, peer: PeerId, block: str, wall_ms: int) -> bool:
        """Whether a visitor gets units of a publisher now. A liar's neighbours keep working."""
        if not self.lies:
            return True
        if (publisher, peer) in self.caught:
            return False
        return peer in self.answered or not self._waits(publisher, block, wall_ms)

    def _waits(self, publisher: PeerId, block: str, wall_ms: int) -> bool:
        known = self.lies.get((publisher, block))
        if known is None:
            return False
        wait_ms: int = min(WAIT_MAX_MS, WAIT_MS * WAIT_GROWTH ** min(known.count - 1, 16))
        return 0 <= wall_ms - known.wall_ms < wait_ms


def _lasts(lies: Lies, wall_ms: int) -> bool:
    return wall_ms < lies.wall_ms + REMEMBERED_MS


def _put[K, V](table: dict[K, V], key: K, value: V) -> None:
    table.pop(key, None)
    table[key] = value
    if len(table) > ENTRIES_MAX:
        del table[next(iter(table))]


class GatewayState(msgspec.Struct):
    """What ``handlers/visitors.py`` keeps across jobs.

    Attributes:
        visits: The visitors whose tabs are ready.
        blocks: What it remembers of their address blocks, across keys.
    """

    visits: dict[PeerId, Visit] = {}
    blocks: VisitorBlocks = msgspec.field(default_factory=VisitorBlocks)
