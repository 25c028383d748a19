"""Hold one copy of a model in memory, however many tabs are receiving it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

from p2pfleet.ports.tabs import TabWork


@dataclass
class _Copy:
    users: int = 0
    data: bytes | None = None
    lock: trio.Lock = field(default_factory=trio.Lock)


class Models:
    """The models that are being sent."""

    def __init__(self) -> None:
        self._copies: dict[bytes, _Copy] = {}

    @asynccontextmanager
    async def lend(self, work: TabWork) -> AsyncIterator[bytes]:
        """Yield the model's bytes, which are forgotten when the last user leaves."""
        copy = self._copies.setdefault(work.manifest.model, _Copy())
        copy.users += 1
        try:
            async with copy.lock:
                if copy.data is None:
                    copy.data = await trio.to_thread.run_sync(work.read)
            yield copy.data
        finally:
            copy.users -= 1
            if not copy.users:
                del self._copies[work.manifest.model]
