"""Answer blob requests, independently of the transport."""

import hashlib
import logging
import os
import secrets
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from itertools import compress
from pathlib import Path

import trio

from p2pfleet.adapters.network.bulk.incoming import IncomingBlobs
from p2pfleet.adapters.network.bulk.super_seeding import PieceAllocator
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.fault_isolation import describe
from p2pfleet.adapters.network.guard.rate_limits import PEERS_A_PLACE, AddressGroups, Budget
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.streams import frame
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import Cid, NetworkId, PeerId, cid_from_sha256
from p2pfleet.core.wire import codec
from p2pfleet.core.wire.blobs import BlobRange, BlobRequest, Pieces, PiecesRequest, RangesRequest
from p2pfleet.core.wire.names import PIECE_BYTES, RANGES_BYTES
from p2pfleet.ports.bulk import BlobGate, BlobReader
from p2pfleet.ports.traffic import UNLIMITED, OverBudget, TrafficLimit
from p2pfleet.system.files import open_file

logger = logging.getLogger(__name__)

MAX_REQUEST_BYTES = 256
MAX_RANGES_REQUEST_BYTES = 16 * 1024
MAX_RANGES_BYTES = RANGES_BYTES + 1024
MAX_HEADER_BYTES = 64
_REQUESTS_PER_S = 500.0
_BUSY_MS = 500
_NEWS_S = 2.0
_MORE_NEWS_S = 0.05

FilePosition = tuple[int, int]
"""A descriptor, and the position in it where a range begins."""


