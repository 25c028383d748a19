"""The life cycle of one job on one node, and the root of the job's other state."""

from collections.abc import Callable, Container, Sequence
from collections.abc import Collection as Items
from functools import partial

import msgspec
from msgspec.structs import replace

from p2pfleet.core.effects import Effect, ShutJob, UnitRow
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import Digest, JobId, Millis, PeerId
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.core.rules.shards import size_of
from p2pfleet.core.state.job.aggregator import ShardAggregator
from p2pfleet.core.state.job.anti_entropy import FrameSync
from p2pfleet.core.state.job.collection import Collection
from p2pfleet.core.state.job.frames import FrameLog
from p2pfleet.core.state.job.outbox import Outbox, flush_ms
from p2pfleet.core.state.job.participants import Participants
from p2pfleet.core.state.job.private import Private
from p2pfleet.core.state.job.readers import Readers
from p2pfleet.core.state.job.relay import Relay
from p2pfleet.core.state.job.shards import Shards
from p2pfleet.core.state.job.visitors import JobVisitors
from p2pfleet.core.state.peers.publisher_liveness import PublisherLiveness
from p2pfleet.core.state.publisher.publisher import Publisher
from p2pfleet.core.state.replication.archive import Archive
from p2pfleet.core.state.replication.custody import Custody
from p2pfleet.core.state.replication.host_copies import HostCopies
from p2pfleet.core.state.volunteer.volunteer import Volunteer
from p2pfleet.core.state.voting.pruning import prune
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import (
    SNAPSHOT_PEERS_MAX,
    AuthorPosition,
    Certificate,
    Claim,
    Draft,
    Drop,
    Entry,
    FramesSummary,
    Gave,
    Keep,
    Manifest,
    Read,
    Sealed,
)
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import (
    VerifiedFrame,
    VerifiedManifest,
    VerifiedRecord,
    VerifiedSnapshot,
)

FAILURES_KEPT = 20
REMOVED = "removed"
SNAPSHOT_BYTES_MAX = 4 * 2**20
"""The limit for the pages of one trust snapshot."""
LONG_AWAY_MS = 3_600_000


class Heard(msgspec.Struct, frozen=True):
    """The peer that first delivered a job's manifest, and whether by gossip. It is not stored."""

    source: PeerId
    gossiped: bool


class Ended(msgspec.Struct, frozen=True):
    """What a node remembers of a job that needs no more work.

    Attributes:
        state: completed, cancelled, expired, refused (by this node), or removed (an own job whose
            other data is deleted).
        closure: The publisher's signed closure, for peers that lack it.
        counts: Units by state. ``failures`` are the first failed units, with their reasons.
        audits: What this node executed itself, if it is the publisher.
    """

    id: JobId
    manifest: Manifest
    own: bool
    state: str
    reason: str
    closure: Sealed | None
    counts: dict[str, int]
    votes: int
    volunteers: int
    lasted_ms: int
    failures: tuple[tuple[int, str], ...]
    audits: AuditTally = AuditTally()
    heard: Heard | None = None

    @property
    def closed_elsewhere(self) -> bool:
        """Whether another copy of this data folder completed the job, and has its results.

        A publisher completes a job only when every unit is final, so with other counts its closure
        came from a peer. Both are stored, so this also holds after a restart.
        """
        final = self.counts.get("settled", 0) + self.counts.get("failed", 0)
        return self.own and self.state == "completed" and final < self.manifest.units


