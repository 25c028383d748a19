"""Run a job's ready units in the children of a worker pool."""

import logging
from collections.abc import AsyncIterator, Container, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.job import Limits
from p2pfleet.core.model.memory import UNSHARED, Sharing
from p2pfleet.core.wire.batches import Item
from p2pfleet.ports.sandbox import Execution, ExecutionFault, SandboxJob
from p2pfleet.runtime.executor.pipeline.groups import native_control, run_group
from p2pfleet.runtime.executor.pipeline.job import OpenedJob
from p2pfleet.runtime.executor.pipeline.queue import AHEAD_BYTES, Step, UnitQueue
from p2pfleet.runtime.executor.pipeline.workload import ONE_THREAD, Workload
from p2pfleet.runtime.executor.run_units import duration_ms, run_items, run_units
from p2pfleet.runtime.executor.slots import Ramp, divide_cores
from p2pfleet.runtime.executor.worker_pool import THREAD_FAULTS, WarmChildFault

log = logging.getLogger(__name__)

USUAL_OUTPUT_BYTES: Final = 64 * 2**20
"""The output limit of most jobs, far above their outputs."""
CALL_MS: Final = 20
CALL_UNITS: Final = 64


def _buffer_bytes(input_bytes: int, output_bytes: int) -> int:
    """Return the memory that a call with large data takes outside its child's limit.

    The node and the shared arena each hold the input and the output, and the next input is
    prefetched.
    """
    return 3 * max(0, input_bytes - AHEAD_BYTES) + 2 * max(0, output_bytes - USUAL_OUTPUT_BYTES)


