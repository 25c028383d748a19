"""Assemble a node's blob transfer: client and server of both transports."""

from collections.abc import Callable
from typing import Any

from p2pfleet.adapters.network.bulk.client import BulkTransport
from p2pfleet.adapters.network.bulk.control import BulkControl, BulkControlServer
from p2pfleet.adapters.network.bulk.fetcher import BlobFetcher
from p2pfleet.adapters.network.bulk.incoming import IncomingBlobs
from p2pfleet.adapters.network.bulk.responder import BlobResponder
from p2pfleet.adapters.network.bulk.server import BulkServer
from p2pfleet.adapters.network.bulk.stream_transport import BlobServer, Report, StreamTransport
from p2pfleet.adapters.network.bulk.tls_identity import OwnCertificate, Sign
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.fault_isolation import Tasks
from p2pfleet.adapters.network.guard.rate_limits import AddressGroups
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.nat.circuit import relayed
from p2pfleet.adapters.network.pages import through_page
from p2pfleet.core.model.ids import NetworkId, PeerId
from p2pfleet.core.wire.blobs import NoTicket, Ticket
from p2pfleet.core.wire.names import BLOB_PROTOCOL, BULK_PROTOCOL, COMPRESSED_PROTOCOL
from p2pfleet.ports.bulk import BlobGate, BlobReader
from p2pfleet.ports.traffic import TrafficLimit

_THROUGH_PAGE_MS = 60_000


class Blobs:
    """The ``Bulk`` port and the servers behind it. Registers its protocols on ``host``."""

    def __init__(
        self,
        config: NetworkConfig,
        network: NetworkId,
        host: Any,
        me: PeerId,
        sign: Sign,
        blobs: BlobReader,
        may_fetch: BlobGate,
        report: Report,
        places: AddressGroups,
        traffic: TrafficLimit,
        costly: Callable[[PeerId], bool],
        connected: Callable[[], list[PeerId]],
    ) -> None:
        self._config = config
        self._host = host
        arriving = IncomingBlobs()
        answers = self._answers = BlobResponder(
            config, network, blobs, may_fetch, arriving, places, traffic
        )
        self._server = BulkServer(config, OwnCertificate(me, sign), answers, report, traffic)
        self._control = BulkControl(config, host, report)
        self._streams = StreamTransport(config, host)
        self._transport = BulkTransport(
            config, network, host, self._control, sign, self._streams, traffic
        )
        self._fetcher = BlobFetcher(
            config,
            network,
            self._transport,
            self._control,
            arriving,
            report,
            traffic,
            me,
            self._is_direct,
            costly,
            connected,
        )
        self.fetch, self.fetch_several = self._fetcher.fetch, self._fetcher.fetch_several
        control_server = BulkControlServer(config, network, answers, self._ticket, report, places)
        for protocol in (BLOB_PROTOCOL, COMPRESSED_PROTOCOL):
            host.set_stream_handler(protocol, BlobServer(config, answers, report).serve)
        host.set_stream_handler(BULK_PROTOCOL, control_server.serve)

    def _is_direct(self, peer: PeerId) -> bool:
        """Whether the newest connection, which new streams use, passes through no relay."""
        connections = self._host.get_network().get_connections(library_id(peer))
        return bool(connections) and not relayed(connections[-1])

    def _ticket(self, peer: PeerId) -> Ticket | NoTicket:
        """Refuse where plain TCP has failed already, so that the peer uses streams at once."""
        connections = self._host.get_network().get_connections(library_id(peer))
        if connections and all(map(through_page, connections)):
            return NoTicket(_THROUGH_PAGE_MS)
        return self._server.ticket(peer)

    @property
    def given_bytes(self) -> int:
        """The bytes of blobs that this node has served, over both transports."""
        return self._answers.given_bytes

    @property
    def port(self) -> int:
        """The TCP port of the bulk channel; 0 if there is none."""
        return self._server.port

    async def start(self, hosts: list[str], tasks: Tasks) -> None:
        """Listen on these hosts and serve in the background."""
        if self._config.bulk:
            await self._server.listen(hosts)
            tasks.start_soon(self._server.run)
        tasks.start_soon(self._transport.tidy)

    def disconnected(self, peer: PeerId) -> None:
        """Drop the kept streams of ``peer`` and, after its last connection, its TLS ones."""
        self._streams.disconnected(peer)
        self._control.pool.disconnected(peer)
        if not self._host.get_network().get_connections(library_id(peer)):
            self._server.disconnected(peer)
            self._transport.disconnected(peer)
