"""A byte stream in the binary messages of a WebSocket, and both sides of its opening handshake."""

import ssl
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Final
from urllib.parse import urlsplit
from urllib.request import proxy_bypass

import h11
import trio
from wsproto import ConnectionType, WSConnection, events
from wsproto.utilities import ProtocolError

from p2pfleet import __version__
from p2pfleet.core.rules.rates.token_bucket import TokenBucket
from p2pfleet.core.rules.subnets import parse_host
from p2pfleet.ports.network import PAGE_PATH, PEER_ADDRESS_HEADER, PageRoute
from p2pfleet.system.internet.proxy import configured_proxy, request_tunnel

READ_BYTES: Final = 64 * 1024
MESSAGE_BYTES: Final = 256 * 1024
HEAD_BYTES: Final = 32 * 1024
SMALL_BYTES: Final = 1024
SMALL_FRAMES_PER_S: Final = 2_000.0
"""A peer that sends more frames under ``SMALL_BYTES`` is read more slowly."""
TEMPORARY: Final = frozenset({408, 429, 500, 502, 503, 504, *range(520, 527), 530})
"""Statuses that pass. From 520 on they are Cloudflare's, for a server that it cannot use now."""
_END_OF_HEAD: Final = b"\r\n\r\n"
_BAD_REQUEST: Final = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class NotOffered(OSError):
    """The page takes no connections of nodes, or must not be asked. A prompt retry is useless."""


class WebSocket(trio.abc.Stream):
    """An open WebSocket on ``stream``. Message boundaries mean nothing; text is an error."""

    def __init__(self, stream: trio.abc.Stream, protocol: WSConnection) -> None:
        self.stream = stream
        self._protocol = protocol
        self._events: Iterator[events.Event] = protocol.events()
        self._arrived = bytearray()
        self._ended = False
        self._writing = trio.StrictFIFOLock()
        self._small = TokenBucket(SMALL_FRAMES_PER_S, SMALL_FRAMES_PER_S, trio.current_time)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send ``data`` in messages that proxies with a limit on their size accept."""
        for start in range(0, len(data), MESSAGE_BYTES):
            await self._send(events.BytesMessage(bytes(data[start : start + MESSAGE_BYTES])))

    async def _send(self, event: events.Event) -> None:
        async with self._writing:
            if self._ended:
                raise trio.BrokenResourceError("the peer has closed the WebSocket")
            await self.stream.send_all(self._protocol.send(event))

    async def wait_send_all_might_not_block(self) -> None:
        """See ``trio.abc.SendStream``."""
        await self.stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return the next bytes; none at the end. At most one read is buffered."""
        await self._take_events()
        while not self._arrived and not self._ended:
            data = await self.stream.receive_some(READ_BYTES)
            self._protocol.receive_data(bytes(data) or None)
            self._events = self._protocol.events()
            await self._take_events()
        data = bytes(self._arrived[:max_bytes])
        del self._arrived[:max_bytes]
        return data

    async def _take_events(self) -> None:
        for event in self._events:
            size = 0
            if isinstance(event, events.BytesMessage):
                self._arrived += event.data
                size = len(event.data)
            elif isinstance(event, events.Ping):
                await self._send(event.response())
            elif not isinstance(event, events.Pong):  # a malformed frame arrives as a close
                self._ended, self._events = True, iter(())
                return
            if size < SMALL_BYTES and (pause_s := self._small.owe(1)) > 0:
                await trio.sleep(pause_s)

    async def aclose(self) -> None:
        """Close at once. The protocol inside has its own farewell."""
        await trio.aclose_forcefully(self.stream)


async def accept_websocket(stream: trio.abc.Stream) -> tuple[WebSocket, str]:
    """Answer the request that the page's process forwards; also return the client that it states.

    Raises:
        OSError: It is no request for a WebSocket. Trio's errors of a stream pass through.
    """
    head, early = await _read_head(stream)
    protocol = WSConnection(ConnectionType.SERVER)
    try:
        protocol.receive_data(head)
        request = next(protocol.events(), None)
    except ProtocolError, h11.ProtocolError, ValueError:
        request = None
    if not isinstance(request, events.Request):
        await stream.send_all(_BAD_REQUEST)
        raise ConnectionError("it asks for no WebSocket")
    await stream.send_all(protocol.send(events.AcceptConnection()))
    protocol.receive_data(early)
    client = dict(request.extra_headers).get(PEER_ADDRESS_HEADER, b"")
    return WebSocket(stream, protocol), client.decode("latin-1")