class Job(msgspec.Struct):
    """An open job.

    Attributes:
        snapshots: The pages of the trust snapshot in use.
        logs: By shard, the index of the stored frames.
        reason: Why this node does not work on the job, or why the job ends early.
        no_room: Why the disk quota refused one of its blobs, until one is stored again.
        earlier_ms: For how long earlier processes are known to have had the job.
        retired: The volunteer's state while this node has left the job.
        private: The key distribution, once the job is known to be private.
        needs: What the unit table requires of volunteers, once it is known.
        visitors: This node's visitors in the job, once it has had any.
        away_since: Since when its publisher is away, as far as this process has seen.
        dormant: It gave its room to other jobs, and is not opened before its publisher returns.
        archive: Its outputs, if its votes are only on disk. ``settlement`` then stays as it is.
        deferred: It is an own part whose votes stay at a host until earlier parts have ended.
        wanted_at: When its publisher last asked for further replicas.
        halted_by: Who said that no further unit is to start: its publisher, or a host.
        collection: In a halted own job, how far its results are collected.
        expired_at: When its work ended, if it stays open so that its results can be collected.
        unit_ms: In an own job, the trial's time for a unit; ``output_bytes`` is its output.
    """

    id: JobId
    sealed: VerifiedManifest
    own: bool
    settlement: Settlement
    participants: Participants
    custody: Custody
    frame_sync: FrameSync
    publisher_liveness: PublisherLiveness = msgspec.field(default_factory=PublisherLiveness)
    readers: Readers = msgspec.field(default_factory=Readers)
    relay: Relay = msgspec.field(default_factory=Relay)
    aggregator: ShardAggregator = msgspec.field(default_factory=ShardAggregator)
    logs: dict[int, FrameLog] = {}
    snapshots: list[VerifiedSnapshot] = []
    reason: str = ""
    no_room: str = ""
    skipped: str = ""  # as in ``SlotsChanged``
    outbox: Outbox = msgspec.field(default_factory=Outbox)
    first_seen: Millis = Millis(0)
    earlier_ms: int = 0
    volunteer: Volunteer | None = None
    retired: Volunteer | None = None
    publisher: Publisher | None = None
    private: Private | None = None
    needs: tuple[str, ...] = ()
    options: RunOptions = PLAIN
    visitors: JobVisitors | None = None
    away_since: Millis | None = None
    dormant: bool = False
    archive: Archive | None = None
    deferred: bool = False
    wanted_at: Millis | None = None
    halted_by: PeerId | None = None
    collection: Collection | None = None
    expired_at: Millis | None = None
    unit_ms: int = 1
    output_bytes: int = 0
    heard: Heard | None = None

    @classmethod
    def create(
        cls, me: PeerId, sealed: VerifiedManifest, own: bool, now: Millis, sampling_secret: bytes
    ) -> Job:
        """Return the state of a job that this node has just learned of, or published."""
        terms = sealed.manifest
        settlement = Settlement.create(sealed.job, terms, now, judge=own)
        peers = Participants(terms.publisher, Shards.create(me, terms, now))
        custody = Custody.create(me, sampling_secret, own and terms.shards > 1)
        return cls(
            sealed.job, sealed, own, settlement, peers, custody, FrameSync(now), first_seen=now
        )

    @property
    def manifest(self) -> Manifest:
        return self.sealed.manifest

    @property
    def shards(self) -> Shards:
        return self.participants.shards

    @property
    def snapshot_bytes(self) -> int:
        """The size of the trust snapshot in use."""
        return sum(len(page.sealed.body) for page in self.snapshots)

    @property
    def joined(self) -> bool:
        """Whether this node takes part: it publishes the job, or has opened it as a volunteer."""
        return self.publisher is not None or (self.volunteer is not None and self.volunteer.open)

    @property
    def hosting(self) -> bool:
        """Whether this node keeps the job as one of the project's hosts."""
        return self.custody.host is not None

    @property
    def halted(self) -> bool:
        """Whether no further unit starts. A host's word counts only while it is a host."""
        by = self.halted_by
        return by is not None and (by == self.manifest.publisher or by in self.participants.hosts)

    @property
    def expired(self) -> bool:
        return self.expired_at is not None

    @property
    def kept_bytes(self) -> int:
        """The bytes that this node keeps or is fetching for custody."""
        return self.custody.copies.used + (self.archive.used if self.archive else 0)

    @property
    def oversees(self) -> bool:
        """Whether this node follows all shards, as the publisher or a host."""
        return self.publisher is not None or self.hosting

    def follow_hosts(self, hosts: tuple[PeerId, ...], hosting: bool) -> None:
        """Note the project's ``hosts``, and whether this node is ``hosting`` as one of them."""
        others = tuple(peer for peer in hosts if hosting or peer != self.shards.me)
        self.participants.hosts = self.custody.table.hosts = others
        self.shards.hosts = {peer: True for peer in self.shards.hosts if peer in others}
        self.custody.host = (self.custody.host or HostCopies()) if hosting else None

    @property
    def volunteers(self) -> int:
        """The number of other nodes that compute it, and of all visitors so far."""
        return self.participants.volunteers() + len(self.settlement.gateways)

    def admit(
        self, frame: VerifiedFrame, wall_ms: int, bounded: bool, connected: bool = False
    ) -> str | None:
        """Add a frame to its shard's log; return the reason if it is refused."""
        terms, shard = self.sealed.manifest, frame.frame.shard
        unexpected = not self.settlement.drafting and (self.custody.table.known or not self.own)
        if bounded and unexpected and Draft in map(type, frame.frame.entries):
            return "it holds a draft, and the job is not known to have any"
        leases = max(0, wall_ms - terms.issued_ms) // terms.lease_ms
        units, publisher = size_of(terms.units, terms.shards, shard), terms.publisher
        return self.log(shard).admit(
            frame, units, leases, bounded, connected, frame.author == publisher
        )

    def log(self, shard: int) -> FrameLog:
        """Return the frame log of a shard, creating it if necessary."""
        found = self.logs.get(shard)
        if found is None:
            found = self.logs[shard] = FrameLog(self.id, shard)
            self.shards.known[shard] = True
        return found

    def takes(self, shard: int) -> bool:
        """Whether this node accepts frames of a shard. The publisher and hosts accept all."""
        return self.oversees or shard in self.shards.served

    def restore(self, units: tuple[UnitRow, ...], snapshots: tuple[VerifiedSnapshot, ...]) -> None:
        """Restore the ledger and the trust snapshots from the store."""
        for row in units:
            certificate = None
            reason = ""
            if row.state == "failed":
                reason = row.detail.decode(errors="replace")
            elif row.detail:
                certificate = decode(row.detail, Certificate, MAX_FRAME_BYTES)
            self.settlement.restore(row.unit, row.state, certificate, reason)
        for snapshot in sorted(snapshots, key=lambda each: each.snapshot.number):
            self.weigh(snapshot)

    def weigh(self, snapshot: VerifiedSnapshot) -> bool:
        """Weigh votes by a newer trust snapshot, or a further page; return whether it was taken."""
        body = snapshot.snapshot
        if (
            body.publisher != self.manifest.publisher
            or body.model_class != self.manifest.trust.model_class
            or body.number < self.settlement.snapshot_number
        ):
            return False
        if body.number > self.settlement.snapshot_number:
            self.snapshots = []
        elif not self.snapshots or len(self.snapshots[-1].snapshot.records) < SNAPSHOT_PEERS_MAX:
            return False  # only a full page is followed by another
        if self.snapshot_bytes >= SNAPSHOT_BYTES_MAX or snapshot in self.snapshots:
            return False
        self.snapshots.append(snapshot)
        self.settlement.weigh(snapshot)
        return True

    def ended(self, state: str, closure: Sealed | None, now: Millis) -> Ended:
        """Return the summary that outlives the job."""
        failed = []
        if self.settlement.count("failed"):  # avoid a scan of all units
            units = self.settlement.units.items()
            failed = sorted(number for number, unit in units if unit.state == "failed")
        return Ended(
            id=self.id,
            manifest=self.manifest,
            own=self.own,
            state=state,
            reason=self.reason,
            closure=closure,
            counts={name: count for name, count in sorted(self.settlement.tally.items()) if count},
            votes=self.settlement.votes,
            volunteers=self.volunteers,
            lasted_ms=now - self.first_seen,
            failures=tuple(
                (number, self.settlement.units[number].reason) for number in failed[:FAILURES_KEPT]
            ),
            audits=AuditTally() if self.publisher is None else self.publisher.judge.settling.tally,
            heard=self.heard,
        )

    def prune(self, uncredited: Container[int]) -> None:
        """As the publisher, drop old settled units that nothing waits for from memory."""
        assert self.publisher is not None
        judge = self.publisher.judge
        for number, unit in prune(
            self.settlement, lambda n: n in uncredited or judge.tries(n)
        ).items():
            assert unit.certificate is not None
            numbers = self.custody.table.outputs.get(unit.certificate.digest, [])
            if numbers == [number]:
                del self.custody.table.outputs[unit.certificate.digest]

    def publisher_is_there(self, present: Callable[[PeerId], bool], now: Millis) -> bool:
        """Whether the publisher is connected, or a fresh peer record of it has arrived."""
        return present(self.sealed.manifest.publisher) or self.publisher_liveness.fresh(now)

    def note_presence(self, present: Callable[[PeerId], bool], now: Millis) -> None:
        """Track the publisher's absence. Its return, or that of a keeper, ends the back-offs."""
        volunteer = self.volunteer or self.retired
        if self.publisher_is_there(present, now):
            back, self.away_since, self.dormant = self.away_since is not None, None, False
        else:
            back, self.away_since = False, now if self.away_since is None else self.away_since
            if volunteer is not None and volunteer.starvation.failures:
                keepers = frozenset(filter(present, self.custody.table.custodians))
                back = volunteer.starvation.may_end(keepers)
        if back:
            self.custody.copies.retry_at.clear()
            if volunteer is not None:
                volunteer.try_again()

    def long_away(self, now: Millis) -> bool:
        """Whether the publisher has been away for longer than a restart or an outage takes."""
        return self.away_since is not None and now - self.away_since >= LONG_AWAY_MS

    def hear_of(self, record: VerifiedRecord, source: PeerId, now: Millis, wall_ms: int) -> None:
        """Note a peer record from ``source``, if it shows that the publisher is online."""
        terms = self.sealed.manifest
        if terms.shards > 1 and not self.own and record.record.peer == terms.publisher:
            self.publisher_liveness.take(record, source, now, wall_ms)

    def members_of(self, shard: int) -> Items[PeerId]:
        """Return the connected volunteers that serve a shard."""
        if self.manifest.shards > 1:
            return self.shards.members.get(shard, ())
        return self.participants.peers.keys() - self.participants.slotless

    def has_of(self, peer: PeerId) -> Callable[[Digest, Sequence[int]], bool]:
        """Return a test of whether ``peer`` has an output, by its votes or its Keep entries."""
        answered, kept = self.settlement.answered.get(peer, {}), self.custody.table.claimed

        def has(digest: Digest, numbers: Sequence[int]) -> bool:
            return peer in kept.get(digest, ()) or any(number in answered for number in numbers)

        return has

    def left(self, peer: PeerId) -> None:
        """Forget a peer that has disconnected."""
        if peer in self.shards.holds and peer not in self.shards.serves:
            self.custody.table.part(peer, self.settlement)
        self.participants.left(peer)
        self.publisher_liveness.left(peer)
        if peer == self.manifest.publisher:
            self.aggregator.direct.clear()
        if self.private is not None:
            self.private.delegation.left(peer)
        if self.publisher is not None:
            self.publisher.peer_left(self.settlement, peer)
        self.frame_sync.left(peer)
        self.relay.left(peer)
        if self.visitors is not None:
            self.visitors.told.pop(peer, None)
        if self.volunteer is not None:
            self.volunteer.assignments.left(peer)

    def has_frames(self, shard: int, position: AuthorPosition) -> bool:
        """Whether all frames of a shard below a position are here."""
        key = (position.author, position.incarnation)
        return self.log(shard).next.get(key, 0) >= position.next_sequence

    def write(self, entries: list[Entry], now: Millis, delay_ms: int = 0) -> None:
        """Queue entries for the next frames of their shards. They may wait for ``delay_ms``."""
        if entries:
            home = min(self.logs, default=0) if self.shards.home is None else self.shards.home
            claimed = (one.units[0] for one in entries if isinstance(one, Claim | Read))
            has_claimed = partial(self.readers.has_claimed, self.shards.me)
            self.outbox.awaited |= not all(map(has_claimed, claimed))
            delay_ms = delay_ms or flush_ms(self.manifest, self.volunteer, self.outbox.awaited)
            at, spread = Millis(now + delay_ms), self.oversees and self.manifest.shards > 1
            for shard, part in self._by_blob(entries) if spread else [(home, entries)]:
                self.outbox.add(self.settlement, part, shard, at)

    def _by_blob(self, entries: list[Entry]) -> list[tuple[int, list[Entry]]]:
        """Give the entry of each blob to its own shard: one shard's budget cannot hold all."""
        table, found = self.custody.table, list[tuple[int, list[Entry]]]()
        for entry in entries:
            if not isinstance(entry, Keep | Drop | Gave) or not entry.digests:
                found.append((0, [entry]))
                continue
            groups: dict[int, list[Digest]] = {}
            for digest in entry.digests:
                units = table.outputs.get(digest)
                shards = map(self.settlement.shard, units) if units else table.shards.get(digest)
                groups.setdefault(min(shards or [0]), []).append(digest)
            found += [(at, [replace(entry, digests=tuple(some))]) for at, some in groups.items()]
        return found

    def flush(self, me: PeerId, incarnation: int) -> list[Effect]:
        """Sign the queued entries now."""
        return self.outbox.flush(self.manifest.network, self.id, me, incarnation)

    def release(self, me: PeerId, incarnation: int, now: Millis) -> list[Effect]:
        """Release every claim, and sign the frame at once."""
        if self.volunteer is not None:
            self.write(self.volunteer.leases.release_all(), now)
        effects = self.flush(me, incarnation)
        if self.visitors is not None:
            self.visitors.release_all(self.settlement)
            effects += self.visitors.flush(self.settlement, incarnation)
        return effects

    def leave(self, me: PeerId, incarnation: int, now: Millis) -> list[Effect]:
        """Stop volunteering for this job, but keep the voted outputs for its publisher.

        Commitments are revealed; uncommitted outputs wait until the node returns to the job.
        """
        if self.volunteer is None:
            return []
        self.write(self.volunteer.leave(self.settlement), now)
        effects = self.release(me, incarnation, now)
        self.custody.left()
        if self.archive is not None:
            self.archive.fetching.clear()
        if self.visitors is not None:
            self.visitors.shut()
        self.retired, self.volunteer = self.volunteer, None
        return [*effects, ShutJob(self.id, keep=True)]

    def summary(
        self, shard: int, whole: bool = True, direct: tuple[PeerId, ...] = ()
    ) -> FramesSummary:
        """Return the summary of the frames that this node has of a shard."""
        positions = self.logs[shard].positions() if shard in self.logs else ()
        number, whole = self.settlement.snapshot_number, whole and not self.deferred
        return FramesSummary(self.id, positions, number, shard, self.takes(shard), whole, direct)

    @property
    def waits_to_open(self) -> bool:
        """Whether the job should be opened now, and that has not begun."""
        volunteer = self.volunteer
        if volunteer is None or volunteer.open or volunteer.opening or self.dormant:
            return False
        return volunteer.open_at is None  # else it waits for a retry

    def deadlines(self, paused: bool) -> list[Millis | None]:
        """Return the times at which the job needs a tick, apart from its outbox's."""
        times: list[Millis | None] = [self.relay.tell_at, self.aggregator.deadline()]
        joined = False
        if self.volunteer is not None:
            times.extend(self.volunteer.deadlines(paused))
            joined = self.volunteer.open
            if self.private is not None and joined and not paused:
                times.append(self.private.deadline())
        if self.collection is not None:
            times.append(self.collection.ask_at)
        if self.deferred:
            joined = True
        elif self.publisher is not None:
            times.append(self.publisher.deadline())
            times.append(self.publisher.ending.deadline())
            times.append(self.publisher.judge.items.look_at)
            if self.private is not None:
                times.append(self.private.delegation.deadline())
            joined = True
        if joined:
            times.append(self.frame_sync.due_at)
            if self.visitors is not None and self.visitors.suits:
                times += [self.visitors.sweep_at, self.visitors.flush_at]
            if not self.oversees and self.sealed.manifest.shards > 1:
                times.append(self.shards.look_at)
            times.append(self.custody.look_at)
            times.append(None if self.deferred else self.settlement.later_at)
        return times
