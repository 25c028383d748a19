"""The publisher's side of one job: fetch certified outputs so that the judge can settle them."""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from itertools import chain, islice

import msgspec

from p2pfleet.core.effects import Effect, Fetch
from p2pfleet.core.model.ids import Digest, Millis, PeerId, cid_from_sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.rules.rates.backoff import backoff
from p2pfleet.core.state.publisher.judge import Judge
from p2pfleet.core.state.voting.expiry import Ending
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.state.voting.units import Unit

RETRY_MS = 2_000
RETRY_MAX_MS = 30_000
FETCHES_MAX = 1_024
UNCHECKED_BYTES = 256 * 2**20
"""Output bytes requested at once, and during one execution that may expose their authors."""
QUEUED_BYTES = 32 * 2**20
"""Output bytes requested at once in a job of several shards: a few seconds of a home line."""
LARGE_BYTES = 2**20
"""A larger output takes one of the runtime's few download slots by itself."""
SPREAD_FROM = 4
"""With so many requests, a peer is asked for one large output at a time. Its outputs come in
bursts, and would otherwise fill the slots and wait there for its upload."""
FAILURES_LOST = 2
WANTED_MAX = 1024
REACH_MS = 180_000
REACH_AGAIN_MS = 5_000
UNREACHED_A_LOOK = 1_024
SUPPLIERS_MAX = 16
"""Their uploads together fill a download line."""
WAITS_MS = 3_000
UNDELIVERED_MS = 3_000
PATIENCE_MS = 30_000
"""How long to wait for what is probably on its way: a further vote where all so far count, and a
connection to a voter whose frames are relayed."""


