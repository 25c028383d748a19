"""Run a workload from the command to its last settled row, and measure it."""

import math
import random
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate

import msgspec

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import JobId, cid_from_sha256
from p2pfleet.core.model.job import MAX_EXPIRY_MS, Limits, Trust, uses_snapshot
from p2pfleet.core.rules import audit, terms
from p2pfleet.core.rules.hosts import Host
from p2pfleet.core.state.node.outlook import outlook
from p2pfleet.core.wire.messages import Description, Manifest
from p2pfleet.core.wire.verified import VerifiedDescription, VerifiedManifest, VerifiedSnapshot
from p2pfleet.sim import signatures
from p2pfleet.sim.bandwidth import BYTES_A_MS, Line
from p2pfleet.sim.cluster import MEMORY_BYTES, Cluster
from p2pfleet.sim.compute import NETWORK
from p2pfleet.sim.home.computer import Common, Computer
from p2pfleet.sim.home.jobs import HomeJob, part_rows
from p2pfleet.sim.home.losses import CoreTime
from p2pfleet.sim.home.setting import Setting, Workload
from p2pfleet.sim.kernel import Kernel, uncollected
from p2pfleet.sim.machine import Machine, Witness
from p2pfleet.sim.network import CONNECTIONS_MAX, LOOKUP_MS
from p2pfleet.sim.scenario import MachineKind, NetworkQuality, Scenario
from p2pfleet.sim.trace import Unhashed

TARGET_PEERS = 24
DIAL_AGAIN_MS = 30_000
TURNOVER_MS = 30_000
"""A full node gives a new peer the place of an old one this often."""
LEASE_CALLS = 3
"""The margin with which ``submit`` fits the lease to one long call."""
COMMAND_AT_MS = 5_000
"""By then the nodes that are there before the command have met."""
OFF_AFTER_MS = 1_000
OFFER_MS = 5_000
PAGE = "https://project.example"
TELL_MS = 60_000
STALLED_MS = 3_600_000
FULL = 0.75
"""A resource that is busy for this share of a run has limited it."""


class Result(msgspec.Struct, frozen=True):
    """One run. Bytes are the publisher's, by kind.

    Attributes:
        seconds: From the command to the last settled row, or to the end of a run that stalled.
        speed_up: Over the publisher's cores alone; ``None`` unless all rows settled.
        ceiling: The speed-up if every core that was online had computed rows, each row once.
        losses: The difference between the two, by cause.
        line_limit: The speed-up if the line carried nothing but each input and output once, and
            the publisher's own cores did nothing but compute.
        own_rows: The rows that the publisher executed, without audits; ``volunteer_rows`` counts
            each execution by a volunteer.
        busy: The share of the run for which each resource was in use.
        tenths_s: When each further tenth of the rows had settled.
        unit_s: The longest time of a unit on the publisher's core, and ``shards`` the most, of any
            of the ``jobs``.
        process_s: The processor time of the simulation.
        busy_asleep: The share of the volunteers' cores that was busy while the publisher slept.
        after_waking_s: From then to the end of the run.
    """

    name: str
    volunteers: int
    rows: int
    settled: int
    seconds: float
    alone_s: float
    speed_up: float | None
    ceiling: float
    losses: dict[str, float]
    line_limit: float
    limited_by: str
    busy: dict[str, float]
    sent_bytes: int
    received_bytes: int
    sent: dict[str, int]
    received: dict[str, int]
    own_rows: int
    volunteer_rows: int
    tenths_s: list[float]
    jobs: int
    units: int
    unit_s: float
    shards: int
    process_s: float
    busy_asleep: float | None = None
    after_waking_s: float | None = None


