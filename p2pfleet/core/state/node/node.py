"""The entry point of the core: dispatch an event to its handler and collect the effects.

``Node.handle(event, now)`` is the only input. ``now`` is monotonic milliseconds; the wall clock is
known from the first event on. The effects must be performed in the order returned.
"""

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
from p2pfleet.core.model.ids import Cid, Digest, JobId, Millis, NetworkId, PeerId, cid_sha256
from p2pfleet.core.model.network import CLOCK_SKEW_MS, NetworkTerms
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node import access, input_routes
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.directory import Directory
from p2pfleet.core.state.node.handlers import (
    abandoned,
    audits,
    bans,
    blobs,
    closed,
    consent,
    directory,
    figures,
    frames,
    halts,
    hosts,
    jobs,
    peers,
    places,
    private,
    project,
    requests,
    shards,
    trust,
    units,
    visitors,
)
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.handlers.stored import expiry, reload, restart
from p2pfleet.core.state.node.job_registry import JobRegistry, worked_for
from p2pfleet.core.state.node.repair import Repair
from p2pfleet.core.state.node.rounds import counts, custody_context
from p2pfleet.core.state.node.state import CUSTODY_BYTES, MODEL_BYTES, NodeState
from p2pfleet.core.state.peers.membership import Membership
from p2pfleet.core.state.peers.reputation import ReputationTable
from p2pfleet.core.state.peers.roster import Roster, stranger
from p2pfleet.core.wire.messages import Proof
from p2pfleet.core.wire.verified import VerifiedSnapshot

