"""Batch the requests that arrive while a batch is in flight.

A peer request, a thread switch or a disk sync costs the same for one small output as for sixty.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Final, Generic, TypeVar

from p2pfleet.core.events import Event
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.names import RANGES_BYTES, RANGES_MAX, REQUESTS_AHEAD, SMALL_RANGE_BYTES
from p2pfleet.ports.bulk import Bulk

AT_ONCE: Final = 512
IN_MEMORY_BYTES: Final = 2**20
"""Up to this size a blob arrives in memory; a larger one in a file, where it can be resumed."""

T = TypeVar("T")
Start = Callable[[JobId, Callable[[], Awaitable[None]], Callable[[str], Sequence[Event]]], object]
"""Runs something for a job, until that is shut; with what to tell if it fails unforeseen."""


class Batcher(Generic[T]):
    """Hands what is added to ``work``, up to ``at_once`` at a time, in order; for each job and key
    one such call is under way at a time. ``lost`` makes the event for what an unforeseen failure
    leaves undone."""

    def __init__(
        self,
        start: Start,
        work: Callable[[JobId, Sequence[T]], Awaitable[None]],
        lost: Callable[[T, str], Event],
        at_once: int = AT_ONCE,
    ) -> None:
        self._start = start
        self._work = work
        self._lost = lost
        self._at_once = at_once
        self._waiting: dict[tuple[JobId, Hashable], deque[T]] = {}

    def add(self, job: JobId, item: T, key: Hashable = None) -> None:
        """Have ``item`` done soon; returns at once."""
        waiting = self._waiting.get((job, key))
        if waiting is not None:
            waiting.append(item)
            return
        queue = self._waiting[job, key] = deque([item])
        under_way: list[T] = []

        async def run() -> None:
            try:
                while queue:
                    under_way[:] = [queue.popleft() for _ in range(min(self._at_once, len(queue)))]
                    await self._work(job, under_way)
                    under_way.clear()
            finally:
                if self._waiting.get((job, key)) is queue:
                    del self._waiting[job, key]

        self._start(job, run, lambda why: [self._lost(each, why) for each in (*under_way, *queue)])

    def forget(self, job: JobId) -> None:
        """The job is shut, and with it what was under way."""
        for key in [key for key in self._waiting if key[0] == job]:
            del self._waiting[key]


class MemoryBlob:
    """A blob while it arrives: the port ``PartialBlob``, in memory."""

    def __init__(self, ref: BlobRef) -> None:
        self.ref = ref
        self._blocks: list[bytes] = []
        self._present = 0

    @property
    def data(self) -> bytes:
        """What is here. The blocks are joined once, not with every one that arrives."""
        if len(self._blocks) != 1:
            self._blocks = [b"".join(self._blocks)]
        return self._blocks[0]

    @property
    def present(self) -> int:
        """Bytes that are here."""
        return self._present

    def write(self, data: bytes) -> None:
        """Append."""
        assert self._present + len(data) <= self.ref.length
        self._blocks.append(data)
        self._present += len(data)

    def pieces(self) -> None:
        """It grows from the front, and nobody else gets it."""

    def restart(self) -> None:
        """Throw away what is here."""
        self._blocks, self._present = [], 0

    def finish(self) -> bool:
        """Check the hash; begin anew if it is wrong."""
        if hashlib.sha256(self.data).digest() == self.ref.sha256:
            return True
        self.restart()
        return False


async def fetch_together(
    bulk: Bulk, refs: Sequence[BlobRef], source: PeerId
) -> list[tuple[BlobRef, bytes]]:
    """What ``source`` gives of these ranges, hashes checked, with as few questions as can be.

    A question that brings nothing is the last one: the source may be gone.
    """
    found: list[tuple[BlobRef, bytes]] = []
    for asked in _questions(refs):
        answers = await bulk.fetch_several(asked, source)
        if not any(answers):
            break
        found += [(ref, data) for ref, data in zip(asked, answers, strict=True) if data is not None]
    return found


async def fetch_into_memory(bulk: Bulk, ref: BlobRef, sources: Sequence[PeerId]) -> bytes:
    """A range from the first who has it, its hash checked. Raises :class:`BlobNotFound`."""
    blob = MemoryBlob(ref)
    await bulk.fetch(blob, sources)
    return blob.data


def _questions(refs: Sequence[BlobRef]) -> list[list[BlobRef]]:
    """Small ranges as many as one answer holds, the others as many as may be asked ahead."""
    questions: list[list[BlobRef]] = []
    room = 0
    larger: list[BlobRef] = []
    for ref in refs:
        if ref.length > SMALL_RANGE_BYTES:
            larger.append(ref)
            continue
        if not questions or ref.length > room or len(questions[-1]) == RANGES_MAX:
            questions.append([])
            room = RANGES_BYTES
        questions[-1].append(ref)
        room -= ref.length
    starts = range(0, len(larger), REQUESTS_AHEAD)
    return questions + [larger[at : at + REQUESTS_AHEAD] for at in starts]
