"""Estimate a job's rate and time left from its recent progress."""

import time
from collections import deque

from p2pfleet.evidence.task_summary import summary_of
from p2pfleet.ports.replies.jobs import JobView, cores_here, with_retries
from p2pfleet.system.clocks import SleepWatch

RATE_OVER_S = 60.0
RATE_FROM_S = 3.0
STALLED_S = 10.0
"""An estimate is withheld once nothing has been done for this long, and for longer than it."""


class Throughput:
    """Estimates the time left from the units done in the last minute, or since a sleep."""

    def __init__(self) -> None:
        self._seen: deque[tuple[float, int]] = deque()
        self._sleep = SleepWatch()

    def update(self, done: int, units: int, now_s: float) -> float | None:
        """Return the seconds left, or ``None`` while there is no estimate."""
        if self._sleep.slept():
            self._seen.clear()
        self._seen.append((now_s, done))
        while len(self._seen) > 2 and self._seen[1][0] < now_s - RATE_OVER_S:
            self._seen.popleft()
        first_s, first = self._seen[0]
        span_s = now_s - first_s
        if span_s < RATE_FROM_S or done <= first:
            return None
        left_s = (units - done) * span_s / (done - first)
        reached_s = next(at_s for at_s, count in self._seen if count == done)
        return None if now_s - reached_s > max(STALLED_S, left_s) else left_s


class Pace:
    """The rate and the time left of a node's active jobs, from the views that it has given."""

    def __init__(self) -> None:
        self._of: dict[str, Throughput] = {}

    def add_to(self, view: JobView) -> None:
        """Set ``rate`` and ``left_s`` of an active job, as far as they can be estimated."""
        job, summary, reused = with_retries(view), summary_of(view), view.get("reused", 0)
        done, total = summary["done"] or 0, summary["total"]
        # The time before the first result goes into loading the model, so it is left out.
        if job.get("collecting") or done <= reused:
            return self.forget(job["id"])
        seen = self._of.setdefault(job["id"], Throughput())
        if left_s := seen.update(done - reused, total - reused, time.monotonic()):
            view["rate"] = (total - done) / left_s
            may_reuse_more = reused and job.get("preparing")
            if not (summary["more"] or may_reuse_more or _is_stalled(job)):
                view["left_s"] = left_s
        return None

    def forget(self, job: str) -> None:
        """Drop what was seen of a job."""
        self._of.pop(job, None)


def _is_stalled(job: JobView) -> bool:
    waiting = job["waiting"]
    lacks_volunteers = waiting is not None and waiting["able"] < waiting["needed"]
    return bool(job.get("disk_trouble") or (lacks_volunteers and not cores_here(job)))
