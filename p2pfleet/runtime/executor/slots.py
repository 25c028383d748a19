"""Limit the number of units that run at once, serving publishers in turn."""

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
        self.called = trio.Event()


class Slot:
    """A slot that is taken; ``loaded`` tells how much of it went into loading the model."""

    def __init__(self, slots: Slots, run: Run) -> None:
        self._slots = slots
        self._run = run
        self._since = slots.now_ms()

    def loaded(self) -> None:
        """The model is ready now, and was not before."""
        self._slots.turns.loaded(self._run.publisher, self.used_ms)

    @property
    def used_ms(self) -> float:
        """For how long it has been taken, while children could compute."""
        return self._slots.now_ms() - self._since


class Slots:
    """``turns`` decides whose unit is next; units of one publisher come in their order. ``warm``
    tells the jobs whose model is loaded in a child that has nothing to do."""

    def __init__(self, count: int, turns: FairShare, warm: Callable[[], Collection[JobId]]) -> None:
        self.turns = turns
        self._warm = warm
        self._free: Fraction | int = count
        self._waiting: dict[PeerId, dict[_Waiter, bool]] = {}
        self._stood_ms = 0.0
        self._stands_since: float | None = None

    def now_ms(self) -> float:
        """Time that stands still while all children do: nobody pays for a pause."""
        at = trio.current_time() if self._stands_since is None else self._stands_since
        return at * 1000 - self._stood_ms

    def set_paused(self, paused: bool) -> None:
        """Children stand still from now on, or do so no more."""
        if paused and self._stands_since is None:
            self._stands_since = trio.current_time()
        elif not paused and self._stands_since is not None:
            self._stood_ms += (trio.current_time() - self._stands_since) * 1000
            self._stands_since = None

    @asynccontextmanager
    async def slot(
        self, publisher: PeerId, job: JobId, size: Fraction | int = 1
    ) -> AsyncIterator[Slot]:
        """A slot for one unit, as soon as it is its turn. It counts as ``size`` slots."""
        self.turns.enter(publisher)
        try:
            await self._called(publisher, _Waiter(job, size))
            run = self.turns.begin(publisher)
            slot = Slot(self, run)
            try:
                yield slot
            finally:
                self.turns.end(run, slot.used_ms)
                self._free += size
                self._call()
        finally:
            self.turns.leave(publisher)

    async def _called(self, publisher: PeerId, waiter: _Waiter) -> None:
        self._waiting.setdefault(publisher, {})[waiter] = True
        self._call()
        try:
            await waiter.called.wait()
        except trio.Cancelled:
            if waiter.called.is_set():
                self._free += waiter.size
            else:
                self._take(publisher, waiter)
            self._call()
            raise

    def _call(self) -> None:
        while self._free and self._waiting:
            first = {peer: next(iter(theirs)) for peer, theirs in self._waiting.items()}
            warm = self._warm()
            ready = [peer for peer, waiter in first.items() if waiter.job in warm]
            publisher = self.turns.next(first.keys(), ready)
            if first[publisher].size > self._free:
                return
            self._take(publisher, first[publisher])
            self._free -= first[publisher].size
            first[publisher].called.set()

    def _take(self, publisher: PeerId, waiter: _Waiter) -> None:
        theirs = self._waiting[publisher]
        del theirs[waiter]
        if not theirs:
            del self._waiting[publisher]
