"""Download inputs from the publisher once, and keep the latest ones for other voters."""

import logging
import math
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import Cid, PeerId, cid_from_sha256, sha256, short_peer
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.inputs import COMING, UNITS_A_REQUEST
from p2pfleet.core.wire.names import SMALL_RANGE_BYTES
from p2pfleet.ports.bulk import BlobNotFound, Bulk, Packs, PartialBlob
from p2pfleet.runtime.executor.batcher import MemoryBlob, Work, fetch_together

log = logging.getLogger(__name__)

CACHE_BYTES: Final = 256 * 2**20
INPUT_IN_MEMORY_BYTES: Final = 16 * 2**20
"""Covers a usual batch. A larger input arrives in a file, where its transfer can be resumed."""
DOWNLOADS_AT_ONCE: Final = 3
POLL_S: Final = 1.0
"""How long an answer waits for an input that is coming."""
CLAIM_WAIT_S: Final = 30.0
"""How long a publisher may take to hear of a claim."""
UNWANTED_S: Final = 5.0
"""A download does not begin if nobody has asked for it for so long."""
RECENT_S: Final = 60.0
STORED: Final = b""
"""Stands for the bytes of an input that is too large for memory."""

Found = dict[BlobRef, bytes]
Ask = Callable[[Sequence[int]], Awaitable[Sequence[int]]]
"""Asks a peer to serve the inputs of some units, and returns their states."""


def own(ref: BlobRef) -> BlobRef:
    """Return a range of a pack as the blob that it is when stored alone."""
    return BlobRef(cid_from_sha256(ref.sha256), 0, ref.length, ref.sha256)


class InputStore:
    """The inputs that a node keeps for other voters: the latest ``limit`` bytes of all its jobs.

    They are not pinned, so the disk quota may evict them sooner.
    """

    def __init__(self, packs: Packs, limit: int) -> None:
        self.packs, self.limit = packs, limit
        self._files: OrderedDict[Cid, tuple[object, int]] = OrderedDict()
        self.arriving: dict[Cid, object] = {}  # the inputs that are downloaded into files, by job

    def __contains__(self, cid: object) -> bool:
        """Whether an open job keeps this file. May be called from any thread."""
        return cid in self.arriving or cid in self._files

    async def add(self, owner: object, inputs: Sequence[bytes]) -> None:
        """Store inputs, each under its own CID. Raises :class:`P2pfleetError`."""
        if len(inputs) == 1:
            cid = await trio.to_thread.run_sync(self.packs.add, inputs[0])
        else:
            cid = (await trio.to_thread.run_sync(self.packs.add_pack, inputs))[0][0]
        await self.added(owner, cid, sum(map(len, inputs)))

    async def added(self, owner: object, cid: Cid, length: int) -> None:
        """Count a stored file, and delete the oldest others beyond the limit."""
        self._files[cid] = owner, length
        self.arriving.pop(cid, None)
        total, old = sum(size for _, size in self._files.values()), []
        while total > self.limit and len(self._files) > 1:
            oldest, (_, size) = self._files.popitem(last=False)
            total -= size
            old.append(oldest)
        if old:
            await trio.to_thread.run_sync(self.packs.discard, old)

    async def forget(self, owner: object) -> None:
        """Delete the inputs of a job that has ended here."""
        self.arriving = {cid: whose for cid, whose in self.arriving.items() if whose != owner}
        old = [cid for cid, (whose, _) in self._files.items() if whose == owner]
        for cid in old:
            del self._files[cid]
        try:
            await trio.to_thread.run_sync(self.packs.discard, old)
        except P2pfleetError as error:
            log.debug("inputs stay until the next clean-up: %s", error)


@dataclass
class _Download:
    """One input on its way. Peers last asked for it at ``asked_at``."""

    unit: int
    queued_at: float
    asked_at: float = -math.inf
    data: bytes | None = None
    done: trio.Event = field(default_factory=trio.Event)


