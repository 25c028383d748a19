"""Decide from which peers to ask for compressed transfers."""

from collections import OrderedDict
from typing import Any

import trio

from p2pfleet.adapters.network.guard.rate_limits import MAX_TRACKED_PEERS, remember
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.subnets import address_group, is_loopback

FAST_BYTES_PER_S = 12.5e6
"""100 Mbit/s. Beyond it, compression takes about as long as the bytes that it saves."""
MEASURED_BYTES = 256 * 1024
"""A shorter transfer may fit into the burst that a slow link allows."""
PLAIN_S = 60.0


class CompressionPolicy:
    """Wants compression unless the peer is on this machine, or was lately fast or without it."""

    def __init__(self, host: Any) -> None:
        self._host = host
        self._plain_until: OrderedDict[PeerId, float] = OrderedDict()

    def wanted(self, peer: PeerId) -> bool:
        """Whether to ask ``peer`` for a compressed transfer now."""
        return self._plain_until.get(peer, 0.0) <= trio.current_time() and not self._is_local(peer)

    def received(self, peer: PeerId, wire_bytes: int, seconds: float) -> None:
        """Note the size on the wire and the duration of a transfer."""
        if wire_bytes >= max(MEASURED_BYTES, seconds * FAST_BYTES_PER_S):
            self.pause(peer)

    def pause(self, peer: PeerId) -> None:
        """Ask ``peer`` for plain bytes for a while."""
        remember(self._plain_until, peer, trio.current_time() + PLAIN_S, MAX_TRACKED_PEERS)

    def _is_local(self, peer: PeerId) -> bool:
        connections = self._host.get_network().get_connections(library_id(peer))
        remotes = (one.muxed_conn.get_remote_address() for one in connections)
        return any(is_loopback(address_group(str(one[0]))) for one in remotes if one)
