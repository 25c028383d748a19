"""How long a source waits before it tries again: ever longer, and never all at the same time."""

from __future__ import annotations

import random

STEADY_S = 60.0
"""A connection that lasted so long was a good one: the next wait begins small again."""


class BackOff:
    """Waits from ``least_s`` to ``most_s``, each twice as long as the one before, less up to half
    of it by chance."""

    def __init__(self, least_s: float, most_s: float = 60.0) -> None:
        self._least_s = least_s
        self._most_s = max(least_s, most_s)
        self._next_s = least_s

    def wait_s(self) -> float:
        """For how long to wait now."""
        wait_s, self._next_s = self._next_s, min(self._next_s * 2, self._most_s)
        return wait_s * random.uniform(0.5, 1.0)  # noqa: S311 (not a secret)

    def lasted(self, seconds: float) -> None:
        """What was tried went well for so long."""
        if seconds >= STEADY_S:
            self._next_s = self._least_s
