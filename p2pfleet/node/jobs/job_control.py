"""The control socket's methods that cancel, pause, resume and change an own job.

Each stops the work at once. The job's view is ``collecting`` until its results are fetched and
checked, and then tells what could not be.
"""

from contextlib import nullcontext
from dataclasses import dataclass

from p2pfleet.core.errors import ForeignJob
from p2pfleet.core.model.ids import JobId
from p2pfleet.node.rpc import rpc
from p2pfleet.publishing.node.parts.steering import Steering
from p2pfleet.publishing.node.parts.stopping import Stopper


@dataclass(frozen=True)
class JobControl:
    """Without ``collect``, a method deletes the results that only other nodes hold."""

    stopper: Stopper
    steering: Steering

    @rpc
    async def cancel(self, job: JobId, collect: bool = True, wait: bool = True) -> None:
        """End an own job. With ``wait``, return only when the collecting has ended."""
        groups = self.stopper.groups
        if not groups.view(job)["own"]:
            raise ForeignJob(job.hex(), "Only its publisher can cancel a job.")
        await self.stopper.driver.durable_or_raise()
        async with groups.changing if job in groups.records else nullcontext():
            await self.stopper.cancel(job, collect)
        if wait:
            await self.stopper.collected(groups.own_members(job))

    @rpc
    async def job_pause(self, job: JobId, collect: bool = True) -> None:
        """See :meth:`Steering.pause`."""
        await self.stopper.driver.durable_or_raise()
        await self.steering.pause(job, collect)

    @rpc
    async def job_resume(self, job: JobId, collect: bool = True) -> None:
        """See :meth:`Steering.resume`."""
        await self.steering.resume(job, collect)

    @rpc
    async def job_set(
        self, job: JobId, priority: str | None = None, expires_h: float | None = None
    ) -> None:
        """See :meth:`Steering.change`."""
        given = {"priority": priority, "expires_h": expires_h}
        await self.stopper.driver.durable_or_raise()
        await self.steering.change(job, {name: v for name, v in given.items() if v is not None})
