"""The fields of a node, and the queries on them that the event handlers share."""

from itertools import takewhile

import msgspec
from msgspec.structs import replace

from p2pfleet.core.effects import Effect, PeerTarget, Send, Sign
from p2pfleet.core.model.ids import JobId, Millis, NetworkId, PeerId
from p2pfleet.core.model.permission import FREE, Permission
from p2pfleet.core.rules.shards import CROWD, UNSEEN_SHARDS
from p2pfleet.core.state.job import neighbours
from p2pfleet.core.state.job.job import Ended, Job
from p2pfleet.core.state.job.outbox import SendPacer
from p2pfleet.core.state.node.claim_quota import ClaimQuota
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.directory import Directory
from p2pfleet.core.state.node.fleet_rate import FleetRate
from p2pfleet.core.state.node.gateway_state import GatewayState
from p2pfleet.core.state.node.job_registry import JobRegistry
from p2pfleet.core.state.node.open_queue import OpenQueue
from p2pfleet.core.state.node.parts import PartQueue
from p2pfleet.core.state.node.repair import Repair
from p2pfleet.core.state.node.rounds import RoundContext, counts, last_lot, rows
from p2pfleet.core.state.peers.ban_lists import BanLists
from p2pfleet.core.state.peers.clock_skew import ClockSkew
from p2pfleet.core.state.peers.membership import Membership
from p2pfleet.core.state.peers.places import HostState
from p2pfleet.core.state.peers.publisher_liveness import SIGN_MS
from p2pfleet.core.state.peers.reputation import ReputationTable
from p2pfleet.core.state.peers.roster import Roster
from p2pfleet.core.state.publisher.credit import CreditAccounts
from p2pfleet.core.state.volunteer.volunteer import Volunteer
from p2pfleet.core.state.voting import decision
from p2pfleet.core.wire.messages import Message, PeerRecord, Proof
from p2pfleet.core.wire.verified import VerifiedSnapshot

INCARNATION_STEP = 1000
JOBS_SUMMARY_MS = 10_000
ANNOUNCE_MS = 150_000  # gossip swallows the same bytes for two minutes
RECORD_LIFE_MS = 3600 * 1000
CUSTODY_BYTES = 2**31
MODEL_BYTES = 5 * 2**30
RESULTS_WAIT = "it has expired, and its results wait here for its publisher"
TOO_LARGE = "what its volunteers write takes too much of this machine's memory"


