"""Replication of one job's blobs: route events to its parts, and run their periodic scan.

The scan runs on the local monotonic clock, not on every frame (``protocol/custody.md``).
"""

from collections.abc import Iterable

import msgspec

from p2pfleet.core.effects import Effect
from p2pfleet.core.events import KnownPacks
from p2pfleet.core.model.ids import Digest, Millis, PeerId, cid_sha256
from p2pfleet.core.rules.custody import SMALL_BYTES
from p2pfleet.core.state.replication.challenges import GOOD, LOST, Challenges
from p2pfleet.core.state.replication.copies import LocalCopies
from p2pfleet.core.state.replication.host_copies import HostCopies
from p2pfleet.core.state.replication.repair import ReplicaRepair
from p2pfleet.core.state.replication.replicas import (
    GRACE_MS,
    ROUND_MS,
    CustodyContext,
    ReplicaTable,
)
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import (
    CUSTODY_ITEMS_MAX,
    Drop,
    Entry,
    Frame,
    Gave,
    Keep,
    Manifest,
    Reveal,
)

LOOK_MS = 1_000


class Custody(msgspec.Struct):
    """The replica table, this node's copies, repair and challenges; scanned at ``look_at``.

    On a host, ``host`` chooses the copies instead of ``repair``.
    """

    table: ReplicaTable
    challenges: Challenges
    copies: LocalCopies = msgspec.field(default_factory=LocalCopies)
    repair: ReplicaRepair = msgspec.field(default_factory=ReplicaRepair)
    host: HostCopies | None = None
    look_at: Millis | None = None

    @classmethod
    def create(cls, me: PeerId, sampling_secret: bytes, visits: bool = False) -> Custody:
        """Return the state of a new job.

        A node that ``visits`` the keepers one after another, as the publisher of many shards does,
        trusts their declarations until its next round.
        """
        table = ReplicaTable(me, ROUND_MS if visits else GRACE_MS)
        return cls(table, Challenges(me, sampling_secret))

    def inputs_known(
        self, manifest: Manifest, packs: KnownPacks, now: Millis, deferred: bool = False
    ) -> None:
        """Note the packs of the unit table. ``deferred``: the publisher will say when it leaves."""
        if self.table.known:
            return
        if deferred and self.host is None:
            small = manifest.total_bytes <= SMALL_BYTES and not self.table.hosts
            self.repair.pacing.defer(now, small)
        self.table.known = True
        self.table.inputs[Digest(cid_sha256(manifest.model))] = manifest.model_bytes
        self.table.inputs[Digest(cid_sha256(manifest.table))] = manifest.table_bytes
        for digest, length, concerned in packs:
            self.table.inputs[digest] = length
            self.table.shards[digest] = concerned
        self.table.packs = frozenset(self.table.shards) - self.copies.weights
        self.table.claims_changed = True
        self.repair.concerning = ((), ())
        self.look_at = now

    def certified(self, settlement: Settlement, numbers: Iterable[int]) -> None:
        """Note the certified digests of units that have changed."""
        for number in numbers:
            unit = settlement.units.get(number)
            if unit is None or unit.certificate is None:
                continue
            units = self.table.outputs.setdefault(unit.certificate.digest, [number])
            if self.repair.around:  # else all are reviewed once the publisher is away
                self.repair.dirty[unit.certificate.digest] = True
            if number not in units:
                units.append(number)

    def applied(self, frame: Frame, now: Millis) -> None:
        """Apply the Keep, Drop and Gave entries of a frame, and on a host its reveals."""
        table, author = self.table, frame.author
        for entry in frame.entries:  # not by patterns, see rules.admission
            if type(entry) is Keep:
                self.challenges.heard(author, entry.digests)
                table.claims_changed = table.custodians[author] = True
                for digest in entry.digests:
                    table.claimed.setdefault(digest, {})[author] = True
                    self._mark_dirty(digest)
                    if author == table.me:
                        self.copies.declared(digest)
            elif type(entry) is Drop:
                table.claims_changed = True
                for digest in entry.digests:
                    table.claimed.get(digest, {}).pop(author, None)
                    self._mark_dirty(digest)
                    if author == table.me:
                        self.copies.drop(digest)
            elif type(entry) is Gave:
                for digest in entry.digests:
                    table.give(digest, author, entry.peer)
            elif type(entry) is Reveal and self.host is not None:
                self.host.revealed(table, entry, now)

    def _mark_dirty(self, digest: Digest) -> None:
        """Queue an output for review. Invented digests would delay the real ones."""
        if digest in self.table.outputs:
            self.repair.dirty[digest] = True

    def challenged(
        self, digest: Digest, peer: PeerId, verdict: str, now: Millis, own: bool
    ) -> None:
        """Record the verdict of a challenge; ``own`` says that this node published the job."""
        self._mark_dirty(digest)
        if own and verdict == LOST and digest in self.table.inputs:
            self.table.uncheckable[digest] = True
        if own and verdict == GOOD and self.look_at is not None:
            self.look_at = now  # probe the next copy: a detaching publisher waits for all of them
        if self.challenges.answered(self.table, digest, peer, verdict, now):
            self.repair.around = ()  # review everything that the discredited peer keeps
            self.table.claims_changed = True
        if verdict == LOST and digest in self.copies.mine:
            self.copies.unsure[digest] = True  # the own copy is gone: fetch it again, or drop it

    def idle(self, now: Millis) -> bool:
        """Whether :meth:`advance` has nothing to do."""
        looks = self.look_at is not None and self.look_at <= now
        return not (looks or self.repair.todo or self.copies.arrived)

    def advance(self, context: CustodyContext) -> tuple[list[Entry], list[Effect]]:
        """Scan if it is time, fetch what this node is to keep, and declare what has arrived."""
        table, copies, repair, now = self.table, self.copies, self.repair, context.now
        effects: list[Effect] = []
        looks = self.look_at is not None and self.look_at <= now
        if looks:
            self.look_at = Millis(now + LOOK_MS - now % LOOK_MS)  # one tick for all jobs
            table.refresh(context)
            if self.host is None:
                repair.scan(table, copies, context)
            else:
                repair.todo = self.host.scan(table, copies, context)
            if now >= repair.pacing.challenges_at:
                effects.extend(self.challenges.start(table, copies, context))
        while context.willing and repair.todo and copies.may_begin():
            digest = repair.todo.pop()
            direct = self.host is not None or repair.direct(table, copies, digest, context)
            effects.extend(copies.fetch(table, digest, context, direct))
        waits = copies.fetching and not looks and len(copies.arrived) < CUSTODY_ITEMS_MAX
        return [] if waits else copies.declare(table, context.settlement), effects

    def left(self) -> None:
        """Note that the job's fetches were stopped. Declared blobs are kept."""
        self.copies.used -= sum(self.copies.fetching.values())
        self.copies.fetching.clear()
        self.challenges.probing.clear()
        self.repair.todo.clear()

    def barred(self, number: int, settlement: Settlement) -> bool:
        """Whether this node has, or is fetching, another volunteer's output for a unit."""
        unit = settlement.units.get(number)
        if unit is None or not (unit.votes and self.table.outputs):
            return False
        digests = {vote.digest for votes in unit.votes.values() for vote in votes}
        return any(map(self.copies.is_here, digests))
