"""Serve the tab's page, its script and engine, and its WebSocket."""

import logging
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

import h11
import trio
from wsproto import ConnectionType, events
from wsproto.handshake import H11Handshake
from wsproto.utilities import ProtocolError

from p2pfleet.adapters.browser import http
from p2pfleet.adapters.browser.config import ADDRESS_HEADER, ORIGIN_HEADER, TabsConfig
from p2pfleet.adapters.browser.http import Request, plain
from p2pfleet.adapters.browser.limits import REQUESTS_MAX, Limits
from p2pfleet.adapters.browser.link import CHUNK_BYTES, Link
from p2pfleet.adapters.browser.messages import VERSION, Hello, Violation
from p2pfleet.adapters.browser.site import Site
from p2pfleet.adapters.browser.tab import BrowserTab
from p2pfleet.ports.tabs import TabGone, TabHandler, TabRefused
from p2pfleet.system import allow_open_files
from p2pfleet.system.channel import Listener
from p2pfleet.system.nurseries import background

log = logging.getLogger(__name__)

HEAD_S, CHUNK_S, CLOSE_S = 10.0, 30.0, 2.0


@asynccontextmanager
async def serve_tabs(
    handler: TabHandler,
    listener: socket.socket | trio.socket.SocketType | Listener,
    config: TabsConfig,
) -> AsyncIterator[None]:
    """Run ``handler`` for each tab that connects while the block runs.

    Args:
        listener: A bound TCP socket, or a channel for the project page. The caller closes it.

    Raises:
        P2pfleetError: The certificate cannot be used.
    """
    tls, channel = None, None
    if config.certificate is not None:
        tls = http.tls_context(config.certificate, config.key, "for tabs")
    if isinstance(listener, Listener):
        channel, listener = listener, listener.socket
    allow_open_files(config.tabs_max + 2 * REQUESTS_MAX)
    with socket.fromfd(listener.fileno(), listener.family, socket.SOCK_STREAM) as own:
        own.listen(1024)
        async with background() as nursery:
            server = _Server(handler, config, tls, Site(config, nursery), channel)
            nursery.start_soon(http.accept, own, server.admit, logging.ERROR)
            yield


class _Server:
    def __init__(
        self,
        handler: TabHandler,
        config: TabsConfig,
        tls: ssl.SSLContext | None,
        site: Site,
        channel: Listener | None,
    ) -> None:
        self._channel = channel
        self._handler, self._config, self._tls, self._site = handler, config, tls, site
        self._limits = Limits(config)

    def admit(self, address: str) -> http.Answer:
        return partial(self._answer, address.removeprefix("::ffff:"))

    async def _answer(self, peer: str, raw: trio.SocketStream) -> None:
        local = self._channel is not None
        if self._channel is not None and not await self._channel.admits(raw):
            return
        address, stream = "" if local else peer, http.secured(raw, self._tls)
        request, party = None, self._limits.party_of(address)
        with self._limits.requests.hold(party) as allowed, trio.move_on_after(HEAD_S):
            request = await http.read_request(stream) if allowed else None
        if request is None:
            return
        origin = ""
        if local and self._config.visitors:
            address, origin = request.header(ADDRESS_HEADER), request.header(ORIGIN_HEADER)
        party = self._limits.party_of(address)
        if request.method not in http.METHODS:
            response = http.WRONG_METHOD
        elif request.path != "socket":
            response = await self._site.get(request.path)
        elif not request.same_origin(self._tls is not None, origin):
            response = plain(403, "A page of another origin cannot connect.")
        elif accepted := _handshake(request):
            await stream.send_all(accepted)
            await self._converse(Link(stream, request.early, self._limits, party), request, address)
            return
        else:
            response = plain(400, "This is a WebSocket. A proxy must pass on the Upgrade header.")
        with self._limits.requests.hold(party) as allowed, suppress(trio.TooSlowError):
            if allowed:
                await self._send(stream, party, *response.encoded(request.method))

    async def _send(self, stream: trio.abc.Stream, party: str, data: bytes, body: bytes) -> None:
        for start in range(0, max(1, len(body)), CHUNK_BYTES):
            data += body[start : start + CHUNK_BYTES]
            await self._limits.pace(party, len(data))
            with trio.fail_after(CHUNK_S):
                await stream.send_all(data)
            data = b""

    async def _converse(self, link: Link, request: Request, address: str) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_until_gone, link.write, nursery.cancel_scope)
            try:
                await self._greet(link, request, address)
            except* TabRefused as refusals:
                link.send("refused", text=_first(refusals))
            except* Violation as violations:
                log.debug("a tab at %s sent %s", address or "?", _first(violations))
                link.send("refused", text=f"This tab sent {_first(violations)}.")
            except* TabGone, trio.TooSlowError:
                pass
            link.close()
            nursery.cancel_scope.deadline = trio.current_time() + CLOSE_S
            await link.linger()

    async def _greet(self, link: Link, request: Request, address: str) -> None:
        """Read a tab's greeting, and use the tab while it has a place."""
        party = self._limits.party_of(address)
        with self._limits.requests.hold(party) as allowed, trio.fail_after(HEAD_S):
            if not allowed:
                link.send("full")
                return
            hello = await link.receive()
        if not isinstance(hello, Hello):
            raise Violation("no greeting")
        if hello.version != VERSION or hello.build not in ("", self._site.build):
            raise TabRefused("The node was updated. Reload this page.")
        tab = BrowserTab(link, hello, address, request.browser(), self._limits)
        with self._limits.tabs.hold(party, tab) as place:
            if place is not None:
                with place:
                    await self._use(tab)
                    return
        link.send("full")

    async def _use(self, tab: BrowserTab) -> None:
        tab.link.send("welcome")
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(tab.listen)
                nursery.start_soon(tab.watch)
                await self._handler(tab)
                nursery.cancel_scope.cancel()
        finally:
            tab.closed()


async def _until_gone(write: Callable[[], Awaitable[None]], scope: trio.CancelScope) -> None:
    try:
        await write()
    except TabGone:
        scope.cancel()


def _handshake(request: Request) -> bytes:
    """Return the response that opens the WebSocket; nothing if the request asks for none."""
    handshake = H11Handshake(ConnectionType.SERVER)
    try:
        handshake.initiate_upgrade_connection(request.headers, request.target)
        return handshake.send(events.AcceptConnection())
    except ProtocolError, h11.ProtocolError, ValueError:
        return b""


def _first(error: BaseException) -> str:
    return _first(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else str(error)
