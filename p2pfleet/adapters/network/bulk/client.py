"""Client of the bulk channel: dials with a ticket and reuses connections.

A peer that cannot be reached this way is served by libp2p streams for a while.
"""

import logging
import socket
from collections import Counter, OrderedDict
from collections.abc import Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import trio

from p2pfleet.adapters.network.addresses import usable
from p2pfleet.adapters.network.bulk.control import BulkControl
from p2pfleet.adapters.network.bulk.responder import MAX_HEADER_BYTES, encoded
from p2pfleet.adapters.network.bulk.stream_transport import StreamTransport, checked_header
from p2pfleet.adapters.network.bulk.tickets import opening
from p2pfleet.adapters.network.bulk.tls_identity import Sign, check, dialling_context
from p2pfleet.adapters.network.bulk.tls_socket import (
    SLOWEST_BYTES_PER_S,
    SLOWEST_S,
    Sink,
    TlsSocket,
)
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.fault_isolation import describe
from p2pfleet.adapters.network.guard.rate_limits import MAX_TRACKED_PEERS, counting, remember
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.interfaces import on_own_lan, own_interfaces
from p2pfleet.adapters.network.streams import StreamFailed
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import NetworkId, PeerId, short_peer
from p2pfleet.core.rules.subnets import is_loopback
from p2pfleet.core.wire.blobs import BlobRequest, CompressedRequest, NoTicket, Ticket, TicketRequest
from p2pfleet.ports.traffic import Progress, TrafficLimit

logger = logging.getLogger(__name__)

_IDLE_PER_PEER = 2
_IDLE_S = 30.0

Asked = Sequence[tuple[BlobRequest, Sink]]

PROGRESS: ContextVar[Progress] = ContextVar("progress", default=lambda moved: None)
"""Called with the bytes that arrive for the current task, which has reserved that traffic."""


