"""A machine on a home line: its blobs cross that line, and all its work shares its cores."""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.decoding import GROUP_UNITS
from p2pfleet.core.model.ids import Digest, JobId, PeerId
from p2pfleet.core.rules.custody import SAMPLE_BYTES
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.verified import VerifiedDescription
from p2pfleet.sim.bandwidth import Flow, Shared
from p2pfleet.sim.compute import READ_MS, Compute, Order, Task, right_digests
from p2pfleet.sim.home.inputs import InputCache, drive
from p2pfleet.sim.home.jobs import HomeJob
from p2pfleet.sim.home.setting import Setting, Workload
from p2pfleet.sim.home.transfers import POLL_MS, Blob, Bulk
from p2pfleet.sim.machine import EVENTS_MAX, Machine

WEIGHTS_AT_ONCE = 4
DRAFT_TOKEN_BYTES = 2


@dataclass
class Common:
    """What all machines of a run share."""

    workload: Workload
    setting: Setting
    jobs: dict[JobId, HomeJob] = field(default_factory=dict)
    bulks: dict[PeerId, Bulk] = field(default_factory=dict)
    caches: dict[JobId, dict[PeerId, InputCache]] = field(default_factory=dict)
    begun: set[Task] = field(default_factory=set)
    host: Computer | None = None
    project: VerifiedDescription | None = None


class Computer(Machine):
    """A machine with ``kind.cores`` cores of the relative ``speed``. Number 0 is the publisher."""

    compute: Executor

    def __init__(self, common: Common, *what: Any) -> None:
        self.common, self.speed = common, 1.0
        self.thread_ms = self._owed_us = self.wakes_at = 0
        self._unread: deque[ev.Event] = deque()
        super().__init__(*what)
        self.cores = Shared(self.world.kernel, self.kind.cores, most=1)
        self.bulk = Bulk(self.world.network, self.number, common.bulks, self.gives)
        common.bulks[self.peer] = self.bulk

    def _sandbox(self) -> Compute:
        return Executor(self)

    def _core(self) -> Node:
        node, common = super()._core(), self.common
        if common.project is not None:
            node.consent.owner = common.project.description.owner
            node.consent.description = common.project
        if self is common.host:
            node.roles, node.model_bytes = ("bootstrap",), common.setting.host_mb * 2**20 // 2
        return node

    def crash(self) -> None:
        """Cut the power, which also ends the downloads."""
        self.bulk.clear()
        super().crash()

    @property
    def hosts(self) -> tuple[PeerId, ...]:
        """The project's hosts that it downloads from."""
        return () if self.node is None else self.node.upstream()

    def right_digests(self, job: JobId, unit: int) -> frozenset[Digest]:
        """Return the honest digests of a unit, over all numeric classes."""
        classes = map(str, range(self.common.setting.classes))
        return right_digests(self.world.salts[job], unit, classes, self.world.divergent[job])

    # ---- the publisher's thread --------------------------------------------------------------

    def hear(self, event: ev.Event) -> None:
        """Queue an event from the network. A busy publisher reads it later, as a real node does."""
        if self.number:
            super().hear(event)
        else:
            self._unread.append(event)
            self._read()

    def _read(self) -> None:
        """Charge the publisher for as many unread events as its queue has room for."""
        costs = self.common.workload
        while self._unread and len(self._inbox) < EVENTS_MAX:
            event = self._unread.popleft()
            new = type(event) is ev.PeerConnected
            self._owed_us += costs.node_connection_us if new else costs.node_message_us
            self.tell(event)

    def handled(self, rows: int) -> None:
        """Charge the node's thread for the output of a unit, if this is the publisher."""
        if not self.number:
            costs = self.common.workload
            self._owed_us += costs.node_unit_us + rows * costs.node_row_us

    def _busy_ms(self) -> int:
        if self.number:
            return 0
        ms, self._owed_us = divmod(self._owed_us, 1_000)
        if ms:
            self.thread_ms += ms
            self.cores.add(ms)
        self._read()
        return max(ms, self.wakes_at - self.world.kernel.now)


