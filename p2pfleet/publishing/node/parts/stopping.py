"""End the jobs of a task early: halt them, and let the core collect their results first."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.state.node import collecting
from p2pfleet.publishing.node.parts.job_groups import JobGroups
from p2pfleet.publishing.records.job_note import JobNote
from p2pfleet.runtime.driver import Driver

POLL_S: Final = 0.05


@dataclass(frozen=True)
class Stopper:
    """Halts and closes own jobs. A job that is not open is left as it is."""

    driver: Driver
    groups: JobGroups

    def open_among(self, jobs: Iterable[JobId]) -> list[JobId]:
        """Return those of ``jobs`` that are open."""
        return [job for job in jobs if job in self.driver.node.jobs]

    def halted(self, wanted: Callable[[JobId], bool] = lambda job: True) -> list[JobId]:
        """Return the ``wanted`` own jobs that are halted, and not closed yet."""
        jobs = self.driver.node.jobs.values()
        return [job.id for job in jobs if job.collection is not None and wanted(job.id)]

    def obstacle(self, job: JobId) -> str:
        """Return why the results of a halted job cannot be collected now; empty if they can."""
        known = self.driver.node.jobs.get(job)
        return known.collection.obstacle if known and known.collection else ""

    def is_within_reach(self, job: JobId) -> bool:
        """Whether the peers that may hold results of a job are connected, or have deserted it."""
        known = self.driver.node.jobs.get(job)
        if known is None or (known.collection and known.collection.is_deserted):
            return True
        return not collecting.out_of_reach(self.driver.node, known)

    async def stop(self, jobs: Iterable[JobId], collect: bool = True) -> None:
        """Stop the work on ``jobs``. Unless they ``collect``, they are closed at once."""
        jobs = self.open_among(jobs)[::-1]  # or volunteers would go on with the later parts
        for job in jobs:
            await self.driver.carry_out((ev.HaltRequested if collect else ev.CancelRequested)(job))
        await trio.to_thread.run_sync(self._note_halted, self.open_among(jobs))

    def _note_halted(self, jobs: Iterable[JobId]) -> None:
        notes = self.groups.records.notes
        for job in jobs:
            if not (note := JobNote.read(notes, job.hex())).halted:
                replace(note, halted=True).save(notes, job.hex())

    async def cancel(self, job: JobId, collect: bool = True) -> None:
        """Stop the own parts and the retries of a job. For a task, hold ``groups.changing``."""
        records = self.groups.records
        record, view = records.get(job), self.groups.view(job)
        if record and ("awaits_pass" in view or view["state"] != "completed"):
            await records.keep(replace(record, cancelled=True, paused=False, redo=()))
        await self.stop(self.groups.own_members(job), collect)

    async def collected(self, jobs: Iterable[JobId]) -> None:
        """Wait until each halted one of ``jobs`` is closed, or has met an obstacle."""
        jobs = set(jobs)
        while not all(map(self.obstacle, self.halted(jobs.__contains__))):  # noqa: ASYNC110
            await trio.sleep(POLL_S)
        await self.driver.durable_unless_stalled()
