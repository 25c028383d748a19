"""The owner's browser tabs as further slots of the worker pool.

Loading a model takes a tab seconds, so a job gets a tab for a *turn* of many calls. A tab cannot be
frozen in the middle of a unit, so a pause ends its child.
"""

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from functools import partial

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
        wanted_bytes: The memory that native children have to leave to its job on the GPU.
        on_wanted: Called when that changes, and when the job has loaded.
        loading: Whether that job waits for its memory or is being loaded.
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
        self.executed = self.held_bytes = self.wanted_bytes = 0
        self.on_wanted: Callable[[], None] = lambda: None
        self.loading = False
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

    def want(self, wanted_bytes: int, loading: bool = False) -> None:
        """Ask the native children to leave this much memory."""
        self.wanted_bytes, self.loading = wanted_bytes, loading
        self.on_wanted()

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
                self.end(job)
                raise
            finally:
                if not self._warm:
                    self.end()
                self.working_on = None

    async def child(self, job: JobId, work: TabWork) -> SandboxJob:
        """Return the job's child during its turn, loading the model if necessary.

        Raises:
            ExecutionFault: As :meth:`Tab.start`.
            OverBudget: The model does not fit into today's traffic.
            Unsuited: The job would run only on the GPU, and that is refused.
        """
        if job in self._warm:
            return self._warm[job]
        self.unload()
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
        if work.gpu_only_bytes and self.holds(job):  # the tab has freed its copy of the weights
            self.held_bytes = work.gpu_only_bytes
            self.want(self.held_bytes)
        self.load_s = trio.current_time() - began
        return child

    async def _reserve(self, work: TabWork) -> TabWork:
        """Reserve a job's memory, and let it use this machine's GPU if that passes its probe.

        A model that is also on the processor needs spare memory for its second copy.
        """
        gpu_only, second = _gpu_only(work), 0
        if self.probe and 0 < _second_bytes(work) < self.spare_bytes:
            second = min(self.spare_bytes, work.footprint)
        self.held_bytes = _loading_bytes(work) + second
        try:
            if self.probe and (gpu_only or second):
                return replace(work, gpu_bytes=second, adapter=await self.probe())
        except Unsuited:
            if gpu_only:
                raise
            self.held_bytes = min(self.held_bytes, work.footprint)
        return replace(work, gpu_bytes=0) if self.local else work

    def transfer(self, length: int) -> None:
        """Count bytes that are about to be sent. Raises :class:`OverBudget`."""
        self.traffic.check(length)
        self.traffic.count(length)

    def unload(self) -> None:
        """Kill the child, if there is one."""
        if self._warm:
            self.end()

    def end(self, job: JobId | None = None) -> None:
        """Kill the child of ``job``, or of any job and then also free reserved memory."""
        if job is None or job in self._warm:
            while self._warm:
                self._warm.popitem()[1].kill()
            self.held_bytes = 0
            self.want(0)


def _gpu_only(work: TabWork) -> bool:
    return work.gpu_only_bytes > 0 or work.options.decoding is not None


def _loading_bytes(work: TabWork) -> int:
    return max(work.footprint, work.gpu_only_bytes)


def _second_bytes(work: TabWork) -> int:
    """Return what loading a second copy onto the GPU takes; 0 if the job gets none."""
    if _gpu_only(work) or not isinstance(work.manifest.comparison, Tolerance):
        return 0
    return 2 * (work.manifest.model_bytes + work.options.weights_bytes)


def _identity(work: TabWork) -> object:
    terms, options = work.manifest, replace(work.options, batch=0, items=0)
    return terms.publisher, terms.model, terms.limits, terms.comparison, options, _gpu_only(work)


class BrowserDemand:
    """What jobs need of the browser that this machine starts, which runs only for them.

    Attributes:
        tries_gpu: Whether it helps with jobs that also run natively.
        standby: Whether it worked when it was stopped, and has not failed or been slow to start
            since. A job may then claim a unit for it, which is how it learns of new work.
        failed: Whether it cannot run.
        gpu_refusal: Why its GPU is not used, if that has failed the last probe.
        gpu_units: The units that its GPU has computed; of a batch, each item.
        gpu_note: Why the last job was not on the GPU; empty if that has computed since.
        waiting: The jobs that claim nothing for it until it runs.
        declined: Why it is not started for a job.
        asked_at: When a job last had units for it.
        changed: Set when a job asks or begins to wait. The browser replaces it.
    """

    def __init__(self, tries_gpu: bool) -> None:
        self.tries_gpu = tries_gpu
        self.standby = self.failed = False
        self.gpu_refusal = self.gpu_note = ""
        self.gpu_units = 0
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
        limit_native: Keeps those children within some bytes, or lifts that limit. With ``True``,
            it holds for a single child too.
        child_bytes: For each open job, the memory of one native child while it has units.
        all_units: The units that native children and tabs have computed; of a batch, each item.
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
        self.limit_native: Callable[[int | None, bool], None] = lambda most_bytes, strict: None
        self.child_bytes: dict[JobId, Callable[[], int]] = {}
        self.all_units = 0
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

    def room_beside(self, slot: TabSlot, child_bytes: int | None = None) -> int:
        """Return a local tab's memory beside one native child, by default of any job with units."""
        assert slot.memory_bytes is not None
        if child_bytes is None:
            child_bytes = max((one() for one in self.child_bytes.values()), default=0)
        return slot.memory_bytes() - (0 if self.budget is None else child_bytes)

    def make_room(self, slot: TabSlot, job: JobId, work: TabWork) -> bool:
        """Return whether a tab may load a job now, after unloading other idle jobs for it.

        A job for the GPU also displaces busy ones. It waits for only one tab, so they would not
        give way. Native children finish their units first.
        """
        slot.adopt(job, work)
        if slot.memory_bytes is None or slot.holds(job):
            return True
        slot.unload()
        needed = _loading_bytes(work)
        if work.gpu_only_bytes:
            slot.on_wanted = partial(self._limit_native, slot)
            slot.want(needed, loading=True)
        room = slot.memory_bytes() - self.native_bytes()
        usable = slot.probe and not (self.browser and self.browser.gpu_refusal)
        if usable and 0 < _second_bytes(work) < room - needed:
            self.shed(min(room, 2 * needed), lambda one: one.working_on is None or one.holds(job))
        urgent = _gpu_only(work) and needed <= room
        fits = self.shed(
            needed, lambda one: (urgent or one.working_on is None) and not one.holds(job)
        )
        slot.spare_bytes = slot.memory_bytes() - self._taken_bytes() - needed
        return fits

    def _limit_native(self, slot: TabSlot) -> None:
        if self.budget is None or not slot.wanted_bytes:
            self.limit_native(None, False)
        else:
            self.limit_native(self.budget() - slot.wanted_bytes, slot.loading)

    def _taken_bytes(self) -> int:
        native = 0 if self.budget is None else self.native_bytes()
        return native + sum(one.held_bytes for one in self.present if one.local)

    def shed(self, more: int = 0, may: Callable[[TabSlot], bool] = lambda one: True) -> bool:
        """Unload tabs on this machine until ``more`` bytes fit; return whether they do."""
        if self.budget is None:
            return True
        local = [one for one in self.present if one.local and one.held_bytes]
        local.sort(key=lambda one: one.tries_gpu)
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
