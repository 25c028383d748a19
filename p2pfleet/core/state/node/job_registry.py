"""The known jobs: open ones, recently ended ones, and tombstones kept until expiry."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.state.job.job import Ended, Job

JOBS_MAX = 512
JOBS_A_PUBLISHER = 128
ENDED_MAX = 256
TOMBSTONES_MAX = 65_536


def worked_for(job: Job) -> bool:
    """Return whether a job is this node's own, or this node has signed frames of it."""
    me = job.shards.me
    return (
        job.own or bool(job.outbox.sequences) or any(me in log.entries for log in job.logs.values())
    )


class JobRegistry(msgspec.Struct):
    """The ``open`` jobs in the order of first sight, and the ``ended`` in that of their end.

    Attributes:
        tombstones: The expiry (wall clock) of ended jobs. They keep a job from starting again when
            a peer that missed its end announces it.
        unworked: The tombstones of jobs that this node did nothing for, oldest first. Anybody can
            create these in bulk.
        lost_worked: Whether another tombstone was evicted, so that its job may start again.
    """

    open: dict[JobId, Job] = {}
    ended: dict[JobId, Ended] = {}
    tombstones: dict[JobId, int] = {}
    unworked: dict[JobId, bool] = {}
    lost_worked: bool = False

    def knows(self, job: JobId) -> bool:
        """Whether the job is open here, or has been."""
        return job in self.open or job in self.tombstones

    def crowded(self, publisher: PeerId) -> bool:
        """Whether there is no room for another job of this publisher."""
        theirs = sum(job.manifest.publisher == publisher for job in self.open.values())
        return len(self.open) >= JOBS_MAX or theirs >= JOBS_A_PUBLISHER

    def gives_way(self, publisher: PeerId, preferred: Callable[[PeerId], bool]) -> Job | None:
        """Choose the job to evict from a full table for another one of ``publisher``, if any.

        The publisher with the most jobs loses one, unless ``publisher`` would then have as many;
        jobs that this node has done nothing for go first. If all have one job, a ``preferred``
        publisher takes the place of such a job whose publisher is not.
        """
        theirs: dict[PeerId, list[Job]] = {}
        for job in self.open.values():
            if not job.own:
                theirs.setdefault(job.manifest.publisher, []).append(job)
        share = len(theirs.get(publisher, ())) + 1
        larger = [jobs for jobs in theirs.values() if len(jobs) > share]
        unworked = [jobs for jobs in larger if not all(map(worked_for, jobs))]
        among = max(unworked or larger, key=len, default=[])
        if not among and publisher not in theirs and preferred(publisher):
            others = (jobs[0] for other, jobs in theirs.items() if not preferred(other))
            among = [job for job in others if not worked_for(job)]
        return min(reversed(among), key=lambda job: (worked_for(job), job.joined), default=None)

    def forget(self, job: JobId) -> None:
        """Drop an ended job and its tombstone, so that it may start again."""
        self.ended.pop(job, None)
        self.tombstones.pop(job, None)
        self.unworked.pop(job, None)

    def end(self, ended: Ended) -> tuple[JobId, ...]:
        """Close a job and return the jobs whose entries in ``ended`` were evicted for it.

        Jobs that this node did nothing for are evicted first while they fill half of a table.
        """
        job = self.open.pop(ended.id, None)
        if job is not None and not worked_for(job):
            self.unworked[ended.id] = True
        self.ended[ended.id] = ended
        self.tombstones[ended.id] = ended.manifest.expires_ms
        if len(self.tombstones) > TOMBSTONES_MAX:
            if 2 * len(self.unworked) >= TOMBSTONES_MAX:
                gone = next(iter(self.unworked))
            else:
                gone = min(self.tombstones, key=lambda one: (self.tombstones[one], one))
            del self.tombstones[gone]
            self.lost_worked |= not self.unworked.pop(gone, False)
        if len(self.ended) <= ENDED_MAX:
            return ()
        unworked = [one for one in self.ended if one in self.unworked]
        oldest = unworked[0] if 2 * len(unworked) >= ENDED_MAX else next(iter(self.ended))
        del self.ended[oldest]
        return (oldest,)

    def sweep(self, wall_ms: int) -> None:
        """Drop the tombstones of jobs that nobody may announce any more."""
        self.tombstones = {job: until for job, until in self.tombstones.items() if until >= wall_ms}
        self.unworked = {job: True for job in self.unworked if job in self.tombstones}
