"""Replica repair: find the blobs that lack copies, and decide whether this node makes one.

The model and the unit table are replicated from the start, packs as :class:`Pacing` allows. A
certified output is held by its voters; other peers take custody of it only while the publisher is
away and fewer than ``COPIES`` holders remain.
"""

from itertools import cycle, islice, takewhile

import msgspec

from p2pfleet.core.model.ids import Digest, Millis, PeerId
from p2pfleet.core.rules.custody import COPIES, SMALL_BYTES, meant, place, step_ms, wait_ms
from p2pfleet.core.state.replication.copies import LocalCopies
from p2pfleet.core.state.replication.replicas import CustodyContext, ReplicaTable
from p2pfleet.core.state.voting.settlement import Settlement

SHORT_MS = 4_000
AWAY_MS = 5_000
TRIAL_MS = 30_000
OUTPUTS_A_LOOK = 512
INPUTS_A_LOOK = 32
SLACK = 1
QUIET_MS = 5_000
ANNOUNCE_MS = 2_000
LEAVING_MS = 3 * ANNOUNCE_MS


class Pacing(msgspec.Struct):
    """Keeps packs from being copied while the publisher is online: their keepers read them.

    Attributes:
        deferred: Whether the publisher has yet to say that it leaves.
        small: Whether voters keep the packs anyway, so that a job without a host outlasts a sleep.
        leaving_at: When it last said so.
        challenges_at: No keeper is challenged and no pack copied before: a short job ends sooner.
        progress: How many packs have a keeper, and when that last rose or this node was copying.
    """

    deferred: bool = False
    small: bool = False
    announced_at: Millis | None = None
    leaving_at: Millis | None = None
    challenges_at: Millis = Millis(0)
    progress: tuple[int, Millis] = (0, Millis(0))

    def defer(self, now: Millis, small: bool) -> None:
        """Wait for the publisher to leave, or to say so again: by then the ranks are known."""
        self.deferred, self.small = True, small
        self.challenges_at, self.progress = Millis(now + QUIET_MS), (0, now)

    def leaves(self, now: Millis) -> None:
        """Note that the publisher waits for copies before it goes offline."""
        if not self.is_leaving(now):
            self.progress = (self.progress[0], now)
        self.deferred, self.leaving_at, self.challenges_at = False, now, Millis(0)

    def is_leaving(self, now: Millis) -> bool:
        """Whether the publisher still says that it leaves."""
        return self.leaving_at is not None and now - self.leaving_at < LEAVING_MS

    def announces(self, now: Millis) -> bool:
        """Return whether a leaving publisher is to say so again, and if so note that it did."""
        if self.announced_at is not None and now - self.announced_at < ANNOUNCE_MS:
            return False
        self.announced_at = now
        return True

    def waits(self, kept: bool, now: Millis) -> bool:
        """Return whether the copy of a pack has to wait; ``kept`` if the pack has a keeper."""
        return self.deferred and (now < self.challenges_at if self.small else not kept)


