"""Challenge a peer that stores a blob to return a random piece of it.

The piece is chosen at request time and compared with the local copy. On a mismatch the local copy
is verified first, since this node's disk may be at fault.
"""

import logging
import secrets
from typing import Final

import trio

from p2pfleet.core.effects import Challenge
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.events import ChallengeAnswered, Event
from p2pfleet.core.model.ids import cid_from_sha256
from p2pfleet.core.rules.custody import SAMPLE_BYTES
from p2pfleet.core.state.replication.challenges import ABSENT, GOOD, LOST, WRONG
from p2pfleet.ports.bulk import BlobNotFound, Bulk, Packs
from p2pfleet.ports.traffic import OverBudget
from p2pfleet.runtime.executor.batcher import fetch_unchecked

log = logging.getLogger(__name__)

UNASKED: Final = "unasked"
TIMEOUT_S: Final = 60.0
AT_ONCE: Final = 2


class StorageChallenges:
    """Runs at most ``AT_ONCE`` challenges at a time."""

    def __init__(self, packs: Packs, bulk: Bulk) -> None:
        self._packs = packs
        self._bulk = bulk
        self._slots = trio.Semaphore(AT_ONCE)

    async def ask(self, effect: Challenge) -> list[Event]:
        """Run a challenge, and return the event with its verdict."""
        async with self._slots:
            verdict = await self._ask(effect)
        if verdict != GOOD:
            peer, blob = effect.peer.hex()[:8], effect.digest.hex()[:16]
            log.info("peer %s did not prove that it stores the file %s (%s)", peer, blob, verdict)
        return [ChallengeAnswered(effect.job, effect.digest, effect.peer, verdict)]

    async def _ask(self, effect: Challenge) -> str:
        size = min(SAMPLE_BYTES, effect.length)
        offset = secrets.randbelow(effect.length - size + 1)
        own = await trio.to_thread.run_sync(self._read, effect, offset, size)
        if own is None:
            return LOST
        cid = cid_from_sha256(effect.digest)
        with trio.move_on_after(TIMEOUT_S):
            try:
                sample = await fetch_unchecked(self._bulk, cid, offset, size, (effect.peer,))
            except OverBudget:
                return UNASKED
            except BlobNotFound, P2pfleetError:
                return ABSENT
            if sample == own:
                return GOOD
            return await trio.to_thread.run_sync(self._whose_fault, effect)
        return ABSENT

    def _read(self, effect: Challenge, offset: int, size: int) -> bytes | None:
        cid = cid_from_sha256(effect.digest)
        place = self._packs.locate(cid)
        if place is None or place[2] != effect.length:
            return None
        (piece,) = self._packs.ranges([(cid, offset, size)])
        return piece

    def _whose_fault(self, effect: Challenge) -> str:
        try:
            self._packs.read(cid_from_sha256(effect.digest))
        except KeyError, P2pfleetError:
            return LOST
        return WRONG
