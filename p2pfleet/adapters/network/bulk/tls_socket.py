"""A TLS connection driven by blocking threads and cancellable from the event loop.

A thread that decrypts, hashes and writes is several times faster than TLS in the event loop, and
does not block the loop. Blocking calls run under :meth:`TlsSocket.run`, which shuts the socket down
on cancellation or timeout to end the thread at once.

TLS works on memory buffers: on the socket, each 16 KiB record would cost one system call to write
and two to read.
"""

import selectors
import socket
import ssl
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import trio

from p2pfleet.adapters.network.bulk.compression import BlockReader, blocks
from p2pfleet.adapters.network.guard.socket_meter import SocketMeter
from p2pfleet.adapters.network.streams import PREFIX_BYTES, StreamFailed, TooLong
from p2pfleet.core.wire.names import BLOB_CHUNK_BYTES, BLOCK_BYTES, COMPRESSED_PROTOCOL
from p2pfleet.ports.traffic import UNLIMITED, TrafficLimit
from p2pfleet.system.files import read_into

SLOWEST_S = 60.0
SLOWEST_BYTES_PER_S = 16 * 1024
_AT_ONCE_BYTES = 4 * BLOB_CHUNK_BYTES

Sink = Callable[[memoryview], None]
"""Takes the next bytes of a transfer, in a worker thread; they are overwritten afterwards."""


