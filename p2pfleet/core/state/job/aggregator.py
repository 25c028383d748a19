"""Deliver a shard's results to the publisher in bulk (``protocol/shards.md``).

A publisher cannot be connected to the voters of many shards. So the lowest-ranked member of each,
its aggregator, takes the certified outputs into custody and calls the publisher in its time slot.
It leaves out the outputs of those voters that the publisher says it is connected to.
"""

from collections.abc import Iterable

import msgspec

from p2pfleet.core.effects import Effect
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.shards import delivery_ms
from p2pfleet.core.state.replication.custody import Custody
from p2pfleet.core.state.replication.replicas import CustodyContext
from p2pfleet.core.state.voting.settlement import Settlement

TRIES_MAX = 4
FED_SHARDS_MAX = 32
"""With up to so many shards, the publisher has a lasting connection for each aggregator."""
STARVED_MS = 30_000


class ShardAggregator(msgspec.Struct):
    """What this node has to deliver as a shard aggregator.

    Attributes:
        uncollected: Certified units whose outputs have yet to be fetched.
        call_at: When to call the publisher; ``None`` while there is nothing new for it.
        calling: Whether the network was last asked for a connection to the publisher.
        undecided: How many units of the served shards are open, and since when.
        direct: By shard, the peers from which the connected publisher fetches outputs itself.
    """

    uncollected: dict[int, bool] = {}
    call_at: Millis | None = None
    calling: bool = False
    undecided: tuple[int, Millis] = (0, Millis(0))
    direct: dict[int, frozenset[PeerId]] = {}

    def certified(self, settlement: Settlement, numbers: Iterable[int], now: Millis) -> None:
        """Queue certified units, and plan a call in the next time slot of their shard."""
        shards = settlement.manifest.shards
        period = delivery_ms(shards)
        for number in numbers:
            self.uncollected[number] = True
            if self.call_at is None:
                slot = settlement.since + period * settlement.shard(number) // shards
                self.call_at = Millis(now + (slot - now) % period)

    def collect(self, custody: Custody, context: CustodyContext) -> list[Effect]:
        """Fetch the queued outputs, as far as the custody quota allows."""
        copies, now = custody.copies, context.now
        effects: list[Effect] = []
        for number in list(self.uncollected):
            unit = context.settlement.units[number]
            digest = None if unit.certificate is None else unit.certificate.digest
            direct = self.direct.get(context.settlement.shard(number), ())
            if (
                digest is None
                or not context.willing
                or digest in copies.mine
                or any(p == custody.table.me or p in direct for p, _ in unit.holders(digest))
                or copies.retries.get(digest, 0) >= TRIES_MAX
            ):
                del self.uncollected[number]
            elif not copies.may_begin():
                break
            elif not copies.is_here(digest) and copies.retry_at.get(digest, now) <= now:
                fetches = copies.fetch(custody.table, digest, context)
                effects += fetches
                if not fetches:  # no room: the publisher has to come for it
                    del self.uncollected[number]
        return effects

    def connected(self, shards: int, now: Millis) -> None:
        """The publisher is connected: outputs that are still uncollected go with the next call."""
        if not self.uncollected:
            self.call_at = None
        elif self.call_at is not None and self.call_at <= now:
            period = delivery_ms(shards)
            periods = (now - self.call_at) // period + 1
            self.call_at = Millis(self.call_at + periods * period)

    def calls(self, now: Millis) -> bool:
        """Whether it is time to connect to the publisher."""
        return self.call_at is not None and self.call_at <= now

    def feeds(self, place: int, undecided: int, now: Millis) -> bool:
        """Whether to stay connected to the publisher, as the proxy for the shard's inputs.

        The aggregator, whose ``place`` is 0, does. The next ranks join it while no unit is decided.
        """
        if undecided != self.undecided[0]:
            self.undecided = (undecided, now)
        return undecided > 0 and now - self.undecided[1] >= place * STARVED_MS

    def deadline(self) -> Millis | None:
        """When the next call begins. Calls that were late would come in bursts."""
        return None if self.calling else self.call_at
