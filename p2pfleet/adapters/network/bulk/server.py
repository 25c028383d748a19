"""Server of the bulk channel: accepts TCP connections, checks tickets and sends blobs.

Inside TLS, a connection first presents its ticket (see ``tickets``), then sends requests as on a
blob stream. Pipelined requests are answered together, in order. Idle connections use no thread.
"""

import logging
import socket
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import partial
from itertools import compress

import trio

from p2pfleet.adapters.network.bulk.responder import (
    MAX_REQUEST_BYTES,
    BlobResponder,
    FilePosition,
    encoded,
)
from p2pfleet.adapters.network.bulk.stream_transport import Report
from p2pfleet.adapters.network.bulk.tickets import OPENING_BYTES, Tickets
from p2pfleet.adapters.network.bulk.tls_identity import OwnCertificate
from p2pfleet.adapters.network.bulk.tls_socket import SLOWEST_BYTES_PER_S, SLOWEST_S, TlsSocket
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.fault_isolation import describe, refused, suppressed
from p2pfleet.adapters.network.guard.rate_limits import counting
from p2pfleet.adapters.network.guard.socket_meter import ATTEMPT_BYTES
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.streams import StreamFailed, TooLong
from p2pfleet.core.errors import Malformed, Reject
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.subnets import address_group, is_loopback, site_of
from p2pfleet.core.wire import codec
from p2pfleet.core.wire.blobs import BlobHeader, BlobRequest, CompressedRequest, NoTicket, Ticket
from p2pfleet.core.wire.names import REQUESTS_AHEAD
from p2pfleet.ports.traffic import TrafficLimit

logger = logging.getLogger(__name__)

_MESSAGE_S = 10.0
_REFUSED_MS = 5_000
_NEVER_MS = 3_600_000


