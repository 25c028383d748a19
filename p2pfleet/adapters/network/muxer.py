"""A yamux stream multiplexer with bounded buffers and batched I/O.

py-libp2p's yamux takes about thirteen scheduler passes per small message. This one decrypts and
parses a whole socket read at once, sends the writes of one scheduler pass as one Noise message, and
opens a stream with its first data frame.

Flow-control windows and ``MemoryBudget`` bound the buffers. Frames and Noise messages are rate
limited even when empty: a peer over its limit is read more slowly.

The 12-byte yamux ping is also the heartbeat. Any traffic counts, so busy connections carry no
pings. A watched peer is pinged after ``beat_s`` of silence and dropped after ``silence_s``; other
peers are pinged after ``ping_every_s``.
"""

import logging
import math
import random
import struct
from typing import Any

import trio
from libp2p.abc import IMuxedConn, IMuxedStream
from libp2p.stream_muxer.exceptions import (
    MuxedConnUnavailable,
    MuxedStreamClosed,
    MuxedStreamEOF,
    MuxedStreamReset,
)
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID

from p2pfleet.adapters.network.addresses import is_websocket
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.fault_isolation import (
    close_quietly,
    describe,
    refused,
    shielded,
    suppressed,
)
from p2pfleet.adapters.network.guard.memory_budget import MemoryBudget
from p2pfleet.adapters.network.guard.rate_limits import Budget
from p2pfleet.adapters.network.noise_io import NoiseIO
from p2pfleet.adapters.network.patches import replace
from p2pfleet.ports.network import Origin

logger = logging.getLogger(__name__)

PROTOCOL = PROTOCOL_ID
FIRST_WINDOW_BYTES = 256 * 1024
MAX_WINDOW_BYTES = 2 * 2**20
"""The largest flow-control window of a stream; 2 MiB sustain 100 MB/s at 20 ms."""

_HEADER = struct.Struct("!BBHII")  # version, type, flags, stream, length
_DATA, _WINDOW, _PING, _FAREWELL = range(4)
_SYN, _ACK, _FIN, _RST = 1, 2, 4, 8
_FRAME_BYTES = 64 * 1024 - _HEADER.size
_QUEUE_BYTES = 256 * 1024
_ANSWERS_MAX = 4096
_UNACCEPTED_MAX = 256
_MANY = 64
_UNENDED_S = 60.0
_ANSWERED_COST = 4
"""A frame that needs a reply (a ping or a new stream) counts as this many frames."""
_SOON_S = 1.0
_TURN = 64
_CLOSE_S = 5.0
_FAREWELL_S = 0.2
_LATE_S = 1.0
WEBSOCKET_PING_S = 20.0
"""Proxies close a WebSocket that is idle for 30 or 60 s, however patient this node is set to be."""


class MuxerError(Exception):
    """A peer broke the rules of the multiplexer, or sent more than it may."""


class _Leaves(Exception):
    """The peer sent a Go Away frame."""


def _unset(event: trio.Event) -> trio.Event:
    """Return ``event`` if it can still be waited for, or else a new one."""
    return trio.Event() if event.is_set() else event