class BulkTransport:
    """Downloads ranges of blobs over direct TLS connections, or else over ``streams``."""

    def __init__(
        self,
        config: NetworkConfig,
        network: NetworkId,
        host: Any,
        control: BulkControl,
        sign: Sign,
        streams: StreamTransport,
        traffic: TrafficLimit,
    ) -> None:
        self._traffic = traffic
        self._config = config
        self._network = network
        self._host = host
        self._control = control
        self._sign = sign
        self.streams, self._compression = streams, streams.compression
        self._context = dialling_context()
        self._threads = trio.CapacityLimiter(config.fetches * config.piece_sources)
        self._idle: dict[PeerId, list[tuple[float, TlsSocket]]] = {}
        self._used: Counter[PeerId] = Counter()
        self._not_before: OrderedDict[PeerId, float] = OrderedDict()
        self._turns: WeakValueDictionary[PeerId, trio.Semaphore] = WeakValueDictionary()

    async def receive(self, source: PeerId, request: BlobRequest, block: int, sink: Sink) -> bool:
        """Like :meth:`StreamTransport.receive`."""
        return (await self.receive_each(source, [(request, sink)], block))[0]

    async def receive_each(self, source: PeerId, asked: Asked, block: int) -> list[bool]:
        """:meth:`receive` for up to ``REQUESTS_AHEAD`` ranges; over TLS in one round trip."""
        progress = PROGRESS.get()

        def counted(sink: Sink, arrived: memoryview) -> None:
            progress(len(arrived))
            sink(arrived)

        asked = [(request, partial(counted, sink)) for request, sink in asked]
        if _length(asked) < self._config.bulk_from_bytes:
            return await self._receive_by_any(source, asked, block)
        # A peer serves only this many at once. Queueing there would take a connection each, and
        # then fall back to libp2p streams, at twice the processor time.
        turn = self._turns.setdefault(source, trio.Semaphore(self._config.serves_per_peer))
        async with turn:
            return await self._receive_by_any(source, asked, block)

    async def _receive_by_any(self, source: PeerId, asked: Asked, block: int) -> list[bool]:
        connection = self._kept(source)
        if connection is not None:
            try:
                return await self._receive(connection, source, asked, block)
            except _RequestNotSent as error:
                logger.debug("a kept bulk connection to %s: %s", short_peer(source), error)
        if _length(asked) >= self._config.bulk_from_bytes:
            connection = await self._dial(source)
            if connection is not None:
                return await self._receive(connection, source, asked, block)
        return [await self.streams.receive(source, each, block, sink) for each, sink in asked]

    async def _receive(
        self, connection: TlsSocket, source: PeerId, asked: Asked, block: int
    ) -> list[bool]:
        seconds = self._config.blob_answer_s + SLOWEST_S + _length(asked) / SLOWEST_BYTES_PER_S
        policy, began = self._compression, trio.current_time()
        compressed = connection.can_compress and policy.wanted(source)
        try:
            with counting(self._used, source):
                found, wire_bytes = await connection.run(
                    self._threads, seconds, _receive, connection, asked, block, compressed
                )
        except BaseException:
            connection.abort()
            raise
        policy.received(source, wire_bytes, trio.current_time() - began)
        self._keep(source, connection)
        return found

    # ---- kept connections --------------------------------------------------------------------

    def _kept(self, source: PeerId) -> TlsSocket | None:
        idle = self._idle.get(source, [])
        while idle:
            since, connection = idle.pop()
            if trio.current_time() - since < _IDLE_S and connection.quiet():
                return connection
            connection.abort()
        return None

    def _keep(self, source: PeerId, connection: TlsSocket) -> None:
        idle = self._idle.setdefault(source, [])
        if len(idle) < _IDLE_PER_PEER and not connection.over:
            idle.append((trio.current_time(), connection))
        else:
            connection.abort()

    async def tidy(self) -> None:
        """Close idle connections periodically, and all kept ones when cancelled."""
        try:
            while True:
                await trio.sleep(_IDLE_S / 2)
                for source in list(self._idle):
                    for since, connection in self._idle.pop(source):
                        if trio.current_time() - since < _IDLE_S:
                            self._idle.setdefault(source, []).append((since, connection))
                        else:
                            connection.abort()
        finally:
            for source in list(self._idle):
                self.disconnected(source)

    def disconnected(self, peer: PeerId) -> None:
        """Close what is kept for ``peer``, and forget what is known about reaching it."""
        for _, connection in self._idle.pop(peer, []):
            connection.abort()
        self._not_before.pop(peer, None)

    # ---- dialling ----------------------------------------------------------------------------

    def _avoid(self, peer: PeerId, seconds: float, why: str) -> None:
        logger.debug("no bulk channel to %s for %.0f s: %s", short_peer(peer), seconds, why)
        remember(self._not_before, peer, trio.current_time() + seconds, MAX_TRACKED_PEERS)

    async def _dial(self, peer: PeerId) -> TlsSocket | None:
        """Open a connection to ``peer``; return ``None`` if that is not possible now."""
        config = self._config
        if not config.bulk or self._not_before.get(peer, 0.0) > trio.current_time():
            return None
        if self._used[peer] >= config.bulk_connections_per_peer:
            return None
        host = self._host_of(peer)
        if host is None:
            self._avoid(peer, config.bulk_unreachable_s, "no dialable address")
            return None
        try:
            with counting(self._used, peer):
                return await self._dial_with_ticket(peer, host)
        except (StreamFailed, Malformed, OSError, trio.TooSlowError) as error:
            self._avoid(peer, config.bulk_unreachable_s, describe(error))
            return None

    async def _dial_with_ticket(self, peer: PeerId, host: str) -> TlsSocket | None:
        config = self._config
        seconds = config.bulk_handshake_s
        ticket = await self._control.ask(peer, TicketRequest(self._network), seconds)
        if isinstance(ticket, NoTicket):
            self._avoid(peer, ticket.wait_ms / 1000, "the peer issued no ticket")
            return None
        if not isinstance(ticket, Ticket):
            raise Malformed("the reply is not a ticket")
        with trio.fail_after(config.bulk_connect_s):
            plain = await _connect(host, ticket.port)
        connection = TlsSocket(plain, self._context, False, config.blob_chunk_s, self._traffic)
        try:
            await connection.run(self._threads, seconds, self._open, connection, ticket, peer)
        except BaseException:
            connection.abort()
            raise
        return connection

    def _open(self, connection: TlsSocket, ticket: Ticket, peer: PeerId) -> None:
        check(connection.handshake(), peer, ticket.certificate)
        connection.send(opening(ticket.ticket, ticket.certificate, self._sign))

    def _host_of(self, peer: PeerId) -> str | None:
        """Return the remote host of a libp2p connection to ``peer``, if it is safe to dial: we
        dialled it, it is on this machine or our LAN, or the peer advertises it."""
        identity = library_id(peer)
        for connection in reversed(self._host.get_network().get_connections(identity)):
            remote = connection.muxed_conn.get_remote_address()
            if remote is None:
                continue
            host = str(remote[0])
            if connection.direction.name == "OUTBOUND" or is_loopback(host):
                return host
            if on_own_lan(host, own_interfaces()) or host in self._claimed(identity):
                return host
        return None

    def _claimed(self, identity: Any) -> set[str]:
        addresses = self._host.get_peerstore().known(identity)
        return {text.split("/")[2] for one in addresses if (text := usable(one)) is not None}


class _RequestNotSent(StreamFailed):
    """The request could not be sent, or was not answered at all."""


def _length(asked: Asked) -> int:
    return sum(request.length for request, _ in asked)


def _receive(
    connection: TlsSocket, asked: Asked, block: int, compressed: bool
) -> tuple[list[bool], int]:
    """Return which ranges the peer has, and their size on the wire."""
    requests = (CompressedRequest(request) if compressed else request for request, _ in asked)
    try:
        connection.send(b"".join(map(encoded, requests)))
        header = connection.receive_message(MAX_HEADER_BYTES)
    except StreamFailed as error:
        raise _RequestNotSent(str(error)) from error
    found: list[bool] = []
    wire_bytes = 0
    for request, sink in asked:
        if found:
            header = connection.receive_message(MAX_HEADER_BYTES)
        found.append(checked_header(header, request.length))
        if found[-1] and compressed:
            wire_bytes += connection.receive_compressed(request.length, block, sink)
        elif found[-1]:
            connection.receive_blocks(request.length, block, sink)
            wire_bytes += request.length
    return found, wire_bytes


async def _connect(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    opened = trio.socket.socket(family, socket.SOCK_STREAM)
    try:
        await opened.connect((host, port))
        return socket.socket(fileno=opened.detach())
    except BaseException:
        opened.close()
        raise
