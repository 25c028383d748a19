"""Per-job claim quotas, so that a node claims no more units than it will finish.

A claim keeps other volunteers off a unit. Without quotas, a publisher with a hundred jobs would get
a hundred times more claims than its CPU share can serve.
"""

from collections.abc import Mapping

import msgspec

from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.rules.claims import GROUP_MS
from p2pfleet.core.rules.effort import outranked
from p2pfleet.core.rules.terms import OPEN_PARTS
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.parts import later_parts
from p2pfleet.core.state.volunteer.volunteer import Volunteer

LOOK_MS = 500


class ClaimQuota(msgspec.Struct):
    """Each job's share of the cores. It only sizes claims, so ``LOOK_MS`` is fresh enough.

    Jobs in ``waiting`` claim nothing, because another job of their publisher has a higher priority,
    or earlier parts of their task go first.
    ``project`` is the part of the cores that the machine's other projects leave to this node.
    """

    by_job: dict[JobId, float] = {}
    waiting: dict[JobId, bool] = {}
    look_at: Millis = Millis(0)
    project: float = 1.0

    def of(
        self,
        job: JobId,
        jobs: Mapping[JobId, Job],
        weights: Mapping[PeerId, int],
        now: Millis,
        wall_ms: int,
    ) -> float:
        """Return a job's share of the cores if all jobs with work take theirs; 0 while it waits."""
        if len(jobs) == 1:
            return self.project
        if now >= self.look_at:
            self.look_at = Millis(now + LOOK_MS)
            self._look(jobs, weights, wall_ms)
        if job in self.waiting:
            return 0.0
        return self.project * self.by_job.get(job, 1.0 / (1 + len(self.by_job)))

    def _look(self, jobs: Mapping[JobId, Job], weights: Mapping[PeerId, int], wall_ms: int) -> None:
        working = {job.id: True for job in jobs.values() if _works(job, wall_ms)}
        ranks = {
            job.id: (job.manifest.publisher, job.manifest.effort.priority) for job in jobs.values()
        }
        filling = {job: True for job in working if _wants_cores(jobs[job])}

        def fills(job: Job) -> int:
            """Long units of two parts would only wait for each other."""
            return (job.id in filling) * (OPEN_PARTS if job.manifest.lease_ms > GROUP_MS else 1)

        waiting = outranked(ranks, filling) | later_parts(jobs.values(), fills)
        self.waiting = {job: True for job in jobs if job in waiting}
        by_publisher: dict[PeerId, list[JobId]] = {}
        for job in working:
            if job not in waiting:
                by_publisher.setdefault(ranks[job][0], []).append(job)
        total = sum(weights.get(publisher, 1) for publisher in by_publisher)
        self.by_job = {
            job: weights.get(publisher, 1) / total / len(theirs)
            for publisher, theirs in by_publisher.items()
            for job in theirs
        }


def _works(job: Job, wall_ms: int) -> bool:
    """Whether there is something to do for a job here."""
    volunteer, private = job.volunteer, job.private
    if volunteer is None or not volunteer.open or not volunteer.slots:
        return False
    if private is not None and private.keeper is None:  # nobody gives out its keys
        return False
    deadline_ms = job.manifest.effort.deadline_ms
    if deadline_ms is not None and deadline_ms <= wall_ms:
        return False  # it only waits for its publisher to end it
    return bool(volunteer.held) or _may_claim(volunteer)


def _wants_cores(job: Job) -> bool:
    """Whether a working job fills all cores. While its last units run, others may begin."""
    volunteer = job.volunteer
    assert volunteer is not None
    return _may_claim(volunteer) or len(volunteer.held) >= volunteer.slots


def _may_claim(volunteer: Volunteer) -> bool:
    """Whether the last scan found units, and no pause before the next one is pending."""
    return not volunteer.idle and volunteer.rescan_at is None
