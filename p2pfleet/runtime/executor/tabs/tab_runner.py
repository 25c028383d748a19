"""Run one job's units in the owner's tabs, beside its native calls.

A tab takes ready units from the job's queue only after it has loaded the model. Whatever goes
wrong there, they return to the queue: only a native child can fail a unit. A tab's results carry
this node's key and numeric class, so a sample of them is also computed natively, unless the job
may run only in tabs. Beside native slots, this machine's browser computes only on its GPU.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.core.events import Event, JobUnavailable, SlotsChanged, UnitUnavailable
from p2pfleet.core.model.job import Exact
from p2pfleet.core.rules.tabs import NEEDS_GPU, PRIVATE, unfit_for_tabs
from p2pfleet.ports.sandbox import ExecutionFault, SandboxJob
from p2pfleet.ports.tabs import TabWork, Unsuited
from p2pfleet.ports.traffic import OverBudget
from p2pfleet.runtime.executor.pipeline import JobPipeline
from p2pfleet.runtime.executor.tab_slots import BrowserDemand, TabSlot, TabSlots
from p2pfleet.runtime.executor.tabs.gpu_terms import memory_within, too_large
from p2pfleet.runtime.executor.tabs.tab_admission import ModelGone, PackedModel, admitted
from p2pfleet.runtime.executor.tabs.tab_calls import EXACT, TabCalls, TabUse

log = logging.getLogger(__name__)

CLAIMS_A_TAB: Final = 2
"""The core claims again when half of its units are done. A slow tab must not hold that up."""
IDLE_S: Final = 1.0
TURN_S: Final = 5.0
TURN_LOADS: Final = 10
LOOK_S: Final = 1.0
FAULTS_MAX: Final = 3
ENCRYPTED: Final = "it is encrypted, and the connection to another device is not"
WAITS: Final = "it waits for memory that native slots use"
NATIVE_GPU: Final = "the native GPU computes it"

Outdated = Callable[[], str]
"""Says why the network's requirement keeps all jobs from tabs, if it does."""


