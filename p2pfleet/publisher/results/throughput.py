"""Estimate a job's rate and time left from its recent progress."""

from __future__ import annotations

from collections import deque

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
