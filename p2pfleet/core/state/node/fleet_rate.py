"""Measure how fast the own jobs are computed, in cores of the publisher's speed."""

from collections.abc import Mapping

import msgspec

from p2pfleet.core.model.ids import JobId

GAP_MS = 60_000
FIRST_MS = 120_000
STEADY_MS = 1_800_000


class FleetRate(msgspec.Struct):
    """A moving average over ``STEADY_MS``.

    Attributes:
        cores: The rate; 0 until results have arrived for ``FIRST_MS``.
        steady: Whether they have for ``STEADY_MS``. Before, volunteers may still lack the model.
        left: The work that each job had left at the last sample, in milliseconds of a core.
        samples: The wall clock, and the work that was done until then.
    """

    cores: float = 0.0
    steady: bool = False
    left: dict[JobId, int] = {}
    samples: list[tuple[int, int]] = []

    def sample(self, left: Mapping[JobId, int], wall_ms: int) -> None:
        """Take a sample. Work from a gap, such as a sleep, is not counted."""
        done = sum(max(0, ms - left[job]) for job, ms in self.left.items() if job in left)
        if self.left.keys().isdisjoint(left):  # another task may get other volunteers
            self.cores, self.steady, self.samples = 0.0, False, []
        self.left = dict(left)
        if not self.samples or not 0 <= wall_ms - self.samples[-1][0] <= GAP_MS:
            self.samples = [(wall_ms, 0)] if done else []
            return
        self.samples.append((wall_ms, self.samples[-1][1] + done))
        span_ms = wall_ms - self.samples[0][0]
        if span_ms >= FIRST_MS:
            self.cores = (self.samples[-1][1] - self.samples[0][1]) / span_ms
        if span_ms >= STEADY_MS:
            self.steady = True
            del self.samples[0]
