"""Limit how many units run at once.

``Slots`` shares the node's slots fairly among publishers. ``Ramp`` lets an own job use more
children only when that pays for loading its model again.
"""

import math
import operator
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from fractions import Fraction
from typing import Final

import trio

from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.memory import Charge, charged_bytes
from p2pfleet.core.state.volunteer.fair_share import FairShare, Run

NOBODY: Final = PeerId(b"")
LEAST_LOAD_S: Final = 0.1
"""A new child also costs a slow first call, and memory."""
_FREE: Final = Charge(0)


def divide_cores(
    cores: int, fitting: int, most_threads: int, rate: Callable[[int, int], float] = operator.mul
) -> tuple[int, int]:
    """Return how many children to run, of those ``fitting`` the memory, and the threads of each.

    The pair has the highest ``rate``. A tie goes to more children.
    """
    counts = range(min(cores, fitting), 0, -1)
    pairs = ((count, min(most_threads, cores // count)) for count in counts)
    return max(pairs, key=lambda pair: rate(*pair))


class _Waiter:
    def __init__(self, job: JobId, size: Fraction | int, charge: Charge) -> None:
        self.job = job
        self.charge = charge
        self.size = size
        self.granted = trio.Event()


class Slot:
    """An occupied slot."""

    def __init__(self, slots: Slots, run: Run) -> None:
        self._slots = slots
        self._run = run
        self._since = slots.now_ms()

    def loaded(self) -> None:
        """Record the cost of a change of publisher: the time used so far, on every slot."""
        self._slots.fair_share.loaded(self._run.publisher, self.used_ms * self._slots.count)

    @property
    def used_ms(self) -> float:
        """The time for which the slot has been occupied, excluding pauses."""
        return self._slots.now_ms() - self._since


class Slots:
    """A semaphore whose next publisher ``fair_share`` picks; each publisher's units are FIFO.

    ``warm`` returns the jobs whose model is loaded in an idle child.

    Attributes:
        memory_bytes: The most that several occupied slots may be charged together.
        lent_bytes: The part of that which they have to leave to the GPU.
        charges: Those of the occupied slots.
    """

    def __init__(
        self, count: int, fair_share: FairShare, warm: Callable[[], Collection[JobId]]
    ) -> None:
        self.fair_share = fair_share
        self.count = count
        self.memory_bytes: int | None = None
        self.lent_bytes, self._strict = 0, False
        self.charges: list[Charge] = []
        self._warm = warm
        self._free: Fraction | int = count
        self._waiting: dict[PeerId, dict[_Waiter, bool]] = {}
        self._paused_ms = 0.0
        self._paused_since: float | None = None

    @property
    def contended(self) -> bool:
        """Whether a unit waits for a slot, or the GPU for the memory of one."""
        return bool(self._waiting) or (self.lent_bytes > 0 and not self._fit(self.charges))

    def lend(self, lent_bytes: int, strict: bool) -> None:
        """Keep some memory free. Unless ``strict``, a single unit still runs if it needs that."""
        self.lent_bytes, self._strict = lent_bytes, strict and lent_bytes > 0
        self._grant()

    def add(self, count: int) -> None:
        """Change the number of slots by ``count``. Occupied ones go when they are freed."""
        self.count += count
        self._free += count
        self._grant()

    def now_ms(self) -> float:
        """Read a clock that stops during pauses, so that no publisher is charged for them."""
        at = trio.current_time() if self._paused_since is None else self._paused_since
        return at * 1000 - self._paused_ms

    def set_paused(self, paused: bool) -> None:
        """Stop or restart the clock."""
        if paused and self._paused_since is None:
            self._paused_since = trio.current_time()
        elif not paused and self._paused_since is not None:
            self._paused_ms += (trio.current_time() - self._paused_since) * 1000
            self._paused_since = None

    @asynccontextmanager
    async def slot(
        self, publisher: PeerId, job: JobId, size: Fraction | int = 1, charge: Charge = _FREE
    ) -> AsyncIterator[Slot]:
        """Wait for a slot for one unit, which occupies and is charged for ``size`` slots."""
        self.fair_share.enter(publisher)
        try:
            await self._acquire(publisher, waiter := _Waiter(job, size, charge))
            run = self.fair_share.begin(publisher)
            slot = Slot(self, run)
            try:
                yield slot
            finally:
                self.fair_share.end(run, slot.used_ms * size)
                self._vacate(waiter)
                self._grant()
        finally:
            self.fair_share.leave(publisher)

    async def _acquire(self, publisher: PeerId, waiter: _Waiter) -> None:
        self._waiting.setdefault(publisher, {})[waiter] = True
        self._grant()
        try:
            await waiter.granted.wait()
        except trio.Cancelled:
            if waiter.granted.is_set():
                self._vacate(waiter)
            else:
                self._dequeue(publisher, waiter)
            self._grant()
            raise

    def _grant(self) -> None:
        while self._free > 0 and self._waiting:
            first = {peer: next(iter(theirs)) for peer, theirs in self._waiting.items()}
            warm = self._warm()
            ready = [peer for peer, waiter in first.items() if waiter.job in warm]
            publisher = self.fair_share.next(first.keys(), ready)
            if not self._has_room(waiter := first[publisher]):
                return
            self._dequeue(publisher, waiter)
            self._free -= waiter.size
            self.charges.append(waiter.charge)
            waiter.granted.set()

    def _has_room(self, waiter: _Waiter) -> bool:
        return waiter.size <= self._free and self._fit([*self.charges, waiter.charge])

    def _fit(self, charges: list[Charge]) -> bool:
        if self.memory_bytes is None or len(charges) <= (0 if self._strict else 1):
            return True
        return charged_bytes(charges) <= self.memory_bytes - self.lent_bytes

    def _vacate(self, waiter: _Waiter) -> None:
        self._free += waiter.size
        self.charges.remove(waiter.charge)

    def _dequeue(self, publisher: PeerId, waiter: _Waiter) -> None:
        theirs = self._waiting[publisher]
        del theirs[waiter]
        if not theirs:
            del self._waiting[publisher]


IDLE_LOADS: Final = 2
"""How much idle time a ramp remembers, in loads. It delays a further child by that at most."""


class Ramp:
    """Limits one job's concurrent calls: to one at first, and to ``most`` in the end.

    The limit doubles whenever calls have waited, in total, for as long as a load takes. Time in
    which no call runs is subtracted, so short bursts of audits do not load the model again.
    Work that is known in advance raises the limit at once.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._width = 1
        self._running = 0
        self._load_s = math.inf
        self._waited_s = self._work_s = 0.0
        self._ended_at = 0.0
        self._queue = trio.StrictFIFOLock()
        self._changed = trio.Event()

    @property
    def single(self) -> bool:
        """Whether only one call may run so far."""
        return self._width == 1

    @asynccontextmanager
    async def admit(self) -> AsyncIterator[None]:
        """Wait until one more call may run, in order of arrival."""
        async with self._queue:
            while self._running >= self._width:
                await self._wait()
            if self._load_s < math.inf and not self._running:
                idle_s = trio.current_time() - self._ended_at
                self._waited_s = max(-IDLE_LOADS * self._load_s, self._waited_s - idle_s)
            self._running += 1
        try:
            yield
        finally:
            self._running -= 1
            self._ended_at = trio.current_time()
            self._changed.set()

    def ready(self, load_s: float, children: int) -> None:
        """Record that a call has its child, the load time, and how many children are loaded."""
        self._load_s = max(LEAST_LOAD_S, load_s)
        self._width = min(self._most, max(self._width, children))
        self.expect(self._work_s)

    def expect(self, work_s: float) -> None:
        """Allow as many children as can each compute for two loads' time, of ``work_s`` in all."""
        self._work_s = work_s
        self._width = min(self._most, max(self._width, int(work_s / (2 * self._load_s))))
        self._changed.set()

    async def _wait(self) -> None:
        self._changed = trio.Event()
        if self._width == self._most or self._load_s == math.inf:
            await self._changed.wait()
            return
        began = trio.current_time()
        with trio.move_on_after(max(0.0, self._load_s - self._waited_s)) as timeout:
            await self._changed.wait()
        self._waited_s += trio.current_time() - began
        if timeout.cancelled_caught:
            self._width, self._waited_s = min(self._most, 2 * self._width), 0.0
