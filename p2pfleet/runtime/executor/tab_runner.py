"""Run one job's units in the owner's tabs, beside its native calls.

A tab takes ready units from the job's pipeline only after it has loaded the model. Whatever goes
wrong there, they return to the pipeline: only a native child can fail a unit. A tab's results carry
this node's key and numeric class, so a sample of them is also computed natively, unless the job
may run only in tabs.
"""

from __future__ import annotations

import logging
import math
import secrets
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

import trio

from p2pfleet.core.events import JobUnavailable, SlotsChanged
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.job import Exact, RunOptions
from p2pfleet.core.wire.batches import Item, decode_batch, decode_inputs
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.sandbox import Execution, ExecutionFault, SandboxJob
from p2pfleet.ports.tabs import TabWork, Unsuited
from p2pfleet.ports.traffic import OverBudget
from p2pfleet.runtime.executor.batches import run_batch
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.runtime.executor.context import PipelineContext
from p2pfleet.runtime.executor.step import Step
from p2pfleet.runtime.executor.tab_slots import TabSlot, TabSlots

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
CHECK_EVERY: Final = 64
TRIAL_S: Final = 20.0
TRIAL_GAP_S: Final = 2.0
PRIVATE: Final = "it is private"
NO_GPU: Final = "the GPU is not used for it: the browser found none that is right and fast"


class Units(Protocol):
    """The side of a job's pipeline that tabs use."""

    manifest: Manifest
    options: RunOptions
    slots: int
    unit_ms: float | None

    @property
    def idle(self) -> bool: ...

    def offers(self) -> bool: ...

    def take(self, most: int) -> tuple[Step, dict[int, bytes]]: ...

    def give_back(self, step: Step, blamed: bool = False) -> None: ...

    def release(self, why: str) -> None: ...

    async def finish(self, step: Step, unit: int, execution: Execution, slow_ms: int) -> None: ...

    def room(self) -> AbstractAsyncContextManager[object]: ...

    async def run_items(self, unit: int, bundles: Sequence[bytes]) -> list[Item]: ...


class _Declined(Exception):
    """A tab gets no more units of the job. The message says why."""


class _ItemFault(Exception):
    """Carries a tab's fault past ``run_batch``, which would blame an item for it."""

    def __init__(self, fault: ExecutionFault) -> None:
        self.fault = fault


@dataclass
class _Use:
    """One tab's part in the job. ``faults`` counts those since its last timely call."""

    slot: TabSlot
    turn: trio.CancelScope | None = None
    waiting: bool = False
    calls: int = 0
    faults: int = 0
    trial_s: float = 0.0
    unit_s: float = math.inf
    woken: trio.Event = field(default_factory=trio.Event)


