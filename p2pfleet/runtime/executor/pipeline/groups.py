"""Decode several units of a generation job with drafts together, in one child of a volunteer.

Such a call is a *group*: it keeps its child while finished units leave and ready ones join.
"""

from __future__ import annotations

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.decoding import GROUP_UNITS
from p2pfleet.ports.sandbox import SandboxJob
from p2pfleet.runtime.executor.pipeline.job import OpenedJob
from p2pfleet.runtime.executor.pipeline.queue import Step, UnitQueue


async def run_group(
    job: OpenedJob, queue: UnitQueue, step: Step, child: SandboxJob, slots: int
) -> None:
    """Run ``step`` until it is empty. Ready units join until others need the slot."""
    metering, bundles = job.context.metering, dict[int, bytes]()

    def join() -> None:
        """Take ready units, up to an equal share for each slot."""
        share = min(GROUP_UNITS, -(-len(queue.ahead) // slots))
        if not queue.outputs.full:
            queue.take(step, max(0, share - len(step.units)), skip=queue.suspects)

    step.executing = True
    join()
    while step.units:
        bundles = await _inputs(job, queue, step, bundles)
        ended = {}
        if bundles:
            run = metering.began(job.id, next(iter(bundles)))  # the oldest unit pays for the call
            try:
                ended = await child.advance(bundles)
            finally:
                metering.ended(run, None)
        for unit, execution in ended.items():
            del bundles[unit]
            if execution is None:
                queue.suspect(step, unit)
            else:
                metering.ended(metering.began(job.id, unit), 0)
                await queue.finish(step, unit, execution)
        if not queue.suspects and not job.context.children.contended:
            join()
        queue.advance()


async def _inputs(
    job: OpenedJob, queue: UnitQueue, step: Step, known: dict[int, bytes]
) -> dict[int, bytes]:
    bundles = {unit: known[unit] for unit in step.units if unit in known}
    for unit in [unit for unit in step.units if unit not in known]:
        try:
            if unit in step.units:  # it may be withdrawn while another is decrypted
                bundles[unit] = job.with_draft(unit, await job.decrypted(unit, queue.ahead[unit]))
        except Malformed:
            queue.suspect(step, unit)
    return bundles
