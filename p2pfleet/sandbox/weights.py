"""The weights of large models in read-only memory, one copy for all children of a node."""

import hashlib
import mmap
import os
from collections.abc import AsyncGenerator, Callable
from contextlib import ExitStack, aclosing
from dataclasses import dataclass
from pathlib import Path

import trio

from p2pfleet.core.model.ids import Cid
from p2pfleet.core.model.job import WeightBlob
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox.arena import make_read_only, memory_file, write_fully
from p2pfleet.sandbox.inside.terms import BLOCK, MAX_WEIGHT_FILES

ReadBlob = Callable[[Cid], bytes]
"""Returns a blob, verified against its name. Blocks, and raises as ``Packs.read``."""
LocateBlob = Callable[[Cid], tuple[Path, int, int] | None]
"""As ``Packs.locate``."""
Blobs = tuple[WeightBlob, ...]

LINGER_S = 5.0
"""How long weights outlive their last child, so that a replaced child finds them."""


@dataclass(eq=False)
class _Held:
    fds: list[int]
    closing: ExitStack
    users: int = 0
    idle_since: float = 0.0


def _sha256(fd: int) -> bytes:
    with open(fd, "rb", buffering=0, closefd=False) as file:
        return hashlib.file_digest(file, "sha256").digest()


class SharedWeights:
    """Keeps each set of weights in use ready to be mapped, and frees it after its children.

    That is a verified copy in a memfd, or the blobs' own ``files`` for children that need most of
    them only once, to pack them: the kernel can reclaim those pages afterwards. The owner's own
    models use the files too, which starts them sooner.
    """

    def __init__(self, read: ReadBlob | None = None, locate: LocateBlob | None = None) -> None:
        self._read, self._locate = read, locate
        self._held: dict[tuple[Blobs, bool], _Held] = {}
        self._filling = trio.Lock()

    async def contents(self, blobs: Blobs) -> AsyncGenerator[bytes]:
        """Yield each blob. Raises :class:`ExecutionFault`, and as ``Packs.read``."""
        assert self._read is not None, "this sandbox was opened without a store"
        for blob in blobs:
            data = await trio.to_thread.run_sync(self._read, blob.cid)
            if len(data) != blob.length:
                raise ExecutionFault(
                    "model", f"a blob of its weights has {len(data)} bytes, not {blob.length}"
                )
            yield data

    async def has_files(self, blobs: Blobs) -> bool:
        """Whether each blob is a file of its own, and those can be mapped end to end."""
        if len(blobs) > MAX_WEIGHT_FILES or any(blob.length % BLOCK for blob in blobs[:-1]):
            return False
        try:
            with ExitStack() as closing:
                await trio.to_thread.run_sync(self._opened, blobs, closing)
        except OSError, KeyError, ValueError:
            return False
        return True

    async def acquire(self, blobs: Blobs, files: bool, held: ExitStack) -> list[int]:
        """Return read-only descriptors, valid until ``held`` is closed.

        Raises as :meth:`contents`, and OSError.
        """
        key = blobs, files
        if key not in self._held:
            async with self._filling:
                if key not in self._held:
                    self.free_idle()
                    with ExitStack() as closing:
                        fds = await (self._verified if files else self._filled)(blobs, closing)
                        self._held[key] = _Held(fds, closing.pop_all())
        self._held[key].users += 1
        held.callback(self._release, self._held[key])
        return self._held[key].fds

    def _release(self, held: _Held) -> None:
        held.users -= 1
        if not held.users:
            held.idle_since = trio.current_time()
            trio.lowlevel.spawn_system_task(self._expire, held.idle_since)

    def free_idle(self, since: float = float("inf")) -> None:
        """Free the weights that no child has used after the time ``since``."""
        for key, held in list(self._held.items()):
            if not held.users and held.idle_since <= since:
                self._held.pop(key).closing.close()

    async def _expire(self, since: float) -> None:
        try:
            await trio.sleep(LINGER_S)
        finally:
            self.free_idle(since)

    async def _filled(self, blobs: Blobs, closing: ExitStack) -> list[int]:
        fd, position = memory_file("p2pfleet-weights"), 0
        closing.callback(os.close, fd)
        async with aclosing(self.contents(blobs)) as contents:
            async for data in contents:
                await write_fully(fd, data, position)
                position += len(data)
        make_read_only(fd)
        return [fd]

    async def _verified(self, blobs: Blobs, closing: ExitStack) -> list[int]:
        """Open the files, and hash them without a copy. The store never rewrites a file."""
        fds = await trio.to_thread.run_sync(self._opened, blobs, closing)
        for blob, fd in zip(blobs, fds, strict=True):
            if await trio.to_thread.run_sync(_sha256, fd) != blob.sha256:
                async with aclosing(self.contents((blob,))) as contents:
                    await anext(contents)  # the store deletes a damaged blob, and raises
                raise OSError("a blob of the weights has changed on the disk")
        return fds

    def _opened(self, blobs: Blobs, closing: ExitStack) -> list[int]:
        fds = []
        for blob in blobs:
            place = None if self._locate is None else self._locate(blob.cid)
            if place is None:
                raise KeyError(blob.cid)
            fds.append(closing.enter_context(place[0].open("rb", buffering=0)).fileno())
            with mmap.mmap(fds[-1], 0, access=mmap.ACCESS_READ) as whole:
                if len(whole) != blob.length:
                    raise OSError(f"a blob of the weights is only a part of {place[0]}")
        return fds
