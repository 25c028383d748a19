"""The owner's browser tabs as further slots of the worker pool.

Loading a model takes a tab seconds, so a job gets a tab for a *turn* of many calls. A tab cannot be
frozen in the middle of a unit, so a pause ends its child.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext

import trio
from msgspec.structs import replace

from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import Cid, JobId, PeerId
from p2pfleet.core.rules.tabs import ADDRESS_BYTES, unfit_for_tabs
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.sandbox import ExecutionFault, SandboxJob
from p2pfleet.ports.tabs import Admit, Tab, TabWork, Unsuited
from p2pfleet.ports.traffic import UNLIMITED, TrafficLimit
from p2pfleet.runtime.executor.slots import Slots
from p2pfleet.system.cpu_time import DELEGATED


class TabSlot:
    """One connected tab: the owner's, or a visitor's.

    Attributes:
        memory_bytes: For a browser on this machine, what the owner's memory limit leaves to a job
            there; ``None`` on another device.
        traffic: The budget that its transfers count against.
        tries_gpu: For a browser on this machine, whether this tab may use the GPU.
        probe: Tests that GPU, and returns its name. Raises :class:`Unsuited` if it is refused.
        spare_bytes: The memory that the other tabs leave beside its next job.
        paired_here: Whether it is a paired tab in the owner's own browser on this machine.
        held_bytes: The most memory that its loaded job may take.
        executed: The units whose output it has supplied; of a batch, each item.
        working_on: The name of the job whose turn it is.
        declined: Why it gets no more units of an open job.
        models: The models that it has been sent.
        closing: Whether it is to finish its call and get no other.
    """

    def __init__(
        self,
        tab: Tab,
        fair_share: FairShare,
        memory_bytes: Callable[[], int] | None = None,
        traffic: TrafficLimit = UNLIMITED,
        tries_gpu: bool = True,
        paired_here: bool = False,
        probe: Callable[[], Awaitable[str]] | None = None,
    ) -> None:
        self.probe, self.spare_bytes = probe, 0
        self.tab, self.memory_bytes, self.traffic = tab, memory_bytes, traffic
        self.tries_gpu, self.paired_here = tries_gpu, paired_here
        self.executed = self.held_bytes = 0
        self.working_on: str | None = None
        self.declined: dict[JobId, str] = {}
        self.models: set[Cid] = set()
        self.load_s = 0.0
        self.closing = False
        self._warm: dict[JobId, SandboxJob] = {}
        self._loaded: object = None
        self._turns = Slots(1, fair_share, self._warm.keys)

    @property
    def local(self) -> bool:
        """Whether this node has started the browser."""
        return self.memory_bytes is not None

    @property
    def ready(self) -> bool:
        """Whether it takes units now."""
        return self.tab.ready and not self.closing

    @property
    def contended(self) -> bool:
        """Whether another job waits for its turn."""
        return self._turns.contended

    def computing(self) -> AbstractContextManager[None]:
        """Count the block as the node's own processor time, if nothing else measures it.

        Otherwise the node would take a tab on its machine for another program, and pause.
        """
        return DELEGATED.one_core() if self.paired_here else nullcontext()

    def holds(self, job: JobId) -> bool:
        """Whether it has the job's model loaded."""
        return job in self._warm

    def adopt(self, job: JobId, work: TabWork) -> None:
        """Hand separate weights on to the next part of a task, since they take long to load."""
        if self._warm and work.options.weights and self._loaded == _identity(work):
            self._warm[job] = self._warm.popitem()[1]

    def misfit(self, work: TabWork) -> str:
        """Return why this tab cannot hold a job; else an empty text."""
        most = self.tab.memory_bytes
        model_bytes = work.manifest.model_bytes + work.options.weights_bytes
        if not self.local and (why := unfit_for_tabs(work.manifest, work.options.needs)):
            return why
        if self.memory_bytes is not None and (lacking := work.footprint - self.memory_bytes()) > 0:
            return (
                f"it needs {work.footprint / 2**20:,.0f} MiB of memory in the browser, "
                f"{math.ceil(lacking / 2**20):,} MiB more than total_memory_mb leaves for that"
            )
        for what, size, limit in (
            ("of memory", min(ADDRESS_BYTES, work.manifest.limits.memory_bytes), most),
            ("for its model", model_bytes, self.tab.download_bytes),
        ):
            if size > limit:
                return f"it needs {size / 2**20:,.0f} MiB {what}; the limit is {limit >> 20:,} MiB"
        return ""

    @asynccontextmanager
    async def turn(self, job: JobId, manifest: Manifest, project: bytes) -> AsyncIterator[None]:
        """Wait for the tab, in fair-share order. An exception ends the job's child."""
        async with self._turns.slot(PeerId(project + manifest.publisher), job):
            self.working_on = manifest.name
            try:
                yield
            except BaseException:
                self.end(job if self._warm else None)
                raise
            finally:
                self.working_on = None

    async def child(self, job: JobId, work: TabWork) -> SandboxJob:
        """Return the job's child during its turn, loading the model if necessary.

        Raises:
            ExecutionFault: As :meth:`Tab.start`.
            OverBudget: The model does not fit into today's traffic.
            Unsuited: The job generates text, and the GPU is refused.
        """
        if job in self._warm:
            return self._warm[job]
        self.end()
        if work.manifest.model not in self.models:
            self.transfer(work.manifest.model_bytes + work.options.weights_bytes)
            self.models.add(work.manifest.model)
        began = trio.current_time()
        work = await self._reserve(work)
        if not self.held_bytes:
            raise ExecutionFault("killed", "its memory was taken back during the probe")
        child = self._warm[job] = self.tab.start(work)
        self._loaded = _identity(work)
        with self.computing():
            await child.load()
        self.load_s = trio.current_time() - began
        return child

    async def _reserve(self, work: TabWork) -> TabWork:
        """Reserve a job's memory, and let it use this machine's GPU if that passes its probe.

        Other models than decoders are on the GPU as a second copy, which needs spare memory.
        """
        generates, second = work.options.decoding is not None, 0
        size = work.manifest.model_bytes + work.options.weights_bytes
        tolerant = isinstance(work.manifest.comparison, Tolerance)
        if self.probe and tolerant and not generates and self.spare_bytes > 2 * size:
            second = min(self.spare_bytes, work.footprint)
        self.held_bytes = work.footprint + second
        try:
            if self.probe and (generates or second):
                return replace(work, gpu_bytes=second, adapter=await self.probe())
        except Unsuited:
            if generates:
                raise
            self.held_bytes = min(self.held_bytes, work.footprint)
        return replace(work, gpu_bytes=0) if self.local else work

    def transfer(self, length: int) -> None:
        """Count bytes that are about to be sent. Raises :class:`OverBudget`."""
        self.traffic.check(length)
        self.traffic.count(length)

    def end(self, job: JobId | None = None) -> None:
        """Kill the child of ``job``, or of any job and then also free reserved memory."""
        if job is None:
            self.held_bytes = 0
        for owner in [owner for owner in self._warm if job in (None, owner)]:
            self.held_bytes = 0
            self._warm.pop(owner).kill()