class TlsSocket:
    """Raises :class:`StreamFailed` for whatever goes wrong with the connection."""

    def __init__(
        self,
        plain: socket.socket,
        context: ssl.SSLContext,
        server: bool,
        stall_s: float,
        traffic: TrafficLimit = UNLIMITED,
    ) -> None:
        """Take over a connected socket. ``stall_s``: how long a single read or write may wait."""
        try:
            plain.settimeout(stall_s)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
            self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server)
        except (OSError, ValueError) as error:
            plain.close()
            raise StreamFailed(f"the connection ended: {error}") from error
        self._plain = plain
        self._meter = SocketMeter(plain, traffic)
        self._stall_s = stall_s
        self._working = False
        self.over = False
        """Whether :meth:`abort` was called."""

    # ---- from the event loop -----------------------------------------------------------------

    async def run[T](
        self, limiter: trio.CapacityLimiter, seconds: float, work: Callable[..., T], *args: object
    ) -> T:
        """Run ``work(*args)`` in a thread. Cancellation or a timeout aborts the connection.

        Raises what ``work`` raises, and :class:`StreamFailed` after ``seconds``.
        """
        done, token = trio.Event(), trio.lowlevel.current_trio_token()
        outcomes: list[Callable[[], T]] = []

        def deliver(outcome: Any) -> None:
            outcomes.append(outcome.unwrap)
            token.run_sync_soon(done.set)

        with trio.move_on_after(seconds):
            async with limiter:
                # Not to_thread.run_sync, which needs a second task to notice a cancellation.
                trio.lowlevel.start_thread_soon(partial(work, *args), deliver)
                self._working = True
                try:
                    await done.wait()
                finally:
                    if not outcomes:
                        self.abort()
                    if not done.is_set():
                        with trio.CancelScope(shield=True):
                            await done.wait()
                    self._working = False
                    self._meter.update()
                    if self.over:
                        self._plain.close()
        if not outcomes:
            raise StreamFailed(f"took longer than {seconds:.0f} s")
        return outcomes[0]()

    async def readable(self) -> None:
        """Wait until there is something to read, or the end."""
        if not self.over and not self._unread():
            await trio.lowlevel.wait_readable(self._plain)

    def quiet(self) -> bool:
        """Whether the connection is open and has no unread data."""
        if self.over or self._unread():
            return False
        with selectors.DefaultSelector() as selector:  # select() takes no descriptor above 1,023
            selector.register(self._plain, selectors.EVENT_READ)
            return not selector.select(0)

    @property
    def can_compress(self) -> bool:
        """Whether the handshake showed that the peer knows compressed transfers."""
        return self._tls.selected_alpn_protocol() == COMPRESSED_PROTOCOL

    def _unread(self) -> bool:
        return bool(self._tls.pending() or self._incoming.pending)

    def abort(self) -> None:
        """End the connection now, even while a thread uses it. Idempotent."""
        if self.over:
            return
        self.over = True
        if self._working:
            # run() closes the descriptor once the thread has ended.
            try:
                self._plain.shutdown(socket.SHUT_RDWR)
            except OSError:
                return
        else:
            self._meter.update()
            trio.lowlevel.notify_closing(self._plain)
            self._plain.close()

    # ---- in a thread -------------------------------------------------------------------------

    def handshake(self) -> bytes | None:
        """Do the TLS handshake; return the peer's certificate (DER)."""
        try:
            while True:
                try:
                    self._tls.do_handshake()
                except ssl.SSLWantReadError:
                    if not self._pull():
                        raise StreamFailed("no TLS: the connection ended") from None
                else:
                    self._push()
                    return self._tls.getpeercert(binary_form=True)
        except (OSError, ValueError) as error:
            raise StreamFailed(f"no TLS: {_said(error)}") from error

    def send(self, data: bytes | memoryview) -> None:
        """Write all of ``data``."""
        try:
            view = memoryview(data)
            while view:
                view = view[self._tls.write(view) :]
            self._push()
        except (OSError, ValueError) as error:
            raise StreamFailed(f"write failed: {_said(error)}") from error

    def _push(self) -> None:
        left = memoryview(self._outgoing.read())
        if left:
            self._meter.sending(len(left))
        while left:  # not sendall, whose time limit is for the whole
            left = left[self._plain.send(left) :]

    def _pull(self) -> bool:
        """Flush pending TLS output, then wait for input; return ``False`` at the end."""
        self._push()
        data = self._plain.recv(_AT_ONCE_BYTES)
        self._meter.received(len(data))
        return bool(self._incoming.write(data))

    def _read_into(self, view: memoryview) -> int:
        """Read into ``view``; return the number of bytes, 0 at the end."""
        until = time.monotonic() + self._stall_s
        while True:
            try:
                return self._tls.read(len(view), view)  # type: ignore[return-value]
            except ssl.SSLWantReadError:
                if time.monotonic() > until:  # trickling an endless record is not progress
                    raise TimeoutError from None
                if not self._pull():
                    return 0

    def _fill(self, view: memoryview) -> None:
        at = 0
        try:
            while at < len(view):
                count = self._read_into(view[at:])
                if not count:
                    raise StreamFailed(
                        "stopped sending" if at else "ended the stream instead of answering"
                    )
                at += count
        except (OSError, ValueError) as error:
            raise StreamFailed(f"read failed: {_said(error)}") from error

    def receive_exactly(self, length: int) -> bytes:
        """Exactly ``length`` bytes."""
        data = bytearray(length)
        self._fill(memoryview(data))
        return bytes(data)

    def receive_message(self, limit: int) -> bytes:
        """One message with its length in front. Raises :class:`TooLong` as well."""
        length = int.from_bytes(self.receive_exactly(PREFIX_BYTES), "big")
        if not 0 < length <= limit:
            raise TooLong(f"a message of {length} bytes where at most {limit} are allowed")
        return self.receive_exactly(length)

    def receive_messages(self, limit: int, most: int) -> list[bytes]:
        """One message, and those that begin in the same TLS record; ``most`` in all."""
        messages = [self.receive_message(limit)]
        while len(messages) < most and self._tls.pending():
            messages.append(self.receive_message(limit))
        return messages

    def receive_blocks(self, length: int, block: int, sink: Sink) -> None:
        """Pass ``length`` bytes to ``sink`` in blocks of ``block``; the last may be shorter.

        Gives up on a sender below the minimum rate. ``sink`` also gets a block that broke off.
        """
        view = memoryview(bytearray(min(block, length)))
        until = time.monotonic() + SLOWEST_S + length / SLOWEST_BYTES_PER_S
        while length:
            size = min(block, length)
            at = 0
            try:
                while at < size:
                    count = self._read_into(view[at:size])
                    if not count:
                        raise StreamFailed("stopped sending")
                    at += count
                if time.monotonic() > until:
                    raise StreamFailed("sends too slowly")
            except (OSError, ValueError) as error:
                raise StreamFailed(f"read failed: {_said(error)}") from error
            finally:
                sink(view[:at])
            length -= size

    def receive_compressed(self, length: int, block: int, sink: Sink) -> int:
        """:meth:`receive_blocks` for a compressed transfer; return its size on the wire.

        Raises :class:`Malformed` and :class:`TooLong` as well.
        """
        reader = BlockReader(length, block, sink)
        until = time.monotonic() + SLOWEST_S + length / SLOWEST_BYTES_PER_S
        try:
            while reader.left:
                if time.monotonic() > until:
                    raise StreamFailed("sends too slowly")
                reader.add(self.receive_message(reader.limit))
        except StreamFailed:
            reader.flush()
            raise
        return reader.received

    def send_file(
        self, head: bytes, descriptor: int, position: int, length: int, compressed: bool = False
    ) -> None:
        """``head``, then ``length`` bytes of a file from ``position``."""
        view = memoryview(bytearray(min(BLOCK_BYTES, length)))
        until = time.monotonic() + SLOWEST_S + length / SLOWEST_BYTES_PER_S
        self.send(head)
        while length:
            size = min(len(view), length)
            if read_into(descriptor, view[:size], position) != size:
                raise StreamFailed("the file was truncated")
            self.send(b"".join(blocks(bytes(view[:size]))) if compressed else view[:size])
            if time.monotonic() > until:
                raise StreamFailed("read a blob too slowly")
            position += size
            length -= size


def _said(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "the transfer stalled"
    return f"{type(error).__name__}: {error}"[:120]
