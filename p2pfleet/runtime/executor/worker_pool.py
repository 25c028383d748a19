"""The pool of sandbox children: at most one runs per slot, and stays warm between units.

The governor controls a child from before it loads its model until its unit ends. Idle children are
frozen, so that a compromised one cannot compute between units. An idle child outlives its job for a
while, and serves the same publisher's next job with the same model. On an offline node it stays
until a job needs another child.
"""

from collections import deque
from collections.abc import AsyncIterator, Callable, Container, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext
from fractions import Fraction
from typing import Final, NamedTuple

import msgspec
import trio

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import Cid, JobId, PeerId
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.core.model.memory import (
    UNSHARED,
    Charge,
    Family,
    Sharing,
    charged_bytes,
    slots_that_fit,
)
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.ports.sandbox import ExecutionFault, Sandbox, SandboxJob
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.gpu_slots import NativeGpus
from p2pfleet.runtime.executor.slots import NOBODY, Ramp, Slot, Slots
from p2pfleet.runtime.executor.tab_slots import TabSlots
from p2pfleet.system import usable_cores

KEEP_WARM_S: Final = 60.0
SPARE_UNIT_BYTES, SPARE_SHARE = 2**31, 0.6
"""Larger groups of a large model would take gigabytes from the owner, for little more speed."""


class Loaded(NamedTuple):
    """What a child was started with. Jobs that agree in all of it can share the child."""

    publisher: PeerId
    model: Cid
    limits: Limits
    options: RunOptions

    @classmethod
    def of(cls, publisher: PeerId, model: Cid, limits: Limits, options: RunOptions) -> Loaded:
        """Leave out the options that do not reach the child."""
        return cls(publisher, model, limits, msgspec.structs.replace(options, batch=0, items=0))

    def any_decoding(self) -> Loaded:
        """Leave out what ``SandboxJob.set_decoding`` can change."""
        if (old := self.options.decoding) is None:
            return self
        decoding = Decoding(1, gap_ppm=old.gap_ppm, numeric_class=old.numeric_class)
        return self._replace(options=msgspec.structs.replace(self.options, decoding=decoding))


class WarmChild(NamedTuple):
    """A child that was loaded outside a pool: with what, and how long that took."""

    child: SandboxJob
    limits: Limits
    options: RunOptions
    load_s: float


class _Idle(NamedTuple):
    job: JobId
    child: SandboxJob
    loaded: Loaded | None
    charge: Charge
    load_s: float
    project: bytes = b""
    threads: int = 1
    stopgap: bool = True  # it has one thread because it was started for a trial or a repetition

    def suits(self, threads: int, exactly: bool) -> bool:
        return self.threads == threads if exactly or self.stopgap else self.threads <= threads

    def serves(self, job: JobId, loaded: Loaded | None) -> bool:
        return self.job == job or (loaded is not None and self.loaded == loaded)


class WarmChildFault(ExecutionFault):
    """A child that had run other units, or shares memory, ran out of memory; a new one may not.

    onnxruntime keeps the blocks that it allocated for earlier shapes. Several threads need more
    memory and CPU time than one, and may not start at all, so none of their faults is final either.
    """


THREAD_FAULTS: Final = ("memory", "cpu", "wall", "crash")


class _Order(NamedTuple):
    """The child that a call needs. It is in the family ``kin`` if it runs ``together`` with it."""

    job: JobId
    publisher: PeerId
    limits: Limits
    options: RunOptions
    new: bool
    estimated: bool
    charge: Charge
    kin: Family
    together: bool
    loaded: Loaded | None

    def may_pass_in_new_child(self, fault: ExecutionFault, fresh: bool, threads: int) -> bool:
        """Whether the fault is a :class:`WarmChildFault`. A ``fresh`` child has run nothing yet."""
        had_less_room = (self.together or self.estimated or not fresh) and not self.new
        if fault.kind == "memory" and had_less_room:
            return True
        return threads > 1 and fault.kind in THREAD_FAULTS


def _is_measured(child: SandboxJob) -> bool:
    return not child.shares and child.peak_memory() is not None