class NativeCalls:
    """The queue's first consumer. Only its faults fail a unit.

    Attributes:
        slots: How many calls run at once.
        threads: The threads of the child of each.
        unit_ms: The time of a unit in the last call.
        reserved: How many slots run no group, so that they are free to check a GPU.
    """

    def __init__(
        self, job: OpenedJob, queue: UnitQueue, native: bool, sharing: Sharing, workload: Workload
    ) -> None:
        self._job, self._queue, self._pool = job, queue, job.context.children
        own, limits = job.context.own, job.manifest.limits
        self._groups = job.drafts is not None and not own
        # The trial's child is in no family, and is kept unless a family gains cores or room.
        gains = self._pool.slots_for(limits, sharing) > self._pool.slots_for(limits)
        gains |= not self._pool.holds(limits)
        self._sharing = sharing = sharing if gains or not own else UNSHARED
        self._native, self._workload = native, workload
        self._buffers = 0 if own else _buffer_bytes(job.inputs.largest, limits.output_bytes)
        self._fitting = self._pool.slots_for(self._charge(self._limits_of(1)), sharing)
        # A publisher only checks drafts until it is told to compute a share.
        self._divide(self._pool.slots, workload._replace(prompts=0) if own else workload)
        self.unit_ms: float | None = None
        self._ramp = Ramp(self._fitting) if own else None
        self._calls = self.reserved = 0
        self._granted_cores = self._cores = self._background_calls = 0
        self._turns: dict[trio.Lock, SandboxJob] = {}  # of the running groups

    def _limits_of(self, threads: int, group: bool = False) -> Limits:
        """Return a child's limits. A group grows with its memory."""
        limits = self._job.manifest.limits
        if group or self._groups or threads > 1:
            return self._pool.with_spare_memory(limits, self._sharing, threads)
        return limits

    def _charge(self, limits: Limits) -> Limits:
        return replace(limits, memory_bytes=limits.memory_bytes + self._buffers)

    def _divide(self, cores: int, workload: Workload) -> int:
        """Choose the fastest children for so many cores, and return how many those cores run."""
        shared = self._sharing.packed_bytes + self._job.options.weights_bytes
        if not self._sharing.packed_bytes:
            shared += self._job.options.weights_bytes  # each child packs a copy of its own

        def rate(children: int, threads: int) -> float:
            own_bytes = self._limits_of(threads, group=True).memory_bytes - shared
            return workload.rate(children, threads, own_bytes)

        children, self.threads = divide_cores(cores, self._fitting, workload.most_threads, rate)
        self._charged = self._charge(self._limits_of(self.threads))
        self.slots = min(self._fitting, self._pool.slots // self.threads) if self._native else 0
        # One call more than slots, because a publisher with no waiting call loses the next slot.
        self.width = self.slots + 1
        return children

    @property
    def usable(self) -> int:
        """How many of the slots have memory beside the GPU's job."""
        return min(self.slots, self._pool.slots_beside_gpu(self._charged, self._sharing))

    @property
    def child_bytes(self) -> int:
        """The memory that one child takes."""
        return self._charged.memory_bytes - self._sharing.packed_bytes if self.slots else 0

    @property
    def idle(self) -> bool:
        """Whether a slot has nothing to do."""
        return self._calls < self.usable and not self._pool.contended

    def share(self, cores: int, left_ms: int) -> None:
        """Run background units on ``cores`` cores, in a job that has ``left_ms`` of work left."""
        if (cores := min(cores, self._pool.slots)) != self._granted_cores:
            self._granted_cores, self._cores = cores, self._divide(cores, self._workload)
        if self._ramp is not None:
            self._ramp.expect(left_ms / 1000)

    def advance(self) -> None:
        """Start calls for the ready units."""
        queue, drafts = self._queue, self._job.drafts is not None
        # A group that waited for a slot would hold its first unit until another group ends.
        calls = self.usable + (0 if self._groups or not self.slots else 1)
        calls -= 0 if queue.suspects else self.reserved
        # Where a publisher's groups hold every slot, its audits join them.
        joins = drafts and self._background_calls >= self.slots and not queue.suspects
        while self._calls < calls and not joins and queue.offers(queue.background):
            self._calls += 1
            self._start(self._groups, 0, queue.background)
        while self._cores and self._background_calls < self._cores + (not drafts):
            if not (queue.background and queue.offers()):
                break
            self._background_calls += 1
            self._start(drafts, self._cores)

    def _start(self, groups: bool, cores: int, skip: Container[int] = ()) -> None:
        job, queue, most = self._job, self._queue, 1
        alone = queue.suspects or job.private or job.options.batch or groups
        if self.unit_ms is not None and not alone:
            most = max(1, min(CALL_UNITS, int(CALL_MS / self.unit_ms)))
        step = Step(group=groups and not queue.suspects)
        queue.take(step, most, skip)
        queue.run(step, partial(self._call, cores))

    def child(self, new: bool = False, cores: int = 0) -> AbstractAsyncContextManager[SandboxJob]:
        """Lend a child with the job's model; see :meth:`WorkerPool.child`."""
        job, manifest = self._job, self._job.manifest
        limits = self._limits_of(self.threads, group=cores > 0 and job.drafts is not None)
        return self._pool.child(
            job.id,
            partial(job.context.packs.read, manifest.model),
            limits,
            manifest.publisher,
            new=new,
            options=job.options,
            # A private job's inputs must not stay in memory after it has ended.
            shared=None if job.private else manifest.model,
            ramp=self._ramp,
            charged=self._charge(limits),
            cores=cores,
            project=job.context.project,
            sharing=self._sharing,
            threads=self.threads,
        )

    @asynccontextmanager
    async def child_for_check(self, new: bool = False) -> AsyncIterator[SandboxJob]:
        """Lend a child; if groups hold every slot, one of theirs, between two of its calls.

        Waiting for a slot would take as long as a whole group, and empty all the others too.
        """
        if not new and self._turns and len(self._turns) >= self.usable:
            turn = min(self._turns, key=lambda one: one.statistics().tasks_waiting)
            async with turn:
                if turn in self._turns:
                    try:
                        yield self._turns[turn]
                    except ExecutionFault as fault:
                        if self._workload.most_threads > 1 and fault.kind in THREAD_FAULTS:
                            raise WarmChildFault(fault.kind, fault.reason) from fault
                        raise
                    return
        async with self.child(new) as child:
            yield child

    def room(self) -> AbstractAsyncContextManager[object]:
        """Occupy a slot and its memory without a child."""
        publisher = PeerId(self._job.context.project + self._job.manifest.publisher)
        return self._pool.room(publisher, self._job.id, self._charged)

    async def run_items(self, unit: int, bundles: Sequence[bytes]) -> list[Item]:
        """Run some items of a batch outside the queue, and meter them. Raises ExecutionFault."""
        job, metering, cpu_us = self._job, self._job.context.metering, None
        run = metering.began(job.id, job.options.items_of(unit).start, self.threads)
        try:
            lend = self.child_for_check
            items, cpu_us = await run_items(bundles, lend, job.manifest.limits, self.slots)
            return items
        finally:
            metering.ended(run, cpu_us)

    async def _call(self, cores: int, step: Step) -> None:
        try:
            await trio.lowlevel.checkpoint_if_cancelled()
            if step.group:
                await self._group(step, cores)
            else:
                await self._execute(step, cores)
        except ExecutionFault as fault:
            if isinstance(fault, WarmChildFault) and self.threads > 1 and not step.executing:
                self._give_up_threads(fault)
            alone = len(step.units) == 1 and not (step.group and step.executing)
            if alone and not step.scope.cancel_called:
                if not isinstance(fault, WarmChildFault):
                    raise
                self._queue.need_new_child.update(step.units)
            self._queue.suspects.update(step.units)
        finally:
            if cores:
                self._background_calls -= 1
            else:
                self._calls -= 1

    def _give_up_threads(self, fault: ExecutionFault) -> None:
        """Go on with one thread a child, since every unit would otherwise load the model twice."""
        job = self._job.id.hex()[:8]
        log.warning("job %s goes on without threads, and more slowly: %s", job, fault.reason)
        self._workload = ONE_THREAD
        children = self._divide(self._granted_cores or self._pool.slots, ONE_THREAD)
        self._cores = children if self._granted_cores else 0

    async def _group(self, step: Step, cores: int) -> None:
        step.threads = self.threads
        async with self.child(cores=cores) as child:
            self._turns[turn := trio.Lock()] = child
            try:
                control = native_control(self._job, self._queue, self._is_displaced)
                slots = cores or self.usable
                await run_group(self._job, self._queue, step, child, slots, turn, control)
            finally:
                del self._turns[turn]
                with trio.CancelScope(shield=True):
                    async with turn:  # a check may still be using the child
                        pass

    def _is_displaced(self) -> bool:
        return self.reserved > 0 and len(self._turns) > self.usable - self.reserved

    async def _execute(self, step: Step, cores: int) -> None:
        job, queue, metering = self._job, self._queue, self._job.context.metering
        inputs = await job.all_decrypted({unit: queue.ahead[unit] for unit in step.units})
        first = next(iter(inputs))
        if job.options.batch:  # it is split before a child is lent
            inputs[first] = job.with_draft(first, inputs[first])
        run, done = None, dict[int, Execution]()

        @asynccontextmanager
        async def lend(new: bool) -> AsyncIterator[SandboxJob]:
            nonlocal run
            async with self.child(new or first in queue.need_new_child, cores) as child:
                step.executing = True
                for unit in inputs.keys() - step.units.keys():  # withdrawn during the wait
                    del inputs[unit]
                if job.drafts is not None and not job.options.batch:
                    inputs.update({unit: job.with_draft(unit, inputs[unit]) for unit in inputs})
                if run is None and inputs:
                    item = job.options.items_of(next(iter(inputs))).start
                    run = metering.began(job.id, item, self.threads)
                yield child

        try:
            own_slots = (cores or self.slots) if job.context.own else 0
            done = await run_units(inputs, lend, job.options, job.manifest.limits, own_slots)
        finally:
            # The call's time is metered for its first unit.
            if run is not None:
                metering.ended(run, next(iter(done.values())).cpu_us if done else None)
        for unit, execution in list(done.items())[1:]:
            metering.ended(metering.began(job.id, unit), execution.cpu_us)
        if done:
            self.unit_ms = max(duration_ms(list(done.values())) / len(done), CALL_MS / CALL_UNITS)
        for unit, execution in done.items():
            await queue.finish(step, unit, execution)
