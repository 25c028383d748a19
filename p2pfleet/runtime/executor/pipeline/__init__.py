"""Move one job's units through the executor's fetch, run and store stages.

    wanted -> fetched -> (locked: no key yet) -> ready -> in a call of a child -> done -> kept

A stage costs about the same for one unit as for a hundred, so units are batched: inputs are
prefetched (``queue``), short units share a call (``calls``), and outputs briefly wait for later
ones (``buffer``). The core commits to each reported batch in one frame.
"""

from p2pfleet.core.effects import Execute
from p2pfleet.core.events import SlotsChanged
from p2pfleet.core.model.memory import Sharing
from p2pfleet.runtime.executor.pipeline.calls import NativeCalls
from p2pfleet.runtime.executor.pipeline.job import OpenedJob
from p2pfleet.runtime.executor.pipeline.queue import Consumer, UnitQueue
from p2pfleet.runtime.executor.pipeline.workload import ONE_THREAD, Workload


class JobPipeline:
    """A job's queue and its first consumer, which has no slots unless ``native``."""

    def __init__(
        self, job: OpenedJob, native: bool, sharing: Sharing, workload: Workload = ONE_THREAD
    ) -> None:
        self.job = job
        self.queue = UnitQueue(job)
        self.calls = NativeCalls(job, self.queue, native, sharing, workload)
        self.queue.consumers.append(self.calls)
        self._more_slots: dict[Consumer, int] = {}
        self.gpus = 0

    async def tell_slots(self, consumer: Consumer, slots: int, why_none: str = "") -> None:
        """Tell the core that a further consumer can now use the claims of so many slots."""
        self._more_slots[consumer] = slots
        total = self.calls.slots + sum(self._more_slots.values())
        await self.job.context.submit(SlotsChanged(self.job.id, total, why_none, self.gpus))

    def add(self, order: Execute) -> None:
        """Queue a unit that the core asks for."""
        if order.cores:
            self.calls.share(order.cores, order.left_ms)
        self.queue.add(order.unit, order.sources, order.draft, background=bool(order.cores))