class NodeState(msgspec.Struct):
    """The state of one node: its peers, its open jobs, and what it remembers of ended ones.

    Attributes:
        slots: How many units it runs at once; 0 if it does not volunteer.
        reputations: Those of its peers; ``ledger`` holds their credit.
        custody_bytes: The quota for blobs kept for others; ``model_bytes`` for their models.
        free_bytes: What the file system has left, whatever the quota.
        reclaim_at: When the disk space of abandoned jobs may next be reclaimed.
        frames_grown: The memory that frames have taken since the last check.
        rationed: The jobs that this check found too large; ``False`` for one without any ration.
        reloading: The copy of an archived job into which its stored frames are being read.
        reload_at: When that is given up, or else when the next may begin.
        disk_trouble: Why the disk takes no outputs; empty if it does.
        handled_at: The time of the last event, by which questions between events are answered.
        cursor: Picks the next peer for the periodic summary.
    """

    me: PeerId
    network: NetworkId
    slots: int
    roles: tuple[str, ...]
    consent: Consent
    membership: Membership
    # Stored recordings begin with this state, and have these names.
    reputations: ReputationTable = msgspec.field(name="standing")
    registry: JobRegistry = msgspec.field(name="book")
    repair: Repair
    roster: Roster
    directory: Directory
    ledger: CreditAccounts = msgspec.field(default_factory=CreditAccounts)
    skew: ClockSkew = msgspec.field(default_factory=ClockSkew)
    openings: OpenQueue = msgspec.field(default_factory=OpenQueue)
    pace: SendPacer = msgspec.field(default_factory=SendPacer)
    quotas: ClaimQuota = msgspec.field(default_factory=ClaimQuota)
    parts: PartQueue = msgspec.field(default_factory=PartQueue)
    hosts: HostState = msgspec.field(default_factory=HostState)
    ban_lists: BanLists = msgspec.field(default_factory=BanLists)
    gateway: GatewayState = msgspec.field(default_factory=GatewayState)
    rate: FleetRate = msgspec.field(default_factory=FleetRate)
    free_bytes: int = 2**50
    custody_bytes: int = CUSTODY_BYTES
    model_bytes: int = MODEL_BYTES
    reclaim_at: Millis = Millis(0)
    frames_grown: int = 0
    rationed: dict[JobId, bool] = {}
    reloading: Job | None = None
    reload_at: Millis = Millis(0)
    sampling_secret: bytes = bytes(32)
    snapshots: dict[str, VerifiedSnapshot] = {}
    snapshot_at: dict[str, Millis] = {}
    proofs: dict[PeerId, Proof] = {}
    executed: int = 0
    incarnation: int = 0
    software: str = ""
    display_name: str = ""
    machine_name: str = ""
    addresses: tuple[str, ...] = ()
    wall_offset: int = 0
    restored: bool = False
    handled_at: Millis = Millis(0)
    permission: Permission = FREE
    disk_trouble: str = ""
    stopping: bool = False
    jobs_summary_at: Millis | None = None
    announce_at: Millis | None = None
    record_at: Millis | None = None
    record_for_all: bool = True
    cursor: int = 0
    watched: tuple[PeerId, ...] = ()
    watch_at: Millis = Millis(0)
    peer_targets: tuple[PeerTarget, ...] = ()
    targets_at: Millis = Millis(0)

    @property
    def jobs(self) -> dict[JobId, Job]:
        """Open jobs, in the order of first sight."""
        return self.registry.open

    @property
    def ended(self) -> dict[JobId, Ended]:
        """The last jobs that ended, in the order of their end."""
        return self.registry.ended

    @property
    def is_host(self) -> bool:
        """Whether the project's description names this node as a host, and it was set up as one.

        A description alone must not turn a volunteer, with its owner's limits, into a host.
        """
        return not self.slots and "bootstrap" in self.roles and self.me in self.consent.hosts

    def connected_hosts(self) -> tuple[PeerId, ...]:
        """Return the project's hosts that are present, in the description's order."""
        return tuple(filter(self.membership.here, self.consent.hosts))

    def upstream(self) -> tuple[PeerId, ...]:
        """Return the present hosts to download from. A host asks only those listed before it."""
        earlier = takewhile(lambda peer: peer != self.me, self.consent.hosts)
        return tuple(filter(self.membership.here, earlier))

    def fellow_volunteers(self) -> list[PeerId]:
        """Return the peers that a volunteer asks for a model beside the hosts: no publisher."""
        others = () if self.is_host else self.membership.candidates()
        return [peer for peer in others if not self.publishes(peer)]

    def will_keep(self, job_id: JobId) -> bool:
        """Return whether this node is a host that is opening a job, or is about to."""
        job = self.jobs.get(job_id)
        if job is None or not job.hosting or job.volunteer is None or job.volunteer.open:
            return False
        return job.volunteer.opening or job.waits_to_open

    @property
    def still(self) -> bool:
        """Whether execution is paused, by the owner's policy or by disk trouble."""
        return self.permission.action != "run" or bool(self.disk_trouble)

    @property
    def under_way(self) -> int:
        """The number of units that this node has claimed and not finished."""
        return sum(len(job.volunteer.held) for job in self.jobs.values() if job.volunteer)

    @property
    def kept_bytes(self) -> int:
        """The bytes that this node keeps or is fetching for custody."""
        return sum(job.kept_bytes for job in self.jobs.values())

    def wall_ms(self, now: Millis) -> int:
        """The wall clock at ``now``."""
        return now + self.wall_offset

    def agreed_ms(self, now: Millis) -> int:
        """Return the wall clock for expiry: the peers' time if this node's is far ahead."""
        return self.wall_ms(now) - self.skew.excess_ms

    @property
    def clock_fault(self) -> str:
        """The warning about the clock, if that is why no peer is present; else empty."""
        return "" if self.membership.present() else self.skew.warning

    @property
    def outside(self) -> str:
        """Why the members of a closed network refuse this node; empty for a member."""
        reason = self.roster.outside(self.me)
        if reason and self.clock_fault and self.me not in self.roster.entries:
            return "its admission cannot be completed until the clocks agree"
        return reason

    def sign_record(self, now: Millis, for_all: bool = True) -> Sign:
        """Sign a new peer record, for all peers or only for those not yet greeted."""
        # Milliseconds would fingerprint this machine's clock, and are of no use.
        wall = self.wall_ms(now) // 1000 * 1000
        own = self.membership.own  # a clock that was set back must not make it look outdated
        sequence = wall if own is None else max(wall, own.record.sequence + 1)
        self.record_for_all = for_all
        if for_all or self.record_at is None:
            many = any(job.own and job.manifest.shards > 1 for job in self.jobs.values())
            self.record_at = Millis(now + (SIGN_MS if many else RECORD_LIFE_MS // 2))
        return Sign(
            PeerRecord(
                network=self.network,
                peer=self.me,
                sequence=sequence,
                issued_ms=wall,
                expires_ms=wall + RECORD_LIFE_MS,
                software=self.software,
                roles=self.roles,
                slots=self.slots,
                addresses=self.addresses[:8],
                capability=self.consent.capability,
            )
        )

    def crowd(self) -> int:
        """Estimate the volunteers of the next own job: connected, or writing in the open ones.

        Connections are few, so a large network shows only in frames and at hosts. Keys are free, so
        authors without a check count for no more than ``UNSEEN_SHARDS`` shards. A job that is left
        to the neighbours hides the others: if more volunteers were met than fit the connections,
        the network counts as large.
        """
        own, records = self.jobs_of(self.me), self.membership.records.values()
        logs = (log for job in own for log in job.logs.values())
        authors = {author for log in logs for author in log.entries}
        authors -= {self.me, *self.consent.hosts}
        checked = authors & {key[1] for key, one in self.reputations.current.items() if one.checks}
        writing = len(checked) + min(len(authors - checked), UNSEEN_SHARDS * CROWD)
        hidden = any(job.manifest.trust.step_ms != neighbours.EVERYBODY for job in own)
        if hidden and sum("volunteer" in one.roles for one in records) > neighbours.CONNECTIONS:
            writing = max(writing, UNSEEN_SHARDS * CROWD)
        at_hosts = [one.volunteers for one in self.parts.reports.values()]
        at_hosts += [one.volunteers for one in self.hosts.places.reports.values()]
        return max(len(self.membership.volunteers()), writing, *at_hosts)

    def jobs_of(self, publisher: PeerId) -> list[Job]:
        """Return the open jobs of a publisher."""
        return [job for job in self.jobs.values() if job.manifest.publisher == publisher]

    def decide_again(self, job: Job, numbers: list[int], now: Millis) -> list[Effect]:
        """Decide units again, because some of their votes no longer count."""
        return rows(
            job, decision.again(job.settlement, numbers, now, counts(job, self.reputations))
        )

    def broadcast(self, message: Message, *excepted: PeerId) -> list[Effect]:
        """Send a message to the connected peers."""
        peers = tuple(peer for peer in self.membership.present() if peer not in excepted)
        return [Send(peers, message)] if peers else []

    def outlive(self, incarnation: int) -> None:
        """Write further frames in a later incarnation than one whose frames this node has lost.

        Otherwise, if the clock was set back too, two frames of one incarnation could conflict.
        The random last digits are kept, so that two copies of a data folder stay apart.
        """
        if incarnation >= self.incarnation:
            steps = (incarnation - self.incarnation) // INCARNATION_STEP + 1
            self.incarnation += steps * INCARNATION_STEP
            for job in self.jobs.values():
                job.outbox.sequences.clear()
                for worker in () if job.visitors is None else job.visitors.workers.values():
                    worker.outbox.sequences.clear()

    def announce_later(self, now: Millis) -> None:
        """Schedule the next announcement of the own jobs."""
        self.announce_at = Millis(now + ANNOUNCE_MS)

    def tell_jobs_later(self, now: Millis) -> None:
        """Schedule the next periodic summary of the known jobs."""
        self.jobs_summary_at = Millis(now + JOBS_SUMMARY_MS)

    def consents(self, job: Job) -> bool:
        """Return whether a job may run here; give it a volunteer, or else a reason."""
        own = job.manifest.publisher == self.me
        was_hosting = job.hosting
        job.follow_hosts(self.consent.hosts, self.is_host and not own)
        if job.expired and not own:
            job.reason = RESULTS_WAIT
            return False
        if was_hosting and not job.hosting:
            job.reason = "this node is no longer one of the project's hosts"
            return False
        if job.archive is not None and not job.hosting:
            job.reason = f"{TOO_LARGE}; its results are kept"
            return False
        # A host or gateway without slots opens the job for others, and claims nothing itself.
        opens = self.slots or self.gateway.visits or job.hosting or job.volunteer is not None
        if not opens or own:
            return True
        # A host runs no model, so its sandbox and its limits for a unit do not matter.
        listed = job.hosting and self.consent.lists(job.manifest.publisher)
        job.reason = "" if listed else self.consent.to(job.manifest)
        if not job.reason and job.id in self.registry.unmet:
            job.reason = "it needs a GPU or trust in its publisher, which this node no longer has"
        if not self.roster.member(job.manifest.publisher):
            job.reason = "its publisher does not belong to this closed network any more"
        if not job.reason and job.volunteer is None:
            job.volunteer = job.retired or Volunteer.create(self.me, self.slots)
            job.retired = None
        return not job.reason

    def admits(self, publisher: PeerId) -> bool:
        """Return whether to keep and forward a publisher's jobs. In a project, only some are.

        A node that was removed from a closed network keeps only its own.
        """
        if self.roster.removed(self.me):
            return publisher == self.me
        return (
            self.consent.lists(publisher) or self.consent.names(publisher) or publisher == self.me
        )

    def publishes(self, peer: PeerId) -> bool:
        """Return whether a peer's upload is needed for jobs: it has one, or may publish here."""
        listed = self.consent.description is not None and self.consent.lists(peer)
        return listed or bool(self.jobs_of(peer))

    def is_essential(self, peer: PeerId) -> bool:
        """Return whether a peer always gets a connection: a host, or on a host a publisher."""
        return peer in (self.consent.name_readers if self.is_host else self.consent.hosts)

    def prefers(self, publisher: PeerId) -> bool:
        """Return whether a publisher is more than a key: connected, or named by the owner."""
        return self.membership.here(publisher) or self.consent.names(publisher)

    def sources(self, job: Job) -> tuple[PeerId, ...]:
        """Return who may have a job's blobs: hosts, its publisher, its keepers, then all others."""
        publisher = job.manifest.publisher
        peers = job.custody.table.input_sources(self.membership.present_after(publisher), publisher)
        hosts = self.upstream() if job.participants.hosts else ()
        return tuple(dict.fromkeys((*hosts, *peers))) if hosts else peers

    def settle_last_lot(self, job: Job, now: Millis) -> list[Effect]:
        """Settle and credit what has passed its audits in an own job that is ending."""
        if job.publisher is None:
            return []
        effects = last_lot(job, self.round_context(job), now)
        self.ledger.open[job.id].note(effects)
        return effects

    def waits_to_open(self, job_id: JobId) -> bool:
        """Return whether a job is known and has yet to fetch its model and table."""
        job = self.jobs.get(job_id)
        return job is not None and job.waits_to_open

    def round_context(self, job: Job) -> RoundContext:
        """Return what a round of ``job`` needs to know about this node."""
        return RoundContext(
            self.reputations,
            self.membership.here,
            self.membership.numeric_class,
            lambda: self.sources(job),
            lambda: job.participants.sharing(self.membership.volunteers()),
            self.still,
            self.permission if self.slots else replace(self.permission, takes_units=False),
            self.membership.volunteers(),
            lambda length: self.has_room(job.manifest.publisher, length),
            lambda now: self.quotas.of(
                job.id, self.jobs, self.consent.weights, now, self.agreed_ms(now)
            ),
            self._deadline_at(job),
            self.wall_offset,
            self.gateway.visits,
        )

    def _deadline_at(self, job: Job) -> Millis | None:
        """Return a job's deadline by the monotonic clock, if it has one."""
        deadline_ms = job.manifest.effort.deadline_ms
        return None if deadline_ms is None else self._reached_at(job, deadline_ms)

    def _expires_at(self, job: Job) -> Millis:
        """The first moment at which a job is expired, or its results wait no longer."""
        terms = job.manifest
        return self._reached_at(job, (terms.last_ms if job.expired else terms.expires_ms) + 1)

    def _reached_at(self, job: Job, wall_ms: int) -> Millis:
        at = Millis(wall_ms - self.wall_offset)
        # The job was published before this node first saw it.
        latest = job.first_seen - job.earlier_ms + wall_ms - job.manifest.issued_ms
        return self.skew.confirmed(at, Millis(latest))

    def overdue_jobs(self, now: Millis) -> dict[JobId, int]:
        """Return for how long this node has run with each open job that its clock calls expired."""
        overdue = (job for job in self.jobs.values() if job.manifest.expires_ms < self.wall_ms(now))
        return {job.id: job.earlier_ms + now - job.first_seen for job in overdue if not job.expired}

    @property
    def host_quota(self) -> int:
        """Three quarters of a host's disk quota, of which ``model_bytes`` is half."""
        return self.model_bytes * 3 // 2

    def host_room(self) -> int:
        """Return what a host has left of :attr:`host_quota`."""
        weights = {b.sha256: b.length for j in self.jobs.values() for b in j.options.weights}
        return self.host_quota - self.kept_bytes - sum(weights.values())

    def has_room(self, publisher: PeerId, length: int) -> bool:
        """Return whether ``length`` more bytes may be kept for a publisher.

        A stranger may hold as much as it leaves free. If the owner named publishers, a quarter of
        the quota is reserved for them; each may hold up to half of the quota.
        """
        if self.is_host:
            return length <= self.host_room()
        theirs = length + sum(job.kept_bytes for job in self.jobs_of(publisher))
        free = self.custody_bytes - self.kept_bytes - length
        if self.consent.names(publisher):
            return free >= 0 and theirs <= self.custody_bytes // 2
        named = self.consent.trusted or self.consent.choice.allow
        return free >= max(theirs, self.custody_bytes // 4 if named else 0)
