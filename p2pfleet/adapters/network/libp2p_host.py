"""Build a libp2p host with its automatic connection management disabled."""

from collections.abc import Callable
from functools import partial
from typing import Any

from libp2p import new_host
from libp2p.abc import INotifee
from libp2p.network.config import ConnectionConfig, RetryConfig
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE

from p2pfleet.adapters.network import muxer
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.discovery.peerstore import BoundedPeerStore
from p2pfleet.adapters.network.fast_streams import make_quick
from p2pfleet.adapters.network.guard.admission import MAX_CONNECTIONS_PER_PEER
from p2pfleet.adapters.network.guard.connection_gater import ConnectionGater
from p2pfleet.adapters.network.guard.fault_isolation import TimedHandler
from p2pfleet.adapters.network.guard.rate_limits import AddressGroups
from p2pfleet.adapters.network.patches import replace

_TIMED = {
    "/ipfs/id/1.0.0": 15.0,
    "/ipfs/id/push/1.0.0": 15.0,
    "/ipfs/kad/1.0.0": 60.0,
    "/ipfs/ping/1.0.0": 600.0,
}
"""The protocols that libp2p serves itself, and the longest life of a stream in seconds."""


def library_host(
    config: NetworkConfig,
    pair: Any,
    exchange: Any,
    listen: list[Any],
    gater: ConnectionGater,
    yamux: Any,
    peerstore: BoundedPeerStore,
) -> Any:
    """Build a host with the identity ``pair`` and the Noise key ``exchange``. It speaks only Noise
    and ``yamux``, never retries or prunes, and lets ``gater`` check each handshake."""
    limit = (config.max_peers + config.spare_peers) * MAX_CONNECTIONS_PER_PEER + 8
    host = new_host(
        key_pair=pair,
        listen_addrs=listen,
        sec_opt={NOISE: gater.noise(pair, exchange.private_key)},
        muxer_opt={muxer.PROTOCOL: yamux},
        peerstore_opt=peerstore,
        connection_config=ConnectionConfig(
            max_connections=limit,
            min_connections=0,
            low_watermark=0,
            high_watermark=limit,
            max_connections_per_peer=MAX_CONNECTIONS_PER_PEER + 1,
            inbound_upgrade_timeout=config.handshake_s,
            outbound_upgrade_timeout=config.dial_s,
            inbound_stream_protocol_negotiation_timeout=config.negotiate_s,
            outbound_stream_protocol_negotiation_timeout=config.negotiate_s,
        ),
        # The addresses that peers claim to observe are not trusted.
        disable_identify_address_discovery=True,
    )
    swarm: Any = host.get_network()
    peerstore.keep = lambda identity: identity in swarm.connections
    muxer.use_own_muxer(swarm)
    # The library's fixed 30 s would cut a longer timeout short.
    longest_s = max(config.handshake_s, config.dial_s)
    security = swarm.upgrader.security_multistream._selector
    replace(security, "select", partial(security.select, negotiate_timeout=longest_s))
    replace(swarm.upgrader.muxer_multistream, "negotiate_timeout", longest_s)
    make_quick(host)
    replace(swarm, "retry_config", RetryConfig(max_retries=0))
    # The resource manager never releases what ends abnormally. Admission control and the stream
    # guard bound the same resources.
    swarm.set_resource_manager(None)
    replace(swarm.auto_connector, "maybe_connect", _nothing)
    replace(swarm.auto_connector, "run_background_task", _nothing)
    return host


def limit_answers(host: Any, places: AddressGroups) -> None:
    """Put time and rate limits on libp2p's own stream handlers."""
    for protocol, seconds in _TIMED.items():
        if handler := host.multiselect.handlers.get(protocol):  # the DHT may be off
            host.set_stream_handler(protocol, TimedHandler(protocol, handler, seconds, places))


def notice_connections(
    swarm: Any, opened: Callable[[Any], None], closed: Callable[[Any], None]
) -> None:
    """Call ``opened`` and ``closed`` for every connection."""
    swarm.register_notifee(_Notices(opened))
    # The library's notice comes a tenth of a second late, perhaps after the next connection.
    remove = swarm.remove_conn

    def removed(conn: Any) -> None:
        remove(conn)
        swarm._round_robin_index.pop(conn.muxed_conn.peer_id, None)  # kept for every key ever met
        closed(conn)

    replace(swarm, "remove_conn", removed)


class _Notices(INotifee):  # type: ignore[misc]
    """Passes the swarm's notices of new connections on."""

    def __init__(self, opened: Callable[[Any], None]) -> None:
        self._opened = opened

    async def connected(self, network: Any, conn: Any) -> None:
        self._opened(conn)

    async def disconnected(self, network: Any, conn: Any) -> None: ...

    async def opened_stream(self, network: Any, stream: Any) -> None: ...

    async def closed_stream(self, network: Any, stream: Any) -> None: ...

    async def listen(self, network: Any, multiaddr: Any) -> None: ...

    async def listen_close(self, network: Any, multiaddr: Any) -> None: ...


async def _nothing(*_: Any) -> None:
    """Stand in for libp2p's automatic dialling."""
