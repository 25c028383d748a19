"""Queue a job's units, prefetch their inputs and hand them to whoever can run them."""

import logging
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final, Protocol

import trio

from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.events import Event, UnitFaulted, UnitUnavailable
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.job import units_text
from p2pfleet.ports.bulk import BlobNotFound
from p2pfleet.ports.sandbox import Execution, ExecutionFault
from p2pfleet.ports.traffic import OverBudget
from p2pfleet.runtime.executor.output_writer import Finished
from p2pfleet.runtime.executor.pipeline.buffer import OutputBuffer
from p2pfleet.runtime.executor.pipeline.job import OpenedJob
from p2pfleet.runtime.executor.run_units import fault_reason
from p2pfleet.runtime.executor.unit_keys import encrypted_within

log = logging.getLogger(__name__)


AHEAD_BYTES: Final = 16 * 2**20
"""Inputs in memory, beyond one for each call."""
FETCH_UNITS: Final = 512
GONE: Final = "a stored blob of the job is gone; it will be fetched again"


@dataclass
class Pace:
    """The items that one kind of slot has computed, and the time that they took."""

    items: int = 0
    total_ms: int = 0

    @property
    def item_ms(self) -> float:
        """The mean time of an item."""
        return self.total_ms / self.items

    def add(self, items: int, wall_ms: int) -> None:
        """Count one unit."""
        self.items += items
        self.total_ms += wall_ms


class Step:
    """The units that one task fetches or runs; ``executing`` once a child has them.

    ``units`` maps each to whether it is queued again if the child does not reach it. Units join
    and leave a ``group`` while it runs, so withdrawing one does not stop the child.
    """

    def __init__(self, group: bool = False, executing: bool = False, native: bool = True) -> None:
        self.units: dict[int, bool] = {}
        self.group, self.executing, self.native = group, executing, native
        self.threads = 1  # of its child
        self.scope = trio.CancelScope()


class Consumer(Protocol):
    """Runs units: it calls ``take``, then ``finish`` for each output, then ``put_back``."""

    @property
    def width(self) -> int:
        """How many calls it may have at once. The queue keeps an input in memory for each."""

    def advance(self) -> None:
        """Start what it can, without waiting. Called after each change of the queue."""