class TabRunner:
    """Gives a job's ready units to the tabs that it fits, and tells the core their number."""

    def __init__(self, job: JobId, units: Units, tabs: TabSlots, context: PipelineContext) -> None:
        self._job, self._units, self._tabs, self._context = job, units, tabs, context
        self._work: TabWork | None = None
        self._uses: dict[TabSlot, _Use] = {}
        self._changed = trio.Event()

    @property
    def count(self) -> int:
        """The number of tabs that take the job at once."""
        usable = self._usable()
        local = sum(use.slot.local for use in usable)
        most = 0 if self._work is None else self._tabs.local_most(self._work)
        return len(usable) - max(0, local - most)

    async def run(self, needs: tuple[str, ...], private: bool) -> None:
        """Admit the job once a tab is here, and follow the tabs until cancelled."""
        tabs, told = self._tabs, self._units.slots
        only = not told
        tabs.watchers.append(self._wake)
        try:
            while not (only or self._candidates()):
                await self._woken()
            unsuited = PRIVATE if private else await self._admit(needs)
            if unsuited and only:
                why = f"this node computes only in browser tabs, and {unsuited}"
                await self._context.submit(JobUnavailable(self._job, why, final=True))
                return
            while True:
                self._survey(unsuited)
                self.advance()
                if told != (slots := self._units.slots + CLAIMS_A_TAB * self.count):
                    told = slots
                    await self._context.submit(SlotsChanged(self._job, slots))
                await self._woken()
        finally:
            tabs.watchers.remove(self._wake)
            for slot in tabs.present:
                slot.end(self._job)
                slot.declined.pop(self._job, None)
            tabs.notify()

    def advance(self) -> None:
        """Let tabs take the ready units; release these if nothing here can run them."""
        usable = self._usable()
        if not usable and not self._units.slots:
            self._units.release("no tab can run it")
        if self._tabs.paused or not self._units.offers():
            return
        for use in usable:
            use.woken.set()
            if use.turn is None:
                use.turn = trio.CancelScope()
                self._context.start(self._job, partial(self._turn, use), lambda why: [])

    def _wake(self) -> None:
        for slot, use in self._uses.items():
            if use.turn is not None and (self._tabs.paused or slot not in self._tabs.present):
                use.turn.cancel()
        self._changed.set()

    async def _woken(self) -> None:
        await self._changed.wait()
        self._changed = trio.Event()

    async def _admit(self, needs: tuple[str, ...]) -> str:
        """Return why the job does not suit tabs; else an empty text."""
        units = self._units
        read = partial(self._context.packs.read, units.manifest.model)
        try:
            async with units.room():
                self._work = await self._tabs.admit(units.manifest, units.options, needs, read)
        except Unsuited as why:
            return str(why)
        return ""

    def _candidates(self) -> list[TabSlot]:
        """Leave out the tabs that would only take a core from a faster native child."""
        native = self._units.slots > 0
        return [one for one in self._tabs.present if one.tries_gpu or not native]

    def _survey(self, unsuited: str) -> None:
        known, self._uses = self._uses, {}
        for slot in self._candidates():
            self._uses[slot] = known.get(slot) or _Use(slot)
            why = unsuited if self._work is None else slot.misfit(self._work)
            exact = isinstance(self._units.manifest.comparison, Exact)
            if not why and exact and slot.local and self._units.slots:
                why = "it is compared exactly, so the GPU is not used"
            if why and slot not in known:
                self._decline(slot, why)

    def _usable(self) -> list[_Use]:
        return [
            use
            for slot, use in self._uses.items()
            if slot.tab.ready and self._job not in slot.declined and slot in self._tabs.present
        ]

    def _decline(self, slot: TabSlot, why: str) -> None:
        who = "this machine's browser" if slot.local else "a paired device"
        log.info("%s skips job %s: %s", who, self._job.hex()[:8], why)
        slot.declined[self._job] = why
        slot.end(self._job)
        self._tabs.notify()

    # ---- a turn ------------------------------------------------------------------------------

    async def _turn(self, use: _Use) -> None:
        assert use.turn is not None
        try:
            with use.turn:
                try:
                    async with use.slot.turn(
                        self._job, self._units.manifest, self._context.project
                    ):
                        await self._calls(use)
                except ExecutionFault as fault:
                    self._count(use, fault)
                    await trio.sleep(LOOK_S)
        except (_Declined, OverBudget) as why:
            self._decline(use.slot, str(why))
        except Exception:
            self._decline(use.slot, "of an internal error; see the node's log")
            raise
        finally:
            use.turn = None
            self._changed.set()

    def _count(self, use: _Use, fault: ExecutionFault) -> None:
        """Count a fault against a tab, unless it only closed, froze or paused."""
        use.faults += fault.kind != "killed"
        if use.faults >= FAULTS_MAX:
            slow = fault.kind == "wall"
            why = "the tab is too slow for it" if slow else f"it fails there: {fault.reason[:200]}"
            raise _Declined(why)

    async def _calls(self, use: _Use) -> None:
        """Run units until there are no more, or until it is another job's turn."""
        slot = use.slot
        assert self._work is not None
        if not self._units.offers():
            return
        self._check_engine()
        if (child := await self._child(use, self._work)) is None:
            return
        until = trio.current_time() + max(TURN_S, TURN_LOADS * slot.load_s)
        while slot.tab.ready and not (slot.contended and trio.current_time() > until):
            if not await self._offered(use):
                return
            self._check_engine()
            busy_s = await self._call(use, child)
            if busy_s and slot.local and self._units.slots:
                await self._await_gpu(use, busy_s)
            await trio.sleep(busy_s * (100 / self._context.governor.percent - 1))

    def _check_engine(self) -> None:
        if why := self._context.outdated(self._units.manifest.publisher):
            raise _Declined(why)

    async def _child(self, use: _Use, work: TabWork) -> SandboxJob | None:
        """Load the model once it fits into the memory; ``None`` if the turn should end first."""
        slot = use.slot
        while True:
            async with self._core(use):
                if self._tabs.make_room(slot, self._job, work):
                    return await slot.child(self._job, work)
            await trio.sleep(LOOK_S)
            # A job that has no tab keeps its turn, so that the others give way to it.
            served = any(one.holds(self._job) for one in self._tabs.present)
            if (served and slot.contended) or not self._units.offers():
                return None

    async def _await_gpu(self, use: _Use, busy_s: float) -> None:
        """Leave the slot mostly to native calls while a browser on this machine tries its GPU.

        The browser tells only with the result of a later call.
        """
        if use.slot.tab.gpu:
            use.trial_s = 0.0
            return
        if use.trial_s >= TRIAL_S:
            raise _Declined(NO_GPU)
        use.trial_s += busy_s + TRIAL_GAP_S
        await trio.sleep(TRIAL_GAP_S)

    def _core(self, use: _Use) -> AbstractAsyncContextManager[object]:
        """Make a browser on this machine occupy a native slot, unless its GPU does the work."""
        on_core = use.slot.local and not use.slot.tab.gpu
        return self._units.room() if on_core else nullcontext()

    async def _offered(self, use: _Use) -> bool:
        use.waiting = True
        try:
            with trio.move_on_after(IDLE_S):
                while not self._units.offers():
                    use.woken = trio.Event()
                    await use.woken.wait()
        finally:
            use.waiting = False
        return self._units.offers()

    # ---- a call ------------------------------------------------------------------------------

    async def _call(self, use: _Use, child: SandboxJob) -> float:
        """Run some ready units in a tab, and return the seconds for which it computed."""
        units, slot, step, blamed = self._units, use.slot, None, False
        try:
            async with self._core(use):
                most = 1 if units.options.batch else int(CALL_S / use.unit_s)
                step, inputs = units.take(min(CALL_UNITS, max(1, most)))
                if not inputs:
                    return 0.0
                slot.transfer(sum(map(len, inputs.values())))
                began = trio.current_time()
                done, slow = await self._watched(use, child, step, inputs)
            busy_s = trio.current_time() - began
            slot.traffic.count(sum(len(one.outputs) for one in done))
            use.unit_s = max(busy_s / len(done), CALL_S / CALL_UNITS)
            if use.calls.bit_count() <= 1 or use.calls % CHECK_EVERY == 0:
                await self._check(inputs, done)
            use.calls += 1
            for unit, execution in zip(inputs, done, strict=False):
                slot.executed += len(units.options.items_of(unit)) * (unit in step.units)
                await units.finish(step, unit, execution, 0)
        except ExecutionFault as fault:
            blamed = fault.kind != "killed"
            raise
        finally:
            if step is not None:
                units.give_back(step, blamed)
        if slow:
            self._count(use, ExecutionFault("wall", ""))
        else:
            use.faults = 0
        return busy_s

    async def _watched(
        self, use: _Use, child: SandboxJob, step: Step, inputs: dict[int, bytes]
    ) -> tuple[list[Execution], bool]:
        """Execute, and give the units to a faster slot meanwhile if that is worth it.

        The flag says whether the tab took many times as long as the fastest slot.
        """
        began, slow, scope = trio.current_time(), False, trio.CancelScope()

        async def watch() -> None:
            nonlocal slow
            with scope:
                while not slow:
                    await trio.sleep(LOOK_S)
                    waited_s = trio.current_time() - began
                    fastest_s, idle_s = (len(inputs) * each for each in self._others_s(use))
                    slow = waited_s > max(SLOW_S, SLOW_TIMES * fastest_s)
                    if slow or waited_s > max(MOVE_ON_S, 2 * idle_s):
                        self._units.give_back(step)

        self._context.start(self._job, watch, lambda why: [])
        try:
            with self._metered(use, next(iter(inputs))), use.slot.computing():
                return await self._execute(child, inputs), slow
        finally:
            scope.cancel()

    def _others_s(self, use: _Use) -> tuple[float, float]:
        """Return the seconds for a unit in the fastest other slot, and in the fastest idle one."""
        units = self._units
        rest = [one for one in self._usable() if one is not use]
        others = [(one.unit_s, one.waiting or one.turn is None) for one in rest]
        if units.slots:
            others.append(((units.unit_ms or 0.0) / 1000, units.idle))  # 0: not measured yet
        return (
            min((each for each, _ in others if each), default=math.inf),
            min((each for each, idle in others if idle), default=math.inf),
        )

    @contextmanager
    def _metered(self, use: _Use, unit: int) -> Iterator[None]:
        """Attribute this machine's energy to a unit, if the browser runs here."""
        metering = self._context.metering if use.slot.local or use.slot.paired_here else None
        first = self._units.options.items_of(unit).start
        run = None if metering is None else metering.began(self._job, first)
        try:
            yield
        finally:
            if metering is not None and run is not None:
                metering.ended(run, None)

    async def _execute(self, child: SandboxJob, inputs: dict[int, bytes]) -> list[Execution]:
        units = self._units
        if not units.options.batch:
            return await child.execute_some(list(inputs.values()))

        @asynccontextmanager
        async def lend(new: bool) -> AsyncIterator[SandboxJob]:
            try:
                yield child
            except ExecutionFault as fault:
                raise _ItemFault(fault) from None

        ((unit, batch),) = inputs.items()
        try:
            done = await run_batch(
                batch, len(units.options.items_of(unit)), lend, units.manifest.limits
            )
        except _ItemFault as carried:
            raise carried.fault from None
        if any(isinstance(item, str) for item in decode_batch(done.outputs)):
            raise ExecutionFault("unsuited", "the outputs exceed the job's limit")
        return [done]

    async def _check(self, inputs: dict[int, bytes], done: Sequence[Execution]) -> None:
        """Compute one item of a call natively too, unless nothing may run natively."""
        units = self._units
        if not units.slots:
            return
        (unit, bundle), execution = secrets.choice(list(zip(inputs.items(), done, strict=False)))
        theirs: Item = execution.outputs
        if units.options.batch:
            bundles = decode_inputs(bundle, len(units.options.items_of(unit)))
            pairs = zip(bundles, decode_batch(execution.outputs), strict=True)
            bundle, theirs = secrets.choice(list(pairs))
        (ours,) = await units.run_items(unit, [bundle])
        if isinstance(ours, str) or isinstance(theirs, str):
            raise ExecutionFault("unsuited", "it computed an item that fails on this machine")
        rule = units.manifest.comparison
        if await trio.to_thread.run_sync(verdict, theirs, ours, rule) != "same":
            raise _Declined("the tab's result differs from this machine's")