async def open_websocket(
    route: PageRoute,
    tls: Callable[[], ssl.SSLContext],
    connect_s: float,
    meter: Callable[[trio.SocketStream], None] = lambda stream: None,
) -> tuple[WebSocket, tuple[str, int] | None]:
    """Open the WebSocket of a page, through the configured HTTP proxy if that leads there.

    Args:
        route: The page.
        tls: Returns the TLS settings; it may block.
        connect_s: The timeout of each TCP connection. The caller limits the rest.
        meter: Gets each socket before it carries anything.

    Returns:
        The WebSocket, and the server's endpoint unless a proxy hides it.

    Raises:
        NotOffered: See there.
        OSError: The page cannot be reached, or its node takes no connection now.
    """
    url = urlsplit(route.url)
    secure = url.scheme == "https"
    try:
        host, port = url.hostname or "", url.port or (443 if secure else 80)
        if not route.trusted:
            for found in await trio.socket.getaddrinfo(host, port):
                _require_public(str(found[4][0]))
        context = await trio.to_thread.run_sync(tls) if secure else None
        tunnel = await _through_proxy(host, port, connect_s, meter)
        tcp = tunnel or await _connect(host, port, connect_s, meter)
        async with _closed_on_failure(tcp):
            remote = None if tunnel else tcp.socket.getpeername()[:2]
            if remote is not None and not route.trusted:  # the name may resolve differently now
                _require_public(remote[0])
            stream: trio.abc.Stream = tcp
            if context is not None:
                stream = trio.SSLStream(tcp, context, server_hostname=host, https_compatible=True)
            return await _request(stream, url.netloc, f"{url.path}/{PAGE_PATH}"), remote
    except trio.BrokenResourceError as error:
        if isinstance(error.__cause__, ssl.SSLCertVerificationError):
            # Not a refusal: a new host may be waiting for its certificate.
            raise ConnectionError("its certificate is not trusted") from error
        raise ConnectionError("the connection was closed") from error
    except (ProtocolError, h11.ProtocolError, ValueError) as error:
        raise NotOffered("its address or its answer is malformed") from error


def _require_public(host: str) -> None:
    address = parse_host(host)
    if address is None or not address.is_global:
        raise NotOffered("it is at a private address, and this node did not join by that link")


@asynccontextmanager
async def _closed_on_failure(stream: trio.abc.Stream) -> AsyncIterator[None]:
    try:
        yield
    except BaseException:
        await trio.aclose_forcefully(stream)
        raise


async def _connect(
    host: str, port: int, seconds: float, meter: Callable[[trio.SocketStream], None]
) -> trio.SocketStream:
    with trio.move_on_after(seconds):
        stream = await trio.open_tcp_stream(host, port)
        meter(stream)
        return stream
    raise TimeoutError("no answer")


async def _through_proxy(
    host: str, port: int, seconds: float, meter: Callable[[trio.SocketStream], None]
) -> trio.SocketStream | None:
    """Return a tunnel; ``None`` without a proxy that makes one. A laptop keeps the setting when it
    leaves the proxy's network."""
    address = parse_host(host)
    if host == "localhost" or (address is not None and address.is_loopback):
        return None
    proxy = await trio.to_thread.run_sync(
        lambda: None if proxy_bypass(host) else configured_proxy(), abandon_on_cancel=True
    )
    if proxy is None or proxy.scheme != "http":
        return None
    with trio.move_on_after(seconds), suppress(OSError, UnicodeError, trio.BrokenResourceError):
        stream = await _connect(proxy.host, proxy.port, seconds, meter)
        async with _closed_on_failure(stream):
            if await request_tunnel(stream, host, port, proxy.credentials) // 100 != 2:
                raise ConnectionRefusedError
        return stream
    return None


async def _request(stream: trio.abc.Stream, netloc: str, path: str) -> WebSocket:
    protocol = WSConnection(ConnectionType.CLIENT)
    agent = b"User-Agent", f"p2pfleet/{__version__}".encode()
    await stream.send_all(protocol.send(events.Request(netloc, path, extra_headers=[agent])))
    head, early = await _read_head(stream)
    protocol.receive_data(head)
    answer = next(protocol.events(), None)
    if isinstance(answer, events.AcceptConnection):
        protocol.receive_data(early)
        return WebSocket(stream, protocol)
    status = answer.status_code if isinstance(answer, events.RejectConnection) else 0
    if status in TEMPORARY:
        raise ConnectionRefusedError(f"its node takes no connection now (HTTP {status})")
    raise NotOffered(f"it takes no connections of nodes (HTTP {status})")


async def _read_head(stream: trio.abc.Stream) -> tuple[bytes, bytes]:
    """Return an HTTP message's head, and the frames that arrived with it."""
    data = b""
    while _END_OF_HEAD not in data:
        if len(data) >= HEAD_BYTES:
            raise NotOffered("its answer is too long")
        if not (more := await stream.receive_some(HEAD_BYTES)):
            raise ConnectionError("the connection was closed")
        data += more
    head, end, early = data.partition(_END_OF_HEAD)
    return head + end, early
