"""libp2p connections through the port of a project's page (``protocol/transport.md``).

They are direct connections whose address ends in ``/ws``. An accepted one has port 0, because a
reverse proxy hides the client's.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import trio
from libp2p.connection_types import ConnectionType
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from multiaddr import Multiaddr

from p2pfleet.adapters.network.addresses import endpoint, is_websocket, named_endpoint
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.fault_isolation import describe, suppressed
from p2pfleet.adapters.network.guard.socket_meter import ATTEMPT_BYTES, meter_stream
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.websocket import (
    NotOffered,
    WebSocket,
    accept_websocket,
    open_websocket,
)
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.rates.backoff import backoff
from p2pfleet.core.rules.subnets import parse_host
from p2pfleet.ports.network import PageRoute
from p2pfleet.ports.traffic import TrafficLimit
from p2pfleet.system import channel
from p2pfleet.system.internet.tls import client_context

logger = logging.getLogger(__name__)

REFUSED_FIRST_S, REFUSED_MAX_S, REFUSED_FACTOR = 15.0, 3600.0, 4
UNKNOWN_CLIENT: Final = "0.0.0.0"  # noqa: S104
"""The one address of all clients of a reverse proxy that does not state theirs."""


class _PageStream(TrioTCPStream):  # type: ignore[misc]
    """A WebSocket, with the endpoint of the peer behind it."""

    def __init__(self, socket: WebSocket, remote: tuple[str, int] | None) -> None:
        super().__init__(socket)
        self._endpoint = remote

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return the peer's endpoint; ``None`` if an HTTP proxy hides it."""
        return self._endpoint


def _raw(socket: WebSocket, remote: tuple[str, int] | None, address: str, dialled: bool) -> Any:
    stream = _PageStream(socket, remote)
    return RawConnection(stream, dialled, ConnectionType.DIRECT, [Multiaddr(address)])


def through_page(connection: Any) -> bool:
    """Whether a connection of the swarm is carried by a WebSocket."""
    return any(map(is_websocket, connection.get_transport_addresses()))


@dataclass
class _Page:
    route: PageRoute
    worked: bool | None = None
    """Whether any attempt has succeeded; ``None`` before the first."""
    refusals: int = 0
    not_before: float = -math.inf


class PageDialler:
    """Knows the peers' pages and opens connections there. One that refuses is asked less often."""

    def __init__(self, config: NetworkConfig, me: PeerId, traffic: TrafficLimit) -> None:
        self._config, self._me, self._traffic = config, me, traffic
        self._pages: dict[Any, _Page] = {}
        self._tls = cache(client_context)

    def use(self, routes: Sequence[PageRoute]) -> None:
        """Replace the pages. What is known about an unchanged one stays."""
        known = {page.route: page for page in self._pages.values()}
        self._pages = {
            library_id(one.peer): known.get(one) or _Page(one)
            for one in routes
            if one.peer != self._me
        }

    def start_over(self) -> None:
        """Forget the refusals, which may have come from the network that this machine has left."""
        self._pages = {identity: _Page(page.route) for identity, page in self._pages.items()}

    def route(self, identity: Any) -> PageRoute | None:
        """Return the page of a peer, if it has one."""
        page = self._pages.get(identity)
        return None if page is None else page.route

    def is_due(self, identity: Any) -> bool:
        """Whether a peer has a page that may be dialled now."""
        page = self._pages.get(identity)
        return page is not None and page.not_before <= trio.current_time()

    def connect_s(self, identity: Any) -> float:
        """Return the timeout of a TCP connection to a peer: a short one if its page may work."""
        hopeful = self.is_due(identity) and self._pages[identity].worked is not False
        return self._config.connect_before_page_s if hopeful else self._config.connect_s

    async def open(self, identity: Any) -> Any:
        """Return a raw connection through a peer's page. Raises :class:`OSError`."""
        page = self._pages[identity]
        page.worked = bool(page.worked)
        meter = partial(meter_stream, traffic=self._traffic)
        try:
            socket, remote = await open_websocket(
                page.route, self._tls, self._config.connect_s, meter
            )
        except OSError as error:
            self._traffic.count(ATTEMPT_BYTES)
            if isinstance(error, NotOffered):
                pause_s = backoff(REFUSED_FIRST_S, REFUSED_MAX_S, page.refusals, REFUSED_FACTOR)
                page.refusals, page.not_before = page.refusals + 1, trio.current_time() + pause_s
            raise
        page.worked, page.refusals = True, 0
        secure = urlsplit(page.route.url).scheme == "https"
        start = named_endpoint(page.route.url) if remote is None else endpoint(*remote)
        return _raw(socket, remote, f"{start}{'/tls' if secure else ''}/ws", dialled=True)


async def serve_page_channel(
    place: Path,
    config: NetworkConfig,
    traffic: TrafficLimit,
    inbound: Callable[[Any, Any], Awaitable[None]],
) -> None:
    """Give ``inbound`` the connections that the page's process forwards, until cancelled.

    That process limits their number, and only programs of this user can connect to ``place``.
    """

    async def serve(listener: channel.Listener, stream: trio.SocketStream) -> None:
        with suppressed("a connection through the page"):
            async with stream:
                with trio.fail_after(config.handshake_s):
                    if not await listener.admits(stream):
                        return
                    meter_stream(stream, traffic)
                    socket, stated = await accept_websocket(stream)
                remote = str(parse_host(stated) or UNKNOWN_CLIENT), 0
                address = f"{endpoint(*remote)}/ws"
                await inbound(_raw(socket, remote, address, dialled=False), Multiaddr(address))

    try:
        with channel.listen(place) as listener:
            listener.socket.listen(config.max_handshakes)
            accepting = trio.SocketListener(trio.socket.from_stdlib_socket(listener.socket))
            await trio.serve_listeners(partial(serve, listener), [accepting])
    except OSError as error:
        logger.warning("nodes cannot connect through the page: %s: %s", place, describe(error))
