"""Run one job's prompts on the native GPUs, beside its native calls.

A GPU only ever supplies answers. After any fault its units return to the queue, and the processor
computes them. So no failure is reported, and nobody is judged, on a GPU's word.
"""

import logging
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.events import SlotsChanged
from p2pfleet.core.model.decoding import GPU_GROUP_UNITS
from p2pfleet.core.model.ids import PeerId
from p2pfleet.ports.sandbox import Execution, ExecutionFault
from p2pfleet.ports.tabs import Unsuited
from p2pfleet.runtime.executor.drafts import PUBLISHER_GAPS
from p2pfleet.runtime.executor.gpu_slots import (
    UNTRUSTED,
    Gpu,
    LoadedModel,
    NativeGpus,
    unfit_for_gpu,
)
from p2pfleet.runtime.executor.gpus.checks import SpotChecks
from p2pfleet.runtime.executor.gpus.trial import fault_text, measure, too_slow
from p2pfleet.runtime.executor.pipeline import JobPipeline
from p2pfleet.runtime.executor.pipeline.groups import GroupControl, run_group
from p2pfleet.runtime.executor.pipeline.queue import Step

log = logging.getLogger(__name__)

TURN_S, TURN_LOADS = 5.0, 10
"""While another job waits, a turn lasts for the longer of so many seconds and so many loads."""
IDLE_S: Final = 1.0
"""A job without ready units keeps its turn for so long, since its next claims are on their way."""
ALONE_SPEED: Final = 10
"""GPUs that are so many times as fast as all native slots together get the whole job."""


class _ProcessorFault(Exception):
    """The processor could not check the GPU. That says nothing about the GPU."""


@contextmanager
def _on_processor() -> Iterator[None]:
    try:
        yield
    except ExecutionFault as fault:
        if fault.kind == "killed":
            raise
        raise _ProcessorFault from fault


