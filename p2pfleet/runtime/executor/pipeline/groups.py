"""Decode the prompts of several units of a job with drafts together, in one child.

Such a call is a *group*: it keeps its child while finished prompts leave and ready ones join. The
child knows prompts by their item numbers, so one batch can begin while another ends.
"""

from collections.abc import Awaitable, Callable
from itertools import islice
from typing import NamedTuple

import trio

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.decoding import GROUP_UNITS
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.ports.sandbox import Execution, SandboxJob
from p2pfleet.runtime.executor.pipeline.job import OpenedJob
from p2pfleet.runtime.executor.pipeline.queue import Step, UnitQueue


class GroupControl(NamedTuple):
    """The decisions that differ between a native child and a GPU.

    Attributes:
        prompts: The most prompts in progress.
        contended: Whether others wait for the slot, so that no more units may join.
        finish: Takes a unit's output, as :meth:`UnitQueue.finish`.
        rest: Waits after a call that took so many seconds.
        displaced: Whether the group must end at once, and leave its units to others.
    """

    prompts: int
    contended: Callable[[], bool]
    finish: Callable[[Step, int, Execution], Awaitable[None]]
    rest: Callable[[float], Awaitable[None]] | None = None
    displaced: Callable[[], bool] = lambda: False


def native_control(job: OpenedJob, queue: UnitQueue, displaced: Callable[[], bool]) -> GroupControl:
    """Return the decisions of a group in a native child."""
    pool = job.context.children
    return GroupControl(GROUP_UNITS, lambda: pool.contended, queue.finish, displaced=displaced)


async def run_group(
    job: OpenedJob,
    queue: UnitQueue,
    step: Step,
    child: SandboxJob,
    slots: int,
    turn: trio.Lock,
    control: GroupControl,
) -> None:
    """Run ``step`` until it is empty. Ready units join until others need the slot.

    Whoever holds ``turn`` may execute other prompts in ``child``; the group's cache stays.
    """
    metering, group = job.context.metering, _Group(job, queue, step, control)
    step.executing = True
    group.join(slots)
    while step.units and not control.displaced():
        ended, began = {}, trio.current_time()
        if bundles := await group.prompts():
            async with turn:
                run = metering.began(job.id, next(iter(bundles)), step.threads)  # the oldest pays
                try:
                    ended = await child.advance(bundles)
                finally:
                    metering.ended(run, None)
        busy_s = trio.current_time() - began
        for item, execution in ended.items():
            if execution is not None:
                metering.ended(metering.began(job.id, item), 0)
            await group.ended(item, execution)
        if control.rest is not None:
            await control.rest(busy_s)
        if not queue.suspects and not control.contended():
            group.join(slots)
        queue.advance()


class _Group:
    """The prompts of a step's units: by item those that have not ended, by unit the others."""

    def __init__(self, job: OpenedJob, queue: UnitQueue, step: Step, control: GroupControl) -> None:
        self._control = control
        assert job.drafts is not None
        self._job, self._queue, self._step, self._drafts = job, queue, step, job.drafts
        self._open: dict[int, bytes] = {}
        self._ended: dict[int, dict[int, Execution | None]] = {}

    def join(self, slots: int) -> None:
        """Take ready units until the group is full, up to an equal share for each slot or GPU."""
        queue, units, size = self._queue, self._step.units, self._job.options.batch or 1
        prompts = sum([size - len(self._ended.get(unit, ())) for unit in units])
        slots += sum(other.width for other in queue.consumers[1:])
        share = -(-len(queue.ahead) // max(1, slots))
        most = min(-((prompts - self._control.prompts) // size), share - len(units))
        if not queue.outputs.full:
            queue.take(self._step, max(0, most), skip=queue.suspects)

    async def prompts(self) -> dict[int, bytes]:
        """Return the oldest prompts that have not ended, with their drafts."""
        job, units = self._job, self._step.units
        for unit in [unit for unit in self._ended if unit not in units]:  # withdrawn
            del self._ended[unit]
            for item in job.options.items_of(unit):
                self._open.pop(item, None)
        for unit in [unit for unit in units if unit not in self._ended]:
            try:
                if unit in units:  # it may be withdrawn while another is decrypted
                    data = await job.decrypted(unit, self._queue.ahead[unit])
                    bundles = self._drafts.prompts(unit, data, job.cipher(unit))
                    self._open.update(zip(job.options.items_of(unit), bundles, strict=True))
                    self._ended[unit] = {}
            except Malformed:
                self._queue.suspect(self._step, unit)
        return dict(islice(self._open.items(), self._control.prompts))

    async def ended(self, item: int, execution: Execution | None) -> None:
        """Finish the unit with its last prompt, or have it executed alone if one was set aside."""
        job, unit = self._job, self._job.options.unit_of(item)
        del self._open[item]
        self._ended[unit][item] = execution
        if len(self._ended[unit]) < len(job.options.items_of(unit)):
            return
        found = [one for _, one in sorted(self._ended.pop(unit).items())]
        done = [one for one in found if one is not None]
        outputs = [b"" if one is None else one.outputs for one in found]
        output = encode_batch(outputs) if job.options.batch else outputs[0]
        if len(done) == len(found) and len(output) <= job.manifest.limits.output_bytes:
            cpu_us, wall_ms = sum(one.cpu_us for one in done), sum(one.wall_ms for one in done)
            await self._control.finish(self._step, unit, Execution(output, cpu_us, wall_ms))
        elif unit in self._step.units:
            if done:
                self._drafts.keep(unit, outputs)
            self._queue.suspect(self._step, unit)