class BulkServer:
    """Listens, issues tickets to connected peers, and serves connections that present one."""

    def __init__(
        self,
        config: NetworkConfig,
        certificate: OwnCertificate,
        answers: BlobResponder,
        report: Report,
        traffic: TrafficLimit,
    ) -> None:
        self._traffic = traffic
        self._config = config
        self._certificate = certificate
        self._answers = answers
        self._report = report
        self._tickets = Tickets(
            certificate.digest,
            config.bulk_ticket_s,
            config.bulk_tickets,
            config.bulk_connections_per_peer,
        )
        self._from: Counter[str] = Counter()
        self._open: defaultdict[PeerId, set[TlsSocket]] = defaultdict(set)
        self._shaking = 0
        self._threads = trio.CapacityLimiter(config.serves + config.bulk_handshakes)
        self.port = 0
        self._listeners: list[trio.SocketListener] = []

    async def listen(self, hosts: list[str]) -> None:
        """Bind the same port on every host. Where that fails, peers use libp2p streams."""
        for host in dict.fromkeys(hosts):
            port = self.port or self._config.bulk_port
            try:
                self._listeners += await trio.open_tcp_listeners(port, host=host)
            except OSError as error:
                logger.warning(
                    "cannot listen on bulk port %d, so blob transfers will be slow: %s",
                    port,
                    describe(error),
                )
                if not self.port:
                    return
            else:
                self.port = self._listeners[0].socket.getsockname()[1]

    async def run(self) -> None:
        """Accept connections for ever."""
        if not self._listeners:
            return
        try:
            async with trio.open_nursery() as nursery:
                await trio.serve_listeners(self._accepted, self._listeners, handler_nursery=nursery)
        finally:
            self.port = 0
            with trio.CancelScope(shield=True):
                for listener in self._listeners:
                    await listener.aclose()
            self._listeners.clear()

    def ticket(self, peer: PeerId) -> Ticket | NoTicket:
        """Issue a ticket to ``peer``, or say how long it should wait."""
        if not self.port:
            return NoTicket(_NEVER_MS)
        if len(self._open.get(peer, ())) >= self._config.bulk_connections_per_peer:
            return NoTicket(_REFUSED_MS)
        ticket = self._tickets.issue(peer)
        if ticket is None:
            return NoTicket(_REFUSED_MS)
        lifetime_ms = round(self._config.bulk_ticket_s * 1000)
        return Ticket(self.port, ticket, self._certificate.digest, lifetime_ms)

    def disconnected(self, peer: PeerId) -> None:
        """``peer`` has no libp2p connection any more, or is banned: end its transfers."""
        self._tickets.withdraw(peer)
        for connection in list(self._open.get(peer, ())):
            connection.abort()

    # ---- one connection ----------------------------------------------------------------------

    def _refusal(self, group: str) -> str | None:
        config = self._config
        if self._from.total() >= config.bulk_connections:
            return "too many bulk connections"
        exempt = config.members_only or is_loopback(group)  # only members get tickets
        most = config.bulk_connections if exempt else config.bulk_connections_per_address
        if self._from[group] >= most:
            return f"more than {most} bulk connections from {group}"
        if self._shaking >= config.bulk_handshakes:
            return "too many bulk handshakes at once"
        if not len(self._tickets):
            return "no ticket was issued"
        return None

    async def _accepted(self, stream: trio.SocketStream) -> None:
        try:
            group = site_of(address_group(str(stream.socket.getpeername()[0])))
        except OSError:
            await stream.aclose()
            return
        reason = self._refusal(group)
        if reason is not None:
            refused(None, reason)
            self._traffic.count(ATTEMPT_BYTES)
            await trio.aclose_forcefully(stream)
            return
        with suppressed(f"bulk connection from {group}"), counting(self._from, group):
            await self._serve_stranger(stream, group)

    async def _serve_stranger(self, stream: trio.SocketStream, group: str) -> None:
        # Threads drive the connection from here on, so it leaves trio.
        plain = socket.fromfd(stream.socket.fileno(), stream.socket.family, socket.SOCK_STREAM)
        stream.socket.close()
        connection = TlsSocket(
            plain, self._certificate.context, True, self._config.blob_chunk_s, self._traffic
        )
        try:
            self._shaking += 1
            try:
                said = await connection.run(
                    self._threads, self._config.bulk_handshake_s, _opened, connection
                )
            finally:
                self._shaking -= 1
            peer = self._tickets.redeem(said)
            if peer is None:
                refused(None, f"a bulk connection from {group} without a good ticket")
                return
            self._open[peer].add(connection)
            try:
                await self._serve(connection, peer)
            finally:
                self._open[peer].discard(connection)
                if not self._open[peer]:
                    del self._open[peer]
        except StreamFailed as error:
            logger.debug("bulk connection from %s: %s", group, error)
        finally:
            connection.abort()

    async def _serve(self, connection: TlsSocket, peer: PeerId) -> None:
        try:
            while not connection.over:
                with trio.move_on_after(self._config.bulk_idle_s) as waiting:
                    await connection.readable()
                if waiting.cancelled_caught:
                    return
                receive = partial(connection.receive_messages, MAX_REQUEST_BYTES, REQUESTS_AHEAD)
                messages = await connection.run(self._threads, _MESSAGE_S, receive)
                requests, compressed = zip(*map(_request, messages), strict=True)
                await self._answers.pace(peer, len(requests))
                async with self._answers.turn(peer), self._answers.opened(peer, requests) as places:
                    length = sum(each.length for each in compress(requests, places))
                    seconds = SLOWEST_S + length / SLOWEST_BYTES_PER_S if length else _MESSAGE_S
                    await connection.run(
                        self._threads, seconds, _give, connection, requests, compressed, places
                    )
        except (Malformed, TooLong) as error:
            refused(library_id(peer), f"bulk request: {error}")
            self._report(peer, Reject(f"bulk request: {error}"))


def _request(data: bytes) -> tuple[BlobRequest, bool]:
    """Return a request, and whether to compress its answer. Raises :class:`Malformed`."""
    asked = codec.decode(data, BlobRequest | CompressedRequest, MAX_REQUEST_BYTES)
    if isinstance(asked, BlobRequest):
        return asked, False
    if not isinstance(asked.request, BlobRequest):
        raise Malformed("small ranges are not served on the bulk channel")
    return asked.request, True


def _give(
    connection: TlsSocket,
    requests: Sequence[BlobRequest],
    compressed: Sequence[bool],
    places: Sequence[FilePosition | None],
) -> None:
    for request, in_blocks, place in zip(requests, compressed, places, strict=True):
        if place is None:
            connection.send(encoded(BlobHeader(found=False, length=0)))
        else:
            head = encoded(BlobHeader(found=True, length=request.length))
            connection.send_file(head, *place, request.length, in_blocks)


def _opened(connection: TlsSocket) -> bytes:
    connection.handshake()
    return connection.receive_exactly(OPENING_BYTES)
