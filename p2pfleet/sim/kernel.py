"""The discrete-event kernel: one event queue and one seed determine every ordering.

Time is whole milliseconds from 0. Events of the same millisecond run in the order in which they
were scheduled. The simulation never depends on a real clock, the global random state or the
iteration order of a set.
"""

import gc
import heapq
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from p2pfleet.core.model.ids import Millis

Span = tuple[int, int]
"""An inclusive range of milliseconds to draw from."""

AT_ONCE_MAX = 100_000
WALL_MS = 1_700_000_000_000
MILLION = 1_000_000


@contextmanager
def uncollected() -> Iterator[None]:
    """Collect garbage before a run and not during it, where it would take a tenth of the time.

    A run leaves no cycles until it ends. Objects that already exist are not scanned again.
    """
    collecting = gc.isenabled()
    gc.collect()
    gc.freeze()
    gc.disable()
    try:
        yield
    finally:
        if collecting:
            gc.enable()


class Kernel:
    """The simulated time, the random generator and the event queue. ``events`` counts those run."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)  # noqa: S311 (repeatable on purpose; no secret comes of it)
        self._random = self.random.random
        self.now = 0
        self.events = 0
        self._heap: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._planned = 0

    def at(self, time: int, act: Callable[..., None], *what: Any) -> None:
        """Schedule ``act(*what)`` for ``time``, which must not be in the past."""
        assert time >= self.now, "the past cannot be changed"
        self._planned += 1
        heapq.heappush(self._heap, (time, self._planned, act, what))

    def later(self, delay: int, act: Callable[..., None], *what: Any) -> None:
        """Schedule ``act(*what)`` in ``delay`` milliseconds."""
        assert delay >= 0, "the past cannot be changed"
        self._planned += 1
        heapq.heappush(self._heap, (self.now + delay, self._planned, act, what))

    def draw(self, span: Span) -> int:
        """Draw a number of milliseconds uniformly from ``span``."""
        low, high = span
        return low if low == high else low + int(self._random() * (high - low + 1))

    def chance(self, share: float) -> bool:
        """Return true with probability ``share``; 0 and 1 consume no random number."""
        return share > 0 and (share >= 1 or self._random() < share)

    def run(self, until: int) -> None:
        """Run the scheduled events up to ``until``, or until :meth:`halt`."""
        heap, pop = self._heap, heapq.heappop
        self._halted = False
        room = AT_ONCE_MAX
        while heap and heap[0][0] <= until and not self._halted:
            time, _, act, what = pop(heap)
            if time == self.now:
                room -= 1
                assert room, "time stands still: things are planned for now without end"
            else:
                room = AT_ONCE_MAX
                self.now = time
            self.events += 1
            act(*what)

    def halt(self) -> None:
        """End :meth:`run` after the current event."""
        self._halted = True

    _halted = False


class Clock:
    """A machine's monotonic and wall clock: ``offset`` and ``skew`` in ms, ``drift`` in ppm."""

    def __init__(self, offset: int, skew: int, drift: int) -> None:
        self.offset, self.skew, self.drift = offset, skew, drift

    def monotonic(self, true: int) -> Millis:
        """Return the monotonic clock's reading at the simulated time ``true``."""
        return Millis(self.offset + true + true * self.drift // MILLION)

    def wall(self, true: int) -> int:
        """Return the wall clock's reading at ``true``, in milliseconds since 1970."""
        return WALL_MS + self.skew + true + true * self.drift // MILLION

    def reaches(self, monotonic: int, now: int) -> int:
        """Return the first simulated time from ``now`` at which the clock reads ``monotonic``."""
        true = max(now, (monotonic - self.offset) * MILLION // (MILLION + self.drift))
        while self.monotonic(true) < monotonic:
            true += 1
        return true
