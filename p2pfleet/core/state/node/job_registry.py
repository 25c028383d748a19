"""The known jobs: open ones, recently ended ones, and tombstones kept until expiry."""

from collections.abc import Collection
from itertools import islice

import msgspec

from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.model.network import CLOCK_SKEW_MS
from p2pfleet.core.rules.rates.backoff import backoff
from p2pfleet.core.state.job.job import Ended, Job
from p2pfleet.core.wire.messages import Manifest, Sealed

JOBS_MAX = 512
JOBS_A_PUBLISHER = 128
ENDED_MAX = 256
TOMBSTONES_MAX = 65_536
CLOSURES_MAX = 8_192
KEPT_TOLD = 64
DROPPED_MAX = 4_096
RETURN_MS = 60_000
RETURN_MAX_MS = 6 * 3_600_000


def worked_for(job: Job) -> bool:
    """Return whether a job is this node's own, or the node or its visitors have taken part."""
    me = job.shards.me
    return (
        job.own
        or bool(job.outbox.sequences)
        or (job.volunteer is not None and bool(job.volunteer.held))
        or any(me in log.entries for log in job.logs.values())
        or (job.visitors is not None and bool(job.visitors.workers or job.visitors.statements))
    )


class Kept(msgspec.Struct, frozen=True, gc=False):
    """All that is in memory of an expired job whose results wait on disk."""

    publisher: PeerId
    until_ms: int
    since: Millis

    @classmethod
    def of(cls, manifest: Manifest, now: Millis) -> Kept:
        """Return the entry for a job that is kept from ``now`` on."""
        return cls(manifest.publisher, manifest.last_ms, now)


