"""Network settings, including the limits that protect a node from untrusted peers."""

from typing import Literal

import msgspec

from p2pfleet.core.rules.hosts import HOST_PEERS
from p2pfleet.ports.network import PageRoute

ROOM = 64
"""The machines behind one address that the entry points of an open project are sized for."""


class NetworkConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of :func:`open_network`. Durations in seconds, rates per second.

    ``listen``, ``announce`` and ``bootstrap`` are multiaddresses. ``announce`` replaces the
    advertised addresses (for a forwarded port); by default they are the listening ones, with a
    wildcard expanded to the machine's interfaces. A bootstrap address ends in ``/p2p/<id>``, or is
    a ``/dnsaddr``.

    ``pages`` are dialled when TCP fails, for which their peers get ``connect_before_page_s``. The
    process of this node's own page forwards connections to the local channel ``page_channel``.

    ``max_peers`` bounds the peers that have a session. Up to ``spare_peers`` more may stay
    connected for ``spare_s``, so that newcomers can query a full node's DHT. A node that admits
    ``members_only`` applies no limit by address after the handshake.

    A watched peer is pinged after ``beat_s`` of silence and dropped after ``silence_s``. Any other
    is pinged after ``ping_every_s``, and has ``ping_timeout_s`` to answer.

    Rate limits apply per peer, and four times as high per address, except on loopback (unless
    ``budget_loopback``). ``useless_per_s`` limits messages that were not accepted; a peer over it
    is read more slowly. ``frames_per_s`` limits yamux frames, and Noise messages under a KiB.
    ``held_bytes_per_peer`` and ``held_bytes`` bound all buffers together.

    ``query_s`` is the timeout of one DHT query, ``lookup_s`` of a whole look-up. Look-ups for
    target peers are ``attend_every_s`` apart, and ``attend_again_s`` for the same key (with
    back-off while they find nobody new). A new key waits ``attend_first_s``; provides are
    ``provide_pause_s`` apart. A full node evicts a peer for a newcomer every ``room_every_s``.
    ``mdns`` turns on announcing and discovery on the LANs that the node listens on.
    Without ``dht``, the node neither queries nor serves the DHT.

    ``relay`` says whether the node relays for peers that cannot be dialled (``auto``: if it can be
    dialled itself); ``off`` also stops it from using relays. ``relay_circuit_bytes`` and
    ``relay_circuit_s`` bound one circuit, ``relay_bytes_per_s`` all together.

    ``upnp`` says whether the router is asked to forward the node's ports (``auto``: once peers see
    the node behind NAT and cannot dial it). The mappings are renewed every ``upnp_renew_s``.

    ``bulk_port`` is the TCP port of the bulk channel (0: the system chooses), on the hosts of
    ``listen``. Blobs of at least ``bulk_from_bytes`` open a connection of that channel, and those
    of at least ``pieces_from_bytes`` are fetched from up to ``piece_sources`` peers at once.
    Without ``super_seeding``, a downloader never has to wait for a piece that others have had.
    """

    listen: tuple[str, ...] = ("/ip4/127.0.0.1/tcp/0",)
    announce: tuple[str, ...] = ()
    bootstrap: tuple[str, ...] = ()
    pages: tuple[PageRoute, ...] = ()
    page_channel: str = ""

    hosting: bool = False
    members_only: bool = False
    max_peers: int = 50
    target_peers: int = 24
    spare_peers: int = 16
    spare_s: float = 30.0
    max_peers_per_address: int = 8
    max_peers_on_loopback: int = 256
    max_handshakes: int = 64
    handshake_s: float = 20.0
    accepts_per_s: float = 100.0
    accepts_per_address_s: float = 2.0

    connect_s: float = 6.0
    connect_before_page_s: float = 2.0
    dial_s: float = 20.0
    negotiate_s: float = 20.0
    max_dials: int = 3
    retry_first_s: float = 1.0
    retry_max_s: float = 300.0
    known_peers: int = 1024

    beat_s: float = 3.0
    silence_s: float = 9.0
    ping_every_s: float = 30.0
    ping_timeout_s: float = 15.0
    greeting_s: float = 30.0

    events: int = 64
    send_queue_messages: int = 256
    send_queue_bytes: int = 4 * 2**20
    send_timeout_s: float = 10.0
    stall_s: float = 60.0
    messages_per_s: float = 5_000.0
    message_bytes_per_s: float = 32.0 * 2**20
    announcements_per_s: float = 5.0
    announcements_burst: float = 64.0
    gossip_bytes_per_s: float = 512.0 * 2**10
    frames_per_s: float = 2_000.0
    max_streams_per_peer: int = 64
    streams_per_s: float = 200.0
    useless_per_s: float = 50.0
    useless_burst: float = 1_000.0
    held_bytes_per_peer: int = 8 * 2**20
    held_bytes: int = 64 * 2**20
    budget_loopback: bool = False

    reject_limit: int = 8
    reject_window_s: float = 60.0
    ban_s: float = 600.0
    address_ban_peers: int = 3
    failed_handshakes_per_address: int = 30

    mdns: bool = True
    dht: bool = True
    upnp: Literal["auto", "on", "off"] = "off"
    upnp_renew_s: float = 600.0

    relay: Literal["auto", "on", "off"] = "auto"
    relay_reservations: int = 32
    relay_reservations_per_address: int = 8
    relay_reservation_s: float = 1800.0
    relay_circuits: int = 64
    relay_circuits_per_peer: int = 16
    relay_circuit_s: float = 7200.0
    relay_circuit_bytes: int = 512 * 2**20
    relay_bytes_per_s: float = 4.0 * 2**20

    provide_every_s: float = 180.0
    query_s: float = 5.0
    lookup_s: float = 30.0
    lookup_first_s: float = 0.5
    lookup_max_s: float = 120.0

    attend_first_s: float = 2.0
    attend_every_s: float = 0.5
    attend_again_s: float = 20.0
    provide_pause_s: float = 1.0
    room_every_s: float = 30.0

    serves: int = 16
    serves_per_peer: int = 2
    fetches: int = 8
    blob_idle_s: float = 120.0
    blob_answer_s: float = 45.0
    blob_chunk_s: float = 20.0

    bulk: bool = True
    bulk_port: int = 0
    bulk_from_bytes: int = 256 * 1024
    bulk_connections: int = 64
    bulk_connections_per_peer: int = 4
    bulk_connections_per_address: int = 16
    bulk_handshakes: int = 16
    bulk_connect_s: float = 2.0
    bulk_handshake_s: float = 10.0
    bulk_idle_s: float = 60.0
    bulk_ticket_s: float = 20.0
    bulk_tickets: int = 512
    bulk_unreachable_s: float = 300.0

    pieces_from_bytes: int = 4 * 2**20
    piece_sources: int = 6
    super_seeding: bool = True
    piece_timeout_s: float = 45.0

    def for_rooms(self, places: int) -> NetworkConfig:
        """Raise the limits for a node that many machines behind one address have to reach."""
        scale = -(-places // HOST_PEERS)
        return msgspec.structs.replace(
            self,
            max_peers=places,
            max_peers_per_address=max(ROOM, places // 4),
            accepts_per_address_s=4.0,
            failed_handshakes_per_address=2 * ROOM,
            spare_peers=self.spare_peers * scale,
            max_handshakes=self.max_handshakes * min(scale, 4),
            held_bytes=self.held_bytes * scale,
        )

    def for_host(self, places: int = HOST_PEERS) -> NetworkConfig:
        """Raise the limits for a project's host, on which every member may depend."""
        scale = -(-places // HOST_PEERS)
        return msgspec.structs.replace(
            self.for_rooms(places),
            hosting=True,
            max_peers_on_loopback=512 * scale,
            relay_reservations=HOST_PEERS * scale,
            relay_reservations_per_address=ROOM * scale,
            relay_circuits=1024 * scale,
            relay_circuits_per_peer=64,
            relay_bytes_per_s=32.0 * 2**20 * scale,
            serves=64 * min(scale, 2),
            bulk_connections=256 * scale,
            bulk_connections_per_address=ROOM * scale,
            bulk_tickets=self.bulk_tickets * scale,
            super_seeding=False,
        )

    def patient(self, times: int) -> NetworkConfig:
        """Multiply the timeouts by ``times``, for a slow link or an overloaded machine."""
        stretched = {name: times * getattr(self, name) for name in _TIMEOUTS}
        return msgspec.structs.replace(self, **stretched)


_TIMEOUTS = (
    "handshake_s", "connect_s", "connect_before_page_s", "dial_s", "negotiate_s", "greeting_s",
    "beat_s", "silence_s", "ping_every_s", "ping_timeout_s", "send_timeout_s",
    "query_s", "lookup_s", "attend_first_s", "attend_every_s", "attend_again_s",
)  # fmt: skip
