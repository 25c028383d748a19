"""Move one job's units through the executor's fetch, run and store stages.

    wanted -> fetched -> (locked: no key yet) -> ready -> in a call of a child -> done -> kept

A stage costs about the same for one unit as for a hundred, so units are batched: inputs are
prefetched, short units share a call, and outputs briefly wait for later ones. The core commits to
each reported batch in one frame.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

import trio

from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.events import Event, UnitFaulted, UnitUnavailable
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.wire.batches import Item, decode_batch, encode_batch
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.bulk import BlobNotFound, Packs
from p2pfleet.ports.sandbox import Execution, ExecutionFault, SandboxJob
from p2pfleet.runtime.executor.batcher import Start
from p2pfleet.runtime.executor.batches import fault_reason, run_batch, run_items
from p2pfleet.runtime.executor.drafts import Drafts
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.inputs import Inputs
from p2pfleet.runtime.executor.output_writer import Finished, OutputWriter, Submit
from p2pfleet.runtime.executor.ramp import Ramp
from p2pfleet.runtime.executor.unit_keys import UnitCiphers, sealed_within
from p2pfleet.runtime.executor.worker_pool import WarmChildFault, WorkerPool
from p2pfleet.runtime.power.metering import Metering

log = logging.getLogger(__name__)

AHEAD_BYTES: Final = 16 * 2**20
"""Inputs in memory, beyond one for each call."""
FETCH_UNITS: Final = 512
CALL_MS: Final = 20
CALL_UNITS: Final = 64
DONE_BYTES: Final = 8 * 2**20
LINGER_MS: Final = 2_000
GONE: Final = "a stored blob of the job is gone; it will be fetched again"

Twist = Callable[[bytes], bytes]
"""What a testnet's liar does to an output bundle before it votes for it."""


@dataclass(frozen=True)
class PipelineContext:
    """What the lanes of a executor share. ``twist`` and ``slow_s`` are for testnets."""

    start: Start
    submit: Submit
    packs: Packs
    children: WorkerPool
    governor: Governor
    writer: OutputWriter
    metering: Metering | None
    twist: Twist | None
    slow_s: float
    own: bool = False


class _Step:
    """Units that one task takes a step further; ``executing`` once a child has them.

    ``units`` says of each whether it is still wanted should the child not get to it.
    """

    def __init__(self, units: Iterable[int]) -> None:
        self.units = dict.fromkeys(units, True)
        self.scope = trio.CancelScope()
        self.executing = False


