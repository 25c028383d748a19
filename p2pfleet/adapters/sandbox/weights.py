"""The weights of large models in read-only memory, one copy for all children of a node."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass

import trio

from p2pfleet.adapters.sandbox.arena import memory_file, restrict, write_fully
from p2pfleet.core.model.ids import Cid
from p2pfleet.core.model.job import WeightBlob
from p2pfleet.ports.sandbox import ExecutionFault

ReadBlob = Callable[[Cid], bytes]
"""Returns a blob, verified against its name. Blocks, and raises as ``Packs.read``."""
Blobs = tuple[WeightBlob, ...]

LINGER_S = 5.0
"""How long weights outlive their last child, so that a replaced child finds them."""


@dataclass(eq=False)
class _Held:
    fd: int
    users: int = 0
    idle_since: float = 0.0


class SharedWeights:
    """Fills a memfd for each set of weights in use, blob by blob, and frees it after its children.

    A child maps the verified, read-only copy and never the blobs' files, which could change or be
    evicted under it.
    """

    def __init__(self, read: ReadBlob | None = None) -> None:
        self._read = read
        self._held: dict[Blobs, _Held] = {}
        self._filling = trio.Lock()

    async def contents(self, blobs: Blobs) -> AsyncGenerator[bytes, None]:
        """Yield each blob. Raises :class:`ExecutionFault`, and as ``Packs.read``."""
        assert self._read is not None, "this sandbox was opened without a store"
        for blob in blobs:
            data = await trio.to_thread.run_sync(self._read, blob.cid)
            if len(data) != blob.length:
                raise ExecutionFault(
                    "model", f"a blob of its weights has {len(data)} bytes, not {blob.length}"
                )
            yield data

    async def acquire(self, blobs: Blobs) -> int:
        """Return the read-only memfd, valid until :meth:`release`. Raises as above, and OSError."""
        if blobs not in self._held:
            async with self._filling:
                if blobs not in self._held:
                    self.free_idle()
                    self._held[blobs] = _Held(await self._filled(blobs))
        self._held[blobs].users += 1
        return self._held[blobs].fd

    def release(self, blobs: Blobs) -> None:
        """Undo one :meth:`acquire`."""
        held = self._held[blobs]
        held.users -= 1
        if not held.users:
            held.idle_since = trio.current_time()
            trio.lowlevel.spawn_system_task(self._expire, held.idle_since)

    def free_idle(self, since: float = float("inf")) -> None:
        """Free the weights that no child has used after the time ``since``."""
        for blobs, held in list(self._held.items()):
            if not held.users and held.idle_since <= since:
                os.close(self._held.pop(blobs).fd)

    async def _expire(self, since: float) -> None:
        try:
            await trio.sleep(LINGER_S)
        finally:
            self.free_idle(since)

    async def _filled(self, blobs: Blobs) -> int:
        fd, position = memory_file("p2pfleet-weights"), 0
        try:
            async with aclosing(self.contents(blobs)) as contents:
                async for data in contents:
                    await write_fully(fd, data, position)
                    position += len(data)
            restrict(fd, write=True)
        except BaseException:
            os.close(fd)
            raise
        return fd
