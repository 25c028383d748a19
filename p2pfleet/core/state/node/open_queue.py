"""Rate-limit the opening of jobs, since anyone can publish jobs whose blobs do not exist.

Only a few jobs per publisher are opened at once. After a failure, that publisher's next job waits,
with a back-off that grows with consecutive failures. A successful opening or a greeting from the
publisher resets it.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from itertools import islice

import msgspec

from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.rules.backoff import backoff

AT_ONCE = 4
PAUSE_MS = 1_000
PAUSE_MAX_MS = 15_000
PUBLISHERS_MAX = 1_024


class OpenQueue(msgspec.Struct):
    """All by publisher: jobs that are ``begun``, and ``queued`` in the order in which they come;
    ``failures``: how many failed one after the other; ``until``: when the next may be begun.

    By job: ``active_at`` is when this node last opened it or wrote a frame of it; before
    ``rest_until`` it displaces no other job's model."""

    begun: dict[PeerId, dict[JobId, bool]] = {}
    queued: dict[PeerId, dict[JobId, bool]] = {}
    failures: dict[PeerId, int] = {}
    until: dict[PeerId, Millis] = {}
    active_at: dict[JobId, Millis] = {}
    rest_until: dict[JobId, Millis] = {}

    def wait(
        self, publisher: PeerId, job: JobId, now: Millis, wanted: Callable[[JobId], bool]
    ) -> bool:
        """Whether a job is not to be begun now; if so it keeps its place in the queue, which those
        lose who are not ``wanted`` any more."""
        queued = self.queued.setdefault(publisher, {})
        queued[job] = True
        while (first := next(iter(queued))) != job and not wanted(first):
            del queued[first]
        room = AT_ONCE - len(self.begun.get(publisher, ()))
        if room <= 0 or now < self.until.get(publisher, now):
            return True
        return job not in islice(queued, room)

    def begin(self, publisher: PeerId, job: JobId) -> None:
        """A job is being opened."""
        self.end(publisher, job)
        self.begun.setdefault(publisher, {})[job] = True

    def end(self, publisher: PeerId, job: JobId) -> None:
        """It is being opened no more, whatever came of it, and does not wait. Idempotent."""
        for jobs in (self.begun, self.queued):
            theirs = jobs.get(publisher)
            if theirs is not None:
                theirs.pop(job, None)
                if not theirs:
                    del jobs[publisher]

    def fail(self, publisher: PeerId, now: Millis) -> None:
        """Nobody had what a job needs."""
        if now < self.until.get(publisher, now):
            return  # it was begun before the last one failed: that counts once
        times = self.failures.pop(publisher, 0) + 1
        self.failures[publisher] = times
        self.until[publisher] = Millis(now + backoff(PAUSE_MS, PAUSE_MAX_MS, times - 1))
        if len(self.failures) > PUBLISHERS_MAX:
            self.forgive(next(iter(self.failures)))

    def forgive(self, publisher: PeerId) -> None:
        """One could be had, or the publisher is here now."""
        self.failures.pop(publisher, None)
        self.until.pop(publisher, None)

    def passed(self, now: Millis) -> None:
        """Forget the waiting that is over."""
        if self.until:
            self.until = {who: until for who, until in self.until.items() if until > now}

    def sweep(self, open_jobs: Container[JobId]) -> None:
        """Forget the jobs that have ended."""
        self.active_at = {job: at for job, at in self.active_at.items() if job in open_jobs}
        self.rest_until = {job: at for job, at in self.rest_until.items() if job in open_jobs}

    def deadlines(self) -> list[Millis]:
        """When publishers have waited enough."""
        return list(self.until.values())