class JobRegistry(msgspec.Struct):
    """The ``open`` jobs in the order of first sight, and the ``ended`` in that of their end.

    Attributes:
        sources: The peer that delivered each open job.
        tombstones: The ``last_ms`` of ended jobs. They keep a job from starting again when a peer
            that missed its end announces it.
        kept: The expired jobs whose results wait here. They are also ``open`` while loaded.
        unworked: The tombstones of jobs that this node did nothing for, oldest first. Anybody can
            create these in bulk. The value is false for a restored job, whose frames are gone.
        dropped: The jobs that this node worked for and dropped in its present incarnation.
        lost_worked: Whether such a job, or the tombstone of one, was forgotten.
        return_at: When a ``dropped`` job may next return; ``returns`` counts how often one did.
        abandoned: The expiry of jobs that were deleted for room. They return with their publisher.
        refused: The tombstones of jobs that this node could not run.
        unmet: The open jobs whose needs this node met once, and no longer does.
        rejudged: The open jobs whose next refusal may stem from an earlier back end.
        closures: Those of the jobs worked for that have left ``ended``, until they expire. A peer
            that was off keeps a job's data until it gets the closure.
        withheld: The own jobs that no peer is told of, because this node computes them alone.
    """

    open: dict[JobId, Job] = {}
    ended: dict[JobId, Ended] = {}
    sources: dict[JobId, PeerId] = {}
    tombstones: dict[JobId, int] = {}
    kept: dict[JobId, Kept] = {}
    unworked: dict[JobId, bool] = {}
    dropped: dict[JobId, bool] = {}
    lost_worked: bool = False
    return_at: Millis = Millis(0)
    returns: int = 0
    abandoned: dict[JobId, int] = {}
    refused: dict[JobId, bool] = {}
    unmet: dict[JobId, bool] = {}
    rejudged: dict[JobId, bool] = {}
    closures: dict[JobId, Sealed] = {}
    withheld: dict[JobId, bool] = {}

    def knows(self, job: JobId) -> bool:
        """Whether the job is open here, or has ended."""
        return job in self.open or job in self.tombstones

    def closure(self, job: JobId) -> Sealed | None:
        """Return the closure of an ended job, if it is known."""
        return self.ended[job].closure if job in self.ended else self.closures.get(job)

    def full_for(self, publisher: PeerId) -> bool:
        """Whether a publisher has as many unexpired jobs as one may."""
        theirs = [job for job in self.open.values() if job.sealed.manifest.publisher == publisher]
        return sum([not job.expired for job in theirs]) >= JOBS_A_PUBLISHER

    def awaiting_closure(self) -> set[JobId]:
        """Return the open jobs, and as far as there is room the kept ones whose turn it is."""
        return {*self.open, *islice(self.kept, max(0, min(KEPT_TOLD, JOBS_MAX - len(self.open))))}

    def rotate_kept(self) -> None:
        """Give the next kept jobs their turn in :meth:`awaiting_closure`."""
        for job in list(islice(self.kept, KEPT_TOLD)):
            self.kept[job] = self.kept.pop(job)

    def add(self, job: Job) -> None:
        """Register an open job."""
        self.ended.pop(job.id, None)
        self.unmet.pop(job.id, None)
        self.open[job.id] = job

    def must_wait(self, job: JobId, now: Millis) -> bool:
        """Whether a dropped job may not return yet.

        Its return starts a new incarnation, and every job's frame log holds only so many of those.
        """
        return job in self.dropped and now < self.return_at

    def needs_incarnation(self, job: JobId, now: Millis) -> bool:
        """Return whether to start a new incarnation for ``job``, and assume that it is started.

        A job that starts again in one incarnation would reuse frame numbers.
        """
        if job in self.dropped:
            self.return_at = Millis(now + backoff(RETURN_MS, RETURN_MAX_MS, self.returns))
            self.returns += 1
        elif not self.lost_worked:
            return False
        self.dropped, self.lost_worked = {}, False
        return True

    def drop(self, job: Job) -> None:
        """Forget an open job without a tombstone, so that it may return."""
        del self.open[job.id]
        self.kept.pop(job.id, None)
        self.sources.pop(job.id, None)
        if worked_for(job):
            self._note_dropped(job.id)

    def _note_dropped(self, job: JobId) -> None:
        self.dropped[job] = True
        if len(self.dropped) > DROPPED_MAX:
            self.dropped, self.lost_worked = {}, True

    def forget_refused(self) -> list[Ended]:
        """Let the ``refused`` jobs return, and give back their entries of ``ended``."""
        jobs, self.refused = self.refused, {}
        return self._forget(jobs)

    def forget_unexpired(self, wall_ms: int) -> list[Ended]:
        """Like :meth:`forget_refused`, for others' jobs that expired by a clock that was ahead."""
        expired = [one for one in self.ended.values() if one.state == "expired" and not one.own]
        early = [one.id for one in expired if wall_ms + CLOCK_SKEW_MS < one.manifest.expires_ms]
        return self._forget(early)

    def _forget(self, jobs: Collection[JobId]) -> list[Ended]:
        for job in jobs:
            self.tombstones.pop(job, None)
            self.kept.pop(job, None)
            if not self.unworked.pop(job, False):
                self._note_dropped(job)
        return [self.ended.pop(job) for job in jobs if job in self.ended]

    def end(self, ended: Ended, restored: bool = False) -> list[Ended]:
        """Close a job and return the entries of ``ended`` that were evicted for it.

        Jobs that this node did nothing for are evicted first while they fill half of a table.
        """
        job = self.open.pop(ended.id, None)
        self.sources.pop(ended.id, None)
        if job is not None and not worked_for(job):
            self.unworked[ended.id] = not restored
        self.ended[ended.id] = ended
        self.tombstones[ended.id] = ended.manifest.last_ms
        if len(self.tombstones) > TOMBSTONES_MAX:
            if 2 * len(self.unworked) >= TOMBSTONES_MAX:
                lost = [next(iter(self.unworked))]
            else:  # many at once, since each such loss starts a new incarnation
                by_expiry = sorted(self.tombstones, key=lambda one: (self.tombstones[one], one))
                lost = by_expiry[: max(1, TOMBSTONES_MAX // 8)]
            for gone in lost:
                del self.tombstones[gone]
                self.refused.pop(gone, None)
                self.lost_worked |= not self.unworked.pop(gone, False)
        if len(self.ended) <= ENDED_MAX:
            return []
        unworked = [one for one in self.ended if one in self.unworked]
        oldest = unworked[0] if 2 * len(unworked) >= ENDED_MAX else next(iter(self.ended))
        if self.worked(oldest) and (closure := self.closure(oldest)) is not None:
            self.closures[oldest] = closure
            if len(self.closures) > CLOSURES_MAX:
                del self.closures[next(iter(self.closures))]
        return [self.ended.pop(oldest)]

    def worked(self, job: JobId) -> bool:
        """Whether this node has worked for an open job, or may have for one in ``ended``."""
        if job in self.open:
            return worked_for(self.open[job])
        return job in self.ended and not self.unworked.get(job)

    def sweep(self, wall_ms: int) -> None:
        """Drop the tombstones of jobs that nobody may announce any more."""
        self.tombstones = {job: until for job, until in self.tombstones.items() if until >= wall_ms}
        self.abandoned = {job: until for job, until in self.abandoned.items() if until >= wall_ms}
        self.refused = {job: True for job in self.refused if job in self.tombstones}
        self.closures = {job: one for job, one in self.closures.items() if job in self.tombstones}
        self.unworked = {
            job: sure
            for job, sure in self.unworked.items()
            if job in self.tombstones or job in self.ended
        }