class WorkerPool:
    """Lends children to calls in ``fair_share`` order, and kills those no longer needed.

    With ``memory_bytes``, the memory limits of all children add up to no more, unless there is only
    one; a family's weights count once. The nodes of several projects can share a pool; each then
    passes its network's id as ``project``, and ``fair_share`` is a ``ProjectShares``. ``tabs`` and
    ``gpus`` are further slots, which pause with the others. ``sandbox_of`` chooses another
    sandbox than ``sandbox`` by the publisher. The children of a ``resident`` pool outlive their job
    until a new child is needed, and also serve jobs with another decoding.
    """

    def __init__(
        self,
        sandbox: Sandbox,
        slots: int,
        governor: Governor,
        fair_share: FairShare | None = None,
        memory_bytes: int | None = None,
        tabs: TabSlots | None = None,
        sandbox_of: Callable[[PeerId], Sandbox] | None = None,
        *,
        resident: bool = False,
    ) -> None:
        self.resident = resident
        self.tabs = tabs
        self.gpus: NativeGpus | None = None
        if tabs is not None:
            tabs.native_bytes, tabs.limit_native = self._native_bytes, self._leave_to_gpu
        self._memory_bytes = memory_bytes
        self._running: list[Charge] = []
        self._unfit: deque[Family] = deque(maxlen=64)  # their children could not load in a family
        self.sandbox_of = sandbox_of or (lambda publisher: sandbox)
        self._unit_bytes = 2**40
        self.governor = governor
        self._pausing: set[bytes] = set()
        self._slots = Slots(max(1, slots), fair_share or FairShare(), self._warm)
        self._slots.memory_bytes = memory_bytes
        self.slots = max(1, slots)
        self._idle: list[_Idle] = []
        self._ended: set[JobId] = set()
        self._busy: dict[int, tuple[JobId, SandboxJob, bytes]] = {}
        self._go = trio.Event()
        self._go.set()
        self._next = 0
        self._shares: dict[int, trio.CapacityLimiter] = {}

    def count_computed(self, items: int) -> None:
        """Add to the total from which the GPU's share of the work is computed."""
        if self.tabs is not None:
            self.tabs.all_units += items

    def resize(self, slots: int, memory_bytes: int | None, unit_bytes: int) -> None:
        """Adopt new limits, and end the idle children. The caller ends the running units."""
        slots = max(1, slots)
        if (slots, memory_bytes, unit_bytes) != (self.slots, self._memory_bytes, self._unit_bytes):
            self._slots.memory_bytes = memory_bytes
            self._slots.add(slots - self.slots)
            self.slots, self._memory_bytes, self._unit_bytes = slots, memory_bytes, unit_bytes
            while self._idle:
                self._idle.pop().child.kill()

    async def sharing(
        self, model: Callable[[], bytes], limits: Limits, publisher: PeerId, options: RunOptions
    ) -> Sharing:
        """Return what the children of a job would hold once, if that makes a difference."""
        if (self.slots == 1 and self.holds(limits)) or not options.weights:
            return UNSHARED
        data = await trio.to_thread.run_sync(model)
        sharing = await self.sandbox_of(publisher).sharing(data, limits, options)
        return (
            sharing if self.slots_for(limits, sharing) > 1 or not self.holds(limits) else UNSHARED
        )

    def holds(self, limits: Limits, sharing: Sharing = UNSHARED) -> bool:
        """Whether one child stays within the limits for a unit and for all."""
        most = min(self._unit_bytes, self._memory_bytes or self._unit_bytes)
        return limits.memory_bytes - sharing.packed_bytes <= most

    def slots_for(self, limits: Limits, sharing: Sharing = UNSHARED) -> int:
        """Return how many children with these limits can run at once."""
        if self._memory_bytes is None:
            return self.slots
        return min(self.slots, slots_that_fit(self._memory_bytes, limits.memory_bytes, sharing))

    def slots_beside_gpu(self, limits: Limits, sharing: Sharing) -> int:
        """Return :meth:`slots_for` within the memory that the GPU leaves now."""
        if self._memory_bytes is None:
            return self.slots
        left = self._memory_bytes - self._slots.lent_bytes
        return min(self.slots, slots_that_fit(left, limits.memory_bytes, sharing))

    def _leave_to_gpu(self, most_bytes: int | None, strict: bool) -> None:
        lent = 0 if most_bytes is None else max(0, (self._memory_bytes or 0) - most_bytes)
        self._slots.lend(lent, strict)
        if lent:
            self._evict()

    def with_spare_memory(
        self, limits: Limits, sharing: Sharing = UNSHARED, threads: int = 1
    ) -> Limits:
        """Return ``limits`` with the memory that a child can have without idling another slot.

        Beyond ``SPARE_UNIT_BYTES``, the children together get only ``SPARE_SHARE`` of the total.
        Children with ``threads`` divide what all children with one thread would have.
        """
        spare = 2**40
        if (total := self._memory_bytes) is not None:
            once, slots = sharing.weights_bytes, self.slots_for(limits, sharing)
            shared = once + sharing.packed_bytes
            whole, part = ((room - once) // slots for room in (total, int(total * SPARE_SHARE)))
            own = max(min(whole, SPARE_UNIT_BYTES - shared), part, limits.memory_bytes - shared)
            spare = shared + own * slots // min(slots, max(1, self.slots // threads))
        return msgspec.structs.replace(
            limits, memory_bytes=max(limits.memory_bytes, min(spare, self._unit_bytes))
        )

    @property
    def contended(self) -> bool:
        """Whether a call waits for a slot."""
        shares = self._shares.values()
        return self._slots.contended or any(one.statistics().tasks_waiting for one in shares)

    def _share(self, cores: int) -> trio.CapacityLimiter:
        return self._shares.setdefault(cores, trio.CapacityLimiter(cores))

    @asynccontextmanager
    async def child(
        self,
        job: JobId,
        model: Callable[[], bytes],
        limits: Limits,
        publisher: PeerId = NOBODY,
        *,
        new: bool = False,
        options: RunOptions = PLAIN,
        shared: Cid | None = None,
        ramp: Ramp | None = None,
        project: bytes = b"",
        charged: Limits | None = None,
        cores: int = 0,
        sharing: Sharing = UNSHARED,
        threads: int = 1,
    ) -> AsyncIterator[SandboxJob]:
        """Lend a child with the job's model loaded, for one call. Raises ExecutionFault.

        The child returns to the pool after a success or an ``input`` or ``output`` fault. Any other
        fault or a cancellation kills it.

        Args:
            new: Lend a child that has run nothing yet, has one thread, and shares no memory
                unless it fits only so.
            shared: The model's id, if the publisher's other jobs may use the same child.
            ramp: A further limit on the job's concurrent calls.
            charged: What the child counts as in the pool, if that is more than ``limits``.
            cores: Only so many calls that give this number get or await a slot at once. So other
                calls do not queue behind them.
            sharing: What :meth:`sharing` has returned for the job.
            threads: The child's threads, each of which occupies a slot. Without ``cores``, a warm
                child with fewer may serve, so that audits do not load the model again.
        """
        order = self._order(job, limits, publisher, options, shared, charged, sharing, new)
        threads, charge = 1 if new else min(threads, self.slots), order.charge
        async with (
            self._share(cores) if cores else nullcontext(),
            nullcontext() if ramp is None else ramp.admit(),
            self._room(PeerId(project + publisher), job, charge, threads) as slot,
        ):
            idle, began = self._take_suitable(order, threads, cores > 0), trio.current_time()
            if idle is None:
                child = await self._start(order, model, threads, ramp)
            else:
                child, threads = idle.child, idle.threads
            key = self._next
            self._next += 1
            self._busy[key] = (job, child, project)
            self._running.append(charge)
            if self.tabs is not None:
                self.tabs.shed()
            self.governor.take(child)
            fresh = loading = idle is None
            healthy, load_s = False, 0.0
            try:
                if idle is None:
                    await child.load()
                    slot.loaded()
                    fresh, loading = not child.shares, False
                elif self.resident and options.decoding and idle.job != job:
                    await child.set_decoding(options.decoding)
                load_s = trio.current_time() - began if idle is None else idle.load_s
                if ramp is not None:
                    ramp.ready(load_s, self._children_of(order))
                yield child
                healthy = True
            except ExecutionFault as fault:
                healthy = fault.kind in ("input", "output")
                if fault.kind == "memory" and order.together and loading:
                    self._unfit.append(order.kin)
                if order.may_pass_in_new_child(fault, fresh, threads):
                    raise WarmChildFault(fault.kind, fault.reason) from fault
                raise
            finally:
                self.governor.drop(child)
                self._running.remove(charge)
                if self._busy.pop(key, None) is not None and healthy:
                    self._keep(
                        _Idle(job, child, order.loaded, charge, load_s, project, threads, new)
                    )
                else:
                    child.kill()

    def _order(
        self, job: JobId, limits: Limits, publisher: PeerId, options: RunOptions,
        shared: Cid | None, charged: Limits | None, sharing: Sharing, new: bool,
    ) -> _Order:  # fmt: skip
        """Decide a child's limits, whether it shares memory, and which jobs it can serve."""
        # An offline node has only estimated the memory of a job with drafts.
        estimated = self.resident and options.decoding is not None and options.decoding.gap_ppm > 0
        if new and estimated:
            limits = charged = self.with_spare_memory(limits, sharing, self.slots)
        charge = Charge((charged or limits).memory_bytes)
        kin = Family(job if shared is None else (publisher, shared, options.weights), sharing)
        must_share = sharing.packed_bytes > 0 and not self.holds(limits)
        if together := must_share or (sharing != UNSHARED and not new and kin not in self._unfit):
            charge = charge._replace(family=kin)
        loaded = None if shared is None else Loaded.of(publisher, shared, limits, options)
        if self.resident and loaded is not None:
            loaded = loaded.any_decoding()
        return _Order(
            job, publisher, limits, options, new, estimated, charge, kin, together, loaded
        )

    def _take_suitable(self, order: _Order, threads: int, exactly: bool) -> _Idle | None:
        """Take an idle child for the job. One that does not suit is killed, to make room."""
        idle = self._take(order.job, order.loaded)
        if idle is not None and (
            order.new
            or idle.charge.family != order.charge.family
            or not idle.suits(threads, exactly)
        ):
            idle.child.kill()
            return None
        return idle

    async def _start(
        self, order: _Order, model: Callable[[], bytes], threads: int, ramp: Ramp | None
    ) -> SandboxJob:
        if self.resident:
            self._kill_idle(lambda one: one.job in self._ended and one.loaded != order.loaded)
        self._evict()
        data = await trio.to_thread.run_sync(model)
        await self._unpaused()
        # Sharing doubles the time of a load, and a ramp's first child often stays alone.
        alone = self.slots_for(order.limits) == 1 or 2 * threads > self.slots
        alone |= order.new or (ramp is not None and ramp.single)
        family = order.kin if order.together else None if alone else order.loaded or order.job
        return await self.sandbox_of(order.publisher).start_threaded_in(
            family, self._within_cores(threads), data, order.limits, order.options
        )

    def _children_of(self, order: _Order) -> int:
        busy = sum(owner == order.job for owner, *_ in self._busy.values())
        return busy + sum(one.serves(order.job, order.loaded) for one in self._idle)

    def _keep(self, idle: _Idle) -> None:
        """Freeze a child for later calls. Without a memory limit, only one for each slot stays."""
        idle.child.freeze()
        self._idle.append(idle)
        while self._memory_bytes is None and len(self._idle) > self.slots:
            self._idle.pop(0).child.kill()

    def _within_cores(self, slots: int) -> int:
        """Return the threads for so many slots: fewer if the pool has more slots than cores.

        Threads that share a core would spin while they wait for each other.
        """
        return 1 if slots == 1 else max(1, min(slots, slots * usable_cores() // self.slots))

    def adopt(self, job: JobId, warm: WarmChild, loaded: Loaded | None) -> None:
        """Keep ``warm`` as an idle child of ``job``, or kill it if it is not needed.

        ``loaded`` is given if the publisher's other jobs may use it too.
        """
        if any(idle.serves(job, loaded) for idle in self._idle):
            warm.child.kill()
            return
        warm.child.freeze()
        charge = Charge(warm.limits.memory_bytes)
        self._idle.append(_Idle(job, warm.child, loaded, charge, warm.load_s))
        if self._memory_bytes is None and len(self._idle) > self.slots:
            self._idle.pop(0).child.kill()
        self._evict()

    @contextmanager
    def lend(
        self, suits: Callable[[Loaded], bool], running: Container[JobId]
    ) -> Iterator[WarmChild | None]:
        """Lend an idle child that ``suits`` for a trial, and take it back if it is still alive.

        Without one, the trial starts its own, and only the ``running`` jobs keep their children.
        """
        self._kill_idle(lambda one: one.job not in running and not _is_measured(one.child))
        idle = next((one for one in self._idle[::-1] if one.loaded and suits(one.loaded)), None)
        if idle is None or idle.loaded is None:
            self._kill_idle(lambda one: one.job not in running)
            yield None
            return
        self._idle.remove(idle)
        idle.child.thaw()
        try:
            yield WarmChild(idle.child, idle.loaded.limits, idle.loaded.options, idle.load_s)
        finally:
            if not _is_measured(idle.child):
                idle.child.kill()
            else:
                idle.child.freeze()
                self._idle.append(idle)
                self._evict()

    def room(
        self, publisher: PeerId, job: JobId, limits: Limits
    ) -> AbstractAsyncContextManager[Slot]:
        """Take a slot, and more than one for a child that needs the memory of several."""
        return self._room(publisher, job, Charge(limits.memory_bytes))

    @asynccontextmanager
    async def _room(
        self, publisher: PeerId, job: JobId, charge: Charge, threads: int = 1
    ) -> AsyncIterator[Slot]:
        fitting = self.slots
        if self._memory_bytes is not None:
            fitting = slots_that_fit(self._memory_bytes, charge.limit_bytes, charge.family.sharing)
        size = max(
            Fraction(self.slots, min(self.slots, fitting)), Fraction(min(threads, self.slots))
        )
        async with self._slots.slot(publisher, job, size, charge) as slot:
            await self._unpaused()
            yield slot

    def _evict(self) -> None:
        """End the idle children whose memory a new one needs, and any beyond two for each slot."""
        charges = self._slots.charges
        while self._idle and self._memory_bytes is not None:
            few = len(self._idle) + len(charges) <= 2 * self.slots
            if few and self._with_idle(charges) <= self._memory_bytes - self._slots.lent_bytes:
                return
            self._idle.pop(0).child.kill()

    def _native_bytes(self) -> int:
        return self._with_idle(self._running)

    def _with_idle(self, charges: list[Charge]) -> int:
        return charged_bytes([*charges, *(idle.charge for idle in self._idle)])

    def _warm(self) -> list[JobId]:
        return [idle.job for idle in self._idle]

    async def _unpaused(self) -> None:
        while not self._go.is_set():
            await self._go.wait()

    def _take(self, job: JobId, loaded: Loaded | None) -> _Idle | None:
        for place, idle in enumerate(self._idle):
            if idle.serves(job, loaded):
                return self._idle.pop(place)
        return None

    def set_paused(self, paused: bool, project: bytes = b"") -> None:
        """Freeze the running children and start no more, or resume once all projects do.

        Any other pool that shares the governor must be paused too.
        """
        (self._pausing.add if paused else self._pausing.discard)(project)
        paused = bool(self._pausing)
        if paused != self._go.is_set():
            return
        self.governor.set_paused(paused)
        self._slots.set_paused(paused)
        if self.tabs is not None:
            self.tabs.set_paused(paused)
        if self.gpus is not None:
            self.gpus.set_paused(paused)
        if paused:
            self._go = trio.Event()
            for job in list(self._ended):
                self.end(job)
        else:
            self._go.set()

    def end(self, job: JobId, *, keep_warm: bool = False) -> bool:
        """Kill the job's children, also those in the middle of a unit.

        With ``keep_warm``, idle children that can be shared stay until the next call for this job
        or a pause. Returns whether any did.
        """
        for key in [key for key, (owner, *_) in self._busy.items() if owner == job]:
            self._busy.pop(key)[1].kill()
        for idle in [idle for idle in self._idle if idle.job == job]:
            if idle.loaded is None or not (keep_warm and self._go.is_set()):
                self._idle.remove(idle)
                idle.child.kill()
        self._ended = (self._ended | {job}).intersection(self._warm())
        return job in self._ended

    def end_idle(self, publisher: PeerId) -> None:
        """Kill the children that are kept warm for a publisher's next job."""
        self._kill_idle(lambda one: one.loaded is not None and one.loaded.publisher == publisher)
        if self.gpus is not None:
            self.gpus.unload_idle(publisher)

    def close(self, project: bytes = b"") -> None:
        """Kill the children of ``project``, or all."""
        for key in [key for key, busy in self._busy.items() if project in (b"", busy[2])]:
            self._busy.pop(key)[1].kill()
        self._kill_idle(lambda one: project in (b"", one.project))

    def _kill_idle(self, chosen: Callable[[_Idle], bool]) -> None:
        for idle in list(filter(chosen, self._idle)):
            self._idle.remove(idle)
            idle.child.kill()
