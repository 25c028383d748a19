"""Accept the page's connections, within limits on their number, rate and duration."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from starlette.types import Message

from p2pfleet.config.page import PageConfig
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.system import allow_open_files, listen
from p2pfleet.ui.public.app import PublicApp, Site
from p2pfleet.ui.public.connection import Connection
from p2pfleet.ui.public.limits import Rate, RateLimit, Visitors
from p2pfleet.ui.public.tabs import tunnel

log = logging.getLogger(__name__)

CONNECTIONS_MAX, OWN_CONNECTIONS_MAX = 512, 64
TUNNELS_MAX, OWN_TUNNELS_MAX = 4096, 256
"""Connections that are forwarded to the node. They last, and count apart from the others."""
CONNECTION_S: Final = 15.0
# Twice the limits on requests, so that a visitor who exceeds those is told so.
ALL_CONNECTIONS: Final = Rate(per_s=1000, burst=2000)
OWN_CONNECTIONS: Final = Rate(per_s=20, burst=1400)
BATCH_S, BATCH_MAX = 0.05, 64
"""Connections are accepted this often. A batch halves the processor time of each."""
STOP_S: Final = 3.0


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
    visitors = Visitors(page.proxies)
    certificate = Certificate(page.certificate, page.key) if page.certificate else None
    server = _Server(folder, visitors, certificate)
    allow_open_files(2 * (CONNECTIONS_MAX + TUNNELS_MAX))
    stopped = threading.Event()
    thread = threading.Thread(
        target=lambda: asyncio.run(server.run(listener, stopped)), name="page", daemon=True
    )
    listener.listen(CONNECTIONS_MAX)
    listener.setblocking(False)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)  # wakes the loop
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
        except (OSError, ValueError):
            return []

    def _load(self) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            context.load_cert_chain(self._chain, self._key, password="")
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or error
            if isinstance(error, ssl.SSLError):
                reason = "they are not a certificate and its key"
            raise usage_error(
                f"The certificate {self._chain} with the key {self._key} cannot be used: {reason}.",
                "Give readable PEM files, and a key without a password.",
            ) from error
        return context


class _Server:
    """Each connection carries one request, which is a whole page view."""

    def __init__(self, folder: Path, visitors: Visitors, certificate: Certificate | None) -> None:
        self._folder = folder
        self._app = PublicApp(Site(folder), visitors)
        self._tunnels: Counter[bytes | None] = Counter()
        self._visitors = visitors
        self._certificate = certificate
        self._limit = RateLimit(ALL_CONNECTIONS, OWN_CONNECTIONS)
        self._open: dict[socket.socket, bytes | None] = {}  # oldest first
        self._counts: Counter[bytes | None] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, listener: socket.socket, stopped: threading.Event) -> None:
        loop = asyncio.get_running_loop()
        while not stopped.is_set():
            with suppress(OSError):  # none is left, or the process has no descriptor for it
                self._admit(*await loop.sock_accept(listener))
                for _ in range(BATCH_MAX):
                    self._admit(*listener.accept())
                await asyncio.sleep(0)
                continue
            await asyncio.sleep(BATCH_S)
        for connection in self._open:
            _cut(connection)

    def _admit(self, connection: socket.socket, address: tuple[str, int]) -> None:
        visitor = self._visitors.of_peer(address[0])
        crowded = visitor is not None and self._counts[visitor] >= OWN_CONNECTIONS_MAX
        if crowded or not self._limit.allows(visitor, time.monotonic()):
            connection.close()
            return
        if len(self._open) >= CONNECTIONS_MAX:  # idle connections must not lock visitors out
            self._end(next(iter(self._open)))
        self._open[connection] = visitor
        self._counts[visitor] += 1
        task = asyncio.create_task(self._serve(connection, address))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, connection: socket.socket, address: tuple[str, int]) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.call_later(CONNECTION_S, self._end, connection)

        async def forward(order: Message, transport: asyncio.Transport) -> None:
            visitor = order["visitor"]
            crowded = visitor is not None and self._tunnels[visitor] >= OWN_TUNNELS_MAX
            if crowded or self._tunnels.total() >= TUNNELS_MAX:
                raise ConnectionRefusedError
            self._forget(connection)
            self._tunnels[visitor] += 1
            try:
                await tunnel(self._folder, order["head"], transport)
            finally:
                self._tunnels[visitor] -= 1
                if not self._tunnels[visitor]:
                    del self._tunnels[visitor]

        try:
            transport, protocol = await loop.connect_accepted_socket(
                Connection,
                connection,
                ssl=None if self._certificate is None else self._certificate.context(),
            )
            try:
                await protocol.serve(self._app, address, forward)
            finally:
                transport.abort()
        except Exception as error:  # what a visitor sends must not fill the log
            log.debug("a connection failed: %r", error)
        finally:
            deadline.cancel()
            self._end(connection)

    def _end(self, connection: socket.socket) -> None:
        if connection in self._open:
            self._forget(connection)
            _cut(connection)

    def _forget(self, connection: socket.socket) -> None:
        if connection in self._open:
            visitor = self._open.pop(connection)
            self._counts[visitor] -= 1
            if not self._counts[visitor]:
                del self._counts[visitor]


def _cut(connection: socket.socket) -> None:
    """Make every read and write of a connection end, so that its transport closes it."""
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
