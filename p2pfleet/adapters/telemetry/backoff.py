"""Retry delays of a telemetry source."""

import random

from p2pfleet.core.rules.rates.backoff import backoff

STEADY_S = 60.0
"""A connection that lasts this long resets the delay."""


class BackOff:
    """Delays that double from ``least_s`` to ``most_s``, less up to half as jitter."""

    def __init__(self, least_s: float, most_s: float = 60.0) -> None:
        self._least_s = least_s
        self._most_s = max(least_s, most_s)
        self._retries = 0

    def wait_s(self) -> float:
        """Return the next delay."""
        wait_s = backoff(self._least_s, self._most_s, self._retries)
        self._retries += 1
        return wait_s * random.uniform(0.5, 1.0)  # noqa: S311 (not a secret)

    def lasted(self, seconds: float) -> None:
        """Report how long the last attempt worked."""
        if seconds >= STEADY_S:
            self._retries = 0
