"""Accept the page's connections, within limits on their number, rate and duration."""

import logging
import math
import os
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from operator import countOf
from pathlib import Path
from typing import Final
from urllib.parse import unquote

import h11
import trio

from p2pfleet.adapters.browser import http
from p2pfleet.adapters.browser.limits import Quota
from p2pfleet.config.page import PageConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.rules.subnets import site_of
from p2pfleet.ports.network import PAGE_CHANNEL
from p2pfleet.system import allow_open_files, listen
from p2pfleet.system.nurseries import background
from p2pfleet.ui.public.app import Site
from p2pfleet.ui.public.archive import ARCHIVE_FILE
from p2pfleet.ui.public.limits import Clients, Rate, RateLimit
from p2pfleet.ui.public.tabs import tunnel

log = logging.getLogger(__name__)

CONNECTIONS_MAX, OWN_CONNECTIONS_MAX = 512, 64
TUNNELS_MAX, OWN_TUNNELS_MAX = 4096, 256
"""Connections that are forwarded to the node. They last, and count apart from the others."""
CONNECTION_S, CLOSE_S = 15.0, 2.0
ALL_REQUESTS: Final = Rate(per_s=500, burst=1000)
OWN_REQUESTS: Final = Rate(per_s=10, burst=700)  # a class shares one address; a tab needs 20
# Twice the limits on requests, so that a client that exceeds those is told so.
ALL_CONNECTIONS: Final = Rate(per_s=1000, burst=2000)
OWN_CONNECTIONS: Final = Rate(per_s=20, burst=1400)
# Downloads of the program. With DOWNLOAD_S, the rate also bounds how many are open: 250.
ALL_DOWNLOADS: Final = Rate(per_s=0.5, burst=100)
OWN_DOWNLOADS: Final = Rate(per_s=0.05, burst=64)
DOWNLOAD_S, CHUNK_BYTES = 300.0, 64 * 1024
BATCH_S: Final = 0.05
"""Connections are accepted this often. A batch halves the processor time of each."""
STOP_S: Final = 3.0
_BAD_REQUEST: Final = http.plain(400, "That is no HTTP request.")
_TOO_MANY: Final = http.plain(
    429, "Too many requests. Try again in a few seconds.", {"Retry-After": "5"}
)
_TOO_MANY_DOWNLOADS: Final = http.plain(
    429, "Too many downloads. Try again in a minute.", {"Retry-After": "60"}
)


def listener_for(page: PageConfig) -> socket.socket:
    """Open the socket that ``page`` names; without a port, on a free one."""
    return listen(
        "the project page",
        page.listen,
        page.port or 0,
        "A running node already serves the page at its page_port. Otherwise choose another port or "
        "address: page_port and page_listen in node.toml, or --port and --listen.",
    )


def address_of(listener: socket.socket, page: PageConfig) -> str:
    """Return the URL at which this machine reaches ``listener``."""
    host, port = listener.getsockname()[:2]
    host = "localhost" if host in ("0.0.0.0", "::") else f"[{host}]" if ":" in host else host  # noqa: S104
    return f"{'https' if page.certificate else 'http'}://{host}:{port}"


@contextmanager
def serving(folder: Path, listener: socket.socket, page: PageConfig) -> Iterator[None]:
    """Serve the page of the project in ``folder`` from a thread while the block runs.

    Raises:
        P2pfleetError: There is no project, or the certificate cannot be used.
    """
    certificate = Certificate(page.certificate, page.key) if page.certificate else None
    server = _Server(folder, Clients(page.proxies), certificate, page.url)
    allow_open_files(2 * (CONNECTIONS_MAX + TUNNELS_MAX))
    stopped = threading.Event()
    thread = threading.Thread(
        target=trio.run, args=(server.run, listener, stopped), name="page", daemon=True
    )
    listener.listen(CONNECTIONS_MAX)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(STOP_S)


class Certificate:
    """A certificate chain and its key, which are read again when a renewal changes the files."""

    def __init__(self, chain: str, key: str | None) -> None:
        self._chain, self._key = chain, key or chain
        self._loaded = self._versions()
        self._context = self._load()

    def context(self) -> ssl.SSLContext:
        """Return the TLS settings of the last files that could be used."""
        if (versions := self._versions()) != self._loaded:
            self._loaded = versions
            try:
                self._context = self._load()
            except P2pfleetError as error:
                log.warning("%s The page keeps the last certificate.", error.message)
        return self._context

    def _versions(self) -> list[tuple[int, int]]:
        try:
            return [(s.st_ino, s.st_ctime_ns) for s in map(os.stat, (self._chain, self._key))]
        except OSError, ValueError:
            return []

    def _load(self) -> ssl.SSLContext:
        return http.tls_context(self._chain, self._key, f"with the key {self._key}")