def _identity(work: TabWork) -> object:
    terms, options = work.manifest, replace(work.options, batch=0, items=0)
    return terms.publisher, terms.model, terms.limits, terms.comparison, options


class BrowserDemand:
    """What jobs need of the browser that this machine starts, which runs only for them.

    Attributes:
        tries_gpu: Whether it helps with jobs that also run natively.
        standby: Whether it worked when it was stopped, and has not failed or been slow to start
            since. A job may then claim a unit for it, which is how it learns of new work.
        failed: Whether it cannot run.
        gpu_refusal: Why its GPU is not used, if that has failed the last probe.
        waiting: The jobs that claim nothing for it until it runs.
        declined: Why it is not started for a job.
        asked_at: When a job last had units for it.
        changed: Set when a job asks or begins to wait. The browser replaces it.
    """

    def __init__(self, tries_gpu: bool) -> None:
        self.tries_gpu = tries_gpu
        self.standby = self.failed = False
        self.gpu_refusal = ""
        self.waiting: set[JobId] = set()
        self.declined: dict[JobId, str] = {}
        self.asked_at = -math.inf
        self.changed = trio.Event()

    def ask(self) -> None:
        """Start the browser, or keep it running."""
        self.asked_at = trio.current_time()
        self.changed.set()


class TabSlots:
    """The tabs of a machine, which all its projects share.

    Attributes:
        admit: Decides whether a job suits tabs.
        only: Whether other publishers' units run nowhere else, unless ``exempt`` says so.
        budget: The memory that the tabs on this machine share with the native children, if they do.
        native_bytes: What those children may take now.
        browser: The demand for this machine's own browser, if it has one.
        watchers: Called after every change of the tabs, their readiness or the pause.
    """

    def __init__(
        self,
        admit: Admit,
        only: bool = False,
        exempt: Callable[[PeerId], bool] = lambda publisher: False,
        budget: Callable[[], int] | None = None,
    ) -> None:
        self.admit, self.only, self._exempt, self.budget = admit, only, exempt, budget
        self.native_bytes: Callable[[], int] = lambda: 0
        self.paused = False
        self.present: list[TabSlot] = []
        self.browser: BrowserDemand | None = None
        self.watchers: list[Callable[[], None]] = []

    def native(self, publisher: PeerId) -> bool:
        """Whether a publisher's units also run outside tabs."""
        return not self.only or self._exempt(publisher)

    def local_most(self, work: TabWork) -> int:
        """Return how many tabs on this machine can hold a job at once."""
        return len(self.present) if self.budget is None else self.budget() // work.footprint

    def make_room(self, slot: TabSlot, job: JobId, work: TabWork) -> bool:
        """Return whether a tab may load a job now, after unloading other idle jobs for it.

        A decoder also displaces busy ones. It waits for only one tab, so they would not give way.
        """
        slot.adopt(job, work)
        if slot.memory_bytes is None or slot.holds(job):
            return True
        slot.end()
        room = slot.memory_bytes() - self.native_bytes()
        urgent = work.options.decoding is not None and work.footprint <= room
        fits = self.shed(
            work.footprint, lambda one: (urgent or one.working_on is None) and not one.holds(job)
        )
        slot.spare_bytes = slot.memory_bytes() - self._taken_bytes() - work.footprint
        return fits

    def _taken_bytes(self) -> int:
        native = 0 if self.budget is None else self.native_bytes()
        return native + sum(one.held_bytes for one in self.present if one.local)

    def shed(self, more: int = 0, may: Callable[[TabSlot], bool] = lambda one: True) -> bool:
        """Unload tabs on this machine until ``more`` bytes fit; return whether they do."""
        if self.budget is None:
            return True
        local = [one for one in self.present if one.local]
        free = self.budget() - self._taken_bytes() - more
        for one in filter(may, local):
            if free < 0:
                free += one.held_bytes
                one.end()
        return free >= 0

    @contextmanager
    def holding(self, slot: TabSlot) -> Iterator[None]:
        """Offer a tab to jobs during the block. Call :meth:`notify` when its readiness changes."""
        self.present.append(slot)
        self.notify()
        try:
            yield
        finally:
            self.present.remove(slot)
            slot.end()
            self.notify()

    def set_paused(self, paused: bool) -> None:
        """Stop all tabs at once, or let them go on."""
        self.paused = paused
        for slot in self.present if paused else ():
            slot.end()
        self.notify()

    def notify(self) -> None:
        """Tell the watchers that something has changed."""
        for watcher in list(self.watchers):
            watcher()
