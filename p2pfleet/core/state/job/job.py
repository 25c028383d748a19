"""The state of one job on one node: incoming and outgoing frames, and participants.

``Job`` also holds the state machines for the publisher, the volunteer and anti-entropy.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

import msgspec

from p2pfleet.core.effects import Effect, PeerTarget, Send, ShutJob, Sign, UnitRow
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import Digest, JobId, Millis, PeerId
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.core.rules.admission import named_units
from p2pfleet.core.rules.shards import MATES_MAX, meeting_key, size_of
from p2pfleet.core.state.job.anti_entropy import FrameSync
from p2pfleet.core.state.job.courier import Courier
from p2pfleet.core.state.job.frames import FrameLog
from p2pfleet.core.state.job.private import Private
from p2pfleet.core.state.job.relay import Relay
from p2pfleet.core.state.job.shards import ANSWER_MS, UNIT_MS, ShardContext, Shards
from p2pfleet.core.state.peers.publisher_liveness import PublisherLiveness
from p2pfleet.core.state.publisher.publisher import Publisher
from p2pfleet.core.state.replication.custody import Custody
from p2pfleet.core.state.volunteer.assignments import ExpectedWorkers
from p2pfleet.core.state.volunteer.volunteer import Volunteer
from p2pfleet.core.state.voting.pruning import prune
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import (
    EXCLUDED_MAX,
    AuthorPosition,
    Certificate,
    Claim,
    Draft,
    Entry,
    Excluded,
    Frame,
    FramesSummary,
    Manifest,
    OpenRingers,
    Release,
    Sealed,
    Wanted,
)
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import (
    VerifiedFrame,
    VerifiedManifest,
    VerifiedRecord,
    VerifiedSnapshot,
)

FLUSH_MS = 50
FLUSH_IDLE_MS = 5
FLUSH_MAX_MS = 1_000
FLUSHES_A_UNIT = 20
"""Entries wait for others for this part of a unit's time, so that a commitment, the next claim
and renewals share a frame also on a busy machine."""
FAILURES_KEPT = 20
REMOVED = "removed"
BEHIND_MS = 30_000
CATCH_UP_MS = 60_000
CATCH_UP_MAX_MS = 120_000
OPENING_MS = 5_000
"""For so long after the first sight of a job, connected volunteers are expected to join it."""
FRAME_ENTRIES_MAX = 512
PARTICIPANTS_MAX = 256
SNAPSHOT_BYTES_MAX = 4 * 2**20
"""What all trust snapshots of a job that is not this node's own may take; they are all kept."""


