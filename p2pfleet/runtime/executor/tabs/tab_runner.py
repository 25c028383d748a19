"""Run one job's units in the owner's tabs, beside its native calls.

A tab takes ready units from the job's queue only after it has loaded the model. Whatever goes
wrong there, they return to the queue: only a native child can fail a unit. A tab's results carry
this node's key and numeric class, so a sample of them is also computed natively, unless the job
may run only in tabs. Beside native slots, this machine's browser computes only on its GPU.
"""

from __future__ import annotations

import logging
import math
import secrets
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.core.events import Event, JobUnavailable, SlotsChanged, UnitFaulted, UnitUnavailable
from p2pfleet.core.model.decoding import GROUP_UNITS
from p2pfleet.core.model.job import Exact
from p2pfleet.core.rules.tabs import NEEDS_GPU, PRIVATE, unfit_for_tabs
from p2pfleet.ports.sandbox import Execution, ExecutionFault, SandboxJob
from p2pfleet.ports.tabs import TabWork, Unsuited
from p2pfleet.ports.traffic import OverBudget
from p2pfleet.runtime.executor.batches import run_units
from p2pfleet.runtime.executor.pipeline import JobPipeline
from p2pfleet.runtime.executor.pipeline.groups import GroupControl, run_group
from p2pfleet.runtime.executor.pipeline.queue import Pace, Step
from p2pfleet.runtime.executor.tab_slots import BrowserDemand, TabSlot, TabSlots
from p2pfleet.runtime.executor.tabs.gpu_terms import memory_within, too_large, too_slow
from p2pfleet.runtime.executor.tabs.tab_admission import ModelGone, PackedModel, admitted
from p2pfleet.runtime.executor.tabs.tab_check import spot_check

log = logging.getLogger(__name__)

CLAIMS_A_TAB: Final = 2
"""The core claims again when half of its units are done. A slow tab must not hold that up."""
CALL_S: Final = 0.2
CALL_UNITS: Final = 64
IDLE_S: Final = 1.0
TURN_S: Final = 5.0
TURN_LOADS: Final = 10
LOOK_S: Final = 1.0
MOVE_ON_S: Final = 3.0
SLOW_S: Final = 10.0
SLOW_TIMES: Final = 20
FAULTS_MAX: Final = 3
SHRINK: Final = 8
"""After a fault, a GPU decodes so many times fewer prompts together, in case it lacked memory."""
REGROW_UNITS: Final = 64
CHECK_EVERY: Final = 64
AWAITED_CHECKS: Final = 3
"""The GPU goes on during later checks, in each of which it could compute dozens of units."""
WAITS: Final = "it waits for memory that native slots use"
NO_ROOM: Final = "total_memory_mb leaves no room for a second copy of the model on the GPU"
TRYING: Final = "the browser has not finished comparing it with the processor"
EXACT: Final = "it is compared exactly, so the GPU is not used"

Outdated = Callable[[], str]
"""Says why the network's requirement keeps all jobs from tabs, if it does."""


@dataclass
class _Use:
    """One tab's part in the job. ``faults`` counts those since its last timely call."""

    slot: TabSlot
    turn: trio.CancelScope | None = None
    waiting: bool = False
    calls: int = 0
    faults: int = 0
    prompts: int = GROUP_UNITS
    since_fault: int = 0
    pace: Pace = field(default_factory=Pace)
    unit_s: float = math.inf
    woken: trio.Event = field(default_factory=trio.Event)


