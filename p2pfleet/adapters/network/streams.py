"""Open, read and write libp2p streams with timeouts.

Each message is prefixed with its length (4 bytes, big-endian).
"""

from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio
from libp2p.network.stream.exceptions import StreamEOF
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator

from p2pfleet.adapters.network.guard.fault_isolation import reset_quietly
from p2pfleet.core.rules.rates.token_bucket import JointLimit

PREFIX_BYTES = 4
_READ_BYTES = 256 * 1024
_BATCH_BYTES = 48 * 1024
_PART_BYTES = 64 * 1024
_AT_ONCE = 64


class StreamFailed(Exception):
    """A stream could not be opened, ended inside a message, or stalled."""


class TooLong(Exception):
    """A peer announced a message longer than the protocol allows."""


class SendQueue:
    """Messages on their way to one peer, bounded in number and in bytes. One reader."""

    def __init__(self, messages: int, size: int) -> None:
        self._waiting: deque[bytes] = deque()
        self._max_messages = messages
        self._max_bytes = size
        self.size = 0
        """The bytes in the queue."""
        self._filled = trio.Event()
        self._drained = trio.Event()

    @property
    def _full(self) -> bool:
        return len(self._waiting) >= self._max_messages or self.size >= self._max_bytes

    async def put(self, data: bytes) -> None:
        """Append one message; waits while the queue is full."""
        while self._full:
            await self._drained.wait()
        self._waiting.append(data)
        self.size += len(data)
        self._filled.set()

    async def batch(self) -> tuple[int, bytes]:
        """The number of messages at the head that go into one write, and their framed bytes.

        They stay in the queue until :meth:`done`, so that a failed write can be repeated.
        """
        while not self._waiting:
            self._filled = trio.Event()
            await self._filled.wait()
        framed = bytearray()
        count = 0
        for data in self._waiting:
            if count and len(framed) + len(data) > _BATCH_BYTES:
                break
            framed += frame(data)
            count += 1
        return count, bytes(framed)

    def done(self, count: int) -> None:
        """Remove the first ``count`` messages, which have been written."""
        for _ in range(count):
            self.size -= len(self._waiting.popleft())
        self._drained.set()
        self._drained = trio.Event()


async def open_stream(host: Any, identity: Any, protocol: str, seconds: float = 20.0) -> Any:
    """A new stream of ``protocol`` over the newest connection, within ``seconds``. Never dials.

    Raises :class:`StreamFailed`.
    """
    connections = [c for c in host.get_network().get_connections(identity) if not c.is_closed]
    if not connections:
        raise StreamFailed("not connected")
    return await open_stream_on(host, connections[-1], protocol, seconds)


@asynccontextmanager
async def one_exchange(
    host: Any, identity: Any, protocol: str, seconds: float = 20.0
) -> AsyncIterator[Any]:
    """:func:`open_stream` for the duration of the block; the stream is reset afterwards."""
    stream = await open_stream(host, identity, protocol, seconds)
    try:
        yield stream
    finally:
        await reset_quietly(stream)


async def open_stream_on(host: Any, connection: Any, protocol: str, seconds: float) -> Any:
    """Open a stream of ``protocol`` over one connection. Raises :class:`StreamFailed`."""
    stream = None
    try:
        with trio.fail_after(seconds):
            stream = await connection.new_stream()
            chosen = await host.multiselect_client.select_one_of(
                [protocol], MultiselectCommunicator(stream), seconds + 1
            )
        stream.set_protocol(chosen)
    except BaseException as error:
        if stream is not None:
            await reset_quietly(stream)
        if isinstance(error, Exception):
            raise StreamFailed(f"no {protocol} stream: {str(error)[:120]}") from error
        raise
    return stream


async def write_with_timeout(stream: Any, data: bytes, stall_s: float) -> None:
    """Write all of ``data``; gives up when nothing moves for ``stall_s`` seconds.

    Raises :class:`StreamFailed`.
    """
    for at in range(0, len(data), _PART_BYTES):
        try:
            with trio.fail_after(stall_s):
                await stream.write(data[at : at + _PART_BYTES])
        except trio.TooSlowError as error:
            raise StreamFailed(f"the peer read nothing for {stall_s:.0f} s") from error
        except Exception as error:
            raise StreamFailed(f"write failed: {type(error).__name__}") from error


async def read_some(stream: Any, limit: int) -> bytes:
    """The next bytes, at most ``limit``; empty at the end. Raises :class:`StreamFailed`."""
    try:
        data: bytes = await stream.read(limit)
    except StreamEOF:
        return b""
    except Exception as error:
        raise StreamFailed(f"read failed: {type(error).__name__}") from error
    return data


async def read_message(stream: Any, limit: int) -> bytes | None:
    """One length-prefixed message; ``None`` at a clean end.

    Reads no byte beyond it. Raises :class:`TooLong` and :class:`StreamFailed`.
    """
    prefix = await read_some(stream, PREFIX_BYTES)
    if not prefix:
        return None
    prefix += await read_exactly(stream, PREFIX_BYTES - len(prefix))
    length = int.from_bytes(prefix, "big")
    if not 0 < length <= limit:
        raise TooLong(f"a message of {length} bytes where at most {limit} are allowed")
    return await read_exactly(stream, length)


async def read_exactly(stream: Any, length: int) -> bytes:
    """Exactly ``length`` bytes. Raises :class:`StreamFailed`."""
    data = bytearray()
    while len(data) < length:
        part = await read_some(stream, length - len(data))
        if not part:
            raise StreamFailed("the stream ended in the middle of a message")
        data += part
    return bytes(data)


def frame(message: bytes) -> bytes:
    """``message`` with its length in front."""
    return len(message).to_bytes(PREFIX_BYTES, "big") + message


async def read_messages(
    stream: Any,
    limit: int,
    messages: JointLimit,
    size: JointLimit,
    useless: JointLimit,
) -> AsyncIterator[list[bytes]]:
    """Yield the messages of a stream in small batches, at the pace of the rate limiters.

    The caller charges ``useless`` for messages that it does not accept. Raises :class:`TooLong` and
    :class:`StreamFailed`.
    """
    buffer = bytearray()
    while True:
        data = await read_some(stream, _READ_BYTES)
        if not data:
            if buffer:
                raise StreamFailed("the stream ended in the middle of a message")
            return
        buffer += data
        if pause := size.owe(len(data)):
            await trio.sleep(pause)
        # One read may bring 50,000 tiny messages, and ``useless`` is only charged as they are used.
        while found := _whole(buffer, limit):
            yield found
            if pause := max(messages.owe(len(found)), useless.owe(0)):
                await trio.sleep(pause)


def _whole(buffer: bytearray, limit: int) -> list[bytes]:
    """Take the first whole messages out of ``buffer``. Raises :class:`TooLong` for the first."""
    at = 0
    found: list[bytes] = []
    while len(found) < _AT_ONCE and len(buffer) - at >= PREFIX_BYTES:
        length = int.from_bytes(buffer[at : at + PREFIX_BYTES], "big")
        if not 0 < length <= limit:
            if found:
                break
            raise TooLong(f"a message of {length} bytes where at most {limit} are allowed")
        end = at + PREFIX_BYTES + length
        if len(buffer) < end:
            break
        found.append(bytes(buffer[at + PREFIX_BYTES : end]))
        at = end
    del buffer[:at]
    return found
