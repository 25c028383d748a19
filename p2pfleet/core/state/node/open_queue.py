"""Rate-limit the opening of jobs, since anyone can publish jobs whose blobs do not exist.

Only a few jobs per publisher are opened at once. After a failure, that publisher's next job waits,
with a back-off that grows with consecutive failures. A successful opening or a greeting from the
publisher resets it.

Keys are free, so the jobs of all distant publishers (neither connected nor named by the owner)
also pass through one further queue. They cannot occupy the downloads that other jobs need.
"""

from collections.abc import Callable, Container, Mapping
from itertools import islice

import msgspec

from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.rules.rates.backoff import backoff

AT_ONCE = 4
DISTANT = PeerId(b"")
"""The key of the queue that all distant publishers share."""
PAUSE_MS = 1_000
PAUSE_MAX_MS = 15_000
PUBLISHERS_MAX = 1_024


class OpenQueue(msgspec.Struct):
    """The openings of jobs, by publisher.

    Attributes:
        begun: The jobs that are being opened; ``queued`` ones wait in the order of arrival.
        failures: Consecutive failures, after which no opening begins before ``until``.
        active_at: By job, when this node last opened it or wrote a frame of it.
        rest_until: By job, until when it may not displace another job's model.
    """

    begun: dict[PeerId, dict[JobId, bool]] = {}
    queued: dict[PeerId, dict[JobId, bool]] = {}
    failures: dict[PeerId, int] = {}
    until: dict[PeerId, Millis] = {}
    active_at: dict[JobId, Millis] = {}
    rest_until: dict[JobId, Millis] = {}

    def wait(
        self,
        publisher: PeerId,
        job: JobId,
        now: Millis,
        wanted: Callable[[JobId], bool],
        distant: bool = False,
    ) -> bool:
        """Queue a job and return whether it must wait; drop leading jobs no longer ``wanted``."""
        if self._waits(publisher, job, now, wanted):
            self._remove(DISTANT, job)
            return True
        return distant and self._waits(DISTANT, job, now, wanted)

    def _waits(self, key: PeerId, job: JobId, now: Millis, wanted: Callable[[JobId], bool]) -> bool:
        queued = self.queued.setdefault(key, {})
        queued[job] = True
        while (first := next(iter(queued))) != job and not wanted(first):
            del queued[first]
        return now < self.until.get(key, now) or job not in self.next_up(key)

    def next_up(self, key: PeerId) -> list[JobId]:
        """Return the jobs at the head of a queue for which there is room."""
        room = AT_ONCE - len(self.begun.get(key, ()))
        return list(islice(self.queued.get(key, ()), max(0, room)))

    def begin(self, publisher: PeerId, job: JobId, distant: bool = False) -> None:
        """Note that a job is being opened."""
        self.end(publisher, job)
        for key in (publisher, DISTANT) if distant else (publisher,):
            self.begun.setdefault(key, {})[job] = True

    def pass_turn(self, sources: Mapping[JobId, PeerId], job: JobId) -> None:
        """Move the distant jobs from the same peer as ``job`` to the back, so peers take turns."""
        queued, source = self.queued.get(DISTANT, {}), sources.get(job)
        for other in [one for one in queued if sources.get(one) == source]:
            queued[other] = queued.pop(other)

    def end(self, publisher: PeerId, job: JobId) -> None:
        """Remove a job from the queue and from the openings in progress. Idempotent."""
        self._remove(publisher, job)
        self._remove(DISTANT, job)

    def _remove(self, key: PeerId, job: JobId) -> None:
        for jobs in (self.begun, self.queued):
            theirs = jobs.get(key)
            if theirs is not None:
                theirs.pop(job, None)
                if not theirs:
                    del jobs[key]

    def fail(self, publisher: PeerId, now: Millis) -> None:
        """Back off after a job of a publisher could not be opened."""
        if now < self.until.get(publisher, now):
            return  # concurrent failures count once
        times = self.failures.pop(publisher, 0) + 1
        self.failures[publisher] = times
        self.until[publisher] = Millis(now + backoff(PAUSE_MS, PAUSE_MAX_MS, times - 1))
        if len(self.failures) > PUBLISHERS_MAX:
            self.forgive(next(iter(self.failures)))

    def forgive(self, publisher: PeerId) -> None:
        """Reset a publisher's back-off."""
        self.failures.pop(publisher, None)
        self.until.pop(publisher, None)

    def passed(self, now: Millis) -> None:
        """Drop the back-offs that have ended."""
        if self.until:
            self.until = {who: until for who, until in self.until.items() if until > now}

    def sweep(self, open_jobs: Container[JobId]) -> None:
        """Forget the jobs that have ended."""
        self.active_at = {job: at for job, at in self.active_at.items() if job in open_jobs}
        self.rest_until = {job: at for job, at in self.rest_until.items() if job in open_jobs}