class Stream(IMuxedStream):  # type: ignore[misc]
    """One stream of a connection. Each direction is closed separately."""

    def __init__(self, muxer: Muxer, number: int, greeting: int) -> None:
        self.muxed_conn = muxer
        self.number = number
        self.send_window = FIRST_WINDOW_BYTES
        self.send_closed = False
        self.recv_closed = False
        self.lost = False
        self.closed_at = math.inf
        self._greeting = greeting
        self._buffer = bytearray()
        self._window = self._room = FIRST_WINDOW_BYTES
        self._granted_at = trio.current_time()
        self._readable = trio.Event()
        self._writable = trio.Event()

    @property
    def closed(self) -> bool:
        """Whether both directions have ended."""
        return self.lost or (self.send_closed and self.recv_closed)

    @property
    def waiting(self) -> int:
        """Bytes that have arrived and were not read."""
        return len(self._buffer)

    def greeting(self) -> int:
        """The flag that the next frame has to carry: the first one opens or accepts the stream."""
        flag, self._greeting = self._greeting, 0
        return flag

    # ---- for the application -----------------------------------------------------------------

    async def read(self, n: int | None = None) -> bytes:
        """Return at most ``n`` buffered bytes, waiting for the first.

        Raises libp2p's ``MuxedStreamEOF`` at the end, and ``MuxedStreamReset``.
        """
        await self.muxed_conn.breathe()
        while not self._buffer:
            if self.lost:
                raise MuxedStreamReset("the stream was reset")
            if self.recv_closed:
                raise MuxedStreamEOF("the stream has ended")
            self._readable = _unset(self._readable)
            await self._readable.wait()
        if n is None or n < 0 or n >= len(self._buffer):
            data = bytes(self._buffer)
            self._buffer.clear()
        else:
            data = bytes(self._buffer[:n])
            del self._buffer[:n]
        self._make_room()
        return data

    def _make_room(self) -> None:
        """Send a window update once half is used, and double a window that was used up quickly."""
        used = self._window - self._room - len(self._buffer)
        if 2 * used < self._window or self.recv_closed or self.lost:
            return
        now = trio.current_time()
        if now - self._granted_at < _SOON_S:
            more = min(2 * self._window, MAX_WINDOW_BYTES) - self._window
            self._window += more
            used += more
        self._granted_at = now
        self._room += used
        self.muxed_conn.put(_WINDOW, self.greeting(), self.number, used)

    async def write(self, data: bytes) -> None:
        """Queue all of ``data`` for sending, within the flow-control window.

        Raises libp2p's ``MuxedStreamClosed`` after :meth:`close`, and ``MuxedStreamReset``.
        """
        await self.muxed_conn.breathe()
        at = 0
        while at < len(data):
            if self.lost:
                raise MuxedStreamReset("the stream was reset")
            if self.send_closed:
                raise MuxedStreamClosed("the stream is closed for writing")
            if self.send_window <= 0:
                self._writable = _unset(self._writable)
                await self._writable.wait()
                continue
            part = data[at : at + min(self.send_window, _FRAME_BYTES)]
            self.send_window -= len(part)
            self.muxed_conn.put(_DATA, self.greeting(), self.number, len(part), part)
            at += len(part)
            await self.muxed_conn.room()

    async def close(self) -> None:
        """Say that nothing more will be written; what the peer writes can still be read."""
        if not (self.send_closed or self.lost):
            self.send_closed = True
            self.closed_at = trio.current_time()
            self._writable.set()
            self._say(_FIN)
            self._settle()

    async def reset(self) -> None:
        """End both directions at once."""
        if not self.closed:
            self._say(_RST)
        self._buffer.clear()
        self.end()
        self._settle()

    def _say(self, end: int) -> None:
        """Send FIN or RST in its own frame: some implementations miss it beside SYN or ACK."""
        if greeting := self.greeting():
            self.muxed_conn.put(_WINDOW, greeting, self.number, 0)
        self.muxed_conn.put(_WINDOW, end, self.number, 0)

    def set_deadline(self, ttl: int) -> None:
        """Not supported; callers use trio's timeouts."""
        raise NotImplementedError

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return the host and port of the peer."""
        return self.muxed_conn.get_remote_address()

    async def __aenter__(self) -> Stream:
        return self

    # ---- for the connection ------------------------------------------------------------------

    def arrived(self, data: bytes) -> None:
        """Buffer received bytes. Raises :class:`MuxerError` if they exceed the window."""
        self._room -= len(data)
        if self._room < 0:
            raise MuxerError("more bytes than the window allows")
        if not self.lost:
            self._buffer += data
            self._readable.set()

    def granted(self, more: int) -> None:
        """Enlarge the send window by ``more`` bytes."""
        self.send_window += more
        self._writable.set()

    def finished(self) -> None:
        """The peer will write nothing more."""
        self.recv_closed = True
        self._readable.set()
        self._settle()

    def end(self) -> None:
        """End both directions after a reset or a lost connection. Buffered data stays readable."""
        self.lost = True
        self._readable.set()
        self._writable.set()

    def _settle(self) -> None:
        if self.closed:
            self.muxed_conn.streams.pop(self.number, None)


class Muxer(IMuxedConn):  # type: ignore[misc]
    """One connection and its streams. ``heard`` is when the peer last sent anything."""

    def __init__(
        self,
        config: NetworkConfig,
        memory: MemoryBudget,
        frames: Budget,
        secured: Any,
        peer_id: Any,
    ) -> None:
        self._config = config
        self._memory = memory
        self.secured_conn = secured
        self.peer_id = peer_id
        self._key = peer_id.to_bytes()
        self._limiter = frames[self._key]
        self._noise = NoiseIO(secured)
        self.streams: dict[int, Stream] = {}
        self._next = 1 if secured.is_initiator else 2
        self._accepted, self._unaccepted = trio.open_memory_channel[Stream](_UNACCEPTED_MAX)
        self._leaving = bytearray()
        self._answers = 0
        self._filled = trio.Event()
        self._drained = trio.Event()
        self._body: tuple[Stream | None, int, int] | None = None
        self._turns = 0
        self.event_started = trio.Event()
        self.event_closed = trio.Event()
        self._over = trio.Event()
        self.on_close: Any = None
        self.heard = trio.current_time()
        self.watched = False
        self.origin: Origin | None = None
        self._waiting: trio.CancelScope | None = None
        self._pings = 0
        self._pong = trio.Event()

    # ---- what the library asks of a connection -----------------------------------------------

    @property
    def is_initiator(self) -> bool:
        """Whether this node dialled."""
        return bool(self.secured_conn.is_initiator)

    @property
    def is_established(self) -> bool:
        """Whether streams can be opened now."""
        return self.event_started.is_set() and not self._over.is_set()

    @property
    def is_closed(self) -> bool:
        """Whether the connection has ended."""
        return self.event_closed.is_set()

    def get_remote_address(self) -> tuple[str, int] | None:
        """Host and port of the other end; ``None`` if it is relayed."""
        found: tuple[str, int] | None = self.secured_conn.get_remote_address()
        return found

    def get_transport_addresses(self) -> Any:
        """The addresses by which the library knows this connection."""
        return self.secured_conn.get_transport_addresses()

    def get_connection_type(self) -> Any:
        """Direct or relayed."""
        return self.secured_conn.get_connection_type()

    async def open_stream(self) -> Stream:
        """A new stream; the peer learns of it with the first bytes. Raises the library's
        ``MuxedConnUnavailable`` when the connection is over."""
        if self._over.is_set():
            raise MuxedConnUnavailable("the connection is closed")
        self._forget()
        stream = self.streams[self._next] = Stream(self, self._next, _SYN)
        self._next += 2
        return stream

    async def accept_stream(self) -> Stream:
        """The next stream that the peer opens. Raises as :meth:`open_stream`."""
        try:
            return await self._unaccepted.receive()
        except trio.EndOfChannel as error:
            raise MuxedConnUnavailable("the connection is closed") from error

    async def start(self) -> None:
        """Serve the connection until it is over."""
        self._memory.watch(self._key, self, self._held)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send)
                nursery.start_soon(self._listen)
                self.event_started.set()
                await self._receive()
                nursery.cancel_scope.cancel()
        except* Exception as error:
            refused(self.peer_id, f"connection: {describe(error)}")
        finally:
            self._memory.forget(self._key, self)
            await self._end()

    async def close(self, error_code: int = 0) -> None:
        """Send Go Away, and end the connection."""
        if not self._over.is_set():
            self.put(_FAREWELL, 0, 0, error_code)
            with trio.move_on_after(_FAREWELL_S):
                while self._leaving and not self._over.is_set():
                    await self._drained.wait()
        await self._end()

    async def _end(self) -> None:
        if self._over.is_set():
            return
        self._over.set()
        self._accepted.close()
        for stream in self.streams.values():
            stream.end()
        self.streams.clear()
        self._drained.set()
        with shielded(_CLOSE_S):
            await close_quietly(self.secured_conn)  # ends the reading task, and so all others
            self.event_closed.set()
            if self.on_close is not None:
                with suppressed("closing"):
                    await self.on_close()

    def _held(self) -> int:
        """Return the bytes in the send queue and in all receive buffers."""
        return len(self._leaving) + sum(stream.waiting for stream in self.streams.values())

    # ---- outgoing ----------------------------------------------------------------------------

    def put(self, kind: int, flags: int, number: int, length: int, data: bytes = b"") -> None:
        """Put one frame in the queue."""
        if self._over.is_set():
            return
        self._leaving += _HEADER.pack(0, kind, flags, number, length)
        self._leaving += data
        self._filled.set()

    async def room(self) -> None:
        """Wait while the send queue is full."""
        while len(self._leaving) > _QUEUE_BYTES and not self._over.is_set():
            await self._drained.wait()

    async def breathe(self) -> None:
        """Yield now and then, so that a stream that never blocks cannot starve other tasks."""
        self._turns += 1
        if self._turns % _TURN:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await trio.lowlevel.checkpoint()

    async def _send(self) -> None:
        while True:
            while not self._leaving:
                self._filled = trio.Event()
                await self._filled.wait()
            frames, self._leaving = self._leaving, bytearray()
            self._answers = 0
            try:
                await self._noise.write(frames)
            except Exception as error:
                logger.debug("a connection broke: %s", describe(error))
                await self._end()
                return
            self._drained.set()
            self._drained = trio.Event()

    # ---- incoming ----------------------------------------------------------------------------

    async def _receive(self) -> None:
        """Read and dispatch frames until the connection ends. Raises :class:`MuxerError`."""
        buffer = bytearray()
        while not self._over.is_set():
            data, small = await self._noise.read()
            if data is None:
                return
            self.heard = trio.current_time()
            buffer += data
            try:
                pause = self._limiter.owe(small + self._take(buffer))
            except _Leaves:
                return
            if pause > 0:
                await trio.sleep(pause)

    def _take(self, buffer: bytearray) -> int:
        """Consume the frames in ``buffer``; return their cost for the rate limit."""
        at = count = 0
        while len(buffer) > at:
            if self._body is not None:
                stream, left, flags = self._body
                part = bytes(buffer[at : at + left])
                at += len(part)
                if stream is not None:
                    if not self._memory.admits(self._key, len(part)):
                        raise MuxerError(f"{self._held()} bytes sent ahead of what was read")
                    stream.arrived(part)
                self._body = None
                if len(part) < left:
                    self._body = stream, left - len(part), flags
                elif stream is not None:
                    self._ends(stream, flags)
                continue
            if len(buffer) - at < _HEADER.size:
                break
            version, kind, flags, number, length = _HEADER.unpack_from(buffer, at)
            at += _HEADER.size
            count += self._frame(version, kind, flags, number, length)
        del buffer[:at]
        return count

    def _frame(self, version: int, kind: int, flags: int, number: int, length: int) -> int:
        """Handle a frame's header; return its cost for the rate limit."""
        if version or kind > _FAREWELL:
            raise MuxerError(f"a frame of version {version} and type {kind}")
        if kind == _PING:
            return self._pinged(flags, length)
        if kind == _FAREWELL:
            raise _Leaves
        cost = 1
        if flags & _SYN:
            cost = _ANSWERED_COST
            self._opened(number)
        stream = self.streams.get(number)
        if kind == _DATA:
            if length:
                self._body = stream, length, flags
                return cost
        elif stream is not None:
            stream.granted(length)
        if stream is not None:
            self._ends(stream, flags)
        return cost

    def _opened(self, number: int) -> None:
        if number in self.streams or number % 2 == self._next % 2 or not number:
            raise MuxerError(f"stream {number} is opened again, or is not the peer's to open")
        stream = Stream(self, number, _ACK)
        try:
            self._accepted.send_nowait(stream)
        except trio.WouldBlock, trio.ClosedResourceError, trio.BrokenResourceError:
            self._answer(_WINDOW, _RST, number, 0)
            return
        self._forget()
        self.streams[number] = stream

    def _forget(self) -> None:
        """Drop streams that we closed long ago and the peer never did."""
        if len(self.streams) >= _MANY:
            late = trio.current_time() - _UNENDED_S
            for number in [n for n, one in self.streams.items() if one.closed_at < late]:
                self.streams.pop(number).end()  # somebody may still be reading there

    @staticmethod
    def _ends(stream: Stream, flags: int) -> None:
        if flags & _RST:
            stream.end()
        if flags & (_FIN | _RST):
            stream.finished()

    def _answer(self, kind: int, flags: int, number: int, length: int) -> None:
        """Queue a reply. Raises :class:`MuxerError` if the peer lets too many pile up unread."""
        self._answers += 1
        if self._answers > _ANSWERS_MAX:
            raise MuxerError("the peer does not read replies")
        self.put(kind, flags, number, length)

    # ---- heartbeat ---------------------------------------------------------------------------

    def _pinged(self, flags: int, nonce: int) -> int:
        if flags & _SYN:
            self._answer(_PING, _ACK, 0, nonce)
            return _ANSWERED_COST
        if nonce == self._pings:
            self._pong.set()
        return 1

    def watch(self, closely: bool) -> None:
        """Set whether a silent peer must be detected within ``silence_s``."""
        hurry = closely and not self.watched
        self.watched = closely
        if hurry and self._waiting is not None:
            within = trio.current_time() + self._config.silence_s - self._config.beat_s
            self._waiting.deadline = min(self._waiting.deadline, within)

    @property
    def _every_s(self) -> float:
        every_s = self._config.beat_s if self.watched else self._config.ping_every_s
        if every_s > WEBSOCKET_PING_S and any(map(is_websocket, self.get_transport_addresses())):
            return WEBSOCKET_PING_S
        return every_s

    async def _listen(self) -> None:
        """Ping the peer whenever it has been silent for the interval."""
        while not self._over.is_set():
            rest = self._every_s * random.uniform(0.9, 1.1)  # noqa: S311
            with trio.move_on_at(max(self.heard + rest, trio.current_time())) as self._waiting:
                await self._over.wait()
            if trio.current_time() - self.heard >= 0.8 * self._every_s:
                await self.probe()

    async def probe(self, within_s: float | None = None) -> None:
        """Close the connection unless the peer answers now."""
        if not self._over.is_set() and not await self._answers_within(within_s):
            logger.debug("closing a connection whose peer is silent")
            await self._end()

    async def _answers_within(self, within_s: float | None) -> bool:
        asked = trio.current_time()
        timeout_s = self._config.ping_timeout_s if within_s is None else within_s
        if self.watched and within_s is None:
            timeout_s = max(1.0, self.heard + self._config.silence_s - asked)
        with trio.move_on_after(timeout_s) as self._waiting:
            await self._ping()
            return True
        # If this process was suspended, the reply may be waiting unread.
        if trio.current_time() - self._waiting.deadline > _LATE_S:
            await trio.sleep(_LATE_S)
        return self.heard > asked

    async def _ping(self) -> None:
        self._pings = (self._pings + 1) % 2**32
        self._pong = trio.Event()
        self.put(_PING, _SYN, 0, self._pings)
        await self._pong.wait()


def use_own_muxer(swarm: Any) -> None:
    """Make the swarm use our multiplexer. For yamux, libp2p would otherwise take its own."""
    muxers = swarm.upgrader.muxer_multistream

    async def new_conn(secured: Any, peer_id: Any) -> Any:
        protocol, kind = await muxers._selector.select(
            secured, secured.is_initiator, muxers.negotiate_timeout
        )
        return muxers._annotate_connection(kind(secured, peer_id), secured, protocol)

    replace(muxers, "new_conn", new_conn)
