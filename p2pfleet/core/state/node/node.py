"""The entry point of the core: dispatch an event to its handler and collect the effects.

``Node.handle(event, now)`` is the only input. ``now`` is monotonic milliseconds; the wall clock is
known from the first event on. The effects must be performed in the order returned.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, get_args

from p2pfleet.core import events as ev
from p2pfleet.core.effects import (
    Effect,
    Gossip,
    Report,
    Send,
    SetPaused,
    SetPeerTargets,
    Watch,
    Withdraw,
)
from p2pfleet.core.errors import Malformed
from p2pfleet.core.events import Event
from p2pfleet.core.model.ids import Cid, Digest, Millis, NetworkId, PeerId, cid_sha256
from p2pfleet.core.model.network import CLOCK_SKEW_MS, NetworkTerms
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.directory import Directory
from p2pfleet.core.state.node.handlers import (
    blobs,
    closed,
    consent,
    directory,
    frames,
    jobs,
    offers,
    peers,
    private,
    restart,
    trust,
    turns,
    units,
)
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.job_registry import JobRegistry, worked_for
from p2pfleet.core.state.node.repair import Repair
from p2pfleet.core.state.node.rounds import (
    counts,
    custody_context,
)
from p2pfleet.core.state.node.state import CUSTODY_BYTES, MODEL_BYTES, NodeState
from p2pfleet.core.state.peers.membership import Membership
from p2pfleet.core.state.peers.reputation import ReputationTable
from p2pfleet.core.state.peers.roster import Roster, stranger
from p2pfleet.core.wire.messages import Proof
from p2pfleet.core.wire.verified import VerifiedSnapshot

WATCH_MS = 1_000
ATTEND_MS = 5_000
WANTS_MAX = 64


class Node(NodeState):
    """The state machine of one node. Its fields are those of :class:`NodeState`."""

    @classmethod
    def create(
        cls,
        me: PeerId,
        network: NetworkId,
        slots: int,
        roles: tuple[str, ...],
        consent: Consent,
        terms: NetworkTerms | None = None,
        vouched: tuple[PeerId, ...] = (),
        custody_bytes: int = CUSTODY_BYTES,
        model_bytes: int = MODEL_BYTES,
    ) -> Node:
        """A node that knows nothing yet; without ``terms`` the network asks for nothing.

        ``vouched`` are peers that the configuration names (:class:`Roster`).
        """
        here = Membership(NetworkTerms(network) if terms is None else terms)
        roster = Roster(here.terms, vouched)
        return cls(
            me,
            network,
            slots,
            roles,
            consent,
            membership=here,
            standing=ReputationTable(),
            book=JobRegistry(),
            repair=Repair(),
            roster=roster,
            directory=Directory(me),
            custody_bytes=custody_bytes,
            model_bytes=model_bytes,
        )

    # ---- in ----------------------------------------------------------------------------------

    def handle(self, event: Event, now: Millis) -> list[Effect]:
        """Take one event in; returns what has to be done, in order."""
        verdict = stranger(event, self.roster, self.me) if self.roster.closed else None
        if verdict is None:
            effects = _HANDLERS[type(event)](self, event, now)
        else:
            effects = [Report(*verdict)]
        if self.restored:
            if self.pace.free_at() <= now:  # then for all jobs, lest the first take every turn
                for job in self.book.open.values():
                    if job.flush_at is not None and job.flush_at <= now:
                        effects.extend(job.flush(self.me, self.incarnation))
            if now >= self.watch_at:
                effects.extend(self._watch(now))
            if self.attend_at <= now:
                effects.extend(self._attend(now))
        return effects

    # ---- this machine ------------------------------------------------------------------------

    def _started(self, event: ev.Started, now: Millis) -> list[Effect]:
        self.incarnation = event.incarnation
        self.sampling_secret = event.sampling_secret
        self.turn = int.from_bytes(event.sampling_secret[:4], "big")
        self.wall_offset = event.wall_ms - now
        self.skew.set_at = now
        self.software = event.software
        self.addresses = event.addresses
        return []

    def _addresses_changed(self, event: ev.AddressesChanged, now: Millis) -> list[Effect]:
        same = event.addresses == self.addresses
        self.addresses = event.addresses
        return [self.sign_record(now)] if self.restored and not same else []

    def _clock_set(self, event: ev.ClockSet, now: Millis) -> list[Effect]:
        by_ms = event.offset_ms - self.wall_offset
        self.wall_offset += by_ms
        self.skew.moved(by_ms, now)
        if not self.restored:
            return []
        self.directory.changed(now)
        return [self.sign_record(now)]

    def _permitted(self, event: ev.PermissionChanged, now: Millis) -> list[Effect]:
        before, self.permission = self.still, event.permission
        if event.permission.action != "leave":
            for job in self.jobs.values():
                if job.volunteer is not None:
                    job.volunteer.rescan_at = None
            return self._stood(before, now)
        # Whatever is under way ends first: somebody may be waiting for the machine.
        effects: list[Effect] = [SetPaused(True, kill=True), *self._give_back(now)]
        for job in self.jobs.values():
            effects.extend(job.flush(self.me, self.incarnation))
        return effects

    def _stop(self, event: ev.StopRequested, now: Millis) -> list[Effect]:
        self.stopping = True
        effects: list[Effect] = []
        for job in self.jobs.values():
            effects.extend(job.release(self.me, self.incarnation, now))
        return effects

    def _hindered(self, event: ev.DiskChanged, now: Millis) -> list[Effect]:
        """The disk is in trouble, for nobody knows how long: others may have our units at once."""
        before, self.hindered = self.still, event.reason
        effects = self._give_back(now) if event.reason else []
        return effects + self._stood(before, now)

    def _give_back(self, now: Millis) -> list[Effect]:
        """Every claim, with whatever was done for it."""
        effects: list[Effect] = []
        for job in self.jobs.values():
            if job.volunteer is None or not job.volunteer.held:
                continue
            units = tuple(sorted(job.volunteer.held))
            job.write(job.volunteer.leases.release_all(), now)
            effects.append(Withdraw(job.id, units, kill=True))
        return effects

    def _stood(self, before: bool, now: Millis) -> list[Effect]:
        effects: list[Effect] = [] if self.still == before else [SetPaused(self.still)]
        for job in self.jobs.values():
            effects.extend(advance(self, job, now))
        return effects

    # ---- asked from outside ------------------------------------------------------------------

    def kept(self, job: Job, now: Millis) -> dict[Digest, int]:
        """Of the inputs of a job, how many keepers each has; empty while they are unknown."""
        return job.custody.table.kept(custody_context(job, self.round_context(job), now))

    def kept_outputs(self, job: Job, now: Millis) -> tuple[int, int]:
        """How many different outputs of a job are certified, and how many have their copies."""
        return job.custody.table.kept_outputs(custody_context(job, self.round_context(job), now))

    def may_fetch(self, peer: PeerId, cid: Cid) -> bool:
        """Whether a peer may have a blob: an output only if it ran the unit itself, or publishes
        the job, until the unit is final."""
        try:
            digest = Digest(cid_sha256(cid))
        except Malformed:
            return self.restored  # nothing here has such a name
        return self.restored and not any(job.holds_back(peer, digest) for job in self.jobs.values())

    def snapshot_for(self, model_class: str) -> VerifiedSnapshot | None:
        """The newest trust snapshot of this node's own for a class of models."""
        return self.snapshots.get(model_class)

    # ---- time --------------------------------------------------------------------------------

    def _tick(self, event: ev.Tick, now: Millis) -> list[Effect]:
        if not self.restored:
            return []
        effects: list[Effect] = []
        self.openings.passed(now)
        here = self.membership.present()
        if self.record_at is not None and self.record_at <= now:
            effects.append(self.sign_record(now))
        if self.jobs_summary_at is not None and self.jobs_summary_at <= now:
            self.tell_jobs_later(now)
            self.book.sweep(self.agreed_ms(now) - CLOCK_SKEW_MS)
            self.openings.sweep(self.jobs)
            if self.rationed:
                effects.extend(frames.make_room(self, now))
            for peer, greeted in self.membership.connected.items():
                if not greeted:  # one of the two hellos may have been lost
                    effects.extend(self.membership.hello(peer))
            if here:
                self.turn += 1
                picked = (here[self.turn % len(here)],)
                effects.extend(self.consent.tell(picked))  # the first one may have been lost
                if self.roster.closed:
                    effects.append(Send(picked, self.roster.summary()))
                effects.append(Send(picked, self.repair.known_jobs(self.book)))
                for job in self.jobs.values():
                    effects.extend(job.tell_shards(picked[0], now))
                effects.extend(self.ledger.remind(picked[0]))
                if self.proofs:  # in turn as well: each of them may have been lost
                    effects.append(Send(picked, self._proof_in_turn(len(here))))
        effects.extend(directory.due(self, now))
        announce = self.announce_at is not None and self.announce_at <= now
        if announce:
            self.announce_at = None
        for job in list(self.jobs.values()):
            if self._expires_at(job) <= now:
                effects.extend(jobs.end(self, job, "expired", None, now))
                continue
            if job.publisher is not None and announce:
                self.announce_later(now)
                effects.append(Gossip(job.sealed.sealed))
            if job.joined and job.asking.due_at is not None and job.asking.due_at <= now:
                wants: tuple[int, ...] = ()
                if job.publisher is not None:
                    counting = counts(job, self.standing)
                    wants = job.publisher.wants(job.settlement, job.asking.turn, now, counting)
                effects.extend(job.want(wants, here))
                effects.extend(job.asking.in_turn(job, here, now))
            if job.courier.calls(now) != job.courier.calling:
                self.attend_at = now
            if job.relay.tell_at is not None and job.relay.tell_at <= now:
                effects.extend(job.relay.tell(job.id, job.logs, self.membership.current))
            if job.joined and job.shards.look_at is not None and job.shards.look_at <= now:
                effects.extend(self._look(job, now))
            effects.extend(advance(self, job, now))
        return effects

    def _look(self, job: Job, now: Millis) -> list[Effect]:
        """See which shards of a job this node serves, and tell those who are concerned."""
        if job.volunteer is None or not job.volunteer.open or job.manifest.shards == 1:
            return []
        joined, left = job.look(now)
        if joined or left:
            self.attend_at = now
        here = self.membership.present()
        effects: list[Effect] = []
        for shard in left:
            mates = job.mates(shard, here)
            if mates:
                effects.append(Send(mates, job.summary(shard)))
        for shard in joined:
            effects.extend(job.asking.arrive(job, shard, here, now))
        return [*effects, *(advance(self, job, now) if joined or left else [])]

    def _proof_in_turn(self, peers: int) -> Proof:
        """Another one after each round of the peers, so that everybody hears of all."""
        known = list(self.proofs)
        return self.proofs[known[self.turn // peers % len(known)]]

    def _attend(self, now: Millis) -> list[Effect]:
        """With whom to be connected from now on; looked at on the way, like :meth:`_watch`."""
        self.attend_at = Millis(now + ATTEND_MS)
        here = self.membership.here
        ranked = sorted(self.jobs.values(), key=lambda job: (not job.own, not worked_for(job)))
        wants = tuple(want for job in ranked for want in job.attend(here, now))
        wants = wants[:WANTS_MAX]
        if wants == self.attending:
            return []
        self.attending = wants
        return [SetPeerTargets(wants)]

    def _watch(self, now: Millis) -> list[Effect]:
        """Who is to be watched closely from now on; looked at on the way, and needs no tick: while
        a job is open something happens every few seconds."""
        self.watch_at = Millis(now + WATCH_MS)
        found = {
            peer
            for job in self.jobs.values()
            if job.joined
            for peer in self.membership.present()
            if job.settlement.leases.holding.get(peer)
        }
        peers = tuple(sorted(found))
        if peers == self.watched:
            return []
        self.watched = peers
        return [Watch(peers)]

    def deadline(self) -> Millis | None:
        """When the next ``Tick`` is due at the latest; ``None``: never."""
        flushes = [job.flush_at for job in self.jobs.values() if job.flush_at is not None]
        flush_at = max(min(flushes), self.pace.free_at()) if flushes else None
        if self.stopping:  # nothing is begun any more, but what has been written still leaves
            return flush_at
        times = [
            flush_at,
            self.jobs_summary_at, self.announce_at, self.record_at,
            self.ledger.deadline(), self.directory.deadline(),
        ]  # fmt: skip
        if self.snapshot_at:
            times.extend(self.snapshot_at.values())
        if self.openings.until:
            times.extend(self.openings.until.values())
        paused = self.still
        for job in self.book.open.values():
            times.extend(job.deadlines(paused))
            if job.volunteer is not None and job.volunteer.held:
                times.append(self._deadline_at(job))
            times.append(self._expires_at(job))
        return min([at for at in times if at is not None], default=None)


_OWN: dict[type, Callable[[Node, Any, Millis], list[Effect]]] = {
    ev.AddressesChanged: Node._addresses_changed,
    ev.ClockSet: Node._clock_set,
    ev.DiskChanged: Node._hindered,
    ev.PermissionChanged: Node._permitted,
    ev.Started: Node._started,
    ev.StopRequested: Node._stop,
    ev.Tick: Node._tick,
}
_TABLES = (
    _OWN,
    blobs.HANDLERS,
    closed.HANDLERS,
    consent.HANDLERS,
    directory.HANDLERS,
    frames.HANDLERS,
    jobs.HANDLERS,
    offers.HANDLERS,
    peers.HANDLERS,
    private.HANDLERS,
    restart.HANDLERS,
    trust.HANDLERS,
    turns.HANDLERS,
    units.HANDLERS,
)
_HANDLERS = {kind: handler for table in _TABLES for kind, handler in table.items()}
assert set(_HANDLERS) == set(get_args(Event)), "every event has its handler"
assert len(_HANDLERS) == sum(len(table) for table in _TABLES), "and only one"