class UnitQueue:
    """Answers each added unit with one event, unless it is withdrawn or the job is shut.

    Attributes:
        consumers: They take ready units in this order.
        ahead: The prefetched inputs; empty while being fetched.
        suspects: Units of a call that failed. Each runs alone, to find the culprit.
        need_new_child: Units that ran out of memory in a used child.
        native_only: Units that failed at another consumer than the native calls.
        background: Units of a publisher's own share. All others go before them.
        native_pace: Of the units that native children have finished.
    """

    def __init__(self, job: OpenedJob) -> None:
        self.consumers: list[Consumer] = []
        self.outputs = OutputBuffer(job, self.advance)
        self.ahead: dict[int, bytes] = {}
        self.suspects: set[int] = set()
        self.need_new_child: set[int] = set()
        self.native_only: set[int] = set()
        self.background: set[int] = set()
        self.native_pace = Pace()
        self._job = job
        self._wanted: dict[int, tuple[PeerId, ...]] = {}
        self._ahead_bytes = 0
        self._locked: set[int] = set()
        self._ready: dict[int, bool] = {}
        self._steps: dict[int, Step] = {}
        self._dirty = self._shut = False

    def __contains__(self, unit: int) -> bool:
        return unit in self._wanted or unit in self.ahead

    # ---- orders of the core ------------------------------------------------------------------

    def add(
        self, unit: int, sources: tuple[PeerId, ...], draft: bytes = b"", background: bool = False
    ) -> None:
        """Queue a unit, unless it is already in the pipeline."""
        if self._job.drafts is not None:
            self._job.drafts.put(unit, draft)
        if unit in self._steps:
            self._steps[unit].units[unit] = True
        elif unit not in self:
            self._wanted[unit] = sources
            if background:
                self.background.add(unit)
            self._wanted = self._ahead_of_background(self._wanted, unit)
            self._schedule()

    def unlock(self, unit: int, key: bytes) -> None:
        """Accept the key of a private unit, and let the unit run."""
        if self._job.ciphers is None or unit not in self:
            return
        self._job.ciphers.put(unit, key)
        if unit in self._locked:
            self._locked.remove(unit)
            self._ready[unit] = True
            self._schedule()

    def withdraw(self, units: Iterable[int], kill: bool) -> None:
        """Drop these units. Those in a child, unless in a group, are stopped only with ``kill``."""
        for unit in filter(self.__contains__, units):
            step = self._steps.get(unit)
            if step is None or (step.executing and step.group):
                self._forget(unit)
            elif step.executing and not kill:
                step.units[unit] = False
            else:
                self._forget(unit)
                if step.executing or not step.units:
                    step.scope.cancel()
        self._schedule()

    def shut(self) -> None:
        """Start no more tasks. The executor cancels the running ones."""
        self._shut = True

    # ---- consumers ---------------------------------------------------------------------------

    def offers(self, skip: Container[int] = ()) -> bool:
        """Whether a consumer can take a unit now, other than those in ``skip``."""
        held = self._shut or self.outputs.full
        return not held and any(unit not in skip for unit in self._ready)

    def take(self, step: Step, most: int, skip: Container[int] = ()) -> None:
        """Move up to ``most`` ready units into ``step``."""
        for unit in list(islice((unit for unit in self._ready if unit not in skip), most)):
            del self._ready[unit]
            step.units[unit], self._steps[unit] = True, step

    async def finish(self, step: Step, unit: int, execution: Execution) -> None:
        """Queue a unit's output for storing, unless the unit was withdrawn."""
        job, output = self._job, execution.outputs
        if (cipher := job.cipher(unit)) is not None and unit in step.units:
            output = await trio.to_thread.run_sync(encrypted_within, cipher, output, job.manifest)
        if unit in step.units:
            draft = job.drafts.extract(unit, execution.outputs, output) if job.drafts else b""
            self._forget(unit)
            items = len(job.options.items_of(unit))
            if step.native:
                self.native_pace.add(items, execution.wall_ms)
            job.context.children.count_computed(items)
            # This duration decides how many units are claimed at once, so it includes the time
            # for which the CPU share kept the child frozen.
            wall_ms = execution.wall_ms * 100 // job.context.children.governor.percent
            self.outputs.add(Finished(unit, output, wall_ms, draft))

    def put_back(self, step: Step) -> None:
        """Return the units that a call did not reach to the front of the queue, and go on."""
        for unit in [unit for unit, wanted in step.units.items() if not wanted]:
            self._forget(unit)
        if step.units:
            self._ready = step.units | self._ready
            for unit in list(step.units):
                self._leave_step(unit)
        self.advance()

    def suspect(self, step: Step, unit: int) -> None:
        """Take a unit out of its group, to be executed alone."""
        if unit in step.units:
            self._leave_step(unit)
            self.suspects.add(unit)
            self._ready = {unit: True} | self._ready

    def release(self, step: Step | None, event: Callable[..., Event], *why: str) -> None:
        """Give a step's units, or else all ready ones, back to the core with ``event``."""
        events = self._drop(self._ready if step is None else step.units, event, *why)

        async def report() -> list[Event]:
            return events

        if events and not self._shut:
            self._job.start(report)
            self._schedule()

    def run(self, step: Step, work: Callable[[Step], Awaitable[None]]) -> None:
        """Run ``work`` in a task. An exception fails the units that are still in ``step``."""
        job = self._job

        def ended(event: Callable[..., Event], *why: str) -> list[Event]:
            events = self._drop(step.units, event, *why)
            self.advance()
            return events

        async def run() -> list[Event]:
            try:
                with step.scope:
                    await work(step)
            except ExecutionFault as fault:
                if not (job.confidential or job.context.own):  # a log outlasts the job
                    log.debug("a fault in job %s: %s", job.id.hex()[:8], fault.reason[:300])
                reason = fault_reason(fault, job.manifest.limits, public=not job.context.own)
                return ended(UnitFaulted, fault.kind, reason)
            except OverBudget as error:
                events = ended(UnitUnavailable, str(error))
                return [*events, job.context.writer.set_aside(job.id, error)]
            except (BlobNotFound, P2pfleetError, Malformed) as error:
                return ended(UnitUnavailable, str(error)[:300])
            except KeyError:
                return ended(UnitUnavailable, GONE)
            self.put_back(step)
            return []

        job.start(run, partial(ended, UnitUnavailable))

    def advance(self) -> None:
        """Fetch inputs, let the consumers take units, and write the outputs that are due."""
        if self._shut:
            return
        width = sum(consumer.width for consumer in self.consumers)
        while self._wanted and (self._ahead_bytes <= AHEAD_BYTES // 2 or len(self.ahead) < width):
            self._fetch_next()
        for consumer in self.consumers:
            consumer.advance()
        self.outputs.advance(len(self._wanted) + len(self.ahead) - len(self._locked))

    def _schedule(self) -> None:
        """Advance in a new task, so that the effects of one core step are batched."""
        if not self._dirty:
            self._dirty = True
            self._job.start(self._advance_scheduled)

    async def _advance_scheduled(self) -> None:
        self._dirty = False
        self.advance()

    def _drop(self, units: Iterable[int], event: Callable[..., Event], *why: str) -> list[Event]:
        # Forget the units first: the core may request them again as soon as it is told.
        lost = list(units)
        for unit in lost:
            named = units_text(self._job.options.items_of(unit))
            log.info("%s of job %s: %s", named, self._job.id.hex()[:8], ": ".join(why))
            self._forget(unit)
        return [event(self._job.id, unit, *why) for unit in lost]

    def _forget(self, unit: int) -> None:
        job = self._job
        self._leave_step(unit)
        self._wanted.pop(unit, None)
        if self.ahead.pop(unit, None) is not None:
            self._ahead_bytes -= job.inputs.length(unit)
        self._ready.pop(unit, None)
        self.background.discard(unit)
        for marked in (self._locked, self.suspects, self.need_new_child, self.native_only):
            marked.discard(unit)
        if job.ciphers is not None:
            job.ciphers.drop(unit)
        if job.drafts is not None:
            job.drafts.drop(unit)

    def _leave_step(self, unit: int) -> None:
        step = self._steps.pop(unit, None)
        if step is not None:
            del step.units[unit]

    # ---- inputs ------------------------------------------------------------------------------

    def _fetch_next(self) -> None:
        sources, step = next(iter(self._wanted.values())), Step()
        for unit, theirs in list(islice(self._wanted.items(), FETCH_UNITS)):
            length = self._job.inputs.length(unit)
            if step.units and (theirs != sources or self._ahead_bytes + length > AHEAD_BYTES):
                break
            del self._wanted[unit]
            step.units[unit], self._steps[unit] = True, step
            self.ahead[unit] = b""
            self._ahead_bytes += length
        self.run(step, partial(self._fetch, sources))

    async def _fetch(self, sources: Sequence[PeerId], step: Step) -> None:
        found = await self._job.inputs.fetch_cheap(list(step.units), sources)
        for unit in list(step.units):
            if unit in found:
                self._arrived(unit, found[unit])
            elif not self._shut:
                alone = self._steps[unit] = Step()
                alone.units[unit] = step.units.pop(unit)
                self.run(alone, partial(self._fetch_alone, unit, sources))

    async def _fetch_alone(self, unit: int, sources: Sequence[PeerId], step: Step) -> None:
        data = await self._job.inputs.fetch(unit, sources)
        if step.units:
            self._arrived(unit, data)

    def _arrived(self, unit: int, data: bytes) -> None:
        self._leave_step(unit)
        self.ahead[unit] = data
        if self._job.ciphers is None or self._job.cipher(unit) is not None:
            self._ready[unit] = True
            self._ready = self._ahead_of_background(self._ready, unit)
        else:
            self._locked.add(unit)

    def _ahead_of_background[V](self, units: dict[int, V], added: int) -> dict[int, V]:
        if not self.background or added in self.background:
            return units
        return dict(sorted(units.items(), key=lambda each: each[0] in self.background))
