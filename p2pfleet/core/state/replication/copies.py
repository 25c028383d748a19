"""The blobs that this node keeps for one job: fetch them, then declare them in a frame."""

from collections.abc import Collection

import msgspec

from p2pfleet.core.effects import Effect, Fetch
from p2pfleet.core.model.ids import Digest, Millis, cid_from_sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.rules.rates.backoff import AWAY_MAX_MS, backoff
from p2pfleet.core.state.replication.replicas import CustodyContext, ReplicaTable
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import CUSTODY_ITEMS_MAX, Drop, Entry, Keep

RETRY_MS = 3_000
RETRY_MAX_MS = 60_000
FETCHES_MAX = 8
FETCHING_BYTES = 48 * 2**20


class LocalCopies(msgspec.Struct):
    """A blob goes from ``fetching`` through ``arrived`` to ``mine``, with its length.

    Attributes:
        unsure: Declared blobs whose copy has to be confirmed, after a restart or a loss.
        used: The bytes of ``mine`` and ``fetching`` that count against the custody quota.
        weights: The model's weights. They are here anyway, and count in the budget for models.
    """

    mine: dict[Digest, int] = {}
    unsure: dict[Digest, bool] = {}
    fetching: dict[Digest, int] = {}
    arrived: dict[Digest, bool] = {}
    used: int = 0
    retry_at: dict[Digest, Millis] = {}
    retries: dict[Digest, int] = {}
    weights: frozenset[Digest] = frozenset()

    def is_here(self, digest: Digest) -> bool:
        """Whether a blob is in custody here, or being fetched for that."""
        return digest in self.mine or digest in self.arrived or digest in self.fetching

    def may_begin(self) -> bool:
        """Whether another fetch may start. Copies share the link with the inputs of units."""
        return len(self.fetching) < FETCHES_MAX and sum(self.fetching.values()) < FETCHING_BYTES

    def fits(self, digest: Digest, length: int, context: CustodyContext) -> bool:
        """Whether the custody quota allows a blob."""
        return digest in self.weights or context.room(length)

    def fetch(
        self, table: ReplicaTable, digest: Digest, context: CustodyContext, direct: bool = True
    ) -> list[Effect]:
        """Start to take a blob into custody, if there is room for it.

        Unless the copy is ``direct``, it is taken from keepers only.
        """
        if digest in self.fetching or (digest in self.mine and digest not in self.unsure):
            return []
        settlement = context.settlement
        length = table.length(settlement, digest)
        # A host leaves the last part of its disk to results.
        result = table.me in table.hosts and table.lasting(settlement, digest)
        if not (digest in self.unsure or result or self.fits(digest, length, context)):
            return []
        voters = settlement.nodes_of(sorted(table.voters(settlement, digest)))
        sources = [peer for peer in voters if context.present(peer) and peer != table.me]
        sources += [p for p in table.sources(digest, context.present) if p not in sources]
        publisher = settlement.manifest.publisher
        if digest in table.inputs and direct:
            others = [p for p in context.volunteers if p not in sources and p != table.me]
            first = [p for p in (*table.hosts, publisher) if context.present(p)]
            sources = list(dict.fromkeys([*first, *sources, *others]))
        self.fetching[digest] = length
        self.used += length
        ref = BlobRef(cid_from_sha256(digest), 0, length, bytes(digest))
        return [Fetch(settlement.job, ref, tuple(sources))]

    def fetched(self, digest: Digest) -> None:
        """Note that a blob is durably stored."""
        length = self.fetching.pop(digest, None)
        if length is None:
            return
        self.used -= length
        self.retries.pop(digest, None)
        if self.unsure.pop(digest, None):
            self._keep(digest, length)
        else:
            self.arrived[digest] = True

    def _keep(self, digest: Digest, length: int) -> None:
        length = 0 if digest in self.weights else length
        self.used += length - self.mine.get(digest, 0)
        self.mine[digest] = length

    def not_fetched(self, digest: Digest, now: Millis, away: bool = False) -> list[Entry]:
        """Back off after a failed fetch; return a Drop if this node had declared the blob."""
        length = self.fetching.pop(digest, None)
        if length is None:
            return []
        self.used -= length
        count = self.retries[digest] = self.retries.get(digest, 0) + 1
        delay = backoff(RETRY_MS, AWAY_MAX_MS if away else RETRY_MAX_MS, count - 1)
        self.retry_at[digest] = Millis(now + delay)
        if self.unsure.pop(digest, None):
            self.used -= self.mine.pop(digest, 0)
            return [Drop((digest,))]
        return []

    def declare(self, table: ReplicaTable, settlement: Settlement) -> list[Entry]:
        """Return Keep entries for the blobs that have arrived."""
        fresh = sorted(digest for digest in self.arrived if digest not in self.mine)
        for digest in fresh:
            self._keep(digest, table.length(settlement, digest))
        self.arrived.clear()
        return entries_of(Keep, fresh)

    def declared(self, digest: Digest) -> None:
        """Apply a Keep of an own frame. If the blob has not just arrived, it predates a restart."""
        if digest not in self.mine:
            if self.arrived.pop(digest, None) is None:
                self.unsure[digest] = True
            self.mine[digest] = 0

    def drop(self, digest: Digest) -> None:
        """Stop keeping a blob."""
        self.used -= self.mine.pop(digest, 0)
        self.unsure.pop(digest, None)

    def give_up(self, digests: Collection[Digest]) -> list[Entry]:
        """Stop keeping these blobs, because the job loses its share of the disk."""
        kept = sorted(self.mine.keys() & digests)
        for digest in digests:
            self.drop(digest)
            self.arrived.pop(digest, None)
        return entries_of(Drop, kept)


def entries_of(kind: type[Keep | Drop], digests: list[Digest]) -> list[Entry]:
    """Return as many entries as ``digests`` need."""
    starts = range(0, len(digests), CUSTODY_ITEMS_MAX)
    return [kind(tuple(digests[start : start + CUSTODY_ITEMS_MAX])) for start in starts]