class TabRunner:
    """Gives a job's ready units to the tabs that it fits, and tells the core their number."""

    def __init__(self, pipeline: JobPipeline, tabs: TabSlots, outdated: Outdated) -> None:
        self._job, self._queue, self._native = pipeline.job, pipeline.queue, pipeline.calls
        self._tabs, self._outdated, self._context = tabs, outdated, pipeline.job.context
        self.work: TabWork | None = None
        self._generates = self._job.options.decoding is not None
        self._uses: dict[TabSlot, TabUse] = {}
        self._changed = trio.Event()
        self._pipeline, self._tab_calls = pipeline, TabCalls(pipeline, self)
        self._stopped = ""
        self._ran_here = False  # whether this machine's browser has been ready for the job

    @property
    def browser(self) -> BrowserDemand | None:
        """This machine's browser, if it may compute for the job."""
        found = self._tabs.browser
        return found if found and (found.tries_gpu or not self._native.slots) else None

    @property
    def width(self) -> int:
        """The number of tabs that take the job at once.

        A GPU counts while its browser starts, or native groups would leave it no prompts.
        """
        browser = self.browser if self._generates else None
        if browser and not (browser.failed or self._job.id in browser.declined):
            return 1
        return self._ready_tabs()

    def _ready_tabs(self) -> int:
        usable = self.usable()
        local = sum(use.slot.local for use in usable)
        most = 0 if self.work is None else self._tabs.local_most(self.work)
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
        tabs, told = self._tabs, (0, "")
        only = not self._native.slots
        tabs.watchers.append(self._wake)
        tabs.child_bytes[self._job.id] = lambda: self._native.child_bytes * bool(self._queue.ahead)
        try:
            while not (only or self.browser or self._candidates()):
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
                slots = each * self._ready_tabs() + self._on_standby()
                if not self._generates:  # for the native call that waits with a unit
                    slots += any(self.gpu_only(use.slot) for use in self.usable())
                declined = self.browser.declined if self.browser and only and not slots else {}
                if told != (state := (slots, declined.get(self._job.id, ""))):
                    told = state
                    await self._pipeline.tell_slots(self, *state)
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
        usable = self.usable()
        if not (usable or self._native.slots or self._on_standby()):
            self._queue.release(None, UnitUnavailable, "no tab can run it")
        if self._tabs.paused:
            return
        browser, busy = self.browser, self.work is not None and self._queue.ahead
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
            browser = self.browser.declined if self.browser else {}
            for declined in (browser, *(slot.declined for slot in self._uses)):
                if declined.get(job) == before:
                    del declined[job]
        for slot in self._uses if self._stopped else ():
            if job not in slot.declined:
                self._decline(slot, self._stopped)

    def _follow_browser(self, unsuited: str) -> None:
        """Note whether this machine's browser skips the job, or has to start before it claims."""
        if (browser := self.browser) is None:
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
        browser = self.browser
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
        if job.private:
            return PRIVATE
        if (browser := self.browser) is None:
            if why := unfit_for_tabs(job.manifest, job.inputs.needs):
                return why
        elif self._generates and not browser.tries_gpu:
            return NEEDS_GPU
        model = PackedModel(self._context.packs, job.manifest, job.options)

        async def check() -> TabWork:
            async with self._native.room():
                return await self._tabs.admit(job.manifest, job.options, job.inputs.needs, model)

        try:
            self.work = await admitted(check, trio.lowlevel.checkpoint)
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
            self._uses[slot] = known.get(slot) or TabUse(slot)
            why = unsuited if self.work is None else self._misfit(slot, self.work)
            if slot.local:
                why = why or self._without_gpu()
            if not why and self.work is not None and self.gpu_only(slot):
                why = too_large(self.work, self._tabs.room_beside(slot, self._native.child_bytes))
            if why and slot not in known:
                self._decline(slot, why)

    def _misfit(self, slot: TabSlot, work: TabWork) -> str:
        """Return why a tab cannot take the job. Decrypted rows never leave this machine."""
        stays_here = self._job.ciphers is None or slot.local or slot.paired_here
        return slot.misfit(work) if stays_here else ENCRYPTED

    def _without_gpu(self) -> str:
        """Return why this machine's browser is of no use to a job that wants only its GPU."""
        if not (self._native.slots or self._generates):
            return ""
        if isinstance(self._job.manifest.comparison, Exact):
            return EXACT
        if (gpus := self._context.children.gpus) and gpus.takes(
            self._job.manifest, self._job.options
        ):
            return NATIVE_GPU
        return self.browser.gpu_refusal if self.browser else ""

    def gpu_only(self, slot: TabSlot) -> bool:
        """Whether native slots check this tab's GPU, so that it needs no copy on the processor."""
        return slot.local and self._native.slots > 0

    def _work_for(self, slot: TabSlot) -> TabWork | None:
        """Return the job as a tab would load it; ``None`` while another job needs the memory."""
        if self.work is None or not self.gpu_only(slot) or slot.holds(self._job.id):
            return self.work
        if memory := memory_within(self.work, self._tabs.room_beside(slot)):
            return replace(self.work, gpu_only_bytes=memory)
        self.note(WAITS)
        return None

    def note(self, why: str) -> None:
        """Record why the job is not on the GPU, for the status."""
        if browser := self.browser:
            browser.gpu_note = why

    def usable(self) -> list[TabUse]:
        """Return the tabs that may get units now."""
        return [
            use
            for slot, use in self._uses.items()
            if slot.ready and self._job.id not in slot.declined and slot in self._tabs.present
        ]

    def _usable_here(self) -> bool:
        return any(use.slot.local for use in self.usable())

    def _decline(self, slot: TabSlot, why: str) -> None:
        who = "this machine's browser" if slot.local else "a paired device"
        if not any(one.slot.declined.get(self._job.id) == why for one in self._uses.values()):
            log.info("%s skips job %s: %s", who, self._job.id.hex()[:8], why)
        slot.declined[self._job.id] = why
        if slot.local and (browser := self.browser):  # withdrawn while another tab takes the job
            browser.declined[self._job.id] = why
        slot.end(self._job.id)
        self._tabs.notify()

    def decline_local(self, slot: TabSlot, why: str) -> None:
        """Decline a tab of this machine's browser, and any that has replaced it."""
        for one in {slot, *(one for one in self._uses if one.local)}:
            self._decline(one, why)

    # ---- a turn ------------------------------------------------------------------------------

    async def _turn(self, use: TabUse) -> None:
        assert use.turn is not None
        try:
            with use.turn:
                try:
                    async with use.slot.turn(
                        self._job.id, self._job.manifest, self._context.project
                    ):
                        await self._calls(use)
                except ExecutionFault as fault:
                    self.count(use, fault)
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

    def _alike(self, use: TabUse) -> list[TabUse]:
        """Return the tabs that share this one's faults. Separate weights are costly to retry."""
        shared = use.slot.local and self._job.options.weights
        return [use, *(u for u in self._uses.values() if shared and u.slot.local and u is not use)]

    def count(self, use: TabUse, fault: ExecutionFault) -> None:
        """Count a fault against a tab, unless it only closed, froze or paused."""
        use.faults += fault.kind != "killed"
        if sum(one.faults for one in self._alike(use)) >= FAULTS_MAX:
            slow = fault.kind == "wall"
            why = "the tab is too slow for it" if slow else f"it fails there: {fault.reason[:200]}"
            raise Unsuited(why)

    async def _calls(self, use: TabUse) -> None:
        """Run units until there are no more, or until it is another job's turn."""
        slot = use.slot
        if slot.closing or not self._offers():
            return
        self.check_engine()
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
            self.check_engine()
            if self._generates and not self._queue.suspects:
                await self._tab_calls.group(use, child, over)
                continue
            await self._context.children.governor.rest(await self._tab_calls.call(use, child))

    def check_engine(self) -> None:
        """Raise :class:`Unsuited` if the network requires a newer engine than the tabs have."""
        if why := self._outdated():
            raise Unsuited(why)

    async def _child(self, use: TabUse) -> SandboxJob | None:
        """Load the model once it fits into the memory; ``None`` if the turn should end first."""
        slot = use.slot
        while True:
            async with self._tab_calls.core(use):
                if self._job.id in slot.declined or (work := self._work_for(slot)) is None:
                    return None
                fits = self._tabs.make_room(slot, self._job.id, work)
                if work.gpu_only_bytes:
                    self.note("" if fits else WAITS)
                if fits:
                    return await slot.child(self._job.id, work)
            await trio.sleep(LOOK_S)
            # A job that has no tab keeps its turn, so that the others give way to it.
            served = any(one.holds(self._job.id) for one in self._tabs.present)
            if (served and slot.contended) or slot.closing or not self._offers():
                return None

    async def _offered(self, use: TabUse) -> bool:
        use.waiting = True
        try:
            with trio.move_on_after(IDLE_S):
                while not self._offers():
                    if self.gpu_only(use.slot):  # the core claims more once it has the outputs
                        self._queue.outputs.advance(0)
                    use.woken = trio.Event()
                    await use.woken.wait()
        finally:
            use.waiting = False
        return self._offers()