class GpuRunner:
    """Gives a job's ready units to the GPUs, and tells the core their number."""

    def __init__(self, pipeline: JobPipeline, gpus: NativeGpus) -> None:
        self._job, self._queue, self._native = pipeline.job, pipeline.queue, pipeline.calls
        self._pipeline, self._gpus, self._manifest = pipeline, gpus, pipeline.job.manifest
        self._checks = SpotChecks(self._job, self._native, postpones=True)
        self._turns: dict[Gpu, trio.CancelScope] = {}
        self._declined: set[Gpu] = set()
        self._changed = trio.Event()

    @property
    def width(self) -> int:
        """The number of GPUs that take the job. One counts while it loads."""
        return len(self._usable())

    def start(self) -> None:
        """Let the GPUs help from now on. Call it once the core knows of the native slots."""
        if why := unfit_for_gpu(self._manifest, self._job.options):
            self._gpus.refuse(why)
            return
        self._queue.consumers.append(self)
        self._native.reserved = self._reserved_slots()
        self._job.start(self._run, lambda _: [SlotsChanged(self._job.id, self._native.slots)])

    def advance(self) -> None:
        """Start a turn on each GPU that has none, if there are ready units."""
        if not self._gpus.paused and self._offers():
            for gpu in (one for one in self._usable() if one not in self._turns):
                self._turns[gpu] = trio.CancelScope()
                self._job.start(partial(self._turn, gpu))

    async def _run(self) -> None:
        told = 0
        self._gpus.watchers.append(self._wake)
        try:
            while True:
                self._changed = trio.Event()
                self._note_why_unused()
                self._native.reserved = self._reserved_slots()
                self._queue.advance()
                if told != self.width:
                    told = self._pipeline.gpus = self.width
                    await self._pipeline.tell_slots(self, told)
                await self._changed.wait()
        finally:
            self._native.reserved = 0
            self._gpus.watchers.remove(self._wake)
            if self._job.private:  # a private job's inputs must not stay in memory
                for gpu in self._gpus.present:
                    self._unload(gpu)

    def _reserved_slots(self) -> int:
        """Keep a native slot for checks. If all would add little, they only delay the job's end."""
        usable, slots = self._usable(), self._native.slots
        is_awaited = self._gpus.found is None and self._gpus.trusts(self._manifest.publisher)
        if sum(one.speed or 0 for one in usable) >= ALONE_SPEED * max(1, slots):
            return slots
        return int(bool(usable) or is_awaited)

    def _wake(self) -> None:
        usable = [] if self._gpus.paused else self._usable()
        for gpu in self._turns.keys() - usable:
            self._turns[gpu].cancel()
        self._changed.set()

    def _usable(self) -> list[Gpu]:
        present = self._gpus.present if self._gpus.trusts(self._manifest.publisher) else []
        fit = (one for one in present if self._manifest.model not in one.dropped)
        return [one for one in fit if one not in self._declined]

    def _note_why_unused(self) -> None:
        gpus = self._gpus
        if not gpus.trusts(self._manifest.publisher):
            gpus.refuse(UNTRUSTED)
        elif gpus.present and not gpus.takes(self._manifest, self._job.options):
            gpus.refuse(gpus.present[0].dropped[self._manifest.model])

    def _offers(self) -> bool:
        return self._queue.offers(skip=self._queue.suspects)

    # ---- a turn ------------------------------------------------------------------------------

    async def _turn(self, gpu: Gpu) -> None:
        publisher = PeerId(self._job.context.project + self._manifest.publisher)
        try:
            with self._turns[gpu]:
                async with gpu.turns.slot(publisher, self._job.id):
                    await self._work(gpu)
        except Unsuited as why:
            self._drop(gpu, str(why))
        except ExecutionFault as fault:
            if fault.kind == "killed":  # by this node, as for a pause
                await trio.sleep(IDLE_S)
            else:  # another program may have taken the memory only for a while
                self._drop(gpu, fault_text(fault), lasting=fault.kind != "memory")
        except _ProcessorFault, P2pfleetError, KeyError:
            self._drop(gpu, "the processor could not check it", lasting=False)
        except Exception:
            self._drop(gpu, "there was an internal error; see the node's log")
            raise
        finally:
            del self._turns[gpu]
            self._gpus.notify()

    async def _work(self, gpu: Gpu) -> None:
        """Run units until there are no more, or until it is another job's turn."""
        if not self._offers():
            return
        gpu.working_on = self._manifest.name
        try:
            loaded = await self._loaded(gpu)
            until = trio.current_time() + max(TURN_S, TURN_LOADS * loaded.load_s)

            def is_over() -> bool:
                return gpu.turns.contended and trio.current_time() > until

            while self._offers() and not is_over():
                await self._group(gpu, loaded, is_over)
                self._queue.outputs.advance(0)  # the core claims more once it has the outputs
                if gpu.turns.contended and not self._offers():
                    await trio.sleep(IDLE_S)
        except BaseException:
            gpu.unload()
            raise
        finally:
            gpu.working_on, gpu.idle_since = None, trio.current_time()

    @property
    def _terms(self) -> Hashable:
        """What the jobs that can share a child have in common, as the parts of a task do."""
        job, manifest = self._job, self._manifest
        options = replace(job.options, batch=0, items=0)
        shared = manifest.publisher, manifest.model, manifest.limits, manifest.comparison, options
        return job.id if job.private else shared

    async def _loaded(self, gpu: Gpu) -> LoadedModel:
        """Return the GPU's child, after loading and testing the job's model if it has another."""
        job, manifest = self._job, self._manifest
        if gpu.loaded is not None and gpu.loaded.terms == self._terms:
            gpu.loaded.job = job.id
            return gpu.loaded
        gpu.unload()
        # No graph reaches a GPU before a native child has admitted and loaded it.
        with _on_processor():
            async with self._native.child_for_check():
                pass
        began = trio.current_time()
        model = await trio.to_thread.run_sync(job.context.packs.read, manifest.model)
        limits = job.context.children.with_spare_memory(manifest.limits)
        child = await self._gpus.launcher.start_on(gpu.name, model, limits, job.options)
        loaded = gpu.loaded = LoadedModel(child, manifest.publisher, self._terms, job.id)
        await child.load()
        gpu.speed = await measure(child, self._check_draft, manifest.comparison)
        if why := too_slow(gpu.name, gpu.speed):
            raise Unsuited(why)
        log.info("the GPU %s computes job %s", gpu.name, job.id.hex()[:8])
        loaded.load_s = trio.current_time() - began
        self._gpus.notify()
        return loaded

    async def _check_draft(self, prompt: bytes, draft: bytes) -> Execution:
        assert self._job.drafts is not None
        with _on_processor():
            async with self._native.child_for_check() as child:
                return await child.execute(self._job.drafts.prompt(prompt, draft, PUBLISHER_GAPS))

    async def _group(self, gpu: Gpu, loaded: LoadedModel, is_over: Callable[[], bool]) -> None:
        job, queue, step = self._job, self._queue, Step(group=True, native=False)
        rest = job.context.children.governor.rest
        control = GroupControl(GPU_GROUP_UNITS, is_over, partial(self._accept, gpu, loaded), rest)
        try:
            await run_group(job, queue, step, loaded.child, 0, trio.Lock(), control)
        finally:
            queue.put_back(step)

    async def _accept(
        self, gpu: Gpu, loaded: LoadedModel, step: Step, unit: int, execution: Execution
    ) -> None:
        """Pass an output on, after checking it if it is one of the first."""
        if unit not in step.units:
            return
        record, inputs = loaded.checks, self._queue.ahead[unit]
        with _on_processor():
            on_wrong = partial(self._drop, gpu)
            await self._checks.sample(record, {unit: inputs}, {unit: execution}, on_wrong)
        await trio.lowlevel.checkpoint_if_cancelled()  # an earlier check may have failed meanwhile
        if unit in step.units:
            gpu.units += len(self._job.options.items_of(unit))
            self._gpus.note = ""
            await self._queue.finish(step, unit, execution)

    # ---- faults ------------------------------------------------------------------------------

    def _drop(self, gpu: Gpu, why: str, lasting: bool = True) -> None:
        """Take a GPU off this job, or if that is ``lasting``, off its model."""
        log.warning(
            "the GPU %s leaves job %s to the processor: %s", gpu.name, self._job.id.hex()[:8], why
        )
        self._declined.add(gpu)
        if lasting:
            gpu.dropped[self._manifest.model] = why
        self._gpus.refuse(why)
        self._unload(gpu)
        self._gpus.notify()

    def _unload(self, gpu: Gpu) -> None:
        if gpu.loaded is not None and gpu.loaded.job == self._job.id:
            gpu.unload()
