"""Transfer blobs over libp2p streams: small ones, or any without a bulk channel.

A :class:`BlobRequest` is answered by a :class:`BlobHeader` and the raw bytes of the range, a
:class:`RangesRequest` by one message with all ranges. Either may be wrapped in a
:class:`CompressedRequest`. Messages have a 4-byte length prefix. Streams are reused for sequential
requests, since opening one costs as much as thousands of bytes.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import trio
from libp2p.protocol_muxer.exceptions import MultiselectClientError

from p2pfleet.adapters.network.bulk.compression import BlockReader, blocks
from p2pfleet.adapters.network.bulk.compression_policy import CompressionPolicy
from p2pfleet.adapters.network.bulk.responder import (
    MAX_HEADER_BYTES,
    MAX_RANGES_BYTES,
    MAX_RANGES_REQUEST_BYTES,
    BlobResponder,
    encoded,
)
from p2pfleet.adapters.network.bulk.tls_socket import SLOWEST_BYTES_PER_S, SLOWEST_S, Sink
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.fault_isolation import refused, reset_quietly
from p2pfleet.adapters.network.identity import library_id, peer_of
from p2pfleet.adapters.network.streams import (
    PREFIX_BYTES,
    StreamFailed,
    TooLong,
    open_stream,
    read_message,
    read_some,
    write_with_timeout,
)
from p2pfleet.core.errors import Malformed, Reject, Verdict
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire import codec
from p2pfleet.core.wire.blobs import (
    BlobHeader,
    BlobRequest,
    CompressedRequest,
    Ranges,
    RangesRequest,
)
from p2pfleet.core.wire.names import (
    BLOB_PROTOCOL,
    BLOCK_BYTES,
    COMPRESSED_PROTOCOL,
    SMALL_RANGE_BYTES,
)
from p2pfleet.system.files import read_at

logger = logging.getLogger(__name__)

_IDLE_STREAMS_PER_PEER = 2
_RANGES_A_REQUEST = 4

_Request = BlobRequest | RangesRequest
Report = Callable[[PeerId, Verdict], None]


def checked_header(data: bytes, length: int) -> bool:
    """Whether a header says that all of ``length`` bytes follow. Raises :class:`Malformed`."""
    header: BlobHeader = codec.decode(data, BlobHeader, MAX_HEADER_BYTES)
    if header.found and header.length != length:
        raise Malformed(f"offered {header.length} bytes instead of {length}")
    return header.found


async def answer_on(
    stream: Any,
    kind: Any,
    limit: int,
    idle_s: float,
    reply: Callable[[Any, PeerId, Any], Awaitable[None]],
    report: Report,
) -> None:
    """Call ``reply`` for each message of ``kind`` on a stream, in order.

    Resets the stream after ``idle_s`` of silence, or after a message that is malformed or longer
    than ``limit``, which is reported as a Reject.
    """
    identity = stream.muxed_conn.peer_id
    peer = peer_of(identity)
    assert peer is not None, "this node accepts no other peers"
    try:
        while True:
            with trio.move_on_after(idle_s) as waiting:
                data = await read_message(stream, limit)
            if waiting.cancelled_caught or data is None:
                return
            await reply(stream, peer, codec.decode(data, kind, limit))
    except (Malformed, TooLong) as error:
        refused(identity, f"blob request: {error}")
        report(peer, Reject(f"blob request: {error}"))
    except StreamFailed as error:
        logger.debug("blob stream: %s", error)
    finally:
        await reset_quietly(stream)


class BlobServer:
    """Answers requests for blobs, as long as the asking peer keeps reading."""

    def __init__(self, config: NetworkConfig, answers: BlobResponder, report: Report) -> None:
        self._config = config
        self._answers = answers
        self._report = report

    async def serve(self, stream: Any) -> None:
        """The stream handler of the blob protocol."""
        await answer_on(
            stream,
            _Request | CompressedRequest,
            MAX_RANGES_REQUEST_BYTES,
            self._config.blob_idle_s,
            self._reply,
            self._report,
        )

    async def _reply(self, stream: Any, peer: PeerId, asked: _Request | CompressedRequest) -> None:
        request = asked.request if isinstance(asked, CompressedRequest) else asked
        compressed = request is not asked
        if isinstance(request, RangesRequest):
            await self._answers.pace(peer, 1 + len(request.ranges) // _RANGES_A_REQUEST)
            async with self._answers.turn(peer):
                found = Ranges(await self._answers.small(peer, request))
                if compressed:
                    size = sum(map(len, found.ranges))
                    await self._send(stream, await _compute(size, _compressed, found))
                else:
                    await self._send(stream, encoded(found))
            return
        await self._answers.pace(peer)
        async with self._answers.turn(peer):
            seconds = SLOWEST_S + request.length / SLOWEST_BYTES_PER_S
            with trio.move_on_after(seconds) as time:
                await self._give(stream, peer, request, compressed)
        if time.cancelled_caught:
            raise StreamFailed("read a blob too slowly")

    async def _give(
        self, stream: Any, peer: PeerId, request: BlobRequest, compressed: bool
    ) -> None:
        async with self._answers.opened(peer, [request]) as (place,):
            if place is None:
                await self._send(stream, encoded(BlobHeader(found=False, length=0)))
                return
            descriptor, position = place
            header = encoded(BlobHeader(found=True, length=request.length))
            left = request.length
            while left or header:
                size = min(left, BLOCK_BYTES)
                read = partial(_read, descriptor, size, position, compressed)
                data = await trio.to_thread.run_sync(read) if size else b""
                await self._send(stream, header + data)
                header = b""
                position += size
                left -= size

    async def _send(self, stream: Any, data: bytes) -> None:
        await write_with_timeout(stream, data, self._config.blob_chunk_s)


def _read(descriptor: int, size: int, position: int, compressed: bool) -> bytes:
    data = read_at(descriptor, size, position)
    if len(data) != size:
        raise StreamFailed("the file was truncated")
    return b"".join(blocks(data)) if compressed else data


def _compressed(ranges: Ranges) -> bytes:
    data = codec.encode(ranges)
    return b"".join([encoded(BlobHeader(found=True, length=len(data))), *blocks(data)])


async def _compute[T](size: int, work: Callable[..., T], *args: object) -> T:
    """Do ``work`` on ``size`` bytes, in a thread unless that would cost more than the work."""
    return work(*args) if size <= SMALL_RANGE_BYTES else await trio.to_thread.run_sync(work, *args)


class StreamPool:
    """Sends requests of one protocol, and keeps up to ``most`` idle streams to each peer."""

    def __init__(self, config: NetworkConfig, host: Any, protocol: str, most: int) -> None:
        self._config = config
        self._host = host
        self._protocol = protocol
        self._most = most
        self._idle: dict[PeerId, list[Any]] = {}

    async def request[T](
        self, peer: PeerId, message: object, limit: int, parse: Callable[[bytes], T], seconds: float
    ) -> tuple[Any, T]:
        """Send ``message``; return the stream, to :meth:`keep` or reset, and the parsed reply.

        Raises :class:`StreamFailed`, also after ``seconds`` without a reply, :class:`TooLong` for
        a reply over ``limit`` bytes, and what ``parse`` raises.
        """

        async def send_on(stream: Any) -> tuple[Any, T]:
            try:
                with trio.move_on_after(seconds):
                    await write_with_timeout(stream, encoded(message), self._config.blob_chunk_s)
                    data = await read_message(stream, limit)
                    if data is None:
                        raise StreamFailed("ended the stream instead of answering")
                    return stream, parse(data)
                raise StreamFailed("did not answer in time")
            except BaseException:
                await reset_quietly(stream)
                raise

        if (kept := self._take(peer)) is not None:
            with suppress(StreamFailed):  # it may have ended meanwhile
                return await send_on(kept)
        host, negotiate_s = self._host, self._config.negotiate_s
        return await send_on(await open_stream(host, library_id(peer), self._protocol, negotiate_s))

    def _take(self, peer: PeerId) -> Any:
        idle = self._idle.get(peer, [])
        while idle:
            stream = idle.pop()
            muxed = stream.muxed_stream
            if not (muxed.closed or muxed.recv_closed or muxed.send_closed):
                return stream
        return None

    @asynccontextmanager
    async def using(self, peer: PeerId, stream: Any) -> AsyncIterator[None]:
        """Keep a stream after the block, or reset it if the block raises."""
        try:
            yield
        except BaseException:
            await reset_quietly(stream)
            raise
        await self.keep(peer, stream)

    async def keep(self, peer: PeerId, stream: Any) -> None:
        """Keep a stream for the next request, or reset it if enough are idle."""
        idle = self._idle.setdefault(peer, [])
        if len(idle) < self._most:
            idle.append(stream)
        else:
            await reset_quietly(stream)

    def disconnected(self, peer: PeerId) -> None:
        """Forget the streams kept for ``peer``."""
        self._idle.pop(peer, None)


class StreamTransport:
    """Downloads ranges of blobs over libp2p streams, compressed where ``compression`` wants it."""

    def __init__(self, config: NetworkConfig, host: Any) -> None:
        self._config = config
        self.compression = CompressionPolicy(host)
        self._plain = StreamPool(config, host, BLOB_PROTOCOL, _IDLE_STREAMS_PER_PEER)
        self._compressed = StreamPool(config, host, COMPRESSED_PROTOCOL, _IDLE_STREAMS_PER_PEER)

    def disconnected(self, peer: PeerId) -> None:
        """Forget the streams kept for ``peer``."""
        self._plain.disconnected(peer)
        self._compressed.disconnected(peer)

    async def receive(self, source: PeerId, request: BlobRequest, block: int, sink: Sink) -> bool:
        """Download a range into ``sink``, in blocks of ``block`` bytes; return whether ``source``
        has it. The last block may be shorter, also when the transfer breaks.

        Raises :class:`StreamFailed` (nobody's fault), :class:`Malformed` and :class:`TooLong` (the
        source's fault), and what ``sink`` raises.
        """
        parse, seconds = partial(checked_header, length=request.length), self._config.blob_answer_s
        began, wire_bytes = trio.current_time(), request.length
        compressed = await self._ask_compressed(source, request, parse)
        pool = self._compressed if compressed else self._plain
        stream, found = compressed or await pool.request(
            source, request, MAX_HEADER_BYTES, parse, seconds
        )
        async with pool.using(source, stream):
            if not found:
                return False
            if compressed:
                reader = BlockReader(request.length, block, sink)
                await self._unpack(stream, reader, trio.to_thread.run_sync)
                wire_bytes = reader.received
            else:
                await self._receive(stream, request.length, block, sink)
        self.compression.received(source, wire_bytes, trio.current_time() - began)
        return True

    async def small(self, source: PeerId, request: RangesRequest) -> tuple[bytes, ...]:
        """Download several small ranges, unverified; empty for those that ``source`` lacks.

        Raises :class:`StreamFailed`, :class:`Malformed` and :class:`TooLong` as above.
        """

        def parse(data: bytes) -> tuple[bytes, ...]:
            answer: Ranges = codec.decode(data, Ranges, MAX_RANGES_BYTES)
            if len(answer.ranges) != len(request.ranges):
                raise Malformed(f"{len(answer.ranges)} ranges instead of {len(request.ranges)}")
            return answer.ranges

        def stated_length(data: bytes) -> int:
            header: BlobHeader = codec.decode(data, BlobHeader, MAX_HEADER_BYTES)
            if not header.found or not 0 < header.length <= MAX_RANGES_BYTES:
                raise Malformed(f"offered ranges of {header.length} bytes")
            return header.length

        seconds = self._config.blob_answer_s
        if compressed := await self._ask_compressed(source, request, stated_length):
            (stream, length), data = compressed, bytearray()
            async with self._compressed.using(source, stream):
                with trio.move_on_after(seconds):
                    reader = BlockReader(length, length, data.extend)
                    await self._unpack(stream, reader, partial(_compute, length))
                    return parse(bytes(data))
                raise StreamFailed("did not answer in time")
        stream, ranges = await self._plain.request(
            source, request, MAX_RANGES_BYTES, parse, seconds
        )
        await self._plain.keep(source, stream)
        return ranges

    async def _ask_compressed[T](
        self, source: PeerId, request: _Request, parse: Callable[[bytes], T]
    ) -> tuple[Any, T] | None:
        """Return the stream and the parsed header; ``None`` if the transfer is to be plain."""
        if not self.compression.wanted(source):
            return None
        asked, seconds = CompressedRequest(request), self._config.blob_answer_s
        try:
            return await self._compressed.request(source, asked, MAX_HEADER_BYTES, parse, seconds)
        except StreamFailed as error:
            if not isinstance(error.__cause__, MultiselectClientError):
                raise
        self.compression.pause(source)  # it does not know the protocol
        return None

    async def _unpack(
        self, stream: Any, reader: BlockReader, run: Callable[..., Awaitable[None]]
    ) -> None:
        try:
            while reader.left:
                length = int.from_bytes(await self._read_exactly(stream, PREFIX_BYTES), "big")
                if length > reader.limit:
                    raise TooLong(f"a block of {length} bytes where {reader.limit} are allowed")
                await run(reader.add, await self._read_exactly(stream, length))
        except StreamFailed, trio.Cancelled:
            # Keep what has arrived, so that the next source can resume after it.
            with trio.CancelScope(shield=True):
                await run(reader.flush)
            raise

    async def _read_exactly(self, stream: Any, length: int) -> bytes:
        data = bytearray()
        while len(data) < length:
            data += await self._read_some(stream, length - len(data))
        return bytes(data)

    async def _read_some(self, stream: Any, most: int) -> bytes:
        with trio.move_on_after(self._config.blob_chunk_s):
            if data := await read_some(stream, min(most, BLOCK_BYTES)):
                return data
        raise StreamFailed("stopped sending")

    async def _receive(self, stream: Any, left: int, block: int, sink: Sink) -> None:
        gathered = bytearray()
        try:
            while left:
                data = await self._read_some(stream, min(left, block - len(gathered)))
                left -= len(data)
                gathered += data
                if len(gathered) == block:
                    await self._pass_on(gathered, sink)
        finally:
            # Keep a partial block too, so that the next source can resume after it.
            if gathered:
                with trio.CancelScope(shield=True):
                    await self._pass_on(gathered, sink)

    async def _pass_on(self, gathered: bytearray, sink: Sink) -> None:
        block = bytes(gathered)
        gathered.clear()
        await trio.to_thread.run_sync(sink, memoryview(block))
