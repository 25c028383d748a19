"""Run units in a tab that has loaded their model, and accept or return them."""

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

import trio

from p2pfleet.core.events import UnitFaulted
from p2pfleet.core.model.decoding import GROUP_UNITS
from p2pfleet.core.model.job import Exact
from p2pfleet.ports.sandbox import Execution, ExecutionFault, SandboxJob
from p2pfleet.ports.tabs import TabWork, Unsuited
from p2pfleet.runtime.executor.gpu_slots import CheckRecord
from p2pfleet.runtime.executor.gpus.checks import SpotChecks
from p2pfleet.runtime.executor.pipeline import JobPipeline
from p2pfleet.runtime.executor.pipeline.groups import GroupControl, run_group
from p2pfleet.runtime.executor.pipeline.queue import Pace, Step
from p2pfleet.runtime.executor.run_units import run_units
from p2pfleet.runtime.executor.tab_slots import BrowserDemand, TabSlot
from p2pfleet.runtime.executor.tabs.gpu_terms import too_slow

log = logging.getLogger(__name__)

CALL_S: Final = 0.2
CALL_UNITS: Final = 64
LOOK_S: Final = 1.0
MOVE_ON_S: Final = 3.0
SLOW_S: Final = 10.0
SLOW_TIMES: Final = 20
SHRINK: Final = 8
"""After a fault, a GPU decodes so many times fewer prompts together, in case it lacked memory."""
REGROW_UNITS: Final = 64
NO_ROOM: Final = "total_memory_mb leaves no room for a second copy of the model on the GPU"
TRYING: Final = "the browser has not finished comparing it with the processor"
EXACT: Final = "it is compared exactly, so the GPU is not used"


@dataclass
class TabUse:
    """One tab's part in the job. ``faults`` counts those since its last timely call."""

    slot: TabSlot
    turn: trio.CancelScope | None = None
    waiting: bool = False
    checked: CheckRecord = field(default_factory=CheckRecord)
    faults: int = 0
    prompts: int = GROUP_UNITS
    since_fault: int = 0
    pace: Pace = field(default_factory=Pace)
    unit_s: float = math.inf
    woken: trio.Event = field(default_factory=trio.Event)


class Runner(Protocol):
    """The part of ``TabRunner`` that a call reports to, and asks about the other tabs."""

    work: TabWork | None

    @property
    def browser(self) -> BrowserDemand | None: ...

    def usable(self) -> list[TabUse]: ...

    def gpu_only(self, slot: TabSlot) -> bool: ...

    def note(self, why: str) -> None: ...

    def check_engine(self) -> None: ...

    def count(self, use: TabUse, fault: ExecutionFault) -> None: ...

    def decline_local(self, slot: TabSlot, why: str) -> None: ...