class BlobResponder:
    """Looks up requested blobs, with access control and limits on concurrent transfers.

    A blob that ``may_fetch`` denies, or that exceeds the traffic limit, is reported as absent.
    ``given_bytes`` counts the bytes of all transfers that were started.
    """

    def __init__(
        self,
        config: NetworkConfig,
        network: NetworkId,
        blobs: BlobReader,
        may_fetch: BlobGate,
        arriving: IncomingBlobs,
        places: AddressGroups,
        traffic: TrafficLimit = UNLIMITED,
    ) -> None:
        self._traffic = traffic
        self._config = config
        self._network = network
        self._blobs = blobs
        self._may_fetch = may_fetch
        self._arriving = arriving
        self._places = places
        self._allocator = PieceAllocator()
        self.given_bytes = 0
        self._nowhere = secrets.token_bytes(32)
        self._slots = trio.CapacityLimiter(config.serves)
        self._turns: dict[PeerId | str, trio.CapacityLimiter] = {}
        self._requests = Budget(places, _REQUESTS_PER_S, _REQUESTS_PER_S * 2)

    async def pace(self, peer: PeerId, requests: int = 1) -> None:
        """Charge ``peer`` for its requests, and wait if it is over its rate limit."""
        await trio.sleep(self._requests[library_id(peer).to_bytes()].owe(requests))

    @asynccontextmanager
    async def turn(self, peer: PeerId) -> AsyncIterator[None]:
        """Hold a transfer slot. Each peer and address gets only some of the slots, so that a few
        slow readers cannot block everybody else."""
        most = self._config.serves_per_peer
        place = self._places.site(library_id(peer).to_bytes())
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._share(peer, most))
            if place is not None:
                shared = min(most * round(PEERS_A_PLACE), -(-self._config.serves // 2))
                await stack.enter_async_context(self._share(place, shared))
            await stack.enter_async_context(self._slots)
            yield

    @asynccontextmanager
    async def _share(self, who: PeerId | str, most: int) -> AsyncIterator[None]:
        turn = self._turns.setdefault(who, trio.CapacityLimiter(most))
        try:
            async with turn:
                yield
        finally:
            if turn.borrowed_tokens == 0 and turn.statistics().tasks_waiting == 0:
                self._turns.pop(who, None)

    def _wanted(
        self, peer: PeerId, network: NetworkId, asked: BlobRequest | BlobRange | PiecesRequest
    ) -> Cid:
        """Return the CID of a range that ``peer`` may fetch, or else a CID that no blob has.

        A denied blob is thus looked up like an absent one, and timing does not tell them apart.
        """
        if network == self._network and self._may_fetch(
            peer, asked.cid, asked.offset, asked.length
        ):
            return asked.cid
        return cid_from_sha256(hashlib.sha256(self._nowhere + asked.cid).digest())

    @asynccontextmanager
    async def opened(
        self, peer: PeerId, requests: Sequence[BlobRequest]
    ) -> AsyncIterator[list[FilePosition | None]]:
        """Open each range for the duration of the block; ``None`` if it is absent or denied.

        All are opened at once. Otherwise a peer could read the first slowly and get an output that
        was created meanwhile, after its access check had passed.
        """
        wanted = [(each, self._wanted(peer, each.network, each)) for each in requests]
        places: list[FilePosition | None] = []

        def open_all() -> None:
            for request, cid in wanted:
                places.append(self._open(request, cid))

        try:
            await trio.to_thread.run_sync(open_all)
            with ExitStack() as held:
                given = [
                    place if place and self._reserve(held, each.length, each.cid) else None
                    for each, place in zip(requests, places, strict=True)
                ]
                self.given_bytes += sum(each.length for each in compress(requests, given))
                yield given
        finally:
            for descriptor, _ in filter(None, places):
                os.close(descriptor)

    def _reserve(self, held: ExitStack, length: int, cid: Cid) -> bool:
        try:
            held.enter_context(self._traffic.reserve(length, cid))
        except OverBudget:
            return False
        return True

    def _open(self, request: BlobRequest, cid: Cid) -> FilePosition | None:
        found = self._blobs.locate(cid)
        if found is None:
            return self._arriving.open(cid, request.offset, request.length)
        path, offset, length = found
        if request.offset + request.length > length:
            return None
        descriptor = _open(path)
        return None if descriptor is None else (descriptor, offset + request.offset)

    async def small(self, peer: PeerId, request: RangesRequest) -> tuple[bytes, ...]:
        """Return the bytes of several small ranges; empty for those that are absent or denied."""
        wanted = [self._wanted(peer, request.network, each) for each in request.ranges]
        found = await trio.to_thread.run_sync(self._read, request.ranges, wanted)
        with ExitStack() as held:  # the reply is written, and so counted, at once
            found = tuple(
                data if data and self._reserve(held, len(data), each.cid) else b""
                for each, data in zip(request.ranges, found, strict=True)
            )
        self.given_bytes += sum(map(len, found))
        return found

    def _read(self, ranges: Sequence[BlobRange], wanted: Sequence[Cid]) -> tuple[bytes, ...]:
        spans = [(cid, each.offset, each.length) for each, cid in zip(ranges, wanted, strict=True)]
        return tuple(data or b"" for data in self._blobs.ranges(spans, RANGES_BYTES))

    async def pieces(self, peer: PeerId, request: PiecesRequest) -> Pieces:
        """Say which pieces are here and which ``peer`` should fetch. Waits briefly if the blob is
        still arriving and has nothing new. Raises :class:`Malformed`."""
        count = -(-request.length // PIECE_BYTES)
        if len(request.held) > -(-count // 8):
            raise Malformed("a map of more pieces than there are")
        answer = await self._pieces(peer, request, count)
        if answer.held and not answer.take and not answer.wait_ms:
            await self._arriving.wait(request.cid, _NEWS_S)
            await trio.sleep(_MORE_NEWS_S)  # or a fast link costs a request for every piece
            answer = await self._pieces(peer, request, count)
        return answer

    async def _pieces(self, peer: PeerId, request: PiecesRequest, count: int) -> Pieces:
        cid = self._wanted(peer, request.network, request)
        found = await trio.to_thread.run_sync(self._blobs.locate, cid)
        arriving = self._arriving.held(cid, request.offset, request.length)
        complete = found is not None and request.offset + request.length <= found[2]
        if not complete and arriving is None:
            return Pieces(complete=False, held=b"", take=(), wait_ms=0)
        held = bytearray(b"\1" * count) if complete or arriving is None else arriving
        take: tuple[int, ...] = ()
        if self._slots.available_tokens:
            take, wait_ms = self._allocator.grant(
                (cid, request.offset, request.length),
                peer,
                held,
                unpacked(request.held, count),
                request.most,
                request.waited_ms if self._config.super_seeding else sys.maxsize,
            )
        else:
            wait_ms = _BUSY_MS
        shown = b"" if complete else packed(held)
        return Pieces(complete=complete, held=shown, take=take, wait_ms=wait_ms)


def packed(flags: bytearray) -> bytes:
    """Pack one flag per piece into a bitmap, which is never empty."""
    bits = bytearray(max(1, -(-len(flags) // 8)))
    for piece, flag in enumerate(flags):
        if flag:
            bits[piece // 8] |= 1 << piece % 8
    return bytes(bits)


def unpacked(bits: bytes, count: int) -> bytearray:
    """Unpack a bitmap into ``count`` flags, ignoring further bits."""
    flags = bytearray(count)
    for piece in range(min(count, 8 * len(bits))):
        flags[piece] = bits[piece // 8] >> piece % 8 & 1
    return flags


def encoded(message: object) -> bytes:
    """A message with its length in front."""
    return frame(codec.encode(message))


def _open(path: Path) -> int | None:
    try:
        return open_file(path, os.O_RDONLY)
    except OSError as error:
        logger.warning("a blob cannot be read: %s", describe(error))
        return None