class Publisher(msgspec.Struct):
    """The downloads of one job's outputs, by digest, so that equal outputs are fetched once.

    - ``wanted``: the units that wait for each output. It is ``ready`` to be requested, ``fetching``
      from some peers with its ``lengths``, or waits for ``retry_at``. No retry is due before
      ``look_at``. ``queued_bytes`` is the sum of those lengths.
    - ``serving``: how many large outputs each peer is asked for first. A ready output waits
      ``behind`` such a peer.
    - ``unreached``: since when no holder has been connected. That counts as a failure only after
      ``reach_ms``, because the publisher needs time to visit all shards.
    - ``unchecked_bytes``: requested since the judge had audited ``checked`` units.
    - ``stored``: certified before a restart, and so perhaps on disk already.
    """

    judge: Judge
    reach_ms: int = 0
    ending: Ending = msgspec.field(default_factory=Ending)
    wanted: dict[Digest, list[int]] = {}
    ready: dict[Digest, bool] = {}
    fetching: dict[Digest, tuple[PeerId, ...]] = {}
    serving: dict[PeerId, int] = {}
    behind: dict[Digest, PeerId] = {}
    retry_at: dict[Digest, Millis] = {}
    failures: dict[Digest, int] = {}
    unreached: dict[Digest, Millis] = {}
    closing: bool = False
    look_at: Millis = Millis(0)
    lengths: dict[Digest, int] = {}
    queued_bytes: int = 0
    unchecked_bytes: int = 0
    checked: int = 0
    stored: dict[Digest, bool] = {}

    def certified(self, settlement: Settlement, numbers: list[int]) -> None:
        """Queue the outputs of those units that are certified."""
        for number in numbers:
            unit = settlement.units[number]
            if unit.state != "certified" or unit.certificate is None:
                continue
            digest = unit.certificate.digest
            if digest in self.judge.outputs.here:
                continue
            units = self.wanted.setdefault(digest, [])
            self.ready[digest] = True
            self.retry_at.pop(digest, None)  # there may be a new voter who has it
            if number not in units:
                units.append(number)

    def advance(
        self,
        settlement: Settlement,
        now: Millis,
        here: Callable[[PeerId], bool],
        keepers: Callable[[Digest, Callable[[PeerId], bool]], list[PeerId]] = lambda *_: [],
        relayed: Container[PeerId] = (),
    ) -> list[Effect]:
        """Start a bounded number of fetches, from an output's voters and then its ``keepers``.

        Voters whose frames are ``relayed`` get extra time to be dialled.
        """
        effects: list[Effect] = []
        if self.retry_at and self.look_at <= now:
            self._again([digest for digest, at in self.retry_at.items() if at <= now])
            self.look_at = min(self.retry_at.values(), default=now)
        audited = len(self.judge.audited) - self.judge.share.written
        if self.ready and (not self.judge.auditing or self.checked != audited):
            self.unchecked_bytes, self.checked = self.queued_bytes, audited
        order, waiting = [] if self._is_full() else list(self.ready), []
        for digest in order:
            if digest in self.behind and self._is_busy(self.behind[digest]):
                continue
            if self._is_full():
                break
            del self.ready[digest]
            self.behind.pop(digest, None)
            if digest in self.fetching or digest not in self.wanted:
                continue
            fetch = self._fetch(settlement, digest, now, here, keepers, relayed)
            if fetch is not None:
                effects.append(fetch)
            elif digest in self.behind:
                waiting.append(digest)
        if waiting:  # they keep their places, so that no peer is left with a long queue at the end
            left = {*self.ready, *waiting}
            self.ready = {digest: True for digest in order if digest in left}
        return effects

    def _fetch(
        self,
        settlement: Settlement,
        digest: Digest,
        now: Millis,
        here: Callable[[PeerId], bool],
        keepers: Callable[[Digest, Callable[[PeerId], bool]], list[PeerId]],
        relayed: Container[PeerId],
    ) -> Fetch | None:
        """Start to fetch an output. Otherwise put it off, or queue it ``behind`` a busy source."""
        voters, length = self._voters(settlement, digest)
        if not voters and not self._is_own_and_stored(settlement, digest, now):
            return None
        nodes = settlement.nodes_of(voters)
        sources = tuple(filter(here, nodes))
        if voters:  # only a vote gives the length that a download needs
            sources += tuple(peer for peer in keepers(digest, here) if peer not in sources)
        local = self.stored.pop(digest, False) or settlement.manifest.publisher in nodes
        if not (local or sources):
            self._await_source(digest, now, dialled=any(peer in relayed for peer in voters))
            return None
        if sources and length > LARGE_BYTES:
            if not local and self._is_busy(sources[0]):
                self.behind[digest] = sources[0]
                return None
            self.serving[sources[0]] = self.serving.get(sources[0], 0) + 1
        self.fetching[digest], self.lengths[digest] = sources, length
        self.unchecked_bytes += length
        self.queued_bytes += length
        ref = BlobRef(cid_from_sha256(digest), 0, length, bytes(digest))
        return Fetch(settlement.job, ref, sources)

    def _is_own_and_stored(self, settlement: Settlement, digest: Digest, now: Millis) -> bool:
        """Whether an output without voters can be read from disk. If not, put it off or drop it."""
        made = (settlement.units[number].audit for number in self.wanted[digest])
        if not any(audit is not None and audit[0] == digest for audit in made):
            del self.wanted[digest]  # the unit's certified answer has changed
            self.failures.pop(digest, None)
            self.unreached.pop(digest, None)
            return False
        # Look on disk first: a second execution may give other bytes than the Audit entry.
        if digest not in self.stored:
            self._later(digest, now)
            return False
        return True

    def _await_source(self, digest: Digest, now: Millis, dialled: bool) -> None:
        """Look for a source again soon, until the wait is so long that it counts as a failure."""
        since = self.unreached.setdefault(digest, now)
        if now - since >= max(self.reach_ms, PATIENCE_MS if dialled else 0):
            self._later(digest, now)
        else:
            self._retry(digest, Millis(now + REACH_AGAIN_MS))

    def _is_busy(self, peer: PeerId) -> bool:
        return self.serving.get(peer, 0) > 0 and len(self.fetching) >= SPREAD_FROM

    def _ended(self, digest: Digest) -> tuple[PeerId, ...] | None:
        """Forget a fetch, and return its sources."""
        sources, length = self.fetching.pop(digest, None), self.lengths.pop(digest, 0)
        self.queued_bytes -= length
        if sources and length > LARGE_BYTES:
            self.serving[sources[0]] -= 1
        return sources

    def _is_full(self) -> bool:
        """Whether enough is requested. Where connections change, sources are chosen late."""
        count = len(self.fetching)
        if count >= FETCHES_MAX or self.unchecked_bytes >= UNCHECKED_BYTES:
            return True
        return bool(self.reach_ms) and count >= SUPPLIERS_MAX and self.queued_bytes >= QUEUED_BYTES

    def _again(self, digests: Iterable[Digest]) -> None:
        """Retry these outputs now."""
        for digest in list(digests):
            del self.retry_at[digest]
            self.ready[digest] = True

    def _retry(self, digest: Digest, at: Millis) -> None:
        self.ready.pop(digest, None)
        self.look_at = min(self.look_at, at) if self.retry_at else at
        self.retry_at[digest] = at

    def _voters(self, settlement: Settlement, digest: Digest) -> tuple[list[PeerId], int]:
        for number in self.wanted[digest]:
            unit = settlement.units[number]
            if unit.certificate is not None and unit.certificate.digest == digest:
                holders = unit.holders(digest)
                if not holders:
                    continue
                lengths = [length for _, length in holders]
                # A voter may lie about the length. Try the commonest, and after a failure the next.
                ranking = sorted(set(lengths), key=lambda length: (-lengths.count(length), length))
                length = ranking[self.failures.get(digest, 0) % len(ranking)]
                voters = [peer for peer, theirs in holders if theirs == length]
                offset = number % len(voters)
                return voters[offset:] + voters[:offset], length
        return [], 0

    def _later(self, digest: Digest, now: Millis) -> None:
        count = self.failures[digest] = self.failures.get(digest, 0) + 1
        delay = backoff(RETRY_MS, RETRY_MAX_MS, count - 1)
        self._retry(digest, Millis(now + delay))

    def arrived(self, ref: BlobRef) -> list[int]:
        """Note that an output is durably stored; return the units that waited for it."""
        digest = Digest(ref.sha256)
        self._ended(digest)
        self.failures.pop(digest, None)
        self.unreached.pop(digest, None)
        self.judge.outputs.here[digest] = ref.length
        return self.wanted.pop(digest, [])

    def lost(self, digest: Digest, numbers: list[int], now: Millis) -> None:
        """Refetch a lost output after a delay, since the disk may be at fault."""
        units = self.wanted.setdefault(digest, [])
        units.extend(number for number in numbers if number not in units)
        self._later(digest, now)

    def failed(
        self, ref: BlobRef, now: Millis, here: Callable[[PeerId], bool] = lambda peer: True
    ) -> None:
        """Schedule a retry of a failed fetch. If its sources have gone, it is unreached instead."""
        digest = Digest(ref.sha256)
        sources = self._ended(digest)
        if sources is None:
            return
        gone = bool(sources) and not any(map(here, sources))
        if gone and now - self.unreached.setdefault(digest, now) < self.reach_ms:
            self._retry(digest, Millis(now + RETRY_MS))
        else:
            self._later(digest, now)

    def suppliers(
        self,
        settlement: Settlement,
        here: Callable[[PeerId], bool],
        kept: Mapping[Digest, Iterable[PeerId]],
    ) -> list[PeerId]:
        """Return a few connected peers that together have the next outputs (greedy set cover)."""
        due = chain((digest for digest in self.fetching if digest in self.wanted), self.wanted)
        digests = dict.fromkeys(islice(due, UNREACHED_A_LOOK))
        ranked = self._holders(settlement, digests, kept)
        found: dict[PeerId, bool] = {}
        for digest in digests:
            having = {*self._voters(settlement, digest)[0], *kept.get(digest, ())}
            if len(found) < SUPPLIERS_MAX and having.isdisjoint(found):
                order = ranked[settlement.shard(self.wanted[digest][0])]
                best = (peer for peer in order if peer in having and here(peer))
                found.update(dict.fromkeys(islice(best, 1), True))
        return list(found)

    def _holders(
        self,
        settlement: Settlement,
        digests: Iterable[Digest],
        kept: Mapping[Digest, Iterable[PeerId]],
    ) -> dict[int, list[PeerId]]:
        found: dict[int, Counter[PeerId]] = {}
        for digest in digests:
            counted = found.setdefault(settlement.shard(self.wanted[digest][0]), Counter())
            counted.update({*self._voters(settlement, digest)[0], *kept.get(digest, ())})
        return {
            shard: sorted(counted, key=lambda peer: (-counted[peer], peer))
            for shard, counted in found.items()
        }

    def lacking(
        self,
        settlement: Settlement,
        here: Callable[[PeerId], bool],
        since: Millis,
        kept: Mapping[Digest, Iterable[PeerId]],
    ) -> dict[int, list[PeerId]]:
        """Return by shard the holders of outputs unreachable ``since`` then, most outputs first."""
        digests = (
            digest
            for digest, at in islice(self.unreached.items(), UNREACHED_A_LOOK)
            if at <= since and digest in self.wanted and digest not in self.fetching
            if not any(map(here, chain(self._voters(settlement, digest)[0], kept.get(digest, ()))))
        )
        return self._holders(settlement, digests, kept)

    def wants(
        self, settlement: Settlement, rotation: int, now: Millis, counts: Callable[[PeerId], bool]
    ) -> tuple[int, ...]:
        """Return the units to list in Wanted; if there are too many, ``rotation`` picks a slice.

        These are units with a lost output, and answered units that have stalled: volunteers may
        count votes that the publisher does not, or endorsements and attempts may be missing. In an
        idle job, any open unit may have answers that only volunteers have heard.
        """
        waiting = [
            number
            for number in settlement.begun
            if (unit := settlement.units.get(number)) is not None
            and (unit.votes or unit.failures)
            and number not in settlement.stuck
            and now - unit.latest_vote > self._waits_ms(unit)
            and (
                unit.used >= settlement.manifest.stop.replicas_max
                or settlement.missing(number, settlement.flying(number, now, counts), now)
            )
        ]
        if settlement.votes and now - settlement.active_at > max(PATIENCE_MS, self.reach_ms):
            waiting += settlement.open_units(WANTED_MAX)
        units = sorted({*self.lost_units(), *waiting})
        start = rotation * WANTED_MAX % max(1, len(units))
        return tuple(sorted((units[start:] + units[:start])[:WANTED_MAX]))

    def _waits_ms(self, unit: Unit) -> int:
        """Return how long after its last vote a unit is requested.

        A request that crosses a vote in flight costs an execution, so it is early only on doubt.
        """
        agreeing = len(unit.votes_for) + len(unit.votes_apart)
        doubtful = unit.failures or len(unit.votes) > agreeing
        return WAITS_MS if doubtful else max(PATIENCE_MS, self.reach_ms)

    def undelivered(self, settlement: Settlement, now: Millis) -> list[int]:
        """Return the units that have been certified for a while, and whose output is not here.

        Those that cannot be fetched come first, then those that would be fetched last. The latter
        are left out while the own share has other work.
        """
        queued = () if self.judge.share.followed else reversed(self.wanted)
        return [
            number
            for digest in dict.fromkeys(chain(self.unreached, self.failures, queued))
            for number in self.wanted.get(digest, ())
            if (unit := settlement.units[number]).state == "certified"
            and unit.audit is None
            and now - unit.latest_vote >= UNDELIVERED_MS
        ]

    def lost_units(self) -> list[int]:
        """Return the units whose output repeatedly could not be fetched."""
        if not self.failures:
            return []
        return [
            number
            for digest, numbers in self.wanted.items()
            if self.failures.get(digest, 0) >= FAILURES_LOST
            for number in numbers
        ]

    def peer_came(self, has: Callable[[Digest, Sequence[int]], bool]) -> None:
        """Retry at once the outputs that a new peer ``has``, given digest and units."""
        self._again(digest for digest in self.retry_at if has(digest, self.wanted.get(digest, [])))

    def peer_left(self, settlement: Settlement, peer: PeerId) -> None:
        """Move a peer's queued outputs to the front, so that their loss shows before the end."""
        units = (settlement.units[n] for n in settlement.answered.get(peer, ()) if self.ready)
        digests = (unit.certificate.digest for unit in units if unit.certificate is not None)
        if theirs := {digest: True for digest in digests if digest in self.ready}:
            self.ready = theirs | self.ready

    def kept(self, digests: Iterable[Digest]) -> None:
        """Retry at once the outputs that a peer took into custody, unless they failed before."""
        self._again(d for d in digests if d in self.retry_at and d not in self.failures)

    def complete(self, settlement: Settlement) -> bool:
        """Whether every unit is final and no check that could change a reputation is pending."""
        if self.judge.busy or self.judge.outputs.checking:
            return False
        return settlement.count("settled") + settlement.count("failed") == settlement.manifest.units

    def deadline(self) -> Millis | None:
        if len(self.fetching) >= FETCHES_MAX:
            return self.judge.share.wake_at  # only a finished fetch makes room
        times = (self.look_at if self.retry_at else None, self.judge.share.wake_at)
        return min([at for at in times if at is not None], default=None)