class InputCache:
    """Downloads one job's inputs from its publisher, for this node and for other volunteers.

    Args:
        owner: Names the job in ``store``.
        start: Runs a task that ends with the job. A download goes on when its unit is withdrawn.
        ask: Asks the publisher.
        is_awaited: Whether this node itself still needs a unit's input.
        revoted: Whether an input is kept although no peer has asked for it yet.
    """

    def __init__(
        self,
        owner: object,
        publisher: PeerId,
        store: InputStore,
        bulk: Bulk,
        start: Callable[[Work], object],
        ask: Ask,
        is_awaited: Callable[[int], bool],
        revoted: bool,
    ) -> None:
        self.publisher, self.store = publisher, store
        self._owner = owner
        self._bulk = bulk
        self._start = start
        self._ask, self.is_awaited = ask, is_awaited
        self._revoted = revoted
        self._downloads: dict[BlobRef, _Download] = {}
        self._slots = trio.CapacityLimiter(DOWNLOADS_AT_ONCE)
        self._took: deque[tuple[float, float]] = deque(maxlen=32)

    def publisher_s(self) -> float | None:
        """Return the longest time that a recent download took, or has taken; ``None`` if none."""
        now = trio.current_time()
        times = [took for at, took in self._took if now - at < RECENT_S] or [
            took for _, took in list(self._took)[-1:]
        ]
        oldest = next(iter(self._downloads.values()), None)
        return max([*times, *([] if oldest is None else [now - oldest.queued_at])], default=None)

    async def download(self, wanted: Mapping[BlobRef, int]) -> Found:
        """Return those of the inputs, each given with its unit, that the publisher delivers."""
        downloads = self._queue(wanted)
        for download in downloads.values():
            await download.done.wait()
        return {ref: each.data for ref, each in downloads.items() if each.data is not None}

    def download_for_peer(self, wanted: Mapping[BlobRef, int]) -> trio.Event:
        """Download inputs that a peer waits for, and return the end of the first download."""
        downloads = list(self._queue(wanted).values())
        for download in downloads:
            download.asked_at = trio.current_time()
        return downloads[0].done

    def stored(self, refs: Sequence[BlobRef]) -> Found:
        """Return the verified inputs that are stored under their own CIDs. Blocks."""
        read = self.store.packs.ranges([(own(ref).cid, 0, ref.length) for ref in refs])
        return {
            ref: data
            for ref, data in zip(refs, read, strict=True)
            if data is not None and sha256(data) == ref.sha256
        }

    def is_coming(self, ref: BlobRef) -> bool:
        """Whether an input is being downloaded."""
        return ref in self._downloads

    def _queue(self, wanted: Mapping[BlobRef, int]) -> dict[BlobRef, _Download]:
        now = trio.current_time()
        new = {ref: _Download(n, now) for ref, n in wanted.items() if ref not in self._downloads}
        self._downloads.update(new)
        small = {ref: each for ref, each in new.items() if ref.length <= SMALL_RANGE_BYTES}
        for group in (small, *({ref: each} for ref, each in new.items() if ref not in small)):
            if group:
                self._start(partial(self._run, group))
        return {ref: self._downloads[ref] for ref in wanted}

    async def _run(self, group: Mapping[BlobRef, _Download]) -> None:
        try:
            async with self._slots:
                # Another download may have stored some since their caller looked.
                stored = await trio.to_thread.run_sync(self.stored, list(group))
                found = await self._from_publisher(
                    {r: d for r, d in group.items() if r not in stored}
                )
                now = trio.current_time()
                for ref, data in (stored | found).items():
                    group[ref].data = data
                if found:
                    self._took.append((now, now - next(iter(group.values())).queued_at))
                asked = any(each.asked_at > -math.inf for each in group.values())
                await self.keep(found, self._revoted or asked)
        finally:
            for ref, download in group.items():
                del self._downloads[ref]
                download.done.set()

    async def _from_publisher(self, lacking: dict[BlobRef, _Download]) -> Found:
        """Fetch each input as soon as the publisher has heard its claim, if it is still wanted."""
        found: Found = {}
        until = trio.current_time() + CLAIM_WAIT_S
        while (asked_at := trio.current_time()) < until:
            refs = [
                ref
                for ref, each in lacking.items()
                if each.asked_at > asked_at - UNWANTED_S or self.is_awaited(each.unit)
            ][:UNITS_A_REQUEST]
            if not refs:
                break
            states = dict(zip(refs, await self._ask([lacking[r].unit for r in refs]), strict=True))
            if ready := [ref for ref in refs if states[ref] > COMING]:
                found |= await self.transfer(ready, self.publisher)
            else:  # a peer that answers at once must not cause a busy loop
                await trio.sleep_until(asked_at + POLL_S / 20)
            lacking = {r: each for r, each in lacking.items() if states.get(r, COMING) == COMING}
        return found

    async def transfer(
        self, refs: Sequence[BlobRef], source: PeerId, moved: Callable[[], None] | None = None
    ) -> Found:
        """Fetch and verify small inputs, or one larger input; return those that arrive.

        ``moved`` is called from a thread for each block of a larger one. A transfer that the disk
        or the traffic limit refuses is reported when the caller tries the input's other sources.
        """
        try:
            if refs[0].length <= SMALL_RANGE_BYTES:
                return dict(await fetch_together(self._bulk, refs, source))
            (ref,) = refs
            blob: PartialBlob
            if ref.length <= INPUT_IN_MEMORY_BYTES:
                blob = MemoryBlob(ref)
            else:
                self.store.arriving[own(ref).cid] = self._owner
                blob = await trio.to_thread.run_sync(self.store.packs.partial, ref)
            await self._bulk.fetch(blob if moved is None else _Watched(blob, moved), [source])
            if isinstance(blob, MemoryBlob):
                return {ref: blob.data}
            await self.store.added(self._owner, own(ref).cid, ref.length)
        except (BlobNotFound, P2pfleetError) as error:
            log.debug("inputs from %s: %s", short_peer(source), error)
            return {}
        return {ref: STORED}

    async def keep(self, found: Found, shared: bool) -> None:
        """Store inputs that have arrived, if they are to be ``shared`` and there is room."""
        inputs = [data for data in found.values() if data]
        if inputs and shared and self.store.limit:
            try:
                await self.store.add(self._owner, inputs)
            except P2pfleetError as error:
                log.debug("inputs are not kept for other voters: %s", error)


class _Watched:
    """A ``PartialBlob`` that fills from the front, and reports each block."""

    def __init__(self, blob: PartialBlob, moved: Callable[[], None]) -> None:
        self._blob, self._moved = blob, moved
        self.ref, self.restart, self.finish = blob.ref, blob.restart, blob.finish

    @property
    def present(self) -> int:
        return self._blob.present

    def write(self, data: bytes) -> None:
        self._blob.write(data)
        self._moved()

    def pieces(self) -> None:
        return None
