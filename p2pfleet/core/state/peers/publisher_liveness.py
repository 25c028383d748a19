"""Track whether a job's publisher is online, without a direct connection to it.

In a job with several shards, most volunteers are not connected to the publisher. The publisher
re-signs its peer record every few seconds, and volunteers forward the newest one with their shard
summaries. This only decides whether to act as if the publisher were away.
"""

import msgspec

from p2pfleet.core.effects import Send
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.model.network import CLOCK_SKEW_MS
from p2pfleet.core.rules.hosts import PLACES_MAX
from p2pfleet.core.wire.messages import Deliver
from p2pfleet.core.wire.verified import VerifiedRecord

SIGN_MS = 20_000
SEEN_MS = 180_000
TOLD_MAX = PLACES_MAX


class PublisherLiveness(msgspec.Struct):
    """A publisher's newest record, its arrival time, and the sequence that each peer has."""

    record: VerifiedRecord | None = None
    at: Millis | None = None
    told: dict[PeerId, int] = {}

    def take(self, verified: VerifiedRecord, source: PeerId, now: Millis, wall_ms: int) -> None:
        """Take a record forwarded by ``source``, unless it is stale or not newer."""
        sequence = verified.record.sequence
        if len(self.told) < TOLD_MAX or source in self.told:
            self.told[source] = max(sequence, self.told.get(source, 0))
        if self.record is not None and self.record.record.sequence >= sequence:
            return
        if wall_ms - verified.record.issued_ms > SEEN_MS + CLOCK_SKEW_MS:
            return
        self.record, self.at = verified, now

    def fresh(self, now: Millis) -> bool:
        """Whether a new record arrived within ``SEEN_MS``."""
        return self.at is not None and now - self.at < SEEN_MS

    def tell(self, peer: PeerId, now: Millis) -> list[Send]:
        """Forward the record to a peer that is not known to have it."""
        if self.record is None or not self.fresh(now) or peer == self.record.record.peer:
            return []
        sequence = self.record.record.sequence
        if self.told.get(peer, -1) >= sequence:
            return []
        if len(self.told) < TOLD_MAX or peer in self.told:
            self.told[peer] = sequence
        return [Send((peer,), Deliver(self.record.sealed))]

    def left(self, peer: PeerId) -> None:
        self.told.pop(peer, None)