class Ended(msgspec.Struct, frozen=True):
    """What a node remembers of a job that needs no more work.

    ``state``: completed, cancelled, expired, refused (by this node), or removed (one of its own, of
    which nothing else is kept). ``closure`` is the
    publisher's word, to be handed on to those who do not know it yet. ``counts`` are units by
    state, ``failures`` the first failed units with their reasons. ``audits`` is what its
    publisher executed itself, if that is this node.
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


class Job(msgspec.Struct):
    """An open job, its frames and its units.

    ``logs``, ``outbox`` and ``sequences`` are by shard. ``retired`` is what the node did as a
    volunteer, while it has left the job; ``private`` is there once it is known that the job is so;
    ``shared`` the answer of :meth:`sharing` for ``shared_with``. ``needs`` are those of its unit
    table, once that is known. ``unserved`` are volunteers that the publisher does not count because
    of its earlier jobs.
    """

    id: JobId
    sealed: VerifiedManifest
    own: bool
    settlement: Settlement
    shards: Shards
    custody: Custody
    asking: FrameSync
    sighting: PublisherLiveness = msgspec.field(default_factory=PublisherLiveness)
    relay: Relay = msgspec.field(default_factory=Relay)
    courier: Courier = msgspec.field(default_factory=Courier)
    logs: dict[int, FrameLog] = {}
    snapshot: VerifiedSnapshot | None = None
    snapshot_bytes: int = 0
    reason: str = ""
    participants: dict[PeerId, bool] = {}
    unserved: dict[PeerId, bool] = {}
    outbox: dict[int, list[Entry]] = {}
    flush_at: Millis | None = None
    sequences: dict[int, int] = {}
    first_seen: Millis = Millis(0)
    volunteer: Volunteer | None = None
    retired: Volunteer | None = None
    publisher: Publisher | None = None
    private: Private | None = None
    shared_with: tuple[PeerId, ...] | None = None
    shared: int = 0
    needs: tuple[str, ...] = ()
    options: RunOptions = PLAIN

    @classmethod
    def create(
        cls, me: PeerId, sealed: VerifiedManifest, own: bool, now: Millis, sampling_secret: bytes
    ) -> Job:
        """Return the state of a job that this node has just learned of, or published."""
        terms = sealed.manifest
        settlement = Settlement.create(sealed.job, terms, now, judge=own)
        shards = Shards.create(me, terms, now)
        custody = Custody.create(me, sampling_secret, own and terms.shards > 1)
        return cls(
            sealed.job, sealed, own, settlement, shards, custody, FrameSync(now), first_seen=now
        )

    @property
    def manifest(self) -> Manifest:
        return self.sealed.manifest

    @property
    def joined(self) -> bool:
        """Whether this node takes part: publishes it, or has the model and runs units of it."""
        return self.publisher is not None or (self.volunteer is not None and self.volunteer.open)

    def admit(
        self, frame: VerifiedFrame, wall_ms: int, bounded: bool, connected: bool = False
    ) -> str | None:
        """Why a frame is not taken, or ``None``: then it is counted as here."""
        terms, shard = self.sealed.manifest, frame.frame.shard
        # Handed on to an older node, which cannot decode it, a draft would get this one banned.
        unexpected = not self.settlement.drafting and (self.custody.table.known or not self.own)
        if bounded and unexpected and Draft in map(type, frame.frame.entries):
            return "it holds a draft, and the job is not known to have any"
        leases = max(0, wall_ms - terms.issued_ms) // terms.lease_ms
        units, publisher = size_of(terms.units, terms.shards, shard), terms.publisher
        return self.log(shard).admit(
            frame, units, leases, bounded, connected, frame.author == publisher
        )

    def log(self, shard: int) -> FrameLog:
        """Which frames of a shard are here."""
        found = self.logs.get(shard)
        if found is None:
            found = self.logs[shard] = FrameLog(self.id, shard)
            self.shards.known[shard] = True
        return found

    def takes(self, shard: int) -> bool:
        """Whether frames of a shard are taken in here: the publisher takes all."""
        return self.publisher is not None or shard in self.shards.served

    def restore(self, units: tuple[UnitRow, ...], snapshots: tuple[VerifiedSnapshot, ...]) -> None:
        """Take the ledger up again as the store has it."""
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
        """Let a trust snapshot weigh votes from now on, if it is newer; whether it does."""
        body = snapshot.snapshot
        if (
            body.publisher != self.manifest.publisher
            or body.model_class != self.manifest.trust.model_class
            or body.number <= self.settlement.snapshot_number
        ):
            return False
        size = len(snapshot.sealed.body)
        if not self.own and self.snapshot_bytes + size > SNAPSHOT_BYTES_MAX:
            return False
        self.snapshot_bytes += size
        self.snapshot = snapshot
        self.settlement.weigh(snapshot)
        return True

    def ended(self, state: str, closure: Sealed | None, now: Millis) -> Ended:
        """What to remember of it."""
        failed = []
        if self.settlement.count("failed"):  # there may be very many others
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
            volunteers=self.volunteers(),
            lasted_ms=now - self.first_seen,
            failures=tuple(
                (number, self.settlement.units[number].reason) for number in failed[:FAILURES_KEPT]
            ),
            audits=AuditTally() if self.publisher is None else self.publisher.judge.settling.tally,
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
        """Whether the publisher can be counted on: it is connected, or was heard of lately."""
        return present(self.sealed.manifest.publisher) or self.sighting.fresh(now)

    def hear_of(self, record: VerifiedRecord, source: PeerId, now: Millis, wall_ms: int) -> None:
        """``source`` hands on what a peer says of itself: of interest if that is the publisher."""
        terms = self.sealed.manifest
        if terms.shards > 1 and not self.own and record.record.peer == terms.publisher:
            self.sighting.take(record, source, now, wall_ms)

    def holds_back(self, peer: PeerId, digest: Digest) -> bool:
        """Whether an output of this job must not be given to ``peer`` yet.

        To have committed is not enough: who commits to anything at all would get the bytes to
        commit to in the next attempt. Who has revealed an answer has no second one.
        """
        if self.publisher is not None:
            return digest in self.publisher.judge.outputs.here or digest in self.publisher.wanted
        volunteer = self.volunteer or self.retired
        numbers = None if volunteer is None else volunteer.answers.outputs.get(digest)
        if numbers is None and self.custody.withholds(self.manifest, digest):
            numbers = self.custody.table.outputs.get(digest, [])
        if numbers is None or peer == self.manifest.publisher:
            return False
        units = [self.settlement.unit(number) for number in numbers]
        if any(unit.final or peer in unit.votes for unit in units):
            return False
        for number, unit in zip(numbers, units, strict=True):
            couriers = self.shards.couriers(self.settlement.shard(number), lambda other: True)
            if peer in couriers and unit.certificate and unit.certificate.digest == digest:
                return False
        return not self.custody.repair.may_have(self.custody.table, self.settlement, peer, digest)

    def has_of(self, peer: PeerId) -> Callable[[Digest, Sequence[int]], bool]:
        """Tells whether ``peer`` should have an output of some units, by its votes or its word."""
        answered, kept = self.settlement.answered.get(peer, {}), self.custody.table.claimed

        def has(digest: Digest, numbers: Sequence[int]) -> bool:
            return peer in kept.get(digest, ()) or any(number in answered for number in numbers)

        return has

    def volunteers(self) -> int:
        """How many others take part, the publisher not counted."""
        return sum(peer != self.manifest.publisher for peer in self.participants)

    def deserted(self) -> bool:
        """Whether volunteers take part and all of them are excluded."""
        return (
            bool(self.participants) and self.participants.keys() <= self.settlement.excluded.keys()
        )

    def join(self, peer: PeerId, shard: int | None = None) -> bool:
        """``peer`` takes part in this job, and serves a shard; whether that is news."""
        if peer not in self.participants:
            if len(self.participants) >= PARTICIPANTS_MAX:
                return False
            self.participants[peer] = True
            self.shared_with = None
        if shard is None or self.sealed.manifest.shards == 1 or peer == self.manifest.publisher:
            return False
        return self.shards.joined(peer, shard)

    def kept_by(self, peer: PeerId, shard: int) -> bool:
        """``peer`` keeps the frames of a shard without serving it; whether that is news."""
        self.join(peer)
        return self.manifest.shards > 1 and self.shards.left(peer, shard)

    def left(self, peer: PeerId) -> None:
        """``peer`` is not here any more."""
        self.participants.pop(peer, None)
        self.shared_with = None
        if peer in self.shards.holds and peer not in self.shards.serves:
            self.custody.table.part(peer, self.settlement)
        self.shards.gone(peer)
        self.sighting.left(peer)
        if self.private is not None:
            self.private.delegation.left(peer)
        self.asking.left(peer)
        self.relay.left(peer)
        if self.volunteer is not None:
            self.volunteer.assignments.left(peer)

    def crew(
        self, shard: int, willing: Sequence[PeerId], current: Callable[[PeerId], bool], now: Millis
    ) -> ExpectedWorkers:
        """Return the others who take turns in a shard.

        Args:
            shard: A shard that this node serves.
            willing: The connected volunteers.
            current: Whether a peer is connected and answers syncs.
            now: The monotonic time.
        """
        assert self.volunteer is not None
        terms = self.manifest
        near = set(self.participants if terms.shards == 1 else self.shards.members.get(shard, ()))
        opening = terms.shards == 1 and now - self.first_seen < OPENING_MS
        if opening:
            near.update(willing)
        far = set(self.relay.active(shard, Millis(now - terms.lease_ms))) - near
        others = {self.volunteer.me, terms.publisher}
        return ExpectedWorkers(
            connected=tuple(
                sorted(filter(current, near - {*others, *self.volunteer.assignments.silent}))
            ),
            relayed=tuple(sorted(far - others)),
            complete=not opening or len((near | far) - others) + 1 >= terms.trust.crowd,
            publisher=(terms.publisher,) if current(terms.publisher) else (),
        )

    def unsent_claims(self, shard: int) -> bool:
        """Whether claims of this node wait for the next frame of a shard."""
        return any(type(entry) is Claim for entry in self.outbox.get(shard, ()))

    def claims_below(self, shard: int) -> int:
        """Return the sequence number below which this node's frames hold all its claims so far."""
        return self.sequences.get(shard, 0) + self.unsent_claims(shard)

    def has_frames(self, shard: int, position: AuthorPosition) -> bool:
        """Whether all frames of a shard below a position are here."""
        key = (position.author, position.incarnation)
        return self.log(shard).next.get(key, 0) >= position.next_sequence

    def sharing(self, volunteers: tuple[PeerId, ...], me: PeerId) -> int:
        """How many share the work that this node does, ``me`` among them: ``volunteers`` and
        participants, or of several shards those who serve the same.

        The answer holds until either changes; an unchanged tuple of volunteers is the same object.
        """
        if self.sealed.manifest.shards > 1:
            groups = (self.shards.members.get(shard, {}) for shard in self.shards.served)
            return 1 + len({peer for group in groups for peer in group})
        if self.shared_with is not volunteers:
            others = {*volunteers, *self.participants}
            self.shared = len(others - {me, self.manifest.publisher}) + 1
            self.shared_with = volunteers
        return self.shared

    def others(self, here: Sequence[PeerId]) -> tuple[PeerId, ...]:
        """Those who are here and take part, sorted like ``here``."""
        participants, publisher = self.participants, self.sealed.manifest.publisher
        return tuple([peer for peer in here if peer in participants or peer == publisher])

    def mates(self, shard: int, here: Sequence[PeerId]) -> tuple[PeerId, ...]:
        """Those who are here and want the frames of a shard: who serves it, and the publisher."""
        if self.manifest.shards == 1:
            return self.others(here)
        group, publisher = self.shards.members.get(shard, {}), self.manifest.publisher
        return tuple(peer for peer in here if peer in group or peer == publisher)

    def write(self, entries: list[Entry], now: Millis) -> None:
        """Put entries into the next frame of their shard, which leaves after ``flush_ms``, or when
        the node's :class:`~p2pfleet.core.state.node.send_pacing.SendPacer` allows."""
        if not entries:
            return
        if self.manifest.shards == 1:
            self.outbox.setdefault(0, []).extend(entries)
        else:
            for entry in entries:
                for shard, part in self._by_shard(entry):
                    self.outbox.setdefault(shard, []).append(part)
        at = Millis(now + self.flush_ms)
        self.flush_at = at if self.flush_at is None else min(at, self.flush_at)

    @property
    def flush_ms(self) -> int:
        """How long an entry waits for others: always a small part of the window and the lease."""
        volunteer, terms = self.volunteer, self.manifest
        unit_ms = None if volunteer is None else volunteer.mean_ms
        if (
            volunteer is not None
            and unit_ms is not None
            and terms.shards == 1
            and not volunteer.held
        ):
            return FLUSH_IDLE_MS  # nothing more will come, and the job's end waits for this frame
        longest = min(FLUSH_MAX_MS, terms.trust.window_ms // 5, terms.lease_ms // FLUSHES_A_UNIT)
        return max(FLUSH_MS, min(longest, int(unit_ms or 0) // FLUSHES_A_UNIT))

    def _by_shard(self, entry: Entry) -> list[tuple[int, Entry]]:
        """An entry, in parts of one shard each; what is about blobs goes to the home shard."""
        if isinstance(entry, OpenRingers):
            return [(0, entry)]
        units = named_units(entry)
        if not units:
            home = self.shards.home
            return [(min(self.logs, default=0) if home is None else home, entry)]
        if not isinstance(entry, Claim | Release):
            return [(self.settlement.shard(units[0]), entry)]
        parts: dict[int, list[int]] = {}
        for number in units:
            parts.setdefault(self.settlement.shard(number), []).append(number)
        kind = type(entry)
        return [(shard, kind(tuple(numbers))) for shard, numbers in sorted(parts.items())]

    def flush(self, me: PeerId, incarnation: int) -> list[Effect]:
        """Sign what has been written, in frames within their bounds."""
        effects: list[Effect] = []
        self.flush_at = None
        waiting, self.outbox = self.outbox, {}
        for shard in sorted(waiting):
            left = waiting[shard]
            while left:
                size = 256
                count = 0
                for entry in left[:FRAME_ENTRIES_MAX]:
                    size += len(encode(entry))
                    if size > MAX_FRAME_BYTES:
                        break
                    count += 1
                entries, left = left[:count], left[count:]
                number = self.sequences.get(shard, 0)
                self.sequences[shard] = number + 1
                place = (me, incarnation, number)
                terms = self.manifest
                effects.append(Sign(Frame(terms.network, self.id, *place, tuple(entries), shard)))
        return effects

    def release(self, me: PeerId, incarnation: int, now: Millis) -> list[Effect]:
        """Give every claim back, at once."""
        if self.volunteer is not None:
            self.write(self.volunteer.leases.release_all(), now)
        return self.flush(me, incarnation)

    def leave(self, me: PeerId, incarnation: int, now: Millis) -> list[Effect]:
        """Stop volunteering for this job, but keep for its publisher what was voted for.

        What was committed to is revealed; what was only run waits until the node comes back to it.
        """
        if self.volunteer is None:
            return []
        self.write(self.volunteer.leave(self.settlement), now)
        effects = self.release(me, incarnation, now)
        self.custody.left()
        self.retired, self.volunteer = self.volunteer, None
        return [*effects, ShutJob(self.id, keep=True)]

    def summary(
        self, shard: int, whole: bool = True, direct: tuple[PeerId, ...] = ()
    ) -> FramesSummary:
        """What is here of a shard, for others."""
        positions = self.logs[shard].positions() if shard in self.logs else ()
        number = self.settlement.snapshot_number
        return FramesSummary(self.id, positions, number, shard, self.takes(shard), whole, direct)

    def _knows(self, shard: int, now: Millis) -> bool:
        """Whether this node knows of a shard that it serves what others do there."""
        if not self.shards.settled_in(shard, now) or self._lacks_reported(shard, now):
            return False
        return not self.asking.behind(shard) or now - self.shards.since.get(shard, now) >= BEHIND_MS

    def _lacks_reported(self, shard: int, now: Millis) -> bool:
        """Whether units are undecided here that were reported as decided before this node joined.

        Their frames may be slow, or the report false. So the wait ends a minute after the last
        new frame, and at once for a node that has just found such a report to be false.
        """
        shards = self.shards
        reported = shards.reported_open.get(shard)
        if reported is None:
            return False
        since = shards.since[shard]
        quiet_ms = now - max(since, shards.delivered_at.get(shard, since))
        waits = quiet_ms < CATCH_UP_MS and now - since < CATCH_UP_MAX_MS
        if waits and self.settlement.undecided(shard) > reported:
            return True
        del shards.reported_open[shard]
        return False

    def want(self, numbers: tuple[int, ...], here: Sequence[PeerId]) -> list[Effect]:
        """As the publisher, say which units want one more replica, to those who can see to it."""
        effects = self.tell_excluded(self.others(here)) if numbers else []
        if self.manifest.shards == 1:
            others = self.others(here)
            return [*effects, Send(others, Wanted(self.id, numbers))] if numbers and others else []
        parts: dict[int, list[int]] = {}
        for number in numbers:
            parts.setdefault(self.settlement.shard(number), []).append(number)
        for shard, units in sorted(parts.items()):
            group = self.shards.having(shard)
            others = tuple(peer for peer in here if peer in group)
            if others:
                effects.append(Send(others, Wanted(self.id, tuple(units))))
        return effects

    def tell_excluded(self, peers: Sequence[PeerId]) -> list[Effect]:
        """As the publisher, say whose answers count for nothing in this job: the latest of them."""
        excluded = tuple(
            sorted(list({**self.unserved, **self.settlement.excluded})[-EXCLUDED_MAX:])
        )
        return [Send(tuple(peers), Excluded(self.id, excluded))] if peers and excluded else []

    def recalled(self, numbers: tuple[int, ...], now: Millis) -> list[int]:
        """The publisher wants more of these units: those of shards that are known here."""
        if self.manifest.shards == 1:
            return list(numbers)
        mine = []
        for number in numbers:
            shard = self.settlement.shard(number) if number < self.manifest.units else -1
            if shard in self.shards.known:
                if shard not in self.shards.served or not self.settlement.undecided(shard):
                    self.shards.recall(shard, now)
                mine.append(number)
        return mine

    def look(self, now: Millis) -> tuple[list[int], list[int]]:
        """See which shards to serve now: those that are new, and those that are left."""
        volunteer, settlement = self.volunteer, self.settlement
        assert volunteer is not None
        owing = volunteer.owing(settlement)
        near = ShardContext(
            need=settlement.at_first,
            undecided=settlement.undecided,
            free=lambda shard: shard not in owing,
            idle=volunteer.rescan_at is not None,
            unit_ms=UNIT_MS if volunteer.mean_ms is None else round(volunteer.mean_ms),
        )
        joined, left = self.shards.look(near, now)
        wanted = [
            shard
            for shard in self.shards.served
            if shard != self.shards.leaving and self._knows(shard, now)
        ]
        if list(volunteer.selector.served) != wanted:
            volunteer.selector.serve(settlement, tuple(wanted))
            volunteer.rescan_at = None
        return joined, left

    def attend(self, present: Callable[[PeerId], bool], now: Millis) -> list[PeerTarget]:
        """With whom to be connected for this job's sake."""
        call = self.courier.calling = self.courier.calls(now)
        if self.publisher is not None:
            settlement, since = self.settlement, Millis(now - self.shards.overdue_ms)
            lacking = self.publisher.lacking(settlement, present, since)
            if self.manifest.shards > 1:
                undecided, final = settlement.undecided, settlement.all_final
                return self.shards.visit(self.id, undecided, final, now, lacking)
            relayed = self.relay.routes.get(0, ())
            voters = tuple([peer for peer in lacking.get(0, ()) if peer in relayed][:MATES_MAX])
            return [PeerTarget(meeting_key(self.id, 0), 0, False, whom=voters)] if voters else []
        if self.manifest.shards == 1 or not self.joined:
            return []
        return self.shards.wants(self.id, self.settlement.undecided, self.manifest.publisher, call)

    def tell_shards(self, peer: PeerId, now: Millis, answer: bool = False) -> list[Effect]:
        """Tell a peer of the shards of this job, if it has several and this node takes part, and
        did not do so a moment ago; and that the publisher is there.

        An answer is not answered, however late it comes: on a slow link that would never end.
        """
        if self.manifest.shards == 1 or not self.joined:
            return []
        if answer and self.shards.asked.pop(peer, False):
            return []
        if now - self.shards.told_at.get(peer, -ANSWER_MS) < ANSWER_MS:
            return []
        settlement, told_of = self.settlement, self.sighting.tell(peer, now)
        told = self.shards.tell(self.id, settlement.undecided, settlement.at_first, now)
        if told is None:
            return [*told_of]
        self.shards.told_at[peer], self.shards.asked[peer] = now, not answer
        return [*told_of, Send((peer,), told)]

    @property
    def waits_to_open(self) -> bool:
        """Whether this node would take part now, but neither has nor fetches model and table."""
        volunteer = self.volunteer
        if volunteer is None or volunteer.open or volunteer.opening:
            return False
        return volunteer.open_at is None  # else it failed, and its own turn has not come

    def deadlines(self, paused: bool) -> list[Millis | None]:
        """When this job wants to be ticked, but for frames: the first of these, ``None`` being
        never."""
        times: list[Millis | None] = [self.relay.tell_at, self.courier.deadline()]
        joined = False
        if self.volunteer is not None:
            times.extend(self.volunteer.deadlines(paused))
            joined = self.volunteer.open
            if self.private is not None and joined and not paused:
                times.append(self.private.deadline())
        if self.publisher is not None:
            times.append(self.publisher.deadline())
            times.append(self.publisher.ending.deadline())
            times.append(self.publisher.judge.items.look_at)
            if self.private is not None:
                times.append(self.private.delegation.deadline())
            joined = True
        if joined:
            times.append(self.asking.due_at)
            if self.publisher is None and self.sealed.manifest.shards > 1:
                times.append(self.shards.look_at)
            times.append(self.custody.look_at)
            times.append(self.settlement.later_at)
        return times