class TabCalls:
    """The calls of one job's tabs."""

    def __init__(self, pipeline: JobPipeline, runner: Runner) -> None:
        self._job, self._queue, self._native = pipeline.job, pipeline.queue, pipeline.calls
        self._runner, self._context = runner, pipeline.job.context
        self._generates = self._job.options.decoding is not None
        self._checks = SpotChecks(self._job, self._native)

    def core(self, use: TabUse) -> AbstractAsyncContextManager[object]:
        """Make a browser on this machine occupy a native slot, unless its GPU does the work."""
        on_core = use.slot.local and not self._uses_gpu(use.slot)
        return self._native.room() if on_core else nullcontext()

    def _uses_gpu(self, slot: TabSlot) -> bool:
        return slot.tab.gpu or self._generates or self._runner.gpu_only(slot)

    async def call(self, use: TabUse, child: SandboxJob) -> float:
        """Run some ready units in a tab, and return the seconds for which it computed."""
        job, queue, slot, blamed = self._job, self._queue, use.slot, False
        step = Step(executing=True, native=False)
        try:
            async with self.core(use):
                most = 1 if job.options.batch or queue.suspects else int(CALL_S / use.unit_s)
                queue.take(step, min(CALL_UNITS, max(1, most)), skip=queue.native_only)
                inputs = {unit: queue.ahead[unit] for unit in step.units}
                if not inputs:
                    return 0.0
                plain = await job.all_decrypted(inputs)
                slot.transfer(sum(map(len, plain.values())))
                began = trio.current_time()
                drafted = {unit: job.with_draft(unit, data) for unit, data in plain.items()}
                done, slow = await self._watched(use, child, step, drafted)
            busy_s = trio.current_time() - began
            slot.traffic.count(sum(len(one.outputs) for one in done.values()))
            use.unit_s = max(busy_s / len(done), CALL_S / CALL_UNITS)
            await self._accept(use, step, inputs, done)
        except ExecutionFault as fault:
            blamed = fault.kind != "killed"
            raise
        finally:
            if blamed:
                self._blame(step)
            queue.put_back(step)
        if slow:
            self._runner.count(use, ExecutionFault("wall", ""))
        else:
            use.faults = 0
        return busy_s

    async def group(self, use: TabUse, child: SandboxJob, over: Callable[[], bool]) -> None:
        """Decode ready units together on the GPU. After a fault they return to the queue."""
        job, queue, step = self._job, self._queue, Step(group=True, native=False)

        async def finish(step: Step, unit: int, execution: Execution) -> None:
            if unit in step.units:
                await self._accept(use, step, {unit: queue.ahead[unit]}, {unit: execution})
                use.faults, use.since_fault = 0, use.since_fault + 1
                if use.since_fault % REGROW_UNITS == 0:
                    use.prompts = min(GROUP_UNITS, 2 * use.prompts)

        def ends() -> bool:
            self._runner.check_engine()
            return over() or use.prompts != control.prompts

        control = GroupControl(use.prompts, ends, finish, self._context.children.governor.rest)
        try:
            await run_group(job, queue, step, child, 0, trio.Lock(), control)
        except ExecutionFault as fault:
            if fault.kind != "killed":
                log.info("the GPU gives back units of job %s: %s", job.id.hex()[:8], fault.kind)
                use.prompts, use.since_fault = max(1, use.prompts // SHRINK), 0
            raise
        finally:
            queue.put_back(step)

    async def _accept(
        self, use: TabUse, step: Step, inputs: dict[int, bytes], done: dict[int, Execution]
    ) -> None:
        """Check and count a call's outputs, and pass them on. Raises if the tab is to stop."""
        slot, native, queue = use.slot, self._native, self._queue
        on_gpu = slot.local and self._uses_gpu(slot)
        if slot.probe and not on_gpu:
            self._runner.note(self._on_processor(slot))
        on_wrong = partial(self._runner.decline_local, slot) if slot.local else None
        await self._checks.sample(use.checked, inputs, done, on_wrong)
        if why := slot.declined.get(self._job.id):  # an earlier check may have failed meanwhile
            raise Unsuited(why)
        for unit, execution in done.items():
            items = len(self._job.options.items_of(unit))
            if use.checked.calls > 1:  # the first call compiles shaders
                use.pace.add(items, execution.wall_ms)
            if unit in step.units:
                slot.executed += items
                if on_gpu and (browser := self._runner.browser):
                    browser.gpu_units, browser.gpu_note = browser.gpu_units + items, ""
                await queue.finish(step, unit, execution)
        if self._runner.gpu_only(slot):
            displaced = native.slots - native.usable
            if why := too_slow(use.pace, queue.native_pace, displaced, self._generates):
                raise Unsuited(why)

    def _on_processor(self, slot: TabSlot) -> str:
        """Return why the GPU's tab has used the processor, and free a dropped copy's memory."""
        work = self._runner.work
        assert work is not None
        if isinstance(self._job.manifest.comparison, Exact):
            return EXACT
        if slot.tab.gpu_refusal:
            slot.held_bytes = min(slot.held_bytes, work.footprint)
            return slot.tab.gpu_refusal
        return TRYING if slot.held_bytes > work.footprint else NO_ROOM

    def _blame(self, step: Step) -> None:
        """Run the units of a failed call one by one. One that fails alone gets no other tab."""
        if len(step.units) > 1:
            self._queue.suspects.update(step.units)
        elif self._native.slots:
            self._queue.native_only.update(step.units)
        else:  # the core releases such a unit, and leaves it to others after a few tries
            self._queue.release(step, UnitFaulted, "wall", "in a tab")

    async def _watched(
        self, use: TabUse, child: SandboxJob, step: Step, inputs: dict[int, bytes]
    ) -> tuple[dict[int, Execution], bool]:
        """Execute, and give the units to a faster slot meanwhile if that is worth it.

        The flag says whether the tab took many times as long as the fastest slot.
        """
        began, slow, scope = trio.current_time(), False, trio.CancelScope()
        options, limits, lent = self._job.options, self._job.manifest.limits, nullcontext(child)

        async def watch() -> None:
            nonlocal slow
            with scope:
                while not slow:
                    await trio.sleep(LOOK_S)
                    waited_s = trio.current_time() - began
                    fastest_s, idle_s = (len(inputs) * each for each in self._others_s(use))
                    slow = waited_s > max(SLOW_S, SLOW_TIMES * fastest_s)
                    if slow or waited_s > max(MOVE_ON_S, 2 * idle_s):
                        self._queue.put_back(step)

        self._job.start(watch)
        try:
            with self._metered(use, next(iter(inputs))), use.slot.computing():
                return await run_units(inputs, lambda new: lent, options, limits, strict=True), slow
        finally:
            scope.cancel()

    def _others_s(self, use: TabUse) -> tuple[float, float]:
        """Return the seconds for a unit in the fastest other slot, and in the fastest idle one."""
        native = self._native
        rest = [one for one in self._runner.usable() if one is not use]
        others = [(one.unit_s, one.waiting or one.turn is None) for one in rest]
        if native.slots:
            others.append(((native.unit_ms or 0.0) / 1000, native.idle))  # 0: not measured yet
        return (
            min((each for each, _ in others if each), default=math.inf),
            min((each for each, idle in others if idle), default=math.inf),
        )

    @contextmanager
    def _metered(self, use: TabUse, unit: int) -> Iterator[None]:
        """Attribute this machine's energy to a unit, if the browser runs here."""
        here, metering = use.slot.local or use.slot.paired_here, self._context.metering
        run = metering.began(self._job.id, self._job.options.items_of(unit).start) if here else None
        try:
            yield
        finally:
            if run is not None:
                metering.ended(run, None)