WATCH_MS = 1_000
TARGETS_MS = 5_000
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
        """Return a node without peers or jobs; without ``terms`` the network has no conditions.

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
            reputations=ReputationTable(),
            registry=JobRegistry(),
            repair=Repair(),
            roster=roster,
            directory=Directory(me),
            custody_bytes=custody_bytes,
            model_bytes=model_bytes,
        )

    # ---- in ----------------------------------------------------------------------------------

    def handle(self, event: Event, now: Millis) -> list[Effect]:
        """Apply one event, and return the effects in the order in which they must be performed."""
        self.handled_at = now
        verdict = stranger(event, self.roster, self.me) if self.roster.closed else None
        if verdict is None:
            effects = _HANDLERS[type(event)](self, event, now)
        else:
            effects = [Report(*verdict)]
        if self.restored:
            if self.pace.free_at() <= now:  # flush all jobs, or the first would starve the others
                for job in self.registry.open.values():
                    if (at := job.outbox.flush_at) is not None and at <= now:
                        effects.extend(job.flush(self.me, self.incarnation))
            if now >= self.watch_at:
                effects.extend(self._watch(now))
            if self.targets_at <= now:
                effects.extend(self._update_targets(now))
        return effects

    # ---- this machine ------------------------------------------------------------------------

    def _started(self, event: ev.Started, now: Millis) -> list[Effect]:
        self.incarnation = event.incarnation
        self.sampling_secret = event.sampling_secret
        self.cursor = int.from_bytes(event.sampling_secret[:4], "big")
        self.wall_offset = event.wall_ms - now
        self.software = event.software
        self.machine_name = event.machine_name
        self.addresses = event.addresses
        return []

    def _addresses_changed(self, event: ev.AddressesChanged, now: Millis) -> list[Effect]:
        same = event.addresses == self.addresses
        self.addresses = event.addresses
        return [self.sign_record(now)] if self.restored and not same else []

    def _clock_set(self, event: ev.ClockSet, now: Millis) -> list[Effect]:
        by_ms = event.offset_ms - self.wall_offset
        self.wall_offset += by_ms
        self.skew.moved(by_ms)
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
            return self._pause_changed(before, now)
        # Kill the executions first: somebody may be waiting for the machine.
        effects: list[Effect] = [SetPaused(True, kill=True), *self._give_back(now)]
        for job in self.jobs.values():
            effects.extend(job.flush(self.me, self.incarnation))
        return effects

    def _stop(self, event: ev.StopRequested, now: Millis) -> list[Effect]:
        self.stopping = True
        effects = jobs.drop_unlisted(self)  # the tick that would drop them may not come
        for job in self.jobs.values():
            effects.extend(job.release(self.me, self.incarnation, now))
        return effects

    def _hindered(self, event: ev.DiskChanged, now: Millis) -> list[Effect]:
        """Pause during disk trouble, and release all claims, since it may last long."""
        before, self.disk_trouble = self.still, event.reason
        effects = self._give_back(now) if event.reason else []
        return effects + self._pause_changed(before, now)

    def _give_back(self, now: Millis) -> list[Effect]:
        """Release every claim and stop its execution."""
        effects: list[Effect] = []
        for job in self.jobs.values():
            if job.volunteer is None or not job.volunteer.held:
                continue
            units = tuple(sorted(job.volunteer.held))
            job.write(job.volunteer.leases.release_all(), now)
            effects.append(Withdraw(job.id, units, kill=True))
        return effects

    def _pause_changed(self, before: bool, now: Millis) -> list[Effect]:
        effects: list[Effect] = [] if self.still == before else [SetPaused(self.still)]
        for job in self.jobs.values():
            effects.extend(advance(self, job, now))
        return effects

    # ---- asked from outside ------------------------------------------------------------------

    def kept(self, job: Job, now: Millis) -> dict[Digest, int]:
        """Count the keepers of each input of a job; empty while the inputs are unknown."""
        return job.custody.table.kept(custody_context(job, self.round_context(job), now))

    def kept_outputs(self, job: Job, now: Millis) -> tuple[int, int]:
        """Count a job's distinct certified outputs, and those that have all their copies."""
        return job.custody.table.kept_outputs(custody_context(job, self.round_context(job), now))

    def may_fetch(self, peer: PeerId, cid: Cid, public: bool = False) -> access.Right:
        """Return a peer's right to a whole blob; see :func:`access.right`."""
        try:
            return access.right(self, peer, Digest(cid_sha256(cid)), public, self.handled_at)
        except Malformed:  # no blob here has such a name
            return access.Right.NONE

    def input_right(self, job: JobId, peer: PeerId, unit: int) -> access.InputRight:
        """Return whether a peer may have the input of a unit."""
        return access.input_right(self, job, peer, unit, self.handled_at)

    def input_route(self, job: JobId, unit: int, pack: Digest) -> input_routes.Route:
        """Return whom to ask for the input of a unit in ``pack``."""
        return input_routes.route(self, job, unit, pack, self.handled_at)

    def awaits_input(self, job: JobId, unit: int) -> bool:
        """Whether the input of a unit is still needed here."""
        return input_routes.is_awaited(self, job, unit)

    def downloads_for(
        self, job: JobId, peer: PeerId, unit: int, pack: Digest, as_proxy: bool
    ) -> bool:
        """Whether to download an absent input from the publisher because ``peer`` asks for it."""
        return input_routes.downloads_for(self, job, peer, unit, pack, as_proxy)

    def snapshot_for(self, model_class: str) -> VerifiedSnapshot | None:
        """Return this node's newest trust snapshot for a class of models."""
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
        periodic = self.jobs_summary_at is not None and self.jobs_summary_at <= now
        if periodic:
            self.tell_jobs_later(now)
            self.registry.sweep(self.agreed_ms(now) - CLOCK_SKEW_MS)
            effects.extend(jobs.delete(self, self.registry.forget_unexpired(self.wall_ms(now))))
            effects.extend(jobs.drop_unlisted(self))
            effects.extend(expiry.sweep(self, now))
            self.openings.sweep(self.jobs)
            effects.extend(hosts.periodic(self, now))
            effects.extend(places.tell(self, self.consent.name_readers))
            if self.rationed:
                effects.extend(frames.make_room(self, now))
            effects.extend(reload.begin(self, now))
            for peer, greeted in self.membership.connected.items():
                if not greeted:  # one of the two hellos may have been lost
                    effects.extend(self.membership.hello(peer))
            if here:
                effects.extend(self._remind_one(here, now))
        effects.extend(directory.due(self, now))
        self.parts.look(self.jobs, self.openings.active_at, now)
        announce = self.announce_at is not None and self.announce_at <= now
        if announce:
            self.announce_at = None
        for job in (
            list(self.jobs.values()) if periodic or announce else self.parts.awake(self.jobs)
        ):
            if self._expires_at(job) <= now:
                effects.extend(expiry.expire(self, job, now))
                continue
            if job.publisher is not None and announce:
                self.announce_later(now)
                effects += [] if job.id in self.registry.withheld else [Gossip(job.sealed.sealed)]
            if job.joined and job.frame_sync.due_at is not None and job.frame_sync.due_at <= now:
                wants: tuple[int, ...] = ()
                if job.publisher is not None and not (job.deferred or job.halted):
                    counting, cursor = counts(job, self.reputations), job.frame_sync.cursor
                    wants = job.publisher.wants(job.settlement, cursor, now, counting)
                if job.private is not None:
                    job.private.wanted = wants
                effects.extend(job.participants.want(job.settlement, wants, here))
                effects.extend(job.frame_sync.periodic(job, here, now))
            if job.aggregator.calls(now) != job.aggregator.calling:
                self.targets_at = now
            if job.relay.tell_at is not None and job.relay.tell_at <= now:
                effects.extend(job.relay.tell(job.id, job.logs, self.membership.current))
            if job.joined and job.shards.look_at is not None and job.shards.look_at <= now:
                effects.extend(shards.look(self, job, now))
            effects.extend(advance(self, job, now))
        return effects

    def _remind_one(self, here: tuple[PeerId, ...], now: Millis) -> list[Effect]:
        """Repeat to the next peer in rotation what it may have missed."""
        self.cursor += 1
        picked = (here[self.cursor % len(here)],)
        effects: list[Effect] = [*project.tell_all(self, picked)]  # the first may have been lost
        effects.extend(bans.tell(self, picked))
        if self.roster.closed:
            effects.append(Send(picked, self.roster.summary()))
        effects.append(Send(picked, self.repair.known_jobs(self.registry)))
        for job in self.jobs.values():
            effects.extend(shards.tell(job, picked[0], now))
        effects.extend(self.ledger.remind(picked[0]))
        if self.proofs:  # in rotation, since any of them may have been lost
            effects.append(Send(picked, self._next_proof(len(here))))
        return effects

    def _next_proof(self, peers: int) -> Proof:
        """Return another proof after each rotation of the peers, so that all get all."""
        known = list(self.proofs)
        return self.proofs[known[self.cursor // peers % len(known)]]

    def _update_targets(self, now: Millis) -> list[Effect]:
        """Tell the network which peers to connect to, if that has changed."""
        self.targets_at = Millis(now + TARGETS_MS)
        here = self.membership.here
        ranked = sorted(self.jobs.values(), key=lambda job: (not job.own, not worked_for(job)))
        wants = tuple(want for job in ranked for want in shards.peer_targets(job, here, now))
        wants = (*places.peer_targets(self, now), *wants)[:WANTS_MAX]
        if wants == self.peer_targets:
            return []
        self.peer_targets = wants
        return [SetPeerTargets(wants)]

    def _watch(self, now: Millis) -> list[Effect]:
        """Tell the network which peers hold claims, so that it notices their failure quickly.

        This and :meth:`_update_targets` need no tick: an open job has an event every few seconds.
        """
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
        """Return when the next ``Tick`` is due at the latest; ``None`` if none is needed."""
        flushes = [at for job in self.jobs.values() if (at := job.outbox.flush_at) is not None]
        flush_at = max(min(flushes), self.pace.free_at()) if flushes else None
        if self.stopping:  # only the queued entries still have to leave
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
        for job in self.parts.awake(self.registry.open):
            times.extend(job.deadlines(paused))
            if job.volunteer is not None and job.volunteer.leases.held:
                times.append(self._deadline_at(job))
            times.append(self._expires_at(job))
        return min([at for at in times if at is not None], default=None)


_HANDLERS: dict[type, Callable[[Node, Any, Millis], list[Effect]]] = {
    ev.AddressesChanged: Node._addresses_changed,
    ev.ClockSet: Node._clock_set,
    ev.DiskChanged: Node._hindered,
    ev.PermissionChanged: Node._permitted,
    ev.Started: Node._started,
    ev.StopRequested: Node._stop,
    ev.Tick: Node._tick,
    ev.QuotaReached: abandoned.on_quota_full,
    ev.JobOpened: blobs.on_opened,
    ev.SlotsChanged: blobs.on_slots,
    ev.JobUnavailable: blobs.on_unavailable,
    ev.InputsAsked: access.on_inputs_asked,
    ev.BlobGiven: access.on_given,
    ev.InputsKnown: blobs.on_inputs_known,
    ev.PublisherLeaving: blobs.on_leaving,
    ev.RingersKnown: audits.on_ringers_known,
    ev.BoundRequested: audits.on_bound_requested,
    ev.RowsKnown: audits.on_rows_known,
    ev.TaskStarted: audits.on_task_started,
    ev.CostsKnown: audits.on_costs_known,
    ev.JobWithheld: audits.on_job_withheld,
    ev.OwnCoresSet: audits.on_cores_set,
    ev.OwnMachinesKnown: audits.on_own_machines_known,
    ev.SeriesContinued: audits.on_series_continued,
    ev.ChallengeAnswered: blobs.on_challenge_answered,
    ev.BlobFailed: blobs.on_blob_failed,
    ev.MembersReceived: closed.on_members,
    ev.AdmissionShown: closed.on_shown,
    ev.AcceptanceReceived: closed.on_acceptance,
    ev.RosterSummaryReceived: closed.on_roster_summary,
    ev.ChoiceMade: consent.on_chosen,
    ev.LimitsChanged: consent.on_limits,
    ev.BackendChanged: consent.on_backend,
    ev.RequirementReceived: consent.on_requirement,
    ev.JobsRecordReceived: directory.on_jobs_record,
    ev.JobsWanted: directory.on_jobs_wanted,
    ev.FrameReceived: frames.on_frame,
    ev.ManifestReceived: jobs.on_manifest,
    ev.PeerRefused: jobs.on_refused,
    ev.WantedReceived: jobs.on_wanted,
    ev.ExcludedReceived: jobs.on_excluded,
    ev.BannedReceived: bans.on_received,
    ev.BansChanged: bans.on_changed,
    ev.BanListReceived: bans.on_list,
    ev.HostStateReceived: hosts.on_state,
    ev.PlacesReceived: places.on_report,
    ev.PlacesCounted: places.on_counted,
    ev.HealthMeasured: hosts.on_health_measured,
    ev.DiskMeasured: hosts.on_disk_measured,
    ev.BlocksReceived: bans.on_blocks,
    ev.HaltRequested: halts.on_requested,
    ev.HaltReceived: halts.on_received,
    ev.CancelRequested: jobs.on_cancel,
    ev.RemovalRequested: jobs.on_remove,
    ev.ClosureReceived: jobs.on_closure,
    ev.PeerConnected: peers.on_connected,
    ev.PeerDisconnected: peers.on_disconnected,
    ev.HelloReceived: peers.on_hello,
    ev.RecordReceived: peers.on_record,
    ev.RecordSigned: peers.on_record_signed,
    ev.VersionsDiffer: peers.on_versions_differ,
    ev.KeysRequested: private.on_requested,
    ev.KeysReceived: private.on_received,
    ev.SecretReceived: private.on_entrusted,
    ev.DelegateAnswered: private.on_answered,
    ev.DescriptionReceived: project.on_description,
    ev.NameChosen: project.on_name_chosen,
    ev.NameReceived: project.on_name,
    ev.JobsSummaryReceived: requests.on_jobs_summary,
    ev.FramesSummaryReceived: requests.on_frames_summary,
    ev.SyncRequested: requests.on_sync,
    ev.SyncAnswered: requests.on_synced,
    ev.FollowRequested: requests.on_follow,
    ev.OffersWanted: requests.on_offers_wanted,
    ev.OfferRequested: requests.on_offer_wanted,
    ev.OfferReceived: requests.on_offer,
    ev.TabsOfferReceived: requests.on_tabs_offer,
    ev.FramesLoaded: reload.on_loaded,
    ev.RecordsRestored: restart.on_records_restored,
    ev.ProofRestored: restart.on_proof_restored,
    ev.JobRestored: restart.on_job_restored,
    ev.FrameRestored: restart.on_frame_restored,
    ev.RestoreFinished: restart.on_restore_finished,
    ev.ShardsSummaryReceived: shards.on_shards_summary,
    ev.SnapshotReceived: trust.on_snapshot,
    ev.ProofReceived: trust.on_proof,
    ev.StatementsReceived: figures.on_statements,
    ev.FiguresReceived: figures.on_figures,
    ev.ReceiptReceived: trust.on_receipt,
    ev.SpentReceived: trust.on_spent,
    ev.EventBatch: units.on_news,
    ev.BlobArrived: units.on_news,
    ev.CommitmentsChecked: units.on_news,
    ev.UnitExecuted: units.on_news,
    ev.UnitFaulted: units.on_not_executed,
    ev.UnitUnavailable: units.on_not_executed,
    ev.CommitmentsMade: units.on_commitments_made,
    ev.Compared: units.on_compared,
    ev.ItemsChecked: units.on_items_checked,
    ev.BlocksRestored: visitors.on_blocks_restored,
    ev.VisitorReady: visitors.on_ready,
    ev.VisitorGone: visitors.on_gone,
    ev.TabsAdmitted: visitors.on_admitted,
    ev.FromVisitor: visitors.on_answer,
    ev.VisitorReceived: visitors.on_statement,
}
assert set(_HANDLERS) == set(get_args(Event)), "every event has its handler"
