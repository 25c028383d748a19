"""Move one job's units through the executor's fetch, run and store stages.

    wanted -> fetched -> (locked: no key yet) -> ready -> in a call of a child -> done -> kept

A stage costs about the same for one unit as for a hundred, so units are batched: inputs are
prefetched, short units share a call, and outputs briefly wait for later ones. The core commits to
each reported batch in one frame. In a generation job with drafts, a volunteer's call is a *group*:
it keeps its child while finished units leave and ready ones join. The owner's browser tabs take
the ready units that native calls leave (``tab_runner``).
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from itertools import islice
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.events import Event, JobUnavailable, SlotsChanged, UnitFaulted, UnitUnavailable
from p2pfleet.core.model.decoding import GROUP_UNITS
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.wire.batches import Item, decode_batch, encode_batch
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.bulk import BlobNotFound
from p2pfleet.ports.sandbox import Execution, ExecutionFault, SandboxJob
from p2pfleet.ports.traffic import OverBudget
from p2pfleet.runtime.crypto.private_jobs import UnitCipher
from p2pfleet.runtime.executor.batches import fault_reason, run_batch, run_items
from p2pfleet.runtime.executor.context import PipelineContext
from p2pfleet.runtime.executor.drafts import Drafts
from p2pfleet.runtime.executor.inputs import Inputs
from p2pfleet.runtime.executor.output_writer import Finished
from p2pfleet.runtime.executor.slots import Ramp
from p2pfleet.runtime.executor.step import Step
from p2pfleet.runtime.executor.tab_runner import TabRunner
from p2pfleet.runtime.executor.unit_keys import UnitCiphers, sealed_within
from p2pfleet.runtime.executor.worker_pool import WarmChildFault

log = logging.getLogger(__name__)

AHEAD_BYTES: Final = 16 * 2**20
"""Inputs in memory, beyond one for each call."""
USUAL_OUTPUT_BYTES: Final = 64 * 2**20
"""The output limit of most jobs, far above their outputs."""
FETCH_UNITS: Final = 512
CALL_MS: Final = 20
CALL_UNITS: Final = 64
DONE_BYTES: Final = 8 * 2**20
LINGER_MS: Final = 2_000
GONE: Final = "a stored blob of the job is gone; it will be fetched again"


def _buffer_bytes(input_bytes: int, output_bytes: int) -> int:
    """Return the memory that a call with large data takes outside its child's limit.

    The node and the shared arena each hold the input and the output, and the next input is
    prefetched.
    """
    return 3 * max(0, input_bytes - AHEAD_BYTES) + 2 * max(0, output_bytes - USUAL_OUTPUT_BYTES)


class JobPipeline:
    """Answers each added unit with one event, unless it is withdrawn or the job is shut."""

    def __init__(
        self,
        job: JobId,
        manifest: Manifest,
        inputs: Inputs,
        ciphers: UnitCiphers | None,
        context: PipelineContext,
    ) -> None:
        self.manifest = manifest
        self.inputs = inputs
        self.options = inputs.options
        self.ciphers = ciphers
        self.confidential = ciphers is not None and not context.own
        """Whether error texts, which may quote an input, must stay out of events and logs."""
        gap_ppm = 0 if self.options.decoding is None else self.options.decoding.gap_ppm
        self.drafts = Drafts(gap_ppm, context.own) if gap_ppm else None
        self._groups = bool(gap_ppm) and not context.own
        limits = manifest.limits
        self._limits = context.children.with_spare_memory(limits) if self._groups else limits
        buffers = 0 if context.own else _buffer_bytes(inputs.largest, limits.output_bytes)
        self._charged = replace(self._limits, memory_bytes=self._limits.memory_bytes + buffers)
        tabs = context.children.tabs
        native = tabs is None or tabs.native(manifest.publisher)
        self.slots = context.children.slots_for(self._charged) if native else 0
        """How many native calls run at once."""
        self._tabs = None if tabs is None else TabRunner(job, self, tabs, context)
        self._not_for_tabs: set[int] = set()
        self._ramp = Ramp(self.slots) if context.own else None
        self._job = job
        self._context = context
        self._wanted: dict[int, tuple[PeerId, ...]] = {}
        self._ahead: dict[int, bytes] = {}  # prefetched inputs; empty while being fetched
        self._ahead_bytes = 0
        self._locked: set[int] = set()
        self._ready: dict[int, bool] = {}
        self._steps: dict[int, Step] = {}
        self._suspects: set[int] = set()
        self._need_new_child: set[int] = set()
        self._calls = 0
        self.unit_ms: float | None = None
        self._done: list[Finished] = []
        self._done_bytes = 0
        self._due: trio.Event | None = None
        self._dirty = False
        self._shut = False

    def __contains__(self, unit: int) -> bool:
        return unit in self._wanted or unit in self._ahead

    @property
    def unwritten(self) -> int:
        """The number of outputs that wait to be stored together with later ones."""
        return len(self._done)

    def use_tabs(self) -> None:
        """Let the owner's tabs help from now on. Call it once the core knows of ``slots``."""
        if self._tabs is not None:
            run = partial(self._tabs.run, self.inputs.needs, self.ciphers is not None)
            self._context.start(
                self._job,
                run,
                lambda why: (
                    [SlotsChanged(self._job, self.slots)]
                    if self.slots
                    else [JobUnavailable(self._job, why, final=False)]
                ),
            )

    def add(self, unit: int, sources: tuple[PeerId, ...], draft: bytes = b"") -> None:
        """Queue a unit, unless it is already in the pipeline."""
        if self.drafts is not None:
            self.drafts.put(unit, draft)
        if unit in self._steps:
            self._steps[unit].units[unit] = True
        elif unit not in self:
            self._wanted[unit] = sources
            self._schedule()

    def unlock(self, unit: int, key: bytes) -> None:
        """Accept the key of a private unit, and let the unit run."""
        if self.ciphers is None or unit not in self:
            return
        self.ciphers.put(unit, key)
        if unit in self._locked:
            self._locked.remove(unit)
            self._ready[unit] = True
            self._schedule()

    def withdraw(self, units: Iterable[int], kill: bool) -> None:
        """Drop these units. Those in a child, unless in a group, are stopped only with ``kill``."""
        for unit in units:
            step = self._steps.get(unit)
            if unit not in self:
                continue
            if step is not None and step.executing and step.group:
                self._forget(unit)
                continue
            if step is not None and step.executing and not kill:
                step.units[unit] = False
                continue
            self._forget(unit)
            if step is not None and (step.executing or not step.units):
                step.scope.cancel()
        self._schedule()

    def shut(self) -> None:
        """Start no more tasks. The executor cancels the running ones."""
        self._shut = True

    def _forget(self, unit: int) -> None:
        self._leave_step(unit)
        self._wanted.pop(unit, None)
        if self._ahead.pop(unit, None) is not None:
            self._ahead_bytes -= self.inputs.length(unit)
        self._locked.discard(unit)
        self._ready.pop(unit, None)
        self._suspects.discard(unit)
        self._need_new_child.discard(unit)
        self._not_for_tabs.discard(unit)
        if self.ciphers is not None:
            self.ciphers.drop(unit)
        if self.drafts is not None:
            self.drafts.drop(unit)

    def _leave_step(self, unit: int) -> None:
        step = self._steps.pop(unit, None)
        if step is not None:
            del step.units[unit]

    # ---- scheduling ---------------------------------------------------------------------------

    def _schedule(self) -> None:
        """Advance in a new task, so that the effects of one core step are batched."""
        if not self._dirty:
            self._dirty = True
            self._context.start(self._job, self._advance_scheduled, lambda why: [])

    async def _advance_scheduled(self) -> None:
        self._dirty = False
        self._advance()

    def _advance(self) -> None:
        if self._shut:
            return
        # One call more than slots, because a publisher with no waiting call loses the next slot.
        calls = self.slots + 1
        ahead = calls + (0 if self._tabs is None else self._tabs.count)
        while self._wanted and (self._ahead_bytes <= AHEAD_BYTES // 2 or len(self._ahead) < ahead):
            self._fetch_next()
        # A group that waited for a slot would hold its first unit until another group ends.
        calls -= self._groups or not self.slots
        while self._ready and self._calls < calls and self._done_bytes < DONE_BYTES:
            self._call_next()
        if self._tabs is not None:
            self._tabs.advance()
        if self._done and self._due is None:
            self._due = trio.Event()
            self._context.start(self._job, partial(self._flush, self._due), lambda why: [])
        if self._due is not None and not self._lingers():
            self._due.set()

    def _begin(
        self, units: Iterable[int], work: Callable[[Step], Awaitable[None]], group: bool = False
    ) -> None:
        """Run ``work`` in a task. An exception fails the units that are still in its step."""
        step = Step(units, group)
        self._steps.update(dict.fromkeys(step.units, step))

        def ended(event: Callable[..., Event], *why: str) -> list[Event]:
            # Forget the units first: the core may request them again as soon as it is told.
            lost = list(step.units)
            for unit in lost:
                log.info("unit %d of job %s: %s", unit, self._job.hex()[:8], ": ".join(why))
                self._forget(unit)
            self._advance()
            return [event(self._job, unit, *why) for unit in lost]

        async def run() -> None:
            try:
                with step.scope:
                    await work(step)
            except ExecutionFault as fault:
                reason = fault_reason(fault, self.manifest.limits, self.confidential)
                events = ended(UnitFaulted, fault.kind, reason)
            except OverBudget as error:
                events = ended(UnitUnavailable, str(error))
                events.append(self._context.set_aside(self._job, error))
            except (BlobNotFound, P2pfleetError, Malformed) as error:
                events = ended(UnitUnavailable, str(error)[:300])
            except KeyError:
                events = ended(UnitUnavailable, GONE)
            else:
                events = []
                self._put_back(step)
                self._advance()
            for event in events:
                await self._context.submit(event)

        self._context.start(self._job, run, partial(ended, UnitUnavailable))

    def _put_back(self, step: Step) -> None:
        """Return the units that a call did not reach to the front of the queue."""
        for unit in [unit for unit, wanted in step.units.items() if not wanted]:
            self._forget(unit)
        if step.units:
            self._ready = step.units | self._ready
            for unit in list(step.units):
                self._leave_step(unit)

    # ---- inputs ------------------------------------------------------------------------------

    def _fetch_next(self) -> None:
        sources = next(iter(self._wanted.values()))
        units: list[int] = []
        for unit, theirs in list(islice(self._wanted.items(), FETCH_UNITS)):
            length = self.inputs.length(unit)
            if units and (theirs != sources or self._ahead_bytes + length > AHEAD_BYTES):
                break
            units.append(unit)
            del self._wanted[unit]
            self._ahead[unit] = b""
            self._ahead_bytes += length
        self._begin(units, partial(self._fetch, sources))

    async def _fetch(self, sources: Sequence[PeerId], step: Step) -> None:
        found = await self.inputs.fetch_cheap(list(step.units), sources)
        for unit in list(step.units):
            if unit in found:
                self._arrived(unit, found[unit])
            elif not self._shut:
                self._leave_step(unit)
                self._begin([unit], partial(self._fetch_alone, unit, sources))

    async def _fetch_alone(self, unit: int, sources: Sequence[PeerId], step: Step) -> None:
        data = await self.inputs.fetch(unit, sources)
        if step.units:
            self._arrived(unit, data)

    def _arrived(self, unit: int, data: bytes) -> None:
        self._leave_step(unit)
        self._ahead[unit] = data
        if self.ciphers is None or self.ciphers.here(unit) is not None:
            self._ready[unit] = True
        else:
            self._locked.add(unit)

    # ---- calls -------------------------------------------------------------------------------

    def _call_next(self) -> None:
        most = 1
        alone = self._suspects or self.ciphers is not None or self.options.batch or self._groups
        if self.unit_ms is not None and not alone:
            most = max(1, min(CALL_UNITS, int(CALL_MS / self.unit_ms)))
        units = list(islice(self._ready, most))
        for unit in units:
            del self._ready[unit]
        self._calls += 1
        self._begin(units, self._call, self._groups and not self._suspects)

    async def _call(self, step: Step) -> None:
        try:
            await trio.lowlevel.checkpoint_if_cancelled()
            await (self._execute_group(step) if step.group else self._execute(step))
        except ExecutionFault as fault:
            alone = len(step.units) == 1 and not (step.group and step.executing)
            if alone and not step.scope.cancel_called:
                if not isinstance(fault, WarmChildFault):
                    raise
                self._need_new_child.update(step.units)
            self._suspects.update(step.units)  # run each alone to find the culprit
        finally:
            self._calls -= 1

    async def _execute(self, step: Step) -> None:
        context, first = self._context, next(iter(step.units))
        # A private unit has a call of its own.
        opened = [] if self.ciphers is None else [await self._plain_input(first)]
        if self.options.batch:
            units = [first]
            done = [await self._run_batch(step, first, opened[0] if opened else self._ahead[first])]
        else:
            async with self.child(first in self._need_new_child) as child:
                units, step.executing = list(step.units), True
                if not units:
                    return
                bundles = opened or [self._ahead[u] for u in units]
                if self.drafts is not None:
                    bundles = list(map(self._with_draft, units, bundles))
                done = await self._metered(child, units, bundles)
                if context.slow_s:
                    await trio.sleep(context.slow_s * len(done))
        slow_ms = round(1000 * context.slow_s * len(self.options.items_of(first)))
        took_ms = done[0].wall_ms if len(done) == 1 else sum(e.cpu_us for e in done) / 1000
        self.unit_ms = max(took_ms / len(done) + slow_ms, CALL_MS / CALL_UNITS)
        for unit, execution in zip(units, done, strict=False):
            await self.finish(step, unit, execution, slow_ms)

    async def _execute_group(self, step: Step) -> None:
        """Decode units together in one child. Ready units join until others need the slot."""
        context, bundles = self._context, dict[int, bytes]()
        async with self.child() as child:
            step.executing = True
            self._join(step)
            while step.units:
                bundles = await self._group_inputs(step, bundles)
                ended = await self._advanced(child, bundles) if bundles else {}
                for unit, execution in ended.items():
                    del bundles[unit]
                    if execution is None:
                        self._set_aside(step, unit)
                        continue
                    if context.slow_s:
                        await trio.sleep(context.slow_s)
                    await self.finish(step, unit, execution, round(1000 * context.slow_s))
                if not self._suspects and not context.children.contended:
                    self._join(step)
                self._advance()

    async def _group_inputs(self, step: Step, known: Mapping[int, bytes]) -> dict[int, bytes]:
        bundles = {unit: known[unit] for unit in step.units if unit in known}
        for unit in [unit for unit in step.units if unit not in known]:
            try:
                if unit in step.units:  # it may be withdrawn while another is decrypted
                    bundles[unit] = self._with_draft(unit, await self._plain_input(unit))
            except Malformed:
                self._set_aside(step, unit)
        return bundles

    def _set_aside(self, step: Step, unit: int) -> None:
        """Take a unit out of its group, to be executed alone."""
        if unit in step.units:
            self._leave_step(unit)
            self._suspects.add(unit)
            self._ready = {unit: True} | self._ready

    def _join(self, step: Step) -> None:
        """Move ready units into a group, up to an equal share for each slot."""
        share = min(GROUP_UNITS, -(-len(self._ahead) // self.slots))
        if self._done_bytes < DONE_BYTES:
            healthy = (unit for unit in self._ready if unit not in self._suspects)
            for unit in list(islice(healthy, max(0, share - len(step.units)))):
                del self._ready[unit]
                step.units[unit], self._steps[unit] = True, step

    def _cipher(self, unit: int) -> UnitCipher | None:
        return None if self.ciphers is None else self.ciphers.here(unit)

    async def _plain_input(self, unit: int) -> bytes:
        cipher, data = self._cipher(unit), self._ahead[unit]
        return data if cipher is None else await trio.to_thread.run_sync(cipher.open, "input", data)

    def _with_draft(self, unit: int, bundle: bytes) -> bytes:
        assert self.drafts is not None
        return self.drafts.attach(unit, bundle, self._cipher(unit))

    async def finish(self, step: Step, unit: int, execution: Execution, slow_ms: int) -> None:
        """Queue a unit's output for storing, unless the unit was withdrawn."""
        cipher = self._cipher(unit)
        if unit not in step.units:
            return
        output = plain = self._falsified(execution.outputs)
        if cipher is not None:
            output = await trio.to_thread.run_sync(sealed_within, cipher, output, self.manifest)
        if unit in step.units:
            self._forget(unit)
            # This duration decides how many units are claimed at once, so it includes the time
            # for which the CPU share kept the child frozen.
            wall_ms = execution.wall_ms * 100 // self._context.governor.percent + slow_ms
            draft = b"" if self.drafts is None else self.drafts.extract(plain, output, cipher)
            self._done.append(Finished(unit, output, wall_ms, draft))
            self._done_bytes += len(output)

    def child(self, new: bool = False) -> AbstractAsyncContextManager[SandboxJob]:
        """Lend a child with the job's model; see :meth:`WorkerPool.child`."""
        manifest = self.manifest
        return self._context.children.child(
            self._job,
            partial(self._context.packs.read, manifest.model),
            self._limits,
            manifest.publisher,
            new=new,
            options=self.options,
            # A private job's inputs must not stay in memory after it has ended.
            shared=manifest.model if self.ciphers is None else None,
            ramp=self._ramp,
            charged=self._charged,
            project=self._context.project,
        )

    async def input_of(self, unit: int, sources: Sequence[PeerId]) -> bytes:
        """Return a unit's input, decrypted if its key is here. Raises as :meth:`Inputs.fetch`."""
        found = await self.inputs.fetch_cheap([unit], sources)
        data = found.get(unit) or await self.inputs.fetch(unit, sources)
        cipher = self._cipher(unit)
        return data if cipher is None else await trio.to_thread.run_sync(cipher.open, "input", data)

    async def run_items(self, unit: int, bundles: Sequence[bytes]) -> list[Item]:
        """Run some items of a batch outside the queue, and meter them. Raises ExecutionFault."""
        metering, cpu_us = self._context.metering, None
        first = self.options.items_of(unit).start
        run = None if metering is None else metering.began(self._job, first)
        try:
            items, cpu_us = await run_items(bundles, self.child, self.manifest.limits, self.slots)
            return items
        finally:
            if metering is not None and run is not None:
                metering.ended(run, cpu_us)

    async def _run_batch(self, step: Step, unit: int, batch: bytes) -> Execution:
        metering, count = self._context.metering, len(self.options.items_of(unit))
        own_slots = self.slots if self._context.own else 0
        run: int | None = None

        @asynccontextmanager
        async def lend(new: bool) -> AsyncIterator[SandboxJob]:
            nonlocal run
            async with self.child(new) as child:
                step.executing = True
                if metering is not None and run is None:
                    run = metering.began(self._job, self.options.items_of(unit).start)
                yield child
                if self._context.slow_s:
                    await trio.sleep(self._context.slow_s * count / max(1, min(own_slots, count)))

        done = None
        try:
            done = await run_batch(batch, count, lend, self.manifest.limits, own_slots)
            return done
        finally:
            if metering is not None and run is not None:
                metering.ended(run, None if done is None else done.cpu_us)

    def _falsified(self, output: bytes) -> bytes:
        falsify = self._context.falsify
        if falsify is None:
            return output
        if not self.options.batch:
            return falsify(output)
        return encode_batch(
            item if isinstance(item, str) else falsify(item) for item in decode_batch(output)
        )

    async def _metered(
        self, child: SandboxJob, units: Sequence[int], bundles: Sequence[bytes]
    ) -> list[Execution]:
        """Run a prefix of ``units`` in one call, and meter each of them."""
        metering = self._context.metering
        if metering is None:
            return await child.execute_some(bundles)
        run = metering.began(self._job, units[0])
        done: list[Execution] = []
        try:
            done = await child.execute_some(bundles)
        finally:
            metering.ended(run, done[0].cpu_us if done else None)
        for unit, execution in zip(units[1:], done[1:], strict=False):
            metering.ended(metering.began(self._job, unit), execution.cpu_us)
        return done

    async def _advanced(
        self, child: SandboxJob, bundles: Mapping[int, bytes]
    ) -> dict[int, Execution | None]:
        """Advance a group by one call, whose time is metered for its oldest unit."""
        metering = self._context.metering
        if metering is None:
            return await child.advance(bundles)
        run = metering.began(self._job, next(iter(bundles)))
        try:
            ended = await child.advance(bundles)
        finally:
            metering.ended(run, None)
        for unit in [unit for unit, execution in ended.items() if execution is not None]:
            metering.ended(metering.began(self._job, unit), 0)
        return ended

    # ---- tabs --------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether a native slot has nothing to do."""
        return self._calls < self.slots and not self._context.children.contended

    def offers(self) -> bool:
        """Whether a tab can take a unit now."""
        if self._shut or self._done_bytes >= DONE_BYTES:
            return False
        return any(unit not in self._not_for_tabs for unit in self._ready)

    def take(self, most: int) -> tuple[Step, dict[int, bytes]]:
        """Hand ready units and their inputs to a tab. A withdrawn one just leaves the step."""
        suited = (unit for unit in self._ready if unit not in self._not_for_tabs)
        step = Step(islice(suited, 1 if self._suspects else most), group=True)
        step.executing = True
        for unit in step.units:
            del self._ready[unit]
            self._steps[unit] = step
        return step, {unit: self._ahead[unit] for unit in step.units}

    def give_back(self, step: Step, blamed: bool = False) -> None:
        """Queue a tab's unfinished units again. One that is ``blamed`` alone gets no other tab."""
        if blamed and len(step.units) > 1:
            self._suspects.update(step.units)
        elif blamed and not self.slots:
            # The core releases such a unit, and leaves it to others after a few tries.
            self._report(step.units, lambda unit: UnitFaulted(self._job, unit, "wall", "in a tab"))
        elif blamed:
            self._not_for_tabs.update(step.units)
        self._put_back(step)
        self._advance()

    def release(self, why: str) -> None:
        """Give the ready units back to the core, without blame."""
        self._report(self._ready, lambda unit: UnitUnavailable(self._job, unit, why))

    def _report(self, units: Iterable[int], event: Callable[[int], Event]) -> None:
        lost = list(units)
        for unit in lost:
            self._forget(unit)

        async def submit() -> None:
            for unit in lost:
                await self._context.submit(event(unit))

        if lost and not self._shut:
            self._context.start(self._job, submit, lambda why: [])
            self._schedule()

    def room(self) -> AbstractAsyncContextManager[object]:
        """Occupy a native slot and its memory without a child."""
        publisher = PeerId(self._context.project + self.manifest.publisher)
        return self._context.children.room(publisher, self._job, self._charged)

    # ---- outputs -----------------------------------------------------------------------------

    def _lingers(self) -> bool:
        """Whether finished outputs should wait for more.

        They wait only until half of the requested units are done. The core then claims the next
        ones, whose inputs have time to arrive.
        """
        coming = len(self._wanted) + len(self._ahead) - len(self._locked)
        if not self._done or len(self._done) >= coming or self._done_bytes >= DONE_BYTES:
            return False
        return 2 * self._done[-1].wall_ms < self._linger_ms

    @property
    def _linger_ms(self) -> int:
        """The longest wait: well within the reveal window of peers and this node's lease."""
        return min(LINGER_MS, self.manifest.trust.window_ms // 2, self.manifest.lease_ms // 4)

    async def _flush(self, due: trio.Event) -> None:
        with trio.move_on_after(self._linger_ms / 1000):
            await due.wait()
        done, self._done, self._done_bytes = self._done, [], 0
        await self._context.writer.put(self._job, done)
        self._due = None
        self._advance()
