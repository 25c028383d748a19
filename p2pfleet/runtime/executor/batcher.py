"""Batch the requests that arrive while a batch is in flight.

A peer request, a thread switch or a disk sync costs the same for one small output as for sixty.
"""

import hashlib
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from typing import Final

import trio

from p2pfleet.core.events import Event
from p2pfleet.core.model.ids import Cid, JobId, PeerId
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.names import RANGES_BYTES, RANGES_MAX, REQUESTS_AHEAD, SMALL_RANGE_BYTES
from p2pfleet.ports.bulk import Bulk

AT_ONCE: Final = 512
IN_MEMORY_BYTES: Final = 2**20
"""Larger blobs are downloaded to a file, so that the transfer can be resumed."""

Work = Callable[[], Awaitable[Sequence[Event] | None]]
"""A task of a job. It may return events for the core."""
Failed = Callable[[str], Sequence[Event]]
"""Makes the events that report an unexpected exception to the core."""
Start = Callable[[JobId, Work, Failed], object]
"""Starts a task that ends with its job."""


async def run_all(tasks: Iterable[Callable[[], Awaitable[None]]]) -> None:
    """Run ``tasks`` concurrently. The first error cancels the rest, and is raised as itself."""
    errors: list[Exception] = []

    async def run(task: Callable[[], Awaitable[None]]) -> None:
        try:
            await task()
        except Exception as error:
            errors.append(error)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for task in tasks:
            nursery.start_soon(run, task)
    if errors:
        raise errors[0]


class Batcher[T]:
    """Passes added items to ``work`` in order, at most ``at_once`` per call.

    One call runs at a time for each job and key. After an unexpected exception, ``lost`` makes the
    event for each unfinished item.
    """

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
        """Queue ``item`` without waiting."""
        waiting = self._waiting.get((job, key))
        if waiting is not None:
            waiting.append(item)
            return
        queue = self._waiting[job, key] = deque([item])
        in_flight: list[T] = []

        async def run() -> None:
            try:
                while queue:
                    in_flight[:] = [queue.popleft() for _ in range(min(self._at_once, len(queue)))]
                    await self._work(job, in_flight)
                    in_flight.clear()
            finally:
                if self._waiting.get((job, key)) is queue:
                    del self._waiting[job, key]

        self._start(job, run, lambda why: [self._lost(each, why) for each in (*in_flight, *queue)])

    def forget(self, job: JobId) -> None:
        """Drop the queues of a job that was shut."""
        for key in [key for key in self._waiting if key[0] == job]:
            del self._waiting[key]


class MemoryBlob:
    """An in-memory implementation of the port ``PartialBlob``."""

    def __init__(self, ref: BlobRef) -> None:
        self.ref = ref
        self._blocks: list[bytes] = []
        self._present = 0

    @property
    def data(self) -> bytes:
        """The bytes received so far. Blocks are joined on access, not on every write."""
        if len(self._blocks) != 1:
            self._blocks = [b"".join(self._blocks)]
        return self._blocks[0]

    @property
    def present(self) -> int:
        """The number of bytes received."""
        return self._present

    def write(self, data: bytes) -> None:
        """Append ``data``."""
        assert self._present + len(data) <= self.ref.length
        self._blocks.append(data)
        self._present += len(data)

    def pieces(self) -> None:
        """Return no piece map: the blob fills from the front and is never served."""

    def restart(self) -> None:
        """Discard the bytes received."""
        self._blocks, self._present = [], 0

    def finish(self) -> bool:
        """Return whether the hash matches; discard the bytes if not."""
        if hashlib.sha256(self.data).digest() == self.ref.sha256:
            return True
        self.restart()
        return False


class _UncheckedBlob(MemoryBlob):
    def finish(self) -> bool:
        """Accept any bytes, so that the transport blames nobody for them."""
        return True


async def fetch_unchecked(
    bulk: Bulk, cid: Cid, offset: int, length: int, sources: Sequence[PeerId]
) -> bytes:
    """Fetch a range whose hash is unknown from the first source that has it.

    Raises:
        BlobNotFound: No source delivered it.
    """
    # A hash unlike the blob's makes the transport treat the range as a piece, not the blob.
    blob = _UncheckedBlob(BlobRef(cid, offset, length, bytes(32)))
    await bulk.fetch(blob, sources)
    return blob.data


async def fetch_together(
    bulk: Bulk, refs: Sequence[BlobRef], source: PeerId
) -> list[tuple[BlobRef, bytes]]:
    """Fetch the ranges that ``source`` has in as few requests as possible, checking each hash.

    Stops after a request that returns nothing, since the source may be gone.
    """
    found: list[tuple[BlobRef, bytes]] = []
    for asked in _requests(refs):
        answers = await bulk.fetch_several(asked, source)
        if not any(answers):
            break
        found += [(ref, data) for ref, data in zip(asked, answers, strict=True) if data is not None]
    return found


async def fetch_into_memory(bulk: Bulk, ref: BlobRef, sources: Sequence[PeerId]) -> bytes:
    """Fetch and verify a range from the first source that has it.

    Raises:
        BlobNotFound: No source delivered it.
    """
    blob = MemoryBlob(ref)
    await bulk.fetch(blob, sources)
    return blob.data


def _requests(refs: Sequence[BlobRef]) -> list[list[BlobRef]]:
    """Group ranges into requests: small ones by reply size, others by the pipelining depth."""
    requests: list[list[BlobRef]] = []
    room = 0
    larger: list[BlobRef] = []
    for ref in refs:
        if ref.length > SMALL_RANGE_BYTES:
            larger.append(ref)
            continue
        if not requests or ref.length > room or len(requests[-1]) == RANGES_MAX:
            requests.append([])
            room = RANGES_BYTES
        requests[-1].append(ref)
        room -= ref.length
    starts = range(0, len(larger), REQUESTS_AHEAD)
    return requests + [larger[at : at + REQUESTS_AHEAD] for at in starts]