class JobPipeline:
    """Answers each unit that is added with one event, unless it is withdrawn or the lane shut."""

    def __init__(
        self,
        job: JobId,
        manifest: Manifest,
        inputs: Inputs,
        locks: UnitCiphers | None,
        tools: PipelineContext,
    ) -> None:
        self.manifest = manifest
        self.inputs = inputs
        self.options = inputs.options
        self.locks = locks
        self.confidential = locks is not None and not tools.own
        """Whether error texts, which may quote an input, must stay out of events and logs."""
        self.slots = tools.children.slots_for(manifest.limits)
        self._ramp = Ramp(self.slots) if tools.own else None
        gap_ppm = 0 if self.options.decoding is None else self.options.decoding.gap_ppm
        self.drafts = Drafts(gap_ppm, tools.own) if gap_ppm else None
        self._job = job
        self._tools = tools
        self._wanted: dict[int, tuple[PeerId, ...]] = {}
        self._ahead: dict[int, bytes] = {}  # from when an input is asked for; empty until it comes
        self._ahead_bytes = 0
        self._locked: set[int] = set()
        self._ready: dict[int, bool] = {}
        self._steps: dict[int, _Step] = {}
        self._suspects: set[int] = set()
        self._need_new_child: set[int] = set()
        self._calls = 0
        self._unit_ms: float | None = None
        self._done: list[Finished] = []
        self._done_bytes = 0
        self._due: trio.Event | None = None
        self._dirty = False
        self._shut = False

    def __contains__(self, unit: int) -> bool:
        return unit in self._wanted or unit in self._ahead

    @property
    def unwritten(self) -> int:
        """How many outputs wait for others."""
        return len(self._done)

    def add(self, unit: int, sources: tuple[PeerId, ...], draft: bytes = b"") -> None:
        """Have a unit run, unless it is under way."""
        if self.drafts is not None:
            self.drafts.put(unit, draft)
        if unit in self._steps:
            self._steps[unit].units[unit] = True
        elif unit not in self:
            self._wanted[unit] = sources
            self._stir()

    def unlock(self, unit: int, key: bytes) -> None:
        """The key of a private job's unit has come."""
        if self.locks is None or unit not in self:
            return
        self.locks.put(unit, key)
        if unit in self._locked:
            self._locked.remove(unit)
            self._ready[unit] = True
            self._stir()

    def withdraw(self, units: Iterable[int], kill: bool) -> None:
        """Do not run these units; with ``kill`` not even if a child has them."""
        for unit in units:
            step = self._steps.get(unit)
            if unit not in self:
                continue
            if step is not None and step.executing and not kill:
                step.units[unit] = False
                continue
            self._forget(unit)
            if step is not None and (step.executing or not step.units):
                step.scope.cancel()
        self._stir()

    def shut(self) -> None:
        """Begin nothing more; the job's tasks are cancelled by whoever started them."""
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
        if self.locks is not None:
            self.locks.drop(unit)
        if self.drafts is not None:
            self.drafts.drop(unit)

    def _leave_step(self, unit: int) -> None:
        step = self._steps.pop(unit, None)
        if step is not None:
            del step.units[unit]

    # ---- what goes next ----------------------------------------------------------------------

    def _stir(self) -> None:
        """Move on in a moment: the core's other orders are being given right now."""
        if not self._dirty:
            self._dirty = True
            self._tools.start(self._job, self._move_soon, lambda why: [])

    async def _move_soon(self) -> None:
        self._dirty = False
        self._move()

    def _move(self) -> None:
        if self._shut:
            return
        # One more than there are slots: who has nobody waiting misses its turn.
        calls = self.slots + 1
        while self._wanted and (self._ahead_bytes <= AHEAD_BYTES // 2 or len(self._ahead) < calls):
            self._fetch_next()
        while self._ready and self._calls < calls and self._done_bytes < DONE_BYTES:
            self._call_next()
        if self._done and self._due is None:
            self._due = trio.Event()
            self._tools.start(self._job, partial(self._hand_in, self._due), lambda why: [])
        if self._due is not None and not self._lingers():
            self._due.set()

    def _begin(self, units: Iterable[int], work: Callable[[_Step], Awaitable[None]]) -> None:
        """Have ``work`` done for some units; what it raises is the end of those still with it."""
        step = _Step(units)
        self._steps.update(dict.fromkeys(step.units, step))

        def ended(event: Callable[..., Event], *why: str) -> list[Event]:
            # Forgotten first: the core may want a unit run again as soon as it hears of it.
            lost = list(step.units)
            for unit in lost:
                log.info("unit %d of job %s: %s", unit, self._job.hex()[:8], ": ".join(why))
                self._forget(unit)
            self._move()
            return [event(self._job, unit, *why) for unit in lost]

        async def run() -> None:
            try:
                with step.scope:
                    await work(step)
            except ExecutionFault as fault:
                reason = fault_reason(fault, self.manifest.limits, self.confidential)
                events = ended(UnitFaulted, fault.kind, reason)
            except (BlobNotFound, P2pfleetError, Malformed) as error:
                events = ended(UnitUnavailable, str(error)[:300])
            except KeyError:
                events = ended(UnitUnavailable, GONE)
            else:
                events = []
                self._put_back(step)
                self._move()
            for event in events:
                await self._tools.submit(event)

        self._tools.start(self._job, run, partial(ended, UnitUnavailable))

    def _put_back(self, step: _Step) -> None:
        """What a call did not get to is next."""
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

    async def _fetch(self, sources: Sequence[PeerId], step: _Step) -> None:
        found = await self.inputs.at_hand(list(step.units), sources)
        for unit in list(step.units):
            if unit in found:
                self._arrived(unit, found[unit])
            elif not self._shut:
                self._leave_step(unit)
                self._begin([unit], partial(self._fetch_alone, unit, sources))

    async def _fetch_alone(self, unit: int, sources: Sequence[PeerId], step: _Step) -> None:
        data = await self.inputs.fetch(unit, sources)
        if step.units:
            self._arrived(unit, data)

    def _arrived(self, unit: int, data: bytes) -> None:
        self._leave_step(unit)
        self._ahead[unit] = data
        if self.locks is None or self.locks.here(unit) is not None:
            self._ready[unit] = True
        else:
            self._locked.add(unit)

    # ---- calls -------------------------------------------------------------------------------

    def _call_next(self) -> None:
        most = 1
        alone = self._suspects or self.locks is not None or self.options.batch
        if self._unit_ms is not None and not alone:
            most = max(1, min(CALL_UNITS, int(CALL_MS / self._unit_ms)))
        units = list(islice(self._ready, most))
        for unit in units:
            del self._ready[unit]
        self._calls += 1
        self._begin(units, self._call)

    async def _call(self, step: _Step) -> None:
        try:
            await trio.lowlevel.checkpoint_if_cancelled()
            await self._execute(step)
        except ExecutionFault as fault:
            if len(step.units) == 1 and not step.scope.cancel_called:
                if not isinstance(fault, WarmChildFault):
                    raise
                self._need_new_child.update(step.units)
            self._suspects.update(step.units)  # whose fault it was shows when each runs alone
        finally:
            self._calls -= 1

    async def _execute(self, step: _Step) -> None:
        tools, manifest = self._tools, self.manifest
        first = next(iter(step.units))
        lock = None if self.locks is None else self.locks.here(first)  # such units come alone
        opened = []
        if lock is not None:
            opened = [await trio.to_thread.run_sync(lock.open, "input", self._ahead[first])]
        if self.options.batch:
            units = [first]
            done = [await self._run_batch(step, first, opened[0] if opened else self._ahead[first])]
        else:
            async with self.child(first in self._need_new_child) as child:
                units, step.executing = list(step.units), True
                if not units:
                    return
                bundles = opened or [self._ahead[u] for u in units]
                if (drafts := self.drafts) is not None:
                    bundles = [
                        drafts.attach(*each, lock) for each in zip(units, bundles, strict=True)
                    ]
                done = await self._metered(child, units, bundles)
                if tools.slow_s:
                    await trio.sleep(tools.slow_s * len(done))
        slow_ms = round(1000 * tools.slow_s * len(self.options.items_of(first)))
        percent = tools.governor.percent
        took_ms = done[0].wall_ms if len(done) == 1 else sum(e.cpu_us for e in done) / 1000
        self._unit_ms = max(took_ms / len(done) + slow_ms, CALL_MS / CALL_UNITS)
        for unit, execution in zip(units, done, strict=False):
            output = plain = self._twisted(execution.outputs)
            if lock is not None:
                output = await trio.to_thread.run_sync(sealed_within, lock, output, manifest)
            if unit in step.units:
                self._forget(unit)
                # How long a unit takes here decides how many are claimed at a time, and the time
                # in which the owner's share had the child frozen is part of it.
                wall_ms = execution.wall_ms * 100 // percent + slow_ms
                draft = b"" if self.drafts is None else self.drafts.extract(plain, output, lock)
                self._done.append(Finished(unit, output, wall_ms, draft))
                self._done_bytes += len(output)

    def child(self, new: bool = False) -> AbstractAsyncContextManager[SandboxJob]:
        """Lend a child with the job's model; see :meth:`WorkerPool.child`."""
        manifest = self.manifest
        return self._tools.children.child(
            self._job,
            partial(self._tools.packs.read, manifest.model),
            manifest.limits,
            manifest.publisher,
            new=new,
            options=self.options,
            # A private job's inputs must not stay in memory after it has ended.
            shared=manifest.model if self.locks is None else None,
            ramp=self._ramp,
        )

    async def input_of(self, unit: int, sources: Sequence[PeerId]) -> bytes:
        """Return a unit's input, decrypted if its key is here. Raises as :meth:`Inputs.fetch`."""
        found = await self.inputs.at_hand([unit], sources)
        data = found.get(unit) or await self.inputs.fetch(unit, sources)
        lock = None if self.locks is None else self.locks.here(unit)
        return data if lock is None else await trio.to_thread.run_sync(lock.open, "input", data)

    async def run_items(self, unit: int, bundles: Sequence[bytes]) -> list[Item]:
        """Run some items of a batch outside the queue, and meter them. Raises ExecutionFault."""
        metering, cpu_us = self._tools.metering, None
        first = self.options.items_of(unit).start
        run = None if metering is None else metering.began(self._job, first)
        try:
            items, cpu_us = await run_items(bundles, self.child, self.manifest.limits, self.slots)
            return items
        finally:
            if metering is not None and run is not None:
                metering.ended(run, cpu_us)

    async def _run_batch(self, step: _Step, unit: int, batch: bytes) -> Execution:
        metering, count = self._tools.metering, len(self.options.items_of(unit))
        own_slots = self.slots if self._tools.own else 0
        run: int | None = None

        @asynccontextmanager
        async def lend(new: bool) -> AsyncIterator[SandboxJob]:
            nonlocal run
            async with self.child(new) as child:
                step.executing = True
                if metering is not None and run is None:
                    run = metering.began(self._job, self.options.items_of(unit).start)
                yield child
                if self._tools.slow_s:
                    await trio.sleep(self._tools.slow_s * count / max(1, min(own_slots, count)))

        done = None
        try:
            done = await run_batch(batch, count, lend, self.manifest.limits, own_slots)
            return done
        finally:
            if metering is not None and run is not None:
                metering.ended(run, None if done is None else done.cpu_us)

    def _twisted(self, output: bytes) -> bytes:
        twist = self._tools.twist
        if twist is None:
            return output
        if not self.options.batch:
            return twist(output)
        return encode_batch(
            item if isinstance(item, str) else twist(item) for item in decode_batch(output)
        )

    async def _metered(
        self, child: SandboxJob, units: Sequence[int], bundles: Sequence[bytes]
    ) -> list[Execution]:
        """Run the first units, with what each uses on its account."""
        metering = self._tools.metering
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

    # ---- outputs -----------------------------------------------------------------------------

    def _lingers(self) -> bool:
        """Whether outputs wait for more. Not beyond half of what was ordered: that is when the core
        claims the next units, whose inputs then have time to come."""
        coming = len(self._wanted) + len(self._ahead) - len(self._locked)
        if not self._done or len(self._done) >= coming or self._done_bytes >= DONE_BYTES:
            return False
        return 2 * self._done[-1].wall_ms < self._linger_ms

    @property
    def _linger_ms(self) -> int:
        """Others wait with their reveals for a window, and leave us a unit for a lease."""
        return min(LINGER_MS, self.manifest.trust.window_ms // 2, self.manifest.lease_ms // 4)

    async def _hand_in(self, due: trio.Event) -> None:
        with trio.move_on_after(self._linger_ms / 1000):
            await due.wait()
        done, self._done, self._done_bytes = self._done, [], 0
        await self._tools.writer.hand_in(self._job, done)
        self._due = None
        self._move()
