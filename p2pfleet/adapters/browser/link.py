"""One WebSocket to a tab: JSON messages, and payloads that a message has announced.

Nothing is buffered beyond one read, one short text and the payload that the caller asks for.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec
import trio
from wsproto import events
from wsproto.connection import Connection, ConnectionState, ConnectionType

from p2pfleet.adapters.browser.limits import Limits
from p2pfleet.adapters.browser.messages import TEXT_MAX_CHARS, Message, Violation, parse
from p2pfleet.core.rules.rates.token_bucket import TokenBucket
from p2pfleet.ports.tabs import TabGone

log = logging.getLogger(__name__)

CHUNK_BYTES: Final = 128 * 1024
READ_BYTES: Final = 64 * 1024
READ_COST_BYTES: Final = 1024
"""What a shorter read counts as in the traffic limits, since it costs as much processor time."""
FRAMES_PER_S, FRAMES_BURST = 10, 100
"""The frames that a tab may send beyond its replies and large pieces of a payload."""
QUEUE_MAX: Final = 256
LINGER_READS: Final = 16
_CLOSE_FRAME: Final = 0x88


class Stored(NamedTuple):
    """A payload that is read piece by piece while it is sent. ``read`` blocks."""

    size: int
    read: Callable[[int, int], bytes]


Payload = bytes | Stored


def size_of(payload: Payload) -> int:
    """Return a payload's length in bytes."""
    return payload.size if isinstance(payload, Stored) else len(payload)


class Link:
    """The node's end of an open WebSocket. One task receives, and one runs :meth:`write`."""

    def __init__(self, stream: trio.abc.Stream, early: bytes, limits: Limits, party: str) -> None:
        self._heard, self._pacing = True, False
        self._stream, self._limits, self._party = stream, limits, party
        self._socket = Connection(ConnectionType.SERVER, trailing_data=early)
        self._events: Iterator[events.Event] = self._socket.events()
        self._frames = TokenBucket(FRAMES_PER_S, FRAMES_BURST, trio.current_time)
        self._free_frames = self._frame_bytes = 0
        self._queue: deque[events.Event] = deque()
        self._payload: Payload = b""
        self._sent_bytes = 0
        self._wake = trio.Event()
        self._closing = False

    def send(self, kind: str, payload: Payload | None = None, **fields: Any) -> None:
        """Queue a message. Its payload replaces what is left of an earlier one."""
        if payload is not None:
            self._payload, self._sent_bytes = payload, 0
        self._put(events.TextMessage(msgspec.json.encode({"type": kind, **fields}).decode()))

    def heard(self) -> bool:
        """Whether bytes have arrived since the last call, or are held back by a traffic limit."""
        heard, self._heard = self._heard, self._pacing
        return heard

    def expect_reply(self) -> None:
        """Exempt a reply's text and the end of its payload from the limit on frames."""
        self._free_frames = min(self._free_frames + 2, FRAMES_BURST)

    def close(self) -> None:
        """Make :meth:`write` return after the queued messages."""
        self._put(events.CloseConnection(1000))
        self._closing = True

    async def linger(self) -> None:
        """Discard a little input until the tab closes: a reset could lose our last message."""
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            for _ in range(LINGER_READS):
                data = await self._stream.receive_some(READ_BYTES)
                if not data or data[0] == _CLOSE_FRAME:
                    return

    async def write(self) -> None:
        """Write until the link is closed. Messages overtake a payload. Raises :class:`TabGone`."""
        while self._queue or not self._closing:
            if not self._queue and not self._payload:
                await self._wake.wait()
                self._wake = trio.Event()
                continue
            if len(self._queue) >= QUEUE_MAX:
                raise TabGone("it does not read")
            if self._socket.state is not ConnectionState.OPEN:
                raise TabGone("it has closed")
            data = [self._socket.send(self._queue.popleft()) for _ in range(len(self._queue))]
            chunk = b"" if self._closing else await self._next_chunk()
            if chunk and self._socket.state is ConnectionState.OPEN:
                data.append(self._socket.send(events.BytesMessage(chunk)))
                await self._limits.pace(self._party, len(chunk))
            try:
                await self._stream.send_all(b"".join(data))
            except trio.BrokenResourceError, trio.ClosedResourceError:
                raise TabGone("it has closed") from None

    async def _next_chunk(self) -> bytes:
        payload, start = self._payload, self._sent_bytes
        self._sent_bytes = end = min(start + CHUNK_BYTES, size_of(payload))
        if end == size_of(payload):
            self._payload, self._sent_bytes = b"", 0
        if not isinstance(payload, Stored):
            return payload[start:end]
        try:
            return await trio.to_thread.run_sync(payload.read, start, end - start)
        except OSError as error:
            log.warning("a model cannot be sent to a tab: %s", error)
            raise TabGone("its model cannot be read") from None

    async def receive(self) -> Message:
        """Return the next message. Raises :class:`TabGone` or :class:`Violation`."""
        text = ""
        while True:
            event = await self._next()
            if not isinstance(event, events.TextMessage):
                raise Violation("bytes that were not announced")
            text += event.data
            if len(text) > TEXT_MAX_CHARS:
                raise Violation(f"a message of more than {TEXT_MAX_CHARS} characters")
            if event.message_finished:
                return parse(text)

    async def receive_payload(self, size: int, keep: bool) -> bytearray:
        """Receive one binary message of ``size`` bytes, and discard it unless ``keep``."""
        payload = bytearray()
        while True:
            event = await self._next()
            if not isinstance(event, events.BytesMessage):
                raise Violation("a message in the place of its outputs")
            size -= len(event.data)
            if size < 0 or (size and event.message_finished):
                raise Violation("outputs of another size than announced")
            if keep:
                payload += event.data
            if event.message_finished:
                return payload

    def _put(self, event: events.Event) -> None:
        if not self._closing and len(self._queue) < QUEUE_MAX:
            self._queue.append(event)
            self._wake.set()

    async def _next(self) -> events.Event:
        while True:
            for event in self._events:
                self._count(event)
                if isinstance(event, events.CloseConnection):
                    raise TabGone("it has closed")
                if isinstance(event, events.Ping):
                    self._put(event.response())
                elif not isinstance(event, events.Pong):
                    return event
            try:
                data = await self._stream.receive_some(READ_BYTES)
            except trio.BrokenResourceError, trio.ClosedResourceError:
                data = b""
            if not data:
                raise TabGone("it has closed")
            self._heard = self._pacing = True
            await self._limits.pace(self._party, max(len(data), READ_COST_BYTES))
            self._pacing = False
            self._socket.receive_data(bytes(data))
            self._events = self._socket.events()

    def _count(self, event: events.Event) -> None:
        if isinstance(event, events.BytesMessage):
            self._frame_bytes += len(event.data)
        if isinstance(event, events.Message) and not event.frame_finished:
            return
        size, self._frame_bytes = self._frame_bytes, 0
        if size >= READ_COST_BYTES:
            return
        if self._free_frames:
            self._free_frames -= 1
        elif not self._frames.take():
            raise Violation(f"more than {FRAMES_PER_S} messages a second")