class ReplicaRepair(msgspec.Struct):
    """Each scan reviews the next few inputs, from ``cursor`` on, and the ``dirty`` outputs.

    Attributes:
        todo: The blobs that this node is to fetch.
        short: Since when a blob has too few copies.
        waiting: Outputs that are short of copies or on trial, with the time of their last review.
        offered: How many of the lowest-ranked peers may fetch an output. They are ranked among
            the volunteers that were ``nearby`` at the last scan.
        away_at: Since when the publisher is away.
        around: The nearby and the gone peers at the last scan; empty to review all outputs.
        concerning: The last argument and result of :meth:`_concerned`.
    """

    pacing: Pacing = msgspec.field(default_factory=Pacing)
    cursor: int = 0
    dirty: dict[Digest, bool] = {}
    todo: list[Digest] = []
    short: dict[Digest, Millis] = {}
    waiting: dict[Digest, Millis] = {}
    offered: dict[Digest, int] = {}
    nearby: tuple[PeerId, ...] = ()
    away_at: Millis | None = None
    around: tuple[tuple[PeerId, ...], ...] = ()
    concerning: tuple[tuple[int, ...], tuple[Digest, ...]] = ((), ())

    def may_have(
        self, table: ReplicaTable, settlement: Settlement, peer: PeerId, digest: Digest
    ) -> bool:
        """Whether a peer's rank entitles it to fetch an output for custody."""
        most = self.offered.get(digest, 0)
        voters = table.voters(settlement, digest) if most else {}
        # Keys that only signed a Keep take no rank: enough of them would outrank every volunteer.
        keepers = (one for one in table.claimed.get(digest, ()) if one in table.passed)
        others = {*self.nearby, *keepers} - {*voters, table.me}
        return peer in others and place(settlement.job, digest, peer, others) < most

    def may_keep(
        self, table: ReplicaTable, peer: PeerId, digest: Digest, context: CustodyContext
    ) -> bool:
        """Whether a pack that is here lacks copies, and a peer's rank entitles it to make one."""
        settlement, now = context.settlement, context.now
        if self.pacing.waits(not settlement.judge, now) or not context.counts(peer):
            return False
        holders = table.holders(digest, context)
        others = self._candidates(table, digest, holders, context)
        if len(table.shards[digest]) > 1:  # each of its shards finds its own keepers
            theirs = set(context.serves.get(peer, ()))
            near = {one for one, served in context.serves.items() if theirs.intersection(served)}
            holders = [one for one in holders if one in near or one in table.hosts]
            others &= near
        short_ms = now - self.short.get(digest, self.pacing.progress[1])
        due = meant(COPIES - table.copies(holders), short_ms, table.length(settlement, digest))
        ranks = due + SLACK if due > 0 else 0
        return peer in others and place(settlement.job, digest, peer, others) < ranks

    def _candidates(
        self, table: ReplicaTable, digest: Digest, holders: list[PeerId], context: CustodyContext
    ) -> set[PeerId]:
        """Return the other volunteers that could make a copy of a blob."""
        # A peer whose Keep does not count will write no other: do not wait for it.
        others = set(context.volunteers).difference(holders, table.claimed.get(digest, ()))
        if digest in table.packs and context.settlement.manifest.shards > 1:  # only these review it
            concerned = set(table.shards[digest])
            others = {p for p in others if not concerned.isdisjoint(context.serves.get(p, ()))}
        return {peer for peer in others if self._qualifies(table, digest, peer, context)}

    def _qualifies(
        self, table: ReplicaTable, digest: Digest, peer: PeerId, context: CustodyContext
    ) -> bool:
        """Only a volunteer that has voted keeps the packs of a publisher that is not leaving."""
        stays = self.pacing.deferred and (context.settlement.judge or not context.away)
        unasked = stays and digest in table.packs
        return not unasked or peer in context.settlement.answered

    def scan(self, table: ReplicaTable, copies: LocalCopies, context: CustodyContext) -> None:
        """Fill ``todo`` with the blobs that this node is to copy now. A publisher copies none."""
        settlement, now = context.settlement, context.now
        if settlement.judge:
            return
        if not context.away:
            self.away_at = None
        elif self.away_at is None:
            self.away_at = now
        away = self.away_at is not None and now - self.away_at >= AWAY_MS
        if away:
            self.pacing.challenges_at = Millis(0)
        self._note_progress(table, copies, now)
        self.todo = [digest for digest in copies.unsure if digest not in copies.fetching]
        inputs = self._concerned(table, context.shards)
        for digest in islice(
            cycle(inputs), self.cursor, self.cursor + min(INPUTS_A_LOOK, len(inputs))
        ):
            self._review(table, copies, digest, context)
        self.cursor = (self.cursor + INPUTS_A_LOOK) % max(1, len(inputs))
        if not away:
            self.around = ()
            self.offered.clear()
            return
        self.nearby = tuple(context.volunteers)
        # The rank that is due rises with time, but not every second.
        for digest in list(takewhile(lambda d: self.waiting[d] <= now - SHORT_MS, self.waiting)):
            del self.waiting[digest]
            self.dirty[digest] = True
        seen = (self.nearby, tuple(table.gone(now)))
        if not self.around:
            self.dirty.update((digest, True) for digest in table.outputs)
        elif self.around != seen:
            for before, after in zip(self.around, seen, strict=True):
                for peer in sorted({*before} ^ {*after}):
                    self._peer_changed(table, settlement, peer)
        self.around = seen
        for digest in list(self.dirty)[:OUTPUTS_A_LOOK]:
            del self.dirty[digest]
            if table.lasting(settlement, digest):
                self._review(table, copies, digest, context, output=True)
            else:
                self.short.pop(digest, None)
                self.offered.pop(digest, None)
            self.waiting.pop(digest, None)
            if digest in self.short or now < table.trial_until.get(digest, now):
                self.waiting[digest] = now

    def direct(
        self, table: ReplicaTable, copies: LocalCopies, digest: Digest, context: CustodyContext
    ) -> bool:
        """Whether the publisher may be asked for a copy. A pack's keepers are tried alone first."""
        if not self._leaves_once(table, digest, context.settlement):
            return True
        tried = digest in copies.retries or not table.sources(digest, context.present)
        return tried and (self.pacing.small or not self.pacing.deferred)

    def _leaves_once(self, table: ReplicaTable, digest: Digest, settlement: Settlement) -> bool:
        """Whether only one copy is made from the publisher's. A small job is handed over faster."""
        return digest in table.packs and (_large(settlement) or self.pacing.deferred)

    def awaits_packs(
        self, table: ReplicaTable, copies: LocalCopies, context: CustodyContext
    ) -> bool:
        """Whether a leaving publisher is uploading packs, whose inputs voters would upload again.

        A pack counts only while copies progress, and if this node could keep it itself.
        """
        settlement, stalled_ms = context.settlement, context.now - self.pacing.progress[1]
        return _large(settlement) and any(
            stalled_ms < step_ms(length)
            and (copies.is_here(digest) or copies.fits(digest, length, context))
            for digest in self._concerned(table, context.shards)
            if digest in table.packs and not table.claimed.get(digest)
            for length in (table.length(settlement, digest),)
        )

    def _note_progress(self, table: ReplicaTable, copies: LocalCopies, now: Millis) -> None:
        kept = sum(digest in table.claimed for digest in table.packs)
        if kept > self.pacing.progress[0] or not table.packs.isdisjoint(copies.fetching):
            self.pacing.progress = (kept, now)

    def _concerned(self, table: ReplicaTable, served: tuple[int, ...]) -> tuple[Digest, ...]:
        """Return the inputs that the members of the ``served`` shards replicate.

        Otherwise every shard would keep three copies of all inputs of a large job.
        """
        if self.concerning[0] != served or not self.concerning[1]:
            mine = tuple(
                digest
                for digest in table.inputs
                if digest not in table.shards or any(s in served for s in table.shards[digest])
            )
            self.concerning = (served, mine)
        return self.concerning[1]

    def _peer_changed(self, table: ReplicaTable, settlement: Settlement, peer: PeerId) -> None:
        """Queue the outputs of a peer that came or went for review."""
        for number in settlement.answered.get(peer, ()):
            certificate = settlement.units[number].certificate
            if certificate is not None:
                self.dirty[certificate.digest] = True
        if peer in table.custodians:
            for digest in table.outputs:
                if peer in table.claimed.get(digest, ()):
                    self.dirty[digest] = True

    def _review(
        self,
        table: ReplicaTable,
        copies: LocalCopies,
        digest: Digest,
        context: CustodyContext,
        output: bool = False,
    ) -> None:
        """Count a blob's copies, and queue it if this node's rank is due to make one."""
        settlement, now = context.settlement, context.now
        length = table.length(settlement, digest)
        if table.claimed.get(digest):
            table.trial_until.setdefault(digest, Millis(now + TRIAL_MS))
        holders = table.holders(digest, context)
        missing = COPIES - table.copies(holders)
        if missing <= 0:
            self.short.pop(digest, None)
        if digest in table.packs and self.pacing.waits(bool(holders), now):
            # Later ranks must not all become due while the first ones wait.
            self.short.pop(digest, None)
            return
        since = self.short.setdefault(digest, now) if missing > 0 else now
        if output and table.me in holders:
            voters = table.voters(settlement, digest)
            wanted = max(1, COPIES - sum(peer in voters for peer in holders))
            self.offered[digest] = meant(wanted, now - since, length) + SLACK
        if missing <= 0 or not context.willing or table.me in holders or copies.is_here(digest):
            return
        if copies.retry_at.get(digest, 0) > now or any(
            map(context.busy, table.outputs.get(digest, ()))
        ):
            return
        if not self._qualifies(table, digest, table.me, context):
            return
        others = self._candidates(table, digest, holders, context)
        if not holders and self._leaves_once(table, digest, settlement):
            # One copy leaves the publisher, and the others are made from it. The next rank takes
            # over only when the publisher's line is no longer busy with other packs.
            missing, since = 1, max(since, self.pacing.progress[1])
            self.short[digest] = since
        before = place(
            settlement.job, digest, table.me, others, meant(missing, now - since, length)
        )
        if now - since >= wait_ms(before, missing, length) and copies.fits(digest, length, context):
            self.todo.append(digest)


def _large(settlement: Settlement) -> bool:
    return settlement.manifest.total_bytes > SMALL_BYTES
