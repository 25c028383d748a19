"""Limit the number of units that run at once, sharing the slots fairly among publishers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from fractions import Fraction
from typing import Final

import trio

from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.state.volunteer.fair_share import FairShare, Run

NOBODY: Final = PeerId(b"")


class _Waiter:
    def __init__(self, job: JobId, size: Fraction | int) -> None:
        self.job = job
        self.size = size
        self.granted = trio.Event()


class Slot:
    """An occupied slot."""

    def __init__(self, slots: Slots, run: Run) -> None:
        self._slots = slots
        self._run = run
        self._since = slots.now_ms()

    def loaded(self) -> None:
        """Record the time used so far as the cost of loading the model."""
        self._slots.fair_share.loaded(self._run.publisher, self.used_ms)

    @property
    def used_ms(self) -> float:
        """The time for which the slot has been occupied, excluding pauses."""
        return self._slots.now_ms() - self._since


class Slots:
    """A semaphore whose next publisher ``fair_share`` picks; each publisher's units are FIFO.

    ``warm`` returns the jobs whose model is loaded in an idle child.
    """

    def __init__(
        self, count: int, fair_share: FairShare, warm: Callable[[], Collection[JobId]]
    ) -> None:
        self.fair_share = fair_share
        self._warm = warm
        self._free: Fraction | int = count
        self._waiting: dict[PeerId, dict[_Waiter, bool]] = {}
        self._paused_ms = 0.0
        self._paused_since: float | None = None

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
        self, publisher: PeerId, job: JobId, size: Fraction | int = 1
    ) -> AsyncIterator[Slot]:
        """Wait for a slot for one unit, which counts as ``size`` slots."""
        self.fair_share.enter(publisher)
        try:
            await self._acquire(publisher, _Waiter(job, size))
            run = self.fair_share.begin(publisher)
            slot = Slot(self, run)
            try:
                yield slot
            finally:
                self.fair_share.end(run, slot.used_ms)
                self._free += size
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
                self._free += waiter.size
            else:
                self._dequeue(publisher, waiter)
            self._grant()
            raise

    def _grant(self) -> None:
        while self._free and self._waiting:
            first = {peer: next(iter(theirs)) for peer, theirs in self._waiting.items()}
            warm = self._warm()
            ready = [peer for peer, waiter in first.items() if waiter.job in warm]
            publisher = self.fair_share.next(first.keys(), ready)
            if first[publisher].size > self._free:
                return
            self._dequeue(publisher, first[publisher])
            self._free -= first[publisher].size
            first[publisher].granted.set()

    def _dequeue(self, publisher: PeerId, waiter: _Waiter) -> None:
        theirs = self._waiting[publisher]
        del theirs[waiter]
        if not theirs:
            del self._waiting[publisher]