class Home(Cluster, Witness):
    """The machines of a run, with the command that publishes its jobs."""

    def __init__(self, workload: Workload, setting: Setting, seed: int) -> None:
        self.workload, self.setting, self.common = workload, setting, Common(workload, setting)
        self.computers: list[Computer] = []
        super().__init__(_scenario(setting), Kernel(seed), Unhashed(), self._computer)
        self.world.witness = self
        self.laptop, *self.volunteers = self.computers
        if setting.host_mb:
            self._appoint(self.volunteers.pop())
        self.network.lines = [self._line(computer) for computer in self.computers]
        self.settled = self.settled_at = 0
        self.tenths_s: list[float] = []
        self.offered_ms = 0.0
        self.core_time = CoreTime(self.laptop, self.volunteers)
        self._online: dict[Computer, int] = {}
        # Streams of their own, so that a change to the protocol moves nobody's absence.
        self._churn = {one: random.Random(f"{seed} {one.number}") for one in self.volunteers}  # noqa: S311
        self._left = workload.rows
        self.busy_asleep: float | None = None
        self._unsettled: dict[JobId, set[int]] = {}
        self._prepared = 0
        self._turnover_at = 0

    def _computer(self, *what: object) -> Computer:
        self.computers.append(Computer(self.common, *what))
        return self.computers[-1]

    def _appoint(self, host: Computer) -> None:
        """Make the network a project of the publisher, with this host."""
        owner, entry = self.laptop.peer, Host(host.peer, PAGE).entry
        body = Description(NETWORK, owner, 1, 0, "home", "", "", (owner,), (entry,), PAGE, 0, 0)
        self.common.project = signatures.opened(signatures.seal(body), VerifiedDescription)
        self.common.host = host
        self.network.hosts.add(host.number)

    def _line(self, computer: Computer) -> Line:
        setting = self.setting
        if computer is self.laptop:
            return Line(self.kernel, setting.up_mbit, setting.down_mbit, setting.headers)
        if computer is self.common.host:
            return Line(self.kernel, setting.host_mbit, setting.host_mbit, setting.headers)
        rates = setting.volunteer_up_mbit, setting.volunteer_down_mbit
        return Line(self.kernel, *rates, setting.headers)

    def begin(self) -> None:
        """Start the publisher, and schedule the command and the volunteers' arrivals."""
        kernel, setting = self.kernel, self.setting
        self.world.publishers[self.laptop.peer] = True
        for computer in self.computers:
            self._isolate(computer)
        self.laptop.start()
        model = HomeJob(self.workload, setting, 1, 0, b"")
        warm = [blob.digest for blob in (model.graph, *model.weights)] if setting.warm else []
        if (host := self.common.host) is not None:
            host.start()
            host.bulk.stored.update(warm)
            self.network.meet(0, host.number)
        kernel.later(OFFER_MS, self._poll)
        if setting.asleep_s:
            kernel.at(COMMAND_AT_MS + round(1000 * setting.awake_s), self._sleep)
        for volunteer in self.volunteers:
            volunteer.speed = math.exp(kernel.random.uniform(*map(math.log, setting.speeds)))
            volunteer.bulk.stored.update(warm)
            late_ms = COMMAND_AT_MS + kernel.draw((0, round(1000 * setting.arrive_s)))
            kernel.at(late_ms if setting.arrive_s else 0, self._arrive, volunteer)
        kernel.at(COMMAND_AT_MS, self.core_time.sample)
        kernel.at(COMMAND_AT_MS + self.workload.start_ms, self._prepare)

    def run(self, tell: Callable[[str], None] = lambda text: None) -> Result:
        """Run to the end; see :func:`run`."""
        began = time.process_time()
        kernel, workload, setting = self.kernel, self.workload, self.setting

        def look() -> None:
            if kernel.now - max(self.settled_at, self.laptop.wakes_at) > STALLED_MS + _alone_ms(
                workload, setting
            ):
                kernel.halt()
            tell(
                f"{workload.name}, {setting.volunteers} volunteers: {self.settled:,} of "
                f"{workload.rows:,} rows settled after {kernel.now // 60_000} simulated minutes "
                f"and {time.process_time() - began:.0f} s of CPU time"
            )
            kernel.later(TELL_MS, look)

        self.begin()
        kernel.later(TELL_MS, look)
        with uncollected():
            kernel.run(MAX_EXPIRY_MS)
            signatures.unseal.cache_clear()
        return result_of(self, time.process_time() - began)

    # ---- volunteers --------------------------------------------------------------------------

    def _arrive(self, volunteer: Computer) -> None:
        volunteer.start()
        self._online[volunteer] = max(self.kernel.now, COMMAND_AT_MS)
        if self.setting.stay_s:
            self.kernel.later(self._draw_ms(volunteer, self.setting.stay_s), self._leave, volunteer)
        for host in self.network.hosts:
            self.network.meet(volunteer.number, host)
        if len(self.network.neighbours[0]) < CONNECTIONS_MAX:  # the project's link names it
            self.network.meet(volunteer.number, 0)
        elif self.kernel.now >= self._turnover_at:
            self._turnover_at = self.kernel.now + TURNOVER_MS
            self.network.meet(volunteer.number, 0)
        volunteer.later(self.kernel.draw(LOOKUP_MS), self._discover, volunteer)

    def _discover(self, volunteer: Computer) -> None:
        """Dial random members, as the DHT finds them, until there are enough connections."""
        if len(self.network.neighbours[volunteer.number]) < TARGET_PEERS:
            online = [self.laptop, *self._online]
            self._dial(volunteer, self.kernel.random.sample(online, len(online)))
        volunteer.later(DIAL_AGAIN_MS, self._discover, volunteer)

    def _dial(self, volunteer: Computer, others: Sequence[Computer]) -> None:
        neighbours = self.network.neighbours
        for other in others:
            if len(neighbours[volunteer.number]) >= TARGET_PEERS:
                return
            if other is not volunteer and len(neighbours[other.number]) < CONNECTIONS_MAX:
                self.network.meet(volunteer.number, other.number)

    def _isolate(self, computer: Computer) -> None:
        for other in list(self.network.neighbours[computer.number]):
            self.network.part(computer.number, other)

    def _leave(self, volunteer: Computer) -> None:
        self.count_offered()
        del self._online[volunteer]
        (volunteer.stop if self._churn[volunteer].random() < 0.5 else volunteer.crash)()
        self.kernel.later(OFF_AFTER_MS, self._isolate, volunteer)
        self.kernel.later(self._draw_ms(volunteer, self.setting.away_s), self._arrive, volunteer)

    def _draw_ms(self, volunteer: Computer, mean_s: float) -> int:
        return OFF_AFTER_MS + round(1000 * mean_s * self._churn[volunteer].expovariate(1))

    def count_offered(self) -> None:
        """Bring ``offered_ms``, the core time that volunteers were online for, up to date."""
        now = max(self.kernel.now, COMMAND_AT_MS)
        self.offered_ms += self.setting.slots * sum(now - since for since in self._online.values())
        self._online = dict.fromkeys(self._online, now)

    # ---- the sleep ---------------------------------------------------------------------------

    def _sleep(self) -> None:
        """Stop the publisher's node and cut its connections. It keeps its memory."""
        self.laptop.wakes_at = self.kernel.now + round(1000 * self.setting.asleep_s)
        self.network.islands[0] = frozenset({0})
        self.network.rewire(0)
        self.kernel.at(self.laptop.wakes_at, self._wake, *self.core_time.totals())

    def _wake(self, busy_before: float, online_before: float) -> None:
        busy, online = self.core_time.totals()
        self.busy_asleep = round((busy - busy_before) / max(1e-9, online - online_before), 3)
        del self.network.islands[0]
        self.network.rewire(0)
        self._offer()

    # ---- the command -------------------------------------------------------------------------

    def _prepare(self, most: int = 0) -> None:
        """Prepare the next job on all cores. A host may allow only the ``most`` items."""
        if self._left:
            cores = self.setting.cores
            rows = part_rows(self.workload, len(self.published), self._left, most)
            self._left, ms = self._left - rows, rows * self.workload.prepare_us / 1000 / cores
            for core in range(1, cores + 1):
                self.laptop.cores.add(ms, partial(self._offer, rows) if core == cores else None)

    def _poll(self) -> None:
        self._offer()
        self.kernel.later(OFFER_MS, self._poll)

    def _offer(self, prepared: int = 0) -> None:
        """Publish the ``prepared`` rows as soon as the task wants a part, and prepare the next."""
        assert self.laptop.node is not None
        self._prepared += prepared
        if not self._prepared or self.kernel.now < self.laptop.wakes_at:
            return
        if not all(map(self.laptop.node.registry.knows, self._unsettled)):  # its thread is behind
            self.kernel.later(OFFER_MS // 10, self._offer)
        elif (found := outlook(self.laptop.node, self._unsettled)).wants_part:
            rows, self._prepared = self._prepared, 0
            self._submit(rows)
            self._prepare(found.part_items)

    def _submit(self, rows: int) -> None:
        laptop, world = self.laptop, self.world
        assert laptop.node is not None
        seen, salt = laptop.node.crowd(), self.kernel.random.randbytes(16)
        records = laptop.node.reputations.listed(Trust().model_class)
        known = {one.peer: one.checks for one in records}
        checks = tuple(known.get(peer, 0) for peer in sorted(laptop.node.membership.volunteers()))
        is_counted = self.published or self.workload.check_share  # only prompts are counted first
        whole = self.workload.rows if is_counted else rows
        ending = laptop.node.rate.cores if terms.ends_soon(rows, self._left) else 0
        plan = HomeJob(self.workload, self.setting, rows, seen, salt, checks, whole, ending)
        passed = [0, *accumulate(earlier.rows for earlier in self.common.jobs.values())]
        ppm, follows = audit.default_ppm(whole), next(reversed(self.published), None)
        verified = signatures.opened(signatures.seal(self._manifest(plan, ppm)), VerifiedManifest)
        job, options = verified.job, plan.options
        self.common.jobs[job], self.published[job] = plan, verified.manifest
        self.common.caches[job] = {}
        world.batches.add(job, options, 0.0, plan.layout)
        world.salts[job], world.divergent[job] = salt, float(options.decoding is None)
        laptop.bulk.stored.update(plan.blobs)
        laptop.disk.inputs[job] = dict.fromkeys(range(plan.units), True)
        self._unsettled[job] = set(range(plan.units))
        workers = tuple(one.peer for one in self.volunteers if self.setting.workers)
        laptop.tell(ev.OwnMachinesKnown(workers=workers))
        if self.setting.computing_cores and audit.default_ppm(self.workload.rows) == audit.MILLION:
            laptop.tell(ev.JobWithheld(job))
        laptop.tell(ev.ManifestReceived(laptop.peer, verified))
        laptop.tell(ev.CostsKnown(job, plan.unit_ms, plan.rows_of(0) * self.workload.output_bytes))
        if follows is not None:
            laptop.tell(ev.SeriesContinued(job, follows, audit.relaxes(ppm, *passed[-2:])))
        laptop.tell(ev.RowsKnown(job, plan.layout, options.batch))
        laptop.tell(ev.InputsKnown(job, plan.known_packs, needs=options.needs, options=options))
        if self.setting.computing_cores:
            laptop.tell(ev.OwnCoresSet(job, self.setting.computing_cores, plan.unit_ms))

    def _snapshot(self) -> VerifiedSnapshot | None:
        assert self.laptop.node is not None
        weighs = uses_snapshot(self.setting.stop)
        return self.laptop.node.snapshot_for(Trust().model_class) if weighs else None

    def _manifest(self, plan: HomeJob, audit_ppm: int) -> Manifest:
        issued, snapshot = self.laptop.clock.wall(self.kernel.now), self._snapshot()
        batch_ms = plan.unit_ms if plan.batch > 1 else 0
        is_call = plan.batch == 1 and self.workload.check_share is None
        return Manifest(
            network=NETWORK,
            publisher=self.laptop.peer,
            name=f"{self.workload.name}{terms.PART_LABEL}{len(self.published) + 1})",
            model=cid_from_sha256(plan.graph.digest),
            model_bytes=plan.graph.length,
            table=cid_from_sha256(plan.table.digest),
            table_bytes=plan.table.length,
            units=plan.units,
            total_bytes=plan.rows * self.workload.input_bytes,
            limits=Limits(MEMORY_BYTES + plan.graph.length, terms.CPU_MS, terms.OUTPUT_BYTES),
            comparison=Tolerance(),
            stop=self.setting.stop,
            shards=plan.shards,
            lease_ms=max(terms.lease_for(batch_ms), LEASE_CALLS * plan.unit_ms if is_call else 0),
            issued_ms=issued,
            expires_ms=issued + MAX_EXPIRY_MS,
            salt=plan.salt,
            trust=Trust(
                snapshot=snapshot.hash if snapshot else None,
                audit_ppm=audit_ppm,
                crowd=plan.plan.crowd,
                step_ms=plan.plan.step_ms,
                window_ms=terms.window_for(batch_ms, plan.options.decoding is not None),
            ),
            work=1,
        )

    def synced(self, machine: Machine, write: ef.Write) -> None:
        """Count the rows that the publisher settles, and end the run with the last one."""
        if machine is not self.laptop or type(write) is not ef.SaveUnits:
            return
        unsettled, now = self._unsettled.get(write.job, set()), self.kernel.now
        for row in write.rows:
            if row.state == "settled" and row.unit in unsettled:
                unsettled.remove(row.unit)
                self.settled += self.common.jobs[write.job].rows_of(row.unit)
                self.settled_at = now
        while len(self.tenths_s) < 10 * self.settled // self.workload.rows:
            self.tenths_s.append((now - COMMAND_AT_MS) / 1000)
        if self.settled == self.workload.rows:
            self.kernel.halt()
        elif not unsettled and self._unsettled.pop(write.job, None) is not None:
            self.kernel.later(0, self._offer)


def _scenario(setting: Setting) -> Scenario:
    classes, slots = range(min(setting.classes, setting.volunteers)), setting.slots
    counts = [len(range(n, setting.volunteers, setting.classes)) for n in classes]
    volunteers = (
        MachineKind(f"v{n}", count, slots, numeric_class=str(n), cores=slots)
        for n, count in enumerate(counts)
    )
    laptop = MachineKind("laptop", slots=0, numeric_class="0", cores=setting.cores)
    hosts = [MachineKind("host", slots=0)] if setting.host_mb else []
    low, high = setting.latency_ms
    network = NetworkQuality((low, high), jitter_ms=(high - low) // 10, degree=1)
    return Scenario(name="home", network=network, machines=(laptop, *volunteers, *hosts), jobs=())


def line_limit(workload: Workload, setting: Setting) -> float:
    """Return the highest speed-up over the publisher's cores that its line allows."""
    up = setting.up_mbit / workload.sent_bytes
    rows_a_ms = BYTES_A_MS * min(up, setting.down_mbit / workload.received_bytes)
    return (setting.computing_cores + rows_a_ms * workload.row_us / 1000) / setting.cores


def run(
    workload: Workload,
    setting: Setting,
    seed: int = 0,
    tell: Callable[[str], None] = lambda text: None,
) -> Result:
    """Run a workload to its end, or until it stalls.

    It stalls if no row settles for an hour longer than the whole job takes alone.
    Equal arguments give an equal result, apart from ``process_s``. ``tell`` gets the progress.
    """
    return Home(workload, setting, seed).run(tell)


def _alone_ms(workload: Workload, setting: Setting) -> float:
    return workload.rows * workload.row_us / 1000 / setting.cores


def result_of(home: Home, process_s: float) -> Result:
    """Return the figures of a run so far."""
    workload, setting, laptop = home.workload, home.setting, home.laptop
    ms, line, plans = (
        home.kernel.now - COMMAND_AT_MS,
        home.network.lines[0],
        home.common.jobs.values(),
    )
    home.count_offered()
    busy = {
        "upload": line.up.served / line.up.rate / ms,
        "download": line.down.served / line.down.rate / ms,
        "node's thread": laptop.thread_ms / ms,
        "volunteers' cores": sum(one.compute.worked_ms for one in home.volunteers)
        / max(1, home.offered_ms),
    }
    most = max(busy, key=busy.__getitem__)
    if not setting.volunteers:
        most = "publisher's cores"
    busy["publisher's cores"] = laptop.cores.served / setting.cores / ms
    alone_ms = _alone_ms(workload, setting)
    ceiling, losses = home.core_time.split(ms, alone_ms / ms * home.settled / workload.rows)
    return Result(
        name=workload.name,
        volunteers=setting.volunteers,
        rows=workload.rows,
        settled=home.settled,
        seconds=ms / 1000,
        alone_s=round(alone_ms / 1000, 1),
        speed_up=round(alone_ms / ms, 3) if home.settled == workload.rows else None,
        ceiling=ceiling,
        losses=losses,
        line_limit=round(line_limit(workload, setting), 3),
        limited_by=most if busy[most] >= FULL else "waiting",
        busy={name: round(share, 3) for name, share in busy.items()},
        sent_bytes=line.sent.total(),
        received_bytes=line.received.total(),
        sent=dict(sorted(line.sent.items())),
        received=dict(sorted(line.received.items())),
        own_rows=laptop.compute.executed - laptop.compute.audited,
        volunteer_rows=sum(one.compute.executed for one in home.volunteers),
        tenths_s=home.tenths_s,
        jobs=len(plans),
        units=sum(plan.units for plan in plans),
        unit_s=max((plan.unit_ms for plan in plans), default=0) / 1000,
        shards=max((plan.shards for plan in plans), default=0),
        process_s=round(process_s, 1),
        busy_asleep=home.busy_asleep,
        after_waking_s=None
        if home.busy_asleep is None
        else (home.kernel.now - laptop.wakes_at) / 1000,
    )