class Executor(Compute):
    """Fetches and executes as the runtime's executor does. ``worked_ms`` is core time in units."""

    host: Computer

    def __init__(self, host: Computer) -> None:
        self.jobs = host.common.jobs
        self.worked_ms, self._checking = 0.0, 0
        self._item_checks = deque[tuple[float, Callable[[], None]]]()
        self._running: dict[Task, list[Flow]] = {}
        super().__init__(host.world.kernel, host, host.world.batches)

    def clear(self) -> None:
        """Drop all work in progress, as a power loss does."""
        super().clear()
        for job in self.host.common.caches:
            self._close_cache(job)
        self._wanted: dict[Task, ef.Execute] = {}
        self._cores: dict[Task, int] = {}
        self._checks: dict[Task, tuple[PeerId, ...]] = {}
        self.loaded = False
        self._stop_withdrawn()

    def act(self, effect: Order) -> None:
        """Start performing an effect."""
        match effect:
            case ef.OpenJob(job=job):
                plan = self.jobs[job]
                stages = [plan.table], [plan.graph], plan.weights
                self._fetch_model(effect, [blobs for blobs in stages if blobs])
            case ef.Fetch(job=job, ref=ref):
                plan, digest = self.jobs[job], Digest(ref.sha256)
                blob = plan.blobs.get(digest) or plan.output(digest, ref.length)
                self._fetch(job, blob, effect.sources, partial(self._kept, effect, blob))
            case ef.Compare(job=job, candidate=ref):
                blob = self.jobs[job].output(Digest(ref.sha256), ref.length)
                self._fetch(
                    job,
                    blob,
                    (*effect.sources, *self.host.hosts),
                    partial(self._came, effect),
                    keep=False,
                )
            case ef.Execute(job=job, unit=unit):
                task = (job, unit)
                if job in self._open and task not in self._under_way and task not in self._wanted:
                    self._find_input(effect)
            case ef.Withdraw(job=job, units=units):
                self._withdraw([(job, unit) for unit in units], effect)
            case ef.ShutJob(job=job):
                self._withdraw([task for task in self._wanted if task[0] == job], effect)
                self._close_cache(job)
                for digest in self.jobs[job].blobs.keys() - self._needed(job):
                    if digest in self.host.bulk.downloads:
                        self.host.later(0, self.host.bulk.cancel, digest)
            case _:
                super().act(effect)

    def _needed(self, but: JobId) -> Collection[Digest]:
        """Return the blobs of this machine's other jobs."""
        node = self.host.node
        others = () if node is None else [job for job in node.jobs if job != but]
        return {digest for job in others for digest in self.jobs[job].blobs}

    def _withdraw(self, tasks: Sequence[Task], effect: ef.Withdraw | ef.ShutJob) -> None:
        for task in tasks:
            self._wanted.pop(task, None)
        super().act(effect)
        self._stop_withdrawn()

    def _close_cache(self, job: JobId) -> None:
        if cache := self.host.common.caches[job].pop(self.host.peer, None):
            cache.close()

    # ---- blobs -------------------------------------------------------------------------------

    def _fetch(
        self,
        job: JobId,
        blob: Blob,
        sources: Sequence[PeerId],
        done: Callable[[bool], None],
        keep: bool = True,
    ) -> None:
        """Download a blob. ``done`` is not called after the job was shut or the power lost."""
        life, shuts = self.host.life, self._shuts.get(job, 0)

        def ended(arrived: bool) -> None:
            if life == self.host.life and shuts == self._shuts.get(job, 0):
                done(arrived)

        self.host.bulk.fetch(blob, sources, ended, keep)

    def _fetch_model(self, effect: ef.OpenJob, stages: Sequence[Sequence[Blob]]) -> None:
        """Fetch the blobs of each stage, a few at a time, then load the model."""
        job, host = effect.job, self.host
        if not stages and self._awaits_host(job):
            self.for_job(job, (POLL_MS, POLL_MS), self._fetch_model, effect, stages)
            return
        if not stages:
            ms = 0 if self.loaded or not host.kind.slots else host.common.workload.load_ms
            self.for_job(job, (ms, ms), self._opened, effect)
            return
        waiting, outcomes = list(stages[0]), list[bool]()

        def start() -> None:
            self._fetch(job, waiting.pop(0), (*effect.sources, *host.bulk.connected()), ended)

        def ended(arrived: bool) -> None:
            if not all(outcomes):
                return
            outcomes.append(arrived)
            if not arrived:
                host.tell(ev.JobUnavailable(job, "nobody here has the model", final=False))
            elif waiting:
                start()
            elif len(outcomes) == len(stages[0]):
                self._fetch_model(effect, stages[1:])

        for _ in waiting[:WEIGHTS_AT_ONCE]:
            start()

    def _awaits_host(self, job: JobId) -> bool:
        """Whether this is a volunteer, and the project's host is still fetching a job's inputs."""
        keeper = self.host.common.host
        if keeper is None or keeper.node is None or not self.host.kind.slots:
            return False
        fetches = not keeper.bulk.downloads.keys().isdisjoint(self.jobs[job].packs)
        return fetches or keeper.node.will_keep(job)

    def _opened(self, effect: ef.OpenJob) -> None:
        job, plan, own = effect.job, self.jobs[effect.job], not self.host.number
        self._open[job], self._own[job], self.loaded = True, own, True
        options, caches = plan.options, self.host.common.caches[job]
        caches[self.host.peer] = InputCache(self.host, self.host.bulk, job, caches)
        self.host.tell(ev.InputsKnown(job, plan.known_packs, needs=options.needs, options=options))
        self.host.tell(ev.JobOpened(job, self.host.kind.cores if own else self.host.kind.slots))

    def _kept(self, effect: ef.Fetch, blob: Blob, arrived: bool) -> None:
        job, ref = effect.job, effect.ref
        if not arrived:
            self.host.tell(ev.BlobFailed(job, ref, "nobody here has it"))
            return
        if blob.kind == "outputs":
            self.host.disk.outputs.setdefault(job, {})[blob.digest] = ref.length
            self.host.handled(ref.length // self.host.common.workload.output_bytes)
        self.host.tell(ev.BlobArrived(job, ref))

    def _came(self, effect: ef.Compare, arrived: bool) -> None:
        job, unit, candidate = effect.job, effect.unit, Digest(effect.candidate.sha256)
        verdict = self.verdict(job, unit, candidate, effect.own) if arrived else "unavailable"
        self.host.tell(ev.Compared(job, unit, candidate, effect.own, verdict))

    def _challenged(self, effect: ef.Challenge) -> None:
        job, digest, bulk = effect.job, effect.digest, self.host.bulk
        link, plan = bulk.link_from(effect.peer), self.jobs[job]
        blob = plan.blobs.get(digest) or plan.output(digest, effect.length)

        def answered(good: bool) -> None:
            answer = ev.ChallengeAnswered(job, digest, effect.peer, "good" if good else "absent")
            self.for_job(job, READ_MS, self.host.tell, answer)

        if link is None or not bulk.peers[effect.peer].has(blob, self.host.peer):
            answered(False)
        else:
            sample = blob._replace(kind="challenges")
            bulk.request(link, sample, min(SAMPLE_BYTES, blob.length), answered)

    # ---- units -------------------------------------------------------------------------------

    def _find_input(self, effect: ef.Execute) -> None:
        job, unit = task = effect.job, effect.unit
        self._wanted[task] = effect
        cache = self.host.common.caches[job][self.host.peer]
        search = cache.find(self.jobs[job].input_of(unit), unit)
        drive(search, partial(self._ready, task), lambda: self._wanted.get(task) is effect)

    def _ready(self, task: Task, arrived: bool) -> None:
        effect = self._wanted.pop(task)
        if arrived:
            self.host.disk.inputs.setdefault(task[0], {})[task[1]] = True
            self._cores[task] = effect.cores or self.host.kind.cores
            if self._is_own(task) and not effect.cores:
                self._checks[task] = effect.sources
            super().act(effect)
        else:
            self.host.tell(ev.UnitUnavailable(*task, "nobody here has the input"))

    def _work(self) -> None:
        """Start units. As in the runtime's queue, the publisher's checks go before its share."""
        if self._checks:
            own = self._queues[True]
            self._checks = {task: own[task] for task in self._checks if task in own}
            self._queues[True] = self._checks | own
        super()._work()

    def _at_once(self, task: Task) -> int:
        plan = self.jobs[task[0]]
        if self._is_own(task):  # the cores share the items of a unit
            return -(-self._cores[task] // plan.batch)
        together = 1 if plan.options.decoding is None else -(-GROUP_UNITS // plan.batch)
        return self.host.kind.slots * together

    def _run(self, task: Task, token: int) -> None:
        plan, draft = self.jobs[task[0]], self.drafts.pop(task, b"")
        effort = (plan.workload.check_share or 1) if draft else 1
        ms = plan.rows_of(task[1]) * plan.workload.row_us / 1000 * effort / self.host.speed
        parts = min(plan.batch, self._cores[task]) if self._is_own(task) else 1
        self.host.common.begun.add(task)

        def done() -> None:
            if self._running.get(task) is flows and all(flow.ended for flow in flows):
                del self._running[task]
                self.worked_ms += ms
                self.host.handled(plan.rows_of(task[1]))
                self._finish(task, token, max(1, round(ms)))

        flows = self._running[task] = [self.host.cores.add(ms / parts, done) for _ in range(parts)]

    def _stop_withdrawn(self) -> None:
        for task in [task for task in self._running if task not in self._under_way]:
            self.worked_ms += sum(map(self.host.cores.cancel, self._running.pop(task)))

    def _finish(self, task: Task, token: int, wall_ms: int = 1) -> None:
        host, rows = self.host, self.jobs[task[0]].rows_of(task[1])
        del self._under_way[task]
        self.executed += rows
        digest, length = host.behaviour.right(*task), rows * host.common.workload.output_bytes
        host.disk.outputs.setdefault(task[0], {})[digest] = length
        host.bulk.stored.add(digest)
        tokens = host.behaviour.tokens(*task)
        draft = tokens if rows == 1 else tokens[: len(tokens) // 4 * DRAFT_TOKEN_BYTES + 4] * rows
        host.tell(ev.UnitExecuted(*task, digest, length, wall_ms, draft))
        self._work()

    def _audit(self, answer: ev.ItemsChecked, count: int, wait_ms: int) -> None:
        costs = self.host.common.workload
        ms = count * costs.row_us / 1000 * (costs.check_share or 1)
        tell = partial(self.for_job, answer.job, (0, 0), self.host.tell, answer)
        if count:
            self._item_checks.append((ms, tell))
            self._next_checks()
        else:
            self.host.cores.add(0, tell)

    def _next_checks(self, ended: Callable[[], None] | None = None) -> None:
        """Execute the checks of single rows in turn, one on each core."""
        if ended is not None:
            self._checking -= 1
            ended()
        while self._item_checks and self._checking < self.host.kind.cores:
            self._checking += 1
            ms, tell = self._item_checks.popleft()
            self.host.cores.add(ms, partial(self._next_checks, tell))