class TabRunner:
    """Gives a job's ready units to the tabs that it fits, and tells the core their number."""

    def __init__(self, pipeline: JobPipeline, tabs: TabSlots, outdated: Outdated) -> None:
        self._job, self._queue, self._native = pipeline.job, pipeline.queue, pipeline.calls
        self._tabs, self._outdated, self._context = tabs, outdated, pipeline.job.context
        self._work: TabWork | None = None
        self._generates = self._job.options.decoding is not None
        self._uses: dict[TabSlot, _Use] = {}
        self._changed = trio.Event()
        self._checks = trio.Semaphore(self._native.slots)
        self._stopped = ""
        self._ran_here = False  # whether this machine's browser has been ready for the job

    @property
    def _browser(self) -> BrowserDemand | None:
        """This machine's browser, if it may compute for the job."""
        found = self._tabs.browser
        return found if found and (found.tries_gpu or not self._native.slots) else None

    @property
    def width(self) -> int:
        """The number of tabs that take the job at once.

        A GPU counts while its browser starts, or native groups would leave it no prompts.
        """
        browser = self._browser if self._generates else None
        if browser and not (browser.failed or self._job.id in browser.declined):
            return 1
        return self._ready_tabs()

    def _ready_tabs(self) -> int:
        usable = self._usable()
        local = sum(use.slot.local for use in usable)
        most = 0 if self._work is None else self._tabs.local_most(self._work)
        return len(usable) - max(0, local - most)

    def start(self) -> None:
        """Let the tabs help from now on. Call it once the core knows of the native slots."""
        job, slots = self._job.id, self._native.slots

        def failed(why: str) -> list[Event]:
            return [SlotsChanged(job, slots) if slots else JobUnavailable(job, why, final=False)]

        self._queue.consumers.append(self)
        self._job.start(self._run, failed)

    async def _run(self) -> None:
        """Admit the job once a tab is here or can be started, and then follow the tabs."""
        tabs, told = self._tabs, (self._native.slots, "")
        only = not self._native.slots
        tabs.watchers.append(self._wake)
        tabs.child_bytes[self._job.id] = lambda: self._native.child_bytes * bool(self._queue.ahead)
        try:
            while not (only or self._browser or self._candidates()):
                await self._woken()
            unsuited = await self._admit()
            if unsuited and only:
                why = f"this node computes only in browser tabs, and {unsuited}"
                await self._context.submit(JobUnavailable(self._job.id, why, final=True))
                return
            while True:
                self._survey(unsuited)
                self._follow_requirement()
                self._follow_browser(unsuited or self._stopped)
                self.advance()
                each = 1 if self._generates else CLAIMS_A_TAB  # a slot's claims fill a group
                slots = self._native.slots + each * self._ready_tabs() + self._on_standby()
                if not self._generates:  # for the native call that waits with a unit
                    slots += any(self._gpu_only(use.slot) for use in self._usable())
                declined = self._browser.declined if self._browser and not slots else {}
                if told != (state := (slots, declined.get(self._job.id, ""))):
                    told = state
                    await self._context.submit(SlotsChanged(self._job.id, *state))
                await self._woken()
        finally:
            tabs.watchers.remove(self._wake)
            tabs.child_bytes.pop(self._job.id, None)
            for slot in tabs.present:
                slot.end(self._job.id)
                slot.declined.pop(self._job.id, None)
            if browser := tabs.browser:
                browser.waiting.discard(self._job.id)
                browser.gpu_note = browser.declined.pop(self._job.id, browser.gpu_note)
            tabs.notify()

    def advance(self) -> None:
        """Let tabs take the ready units; release these if nothing here can run them."""
        usable = self._usable()
        if not (usable or self._native.slots or self._on_standby()):
            self._queue.release(None, UnitUnavailable, "no tab can run it")
        if self._tabs.paused:
            return
        browser, busy = self._browser, self._work is not None and self._queue.ahead
        if browser and busy and self._job.id not in browser.declined:
            browser.ask()
        if not self._offers():
            return
        for use in usable:
            use.woken.set()
            if use.turn is None and self._work_for(use.slot) is not None:
                use.turn = trio.CancelScope()
                self._job.start(partial(self._turn, use))

    def _follow_requirement(self) -> None:
        """End the calls of outdated tabs, and let them return once the requirement allows it."""
        job, before, self._stopped = self._job.id, self._stopped, self._outdated()
        if before and before != self._stopped:
            browser = self._browser.declined if self._browser else {}
            for declined in (browser, *(slot.declined for slot in self._uses)):
                if declined.get(job) == before:
                    del declined[job]
        for slot in self._uses if self._stopped else ():
            if job not in slot.declined:
                self._decline(slot, self._stopped)

    def _follow_browser(self, unsuited: str) -> None:
        """Note whether this machine's browser skips the job, or has to start before it claims."""
        if (browser := self._browser) is None:
            return
        job, running = self._job.id, self._usable_here()
        if why := unsuited or self._without_gpu():
            browser.declined[job] = why
        elif running:
            self._ran_here = True
            browser.declined.pop(job, None)
        if running or self._native.slots or job in browser.declined or self._on_standby():
            browser.waiting.discard(job)
        else:
            browser.waiting.add(job)
            browser.changed.set()

    def _on_standby(self) -> bool:
        """Whether claims are kept for this machine's stopped browser."""
        browser = self._browser
        if not (browser and browser.standby and self._ran_here) or self._native.slots:
            return False
        return self._job.id not in browser.declined and not self._usable_here()

    def _wake(self) -> None:
        for slot, use in self._uses.items():
            if use.turn is not None and (self._tabs.paused or slot not in self._tabs.present):
                use.turn.cancel()
        self._changed.set()

    async def _woken(self) -> None:
        await self._changed.wait()
        self._changed = trio.Event()

    def _offers(self) -> bool:
        return self._queue.offers(skip=self._queue.native_only)

    async def _admit(self) -> str:
        """Return why the job does not suit tabs; else an empty text."""
        job = self._job
        if job.ciphers is not None:
            return PRIVATE
        if (browser := self._browser) is None:
            if why := unfit_for_tabs(job.manifest, job.inputs.needs):
                return why
        elif self._generates and not browser.tries_gpu:
            return NEEDS_GPU
        model = PackedModel(self._context.packs, job.manifest, job.options)

        async def check() -> TabWork:
            async with self._native.room():
                return await self._tabs.admit(job.manifest, job.options, job.inputs.needs, model)

        try:
            self._work = await admitted(check, trio.lowlevel.checkpoint)
        except Unsuited as error:
            return str(error)
        return ""

    def _candidates(self) -> list[TabSlot]:
        """Leave out tabs without a GPU if the job generates, or if native children are faster."""
        needs_gpu = self._native.slots > 0 or self._generates
        return [one for one in self._tabs.present if one.tries_gpu or not needs_gpu]

    def _survey(self, unsuited: str) -> None:
        known, self._uses = self._uses, {}
        for slot in self._candidates():
            self._uses[slot] = known.get(slot) or _Use(slot)
            why = unsuited if self._work is None else slot.misfit(self._work)
            if slot.local:
                why = why or self._without_gpu()
            if not why and self._work is not None and self._gpu_only(slot):
                why = too_large(self._work, self._tabs.room_beside(slot, self._native.child_bytes))
            if why and slot not in known:
                self._decline(slot, why)

    def _without_gpu(self) -> str:
        """Return why this machine's browser is of no use to a job that wants only its GPU."""
        if not (self._native.slots or self._generates):
            return ""
        if isinstance(self._job.manifest.comparison, Exact):
            return EXACT
        return self._browser.gpu_refusal if self._browser else ""

    def _gpu_only(self, slot: TabSlot) -> bool:
        """Whether native slots check this tab's GPU, so that it needs no copy on the processor."""
        return slot.local and self._native.slots > 0

    def _work_for(self, slot: TabSlot) -> TabWork | None:
        """Return the job as a tab would load it; ``None`` while another job needs the memory."""
        if self._work is None or not self._gpu_only(slot) or slot.holds(self._job.id):
            return self._work
        if memory := memory_within(self._work, self._tabs.room_beside(slot)):
            return replace(self._work, gpu_only_bytes=memory)
        self._note(WAITS)
        return None

    def _note(self, why: str) -> None:
        if browser := self._browser:
            browser.gpu_note = why

    def _usable(self) -> list[_Use]:
        return [
            use
            for slot, use in self._uses.items()
            if slot.ready and self._job.id not in slot.declined and slot in self._tabs.present
        ]

    def _usable_here(self) -> bool:
        return any(use.slot.local for use in self._usable())

    def _decline(self, slot: TabSlot, why: str) -> None:
        who = "this machine's browser" if slot.local else "a paired device"
        if not any(one.slot.declined.get(self._job.id) == why for one in self._uses.values()):
            log.info("%s skips job %s: %s", who, self._job.id.hex()[:8], why)
        slot.declined[self._job.id] = why
        if slot.local and (browser := self._browser):  # withdrawn while another tab takes the job
            browser.declined[self._job.id] = why
        slot.end(self._job.id)
        self._tabs.notify()

    # ---- a turn ------------------------------------------------------------------------------

    async def _turn(self, use: _Use) -> None:
        assert use.turn is not None
        try:
            with use.turn:
                try:
                    async with use.slot.turn(
                        self._job.id, self._job.manifest, self._context.project
                    ):
                        await self._calls(use)
                except ExecutionFault as fault:
                    self._count(use, fault)
                    await trio.sleep(LOOK_S)
        except (Unsuited, OverBudget) as why:
            for one in self._alike(use):
                self._decline(one.slot, str(why))
        except ModelGone as why:
            await self._context.submit(JobUnavailable(self._job.id, str(why), final=False))
            await trio.sleep(LOOK_S)
        except Exception:
            self._decline(use.slot, "of an internal error; see the node's log")
            raise
        finally:
            use.turn = None
            self._changed.set()

    def _alike(self, use: _Use) -> list[_Use]:
        """Return the tabs that share this one's faults. Separate weights are costly to retry."""
        shared = use.slot.local and self._job.options.weights
        return [use, *(u for u in self._uses.values() if shared and u.slot.local and u is not use)]

    def _count(self, use: _Use, fault: ExecutionFault) -> None:
        """Count a fault against a tab, unless it only closed, froze or paused."""
        use.faults += fault.kind != "killed"
        if sum(one.faults for one in self._alike(use)) >= FAULTS_MAX:
            slow = fault.kind == "wall"
            why = "the tab is too slow for it" if slow else f"it fails there: {fault.reason[:200]}"
            raise Unsuited(why)

    async def _calls(self, use: _Use) -> None:
        """Run units until there are no more, or until it is another job's turn."""
        slot = use.slot
        if slot.closing or not self._offers():
            return
        self._check_engine()
        if (child := await self._child(use)) is None:
            return
        until = trio.current_time() + max(TURN_S, TURN_LOADS * slot.load_s)

        def over() -> bool:
            if self._job.id in slot.declined:
                return True
            return not slot.ready or (slot.contended and trio.current_time() > until)

        while not over():
            if not await self._offered(use):
                return
            self._check_engine()
            if self._generates and not self._queue.suspects:
                await self._group(use, child, over)
                continue
            await self._rest(await self._call(use, child))

    async def _rest(self, busy_s: float) -> None:
        await trio.sleep(busy_s * (100 / self._context.children.governor.percent - 1))

    def _check_engine(self) -> None:
        if why := self._outdated():
            raise Unsuited(why)

    async def _child(self, use: _Use) -> SandboxJob | None:
        """Load the model once it fits into the memory; ``None`` if the turn should end first."""
        slot = use.slot
        while True:
            async with self._core(use):
                if self._job.id in slot.declined or (work := self._work_for(slot)) is None:
                    return None
                fits = self._tabs.make_room(slot, self._job.id, work)
                if work.gpu_only_bytes:
                    self._note("" if fits else WAITS)
                if fits:
                    return await slot.child(self._job.id, work)
            await trio.sleep(LOOK_S)
            # A job that has no tab keeps its turn, so that the others give way to it.
            served = any(one.holds(self._job.id) for one in self._tabs.present)
            if (served and slot.contended) or slot.closing or not self._offers():
                return None

    def _core(self, use: _Use) -> AbstractAsyncContextManager[object]:
        """Make a browser on this machine occupy a native slot, unless its GPU does the work."""
        slot = use.slot
        on_core = slot.local and not (slot.tab.gpu or self._generates or self._gpu_only(slot))
        return self._native.room() if on_core else nullcontext()

    async def _offered(self, use: _Use) -> bool:
        use.waiting = True
        try:
            with trio.move_on_after(IDLE_S):
                while not self._offers():
                    if self._gpu_only(use.slot):  # the core claims more once it has the outputs
                        self._queue.outputs.advance(0)
                    use.woken = trio.Event()
                    await use.woken.wait()
        finally:
            use.waiting = False
        return self._offers()

    # ---- a call ------------------------------------------------------------------------------

    async def _call(self, use: _Use, child: SandboxJob) -> float:
        """Run some ready units in a tab, and return the seconds for which it computed."""
        job, queue, slot, blamed = self._job, self._queue, use.slot, False
        step = Step(executing=True, native=False)
        try:
            async with self._core(use):
                most = 1 if job.options.batch or queue.suspects else int(CALL_S / use.unit_s)
                queue.take(step, min(CALL_UNITS, max(1, most)), skip=queue.native_only)
                inputs = {unit: queue.ahead[unit] for unit in step.units}
                if not inputs:
                    return 0.0
                slot.transfer(sum(map(len, inputs.values())))
                began = trio.current_time()
                drafted = {unit: job.with_draft(unit, data) for unit, data in inputs.items()}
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
            self._count(use, ExecutionFault("wall", ""))
        else:
            use.faults = 0
        return busy_s

    async def _group(self, use: _Use, child: SandboxJob, over: Callable[[], bool]) -> None:
        """Decode ready units together on the GPU. After a fault they return to the queue."""
        job, queue, step = self._job, self._queue, Step(group=True, native=False)

        async def finish(step: Step, unit: int, execution: Execution) -> None:
            if unit in step.units:
                await self._accept(use, step, {unit: queue.ahead[unit]}, {unit: execution})
                use.faults, use.since_fault = 0, use.since_fault + 1
                if use.since_fault % REGROW_UNITS == 0:
                    use.prompts = min(GROUP_UNITS, 2 * use.prompts)

        def ends() -> bool:
            self._check_engine()
            return over() or use.prompts != control.prompts

        control = GroupControl(use.prompts, ends, finish, self._rest)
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
        self, use: _Use, step: Step, inputs: dict[int, bytes], done: dict[int, Execution]
    ) -> None:
        """Check and count a call's outputs, and pass them on. Raises if the tab is to stop."""
        slot, native, queue = use.slot, self._native, self._queue
        on_gpu = slot.local and (slot.tab.gpu or self._generates or self._gpu_only(slot))
        if slot.probe and not on_gpu:
            self._note(self._on_processor(slot))
        await self._check(use, inputs, done)
        if why := slot.declined.get(self._job.id):  # an earlier check may have failed meanwhile
            raise Unsuited(why)
        for unit, execution in done.items():
            items = len(self._job.options.items_of(unit))
            if use.calls > 1:  # the first call compiles shaders
                use.pace.add(items, execution.wall_ms)
            if unit in step.units:
                slot.executed += items
                if on_gpu and (browser := self._browser):
                    browser.gpu_units, browser.gpu_note = browser.gpu_units + items, ""
                await queue.finish(step, unit, execution)
        if self._gpu_only(slot):
            displaced = native.slots - native.usable
            if why := too_slow(use.pace, queue.native_pace, displaced, self._generates):
                raise Unsuited(why)

    def _on_processor(self, slot: TabSlot) -> str:
        """Return why the GPU's tab has used the processor, and free a dropped copy's memory."""
        assert self._work is not None
        if isinstance(self._job.manifest.comparison, Exact):
            return EXACT
        if slot.tab.gpu_refusal:
            slot.held_bytes = min(slot.held_bytes, self._work.footprint)
            return slot.tab.gpu_refusal
        return TRYING if slot.held_bytes > self._work.footprint else NO_ROOM

    def _blame(self, step: Step) -> None:
        """Run the units of a failed call one by one. One that fails alone gets no other tab."""
        if len(step.units) > 1:
            self._queue.suspects.update(step.units)
        elif self._native.slots:
            self._queue.native_only.update(step.units)
        else:  # the core releases such a unit, and leaves it to others after a few tries
            self._queue.release(step, UnitFaulted, "wall", "in a tab")

    async def _watched(
        self, use: _Use, child: SandboxJob, step: Step, inputs: dict[int, bytes]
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

    def _others_s(self, use: _Use) -> tuple[float, float]:
        """Return the seconds for a unit in the fastest other slot, and in the fastest idle one."""
        native = self._native
        rest = [one for one in self._usable() if one is not use]
        others = [(one.unit_s, one.waiting or one.turn is None) for one in rest]
        if native.slots:
            others.append(((native.unit_ms or 0.0) / 1000, native.idle))  # 0: not measured yet
        return (
            min((each for each, _ in others if each), default=math.inf),
            min((each for each, idle in others if idle), default=math.inf),
        )

    @contextmanager
    def _metered(self, use: _Use, unit: int) -> Iterator[None]:
        """Attribute this machine's energy to a unit, if the browser runs here."""
        here, metering = use.slot.local or use.slot.paired_here, self._context.metering
        run = metering.began(self._job.id, self._job.options.items_of(unit).start) if here else None
        try:
            yield
        finally:
            if run is not None:
                metering.ended(run, None)

    async def _check(self, use: _Use, inputs: dict[int, bytes], done: dict[int, Execution]) -> None:
        """Repeat an item of the first calls natively, and later of a few, if anything may."""
        if self._native.slots and (use.calls.bit_count() <= 1 or use.calls % CHECK_EVERY == 0):
            unit = secrets.choice(list(done))
            sample = unit, inputs[unit], done[unit].outputs
            if use.calls < AWAITED_CHECKS or not use.slot.local:
                await spot_check(self._job, self._native, *sample)
            else:
                await self._checks.acquire()
                self._job.start(partial(self._check_meanwhile, use, *sample))
        use.calls += 1

    async def _check_meanwhile(self, use: _Use, unit: int, inputs: bytes, outputs: bytes) -> None:
        try:
            await spot_check(self._job, self._native, unit, inputs, outputs)
        except Unsuited as why:
            for slot in {use.slot, *(one for one in self._uses if one.local)}:  # after a restart
                self._decline(slot, str(why))
        except ExecutionFault:  # it has shown nothing, so the next results wait for theirs
            use.calls = 0
        finally:
            self._checks.release()
