"""The HTTP server of the tabs and of the project's page. Each connection carries one request.

Strangers reach it, so it limits each address before TLS and reads no byte that was not announced.
Hypercorn, which serves the dashboard, allows neither (``protocol/reasons.md``).
"""

import logging
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from email.utils import formatdate
from http import HTTPStatus
from pathlib import Path
from typing import Final

import h11
import trio

from p2pfleet.core.errors import usage_error

log = logging.getLogger(__name__)

HEAD_MAX_BYTES: Final = 16 * 1024
BATCH_MAX, RETRY_S = 64, 0.1
BROKEN: Final = (trio.BrokenResourceError, trio.ClosedResourceError, OSError)
ALWAYS: Final = {"X-Content-Type-Options": "nosniff", "Referrer-Policy": "same-origin"}
_BROWSERS: Final = {
    "Tesla": "Tesla", "Firefox/": "Firefox", "FxiOS/": "Firefox", "Edg": "Edge",
    "HeadlessChrome/": "Headless Chrome", "Chrome/": "Chrome", "CriOS/": "Chrome",
    "Safari/": "Safari",
}  # fmt: skip
_SYSTEMS: Final = {
    "Android": "Android", "iPhone": "iPhone", "iPad": "iPad", "Windows": "Windows",
    "CrOS": "ChromeOS", "Macintosh": "macOS", "Linux": "Linux",
}  # fmt: skip

Answer = Callable[[trio.SocketStream], Awaitable[None]]


@dataclass(frozen=True)
class Request:
    """A request's head, and the bytes that followed it."""

    method: bytes
    target: bytes
    headers: list[tuple[bytes, bytes]]
    early: bytes

    @property
    def path(self) -> str:
        return self.target.partition(b"?")[0].decode("latin-1").removeprefix("/")

    def header(self, name: bytes) -> str:
        return b",".join(value for key, value in self.headers if key == name).decode("latin-1")

    def same_origin(self, tls: bool, also: str) -> bool:
        """Whether a page of this server sent it, or one of the origin ``also``.

        Without TLS here, a proxy in front may have it.
        """
        origin, host = self.header(b"origin").lower(), self.header(b"host").lower()
        own = [f"https://{host}"] if tls else [f"https://{host}", f"http://{host}"]
        return bool(origin) and origin in (*own, also.lower())

    def browser(self) -> str:
        """Name the browser in words of our own, since its header is a stranger's text."""
        agent = self.header(b"user-agent")
        name = next((name for mark, name in _BROWSERS.items() if mark in agent), "A browser")
        system = next((name for mark, name in _SYSTEMS.items() if mark in agent), "")
        return f"{name} on {system}" if system else name


@dataclass(frozen=True)
class Response:
    """An HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes

    def encoded(self, method: bytes) -> tuple[bytes, bytes]:
        """Return the head, and the body that a request with ``method`` gets."""
        fields = self.headers | {
            "Content-Length": str(len(self.body)),
            "Date": formatdate(usegmt=True),
            "Connection": "close",
        }
        head = h11.Response(
            status_code=self.status,
            reason=HTTPStatus(self.status).phrase,
            headers=[
                (key.lower().encode(), text.encode("latin-1")) for key, text in fields.items()
            ],
        )
        return h11.Connection(h11.SERVER).send(head), b"" if method == b"HEAD" else self.body


def plain(status: int, text: str, headers: dict[str, str] | None = None) -> Response:
    """Return a response of one sentence."""
    usual = {"Content-Type": "text/plain; charset=utf-8", "Cache-Control": "no-store"}
    return Response(status, ALWAYS | usual | (headers or {}), f"{text}\n".encode())


METHODS: Final = (b"GET", b"HEAD")
WRONG_METHOD: Final = plain(405, "Only GET and HEAD are allowed.", {"Allow": "GET, HEAD"})
NOT_FOUND: Final = plain(404, "There is no such page.")


def tls_context(chain: str | Path, key: str | Path | None, called: str) -> ssl.SSLContext:
    """Load a certificate chain. The :class:`P2pfleetError` for a bad one says ``called``."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(chain, key, password="")
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        if isinstance(error, ssl.SSLError):
            reason = "they are not a certificate and its key"
        raise usage_error(
            f"The certificate {chain} {called} cannot be used: {reason}.",
            "Give readable PEM files, and a key without a password.",
        ) from error
    return context


def secured(raw: trio.SocketStream, tls: ssl.SSLContext | None) -> trio.abc.Stream:
    """Return the stream that carries HTTP. The first read makes the TLS handshake."""
    return raw if tls is None else trio.SSLStream(raw, tls, server_side=True, https_compatible=True)


async def accept(
    listener: socket.socket,
    admit: Callable[[str], Answer | None],
    failures: int,
    batch_s: float = 0,
) -> None:
    """Serve the connections of a listening socket until cancelled.

    Args:
        admit: Gets each peer's address in the order of arrival; ``None`` closes the connection.
        failures: The log level for an answer that raises. It never ends the server.
        batch_s: The pause after no connection was left to accept.
    """

    async def serve(connection: socket.socket, answer: Answer) -> None:
        try:
            with trio.socket.from_stdlib_socket(connection) as own, suppress(*BROKEN):
                await answer(trio.SocketStream(own))
        except h11.RemoteProtocolError:
            pass
        except Exception:
            log.log(failures, "a connection failed", exc_info=True)

    listener.setblocking(False)
    async with trio.open_nursery() as nursery:
        while True:
            await trio.lowlevel.wait_readable(listener)
            try:
                for _ in range(BATCH_MAX):
                    connection, peer = listener.accept()
                    if answer := admit(peer[0] if isinstance(peer, tuple) else ""):
                        nursery.start_soon(serve, connection, answer)
                    else:
                        connection.close()
            except ConnectionError:  # the peer gave up while it waited
                continue
            except OSError as error:  # none is left, or the process has no descriptor for it
                await trio.sleep(batch_s if isinstance(error, BlockingIOError) else RETRY_S)


async def read_request(stream: trio.abc.Stream) -> Request | None:
    """Return the request; ``None`` if it is incomplete or too long.

    Raises:
        h11.RemoteProtocolError: It is malformed.
    """
    http = h11.Connection(h11.SERVER)
    left = HEAD_MAX_BYTES
    while left > 0 and (data := await stream.receive_some(left)):
        left -= len(data)
        http.receive_data(bytes(data))
        if isinstance(event := http.next_event(), h11.Request):
            return Request(event.method, event.target, list(event.headers), http.trailing_data[0])
    return None
