"""Give each new connection its :class:`Origin`, which ``p2pfleet peers`` shows.

The origin is that of the dial which made the connection. A peer that several sources name is
therefore attributed to the one whose address was used, and to none of them if it dialled first.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from libp2p.kad_dht.common import PROTOCOL_ID as DHT_PROTOCOL

from p2pfleet.adapters.network.addresses import is_relayed
from p2pfleet.adapters.network.patches import replace
from p2pfleet.ports.network import Origin

BOOTSTRAP, DHT, MDNS = Origin("bootstrap"), Origin("dht"), Origin("mdns")
INBOUND, REMEMBERED = Origin("inbound"), Origin("remembered")


class Origins:
    """The origins of the dials in flight. A peer has at most one such dial."""

    def __init__(self, host: Any) -> None:
        self._dials: dict[Any, Origin] = {}
        self._queried: list[Any] = []
        self._new_stream = host.new_stream
        replace(host, "new_stream", self._noting_queries)

    async def _noting_queries(self, identity: Any, protocols: Sequence[str]) -> Any:
        if DHT_PROTOCOL not in protocols:
            return await self._new_stream(identity, protocols)
        self._queried.append(identity)
        try:
            return await self._new_stream(identity, protocols)
        finally:
            self._queried.remove(identity)

    def of_library_dial(self, identity: Any) -> Origin:
        """Return the origin of a dial that libp2p begins in order to open a stream.

        Only the DHT opens streams to new peers. Gossip and identify dial one that has just left.
        """
        return DHT if identity in self._queried else REMEMBERED

    @contextmanager
    def dialling(self, identity: Any, origin: Origin) -> Iterator[None]:
        """Attribute an outbound connection to ``origin`` for the duration of the block."""
        self._dials[identity] = origin
        try:
            yield
        finally:
            del self._dials[identity]

    def of_new(self, identity: Any, direction: str, older: Sequence[Any]) -> Origin:
        """Return the origin of a new connection to a peer that has the ``older`` ones.

        A punched hole or another relay replaces a relayed connection, and inherits its origin.
        """
        for one in older:
            if any(map(is_relayed, one.get_transport_addresses())):
                inherited: Origin = one.muxed_conn.origin
                return inherited
        return self._dials.get(identity, REMEMBERED) if direction == "outbound" else INBOUND
