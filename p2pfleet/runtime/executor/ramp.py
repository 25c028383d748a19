"""Let an own job use more children only when that pays for loading its model again."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import trio

LEAST_LOAD_S: Final = 0.1
"""A new child also costs a slow first call, and memory."""


class Ramp:
    """Limits one job's concurrent calls: to one at first, and to ``most`` in the end.

    The limit doubles whenever calls have waited, in total, for as long as a load takes.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._width = 1
        self._running = 0
        self._load_s = math.inf
        self._waited_s = 0.0
        self._queue = trio.StrictFIFOLock()
        self._changed = trio.Event()

    @asynccontextmanager
    async def admit(self) -> AsyncIterator[None]:
        """Wait until one more call may run, in order of arrival."""
        async with self._queue:
            while self._running >= self._width:
                await self._wait()
            self._running += 1
        try:
            yield
        finally:
            self._running -= 1
            self._changed.set()

    def ready(self, load_s: float, children: int) -> None:
        """Record that a call has its child, the load time, and how many children are loaded."""
        self._load_s = max(LEAST_LOAD_S, load_s)
        self._width = min(self._most, max(self._width, children))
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