class _Server:
    """A connection's one request is a whole page view, or is forwarded to the node."""

    def __init__(
        self,
        folder: Path,
        clients: Clients,
        certificate: Certificate | None,
        url: str | None = None,
    ) -> None:
        self._folder, self._clients, self._certificate = folder, clients, certificate
        self._site = Site(folder, url)
        self._connections = RateLimit(ALL_CONNECTIONS, OWN_CONNECTIONS)
        self._requests = RateLimit(ALL_REQUESTS, OWN_REQUESTS)
        self._downloads = RateLimit(ALL_DOWNLOADS, OWN_DOWNLOADS)
        self._tunnels = Quota(TUNNELS_MAX, OWN_TUNNELS_MAX)
        self._open: dict[trio.CancelScope, str] = {}  # oldest first

    async def run(self, listener: socket.socket, stopped: threading.Event) -> None:
        async with background() as nursery:
            # What a client sends must not fill the log.
            nursery.start_soon(http.accept, listener, self._admit, logging.DEBUG, BATCH_S)
            await trio.to_thread.run_sync(stopped.wait, abandon_on_cancel=True)

    def _admit(self, peer: str) -> http.Answer | None:
        client = site_of(self._clients.of_peer(peer))
        crowded = client and countOf(self._open.values(), client) >= OWN_CONNECTIONS_MAX
        if crowded or not self._connections.allows(client):
            return None
        if len(self._open) >= CONNECTIONS_MAX:  # idle connections must not lock others out
            oldest = next(iter(self._open))
            oldest.cancel()
            del self._open[oldest]
        scope = trio.move_on_after(CONNECTION_S)
        self._open[scope] = client
        return partial(self._serve, peer, scope)

    async def _serve(self, peer: str, scope: trio.CancelScope, raw: trio.SocketStream) -> None:
        try:
            with scope:
                tls = self._certificate.context() if self._certificate else None
                stream = http.secured(raw, tls)
                try:
                    request = await http.read_request(stream)
                except h11.RemoteProtocolError:
                    await stream.send_all(b"".join(_BAD_REQUEST.encoded(b"GET")))
                    return
                if request and (response := await self._answer(request, peer, scope, stream)):
                    head, body = response.encoded(request.method)
                    # In parts, so that a slow reader does not hold a copy of the archive.
                    await stream.send_all(head + body[:CHUNK_BYTES])
                    for start in range(CHUNK_BYTES, len(body), CHUNK_BYTES):
                        await stream.send_all(body[start : start + CHUNK_BYTES])
        finally:
            self._open.pop(scope, None)

    async def _answer(
        self, request: http.Request, peer: str, scope: trio.CancelScope, stream: trio.abc.Stream
    ) -> http.Response | None:
        """Return the response; ``None`` after the node has had the connection."""
        client = self._clients.of_request(peer, request.header(b"x-forwarded-for"))
        path = unquote(request.target.partition(b"?")[0])
        if not self._requests.allows(client):
            return _TOO_MANY
        if not path.startswith("/"):
            return http.NOT_FOUND
        if request.method not in http.METHODS:
            return http.WRONG_METHOD
        forward = self._site.forwarded(request, path, client)
        if isinstance(forward, http.Response):
            return forward
        if forward is None:
            response = await self._site.get(request, path)
            if request.method == b"GET" and response.status == 200 and path.endswith(ARCHIVE_FILE):
                if not self._downloads.allows(client):
                    return _TOO_MANY_DOWNLOADS
                self._open.pop(scope, None)
                scope.deadline = trio.current_time() + DOWNLOAD_S
            return response
        # The node limits other nodes by address itself, since only it can tell members apart.
        party = "" if forward.channel == PAGE_CHANNEL else site_of(client)
        with self._tunnels.hold(party) as allowed, suppress(OSError):
            if allowed:
                self._open.pop(scope, None)
                scope.deadline = math.inf
                await tunnel(self._folder, forward, stream)
                return None
        scope.deadline = trio.current_time() + CLOSE_S
        return forward.refusal
