"""Circuit relay v2 client: dial and accept connections through relays.

A circuit goes through the same handshake, admission and bans as a direct connection.
"""

import logging
import random
import time
from collections.abc import Callable
from typing import Any

import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Status, StopMessage

from p2pfleet.adapters.network.addresses import (
    CIRCUIT,
    endpoint,
    named_endpoint,
    parse_dialable,
    with_peer,
)
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.admission import Admission
from p2pfleet.adapters.network.guard.fault_isolation import (
    describe,
    refused,
    reset_quietly,
    suppressed,
)
from p2pfleet.adapters.network.identity import library_id, peer_of
from p2pfleet.adapters.network.nat.circuit import (
    HOP,
    STOP,
    Refused,
    circuit_connection,
    finish,
    read_message,
    relayed,
    remote_endpoint,
    serving,
    write_message,
)
from p2pfleet.adapters.network.pages import PageDialler, through_page
from p2pfleet.adapters.network.streams import StreamFailed, TooLong, one_exchange, open_stream
from p2pfleet.core.model.ids import PeerId

logger = logging.getLogger(__name__)

_RELAYS = 2
_KEEP_EVERY_S = 5.0
_ASK_AGAIN_S = 60.0
_RENEW_S = 120.0
_REROUTES_AT_ONCE = 8
_GRACE_S = 2.0
_RELAY_ADDRESS_CHARS = 74
"""The longest address, less the length of two peer ids and the circuit."""


class Circuits:
    """Holds reservations on relays, and dials and accepts circuits.

    A relay that ``publishes`` needs its upload for its jobs. It is used only while no other relay
    leads to a peer.
    """

    def __init__(
        self,
        config: NetworkConfig,
        host: Any,
        admission: Admission,
        pages: PageDialler,
        relays: Callable[[], list[PeerId]],
        needed: Callable[[], bool],
        changed: Callable[[], None],
        arrived: Callable[[Any], None],
        protect: Callable[[Any], Any],
        publishes: Callable[[PeerId], bool],
    ) -> None:
        self._config = config
        self._host = host
        self._swarm = host.get_network()
        self._admission = admission
        self._pages = pages
        self._relays = relays
        self._needed = needed
        self._changed = changed
        self._arrived = arrived
        self._protect = protect
        self._reserved: dict[PeerId, tuple[float, str]] = {}
        self._publishes = publishes
        self._refused: dict[PeerId, float] = {}
        self._rerouted: dict[Any, float] = {}
        admission.dial_circuit = self.dial
        host.set_stream_handler(STOP, self.serve)

    def addresses(self) -> list[str]:
        """Return this node's relayed addresses, without its own id."""
        return [f"{way}{CIRCUIT}" for _, way in self._reserved.values()]

    # ---- reservations ------------------------------------------------------------------------

    async def keep_places(self) -> None:
        """Make and renew reservations while they are needed. Runs until cancelled."""
        while True:
            await trio.sleep(_KEEP_EVERY_S * random.uniform(0.8, 1.2))  # noqa: S311
            before = self.addresses()
            with suppressed("places on relays"):
                await self._keep()
            if self.addresses() != before:
                self._changed()
            with suppressed("other relays than a publisher"):
                await self._reroute_all()

    async def _keep(self) -> None:
        now = trio.current_time()
        for relay, (until, _) in list(self._reserved.items()):
            connected = self._direct(relay) is not None
            if not connected or not self._needed() or until < now:
                del self._reserved[relay]
            elif until - now < _RENEW_S:
                await self._reserve(relay)
        if not self._needed():
            return
        self._refused = {one: at for one, at in self._refused.items() if at + _ASK_AGAIN_S > now}
        asked = [*self._reserved, *self._refused]
        candidates = [one for one in self._relays() if one not in asked]
        random.shuffle(candidates)
        is_host = self._admission.essential
        candidates.sort(key=lambda one: (not is_host(one), self._publishes(one)))
        for relay in candidates[:4]:
            # A reservation with a publisher stays as a fallback, and keeps no other relay out.
            held = [
                one for one in self._reserved if self._publishes(relay) or not self._publishes(one)
            ]
            enough = len(held) >= _RELAYS or len(self._reserved) >= 2 * _RELAYS
            if enough and not is_host(relay):  # a caller may have only one of the hosts
                return
            if not await self._reserve(relay):
                self._refused[relay] = trio.current_time()

    def _direct(self, peer: PeerId) -> Any:
        """Return a direct outbound connection to ``peer``, whose address others can dial too."""
        for connection in self._swarm.get_connections(library_id(peer)):
            outbound = connection.direction.name == "OUTBOUND"
            if not connection.is_closed and outbound and not relayed(connection):
                return connection
        return None

    def _address_of(self, relay: PeerId) -> str | None:
        """Return where others can dial a relay. They cannot dial a page's port by plain TCP."""
        connection = self._direct(relay)
        if connection is None:
            return None
        remote = remote_endpoint(connection)
        found = [] if remote is None else [endpoint(*remote)]
        if through_page(connection) and (route := self._pages.route(library_id(relay))):
            # Without an ordinary address, any serves the peers that are connected to the relay.
            found = [route.address, *found, named_endpoint(route.url)]
        return next((one for one in found if 0 < len(one) <= _RELAY_ADDRESS_CHARS), None)

    async def _reserve(self, relay: PeerId) -> bool:
        address = self._address_of(relay)
        if address is None:
            return False
        seconds = self._config.negotiate_s
        try:
            async with one_exchange(self._host, library_id(relay), HOP, seconds) as stream:
                await write_message(stream, HopMessage(type=HopMessage.RESERVE))
                answer = await read_message(stream, HopMessage)
        except (StreamFailed, TooLong, Refused) as error:
            logger.debug("asking for a place: %s", describe(error))
            return False
        if answer.type != HopMessage.STATUS or answer.status != Status.OK:
            return False
        # The expiry is by the relay's clock and is untrusted, so clamp it.
        seconds = min(max(answer.reservation.expire - time.time(), 60.0), 3600.0)
        way = with_peer(address, relay)
        self._reserved[relay] = trio.current_time() + seconds, way
        return True

    # ---- connections -------------------------------------------------------------------------

    def through_publisher(self, peer: PeerId) -> bool:
        """Whether a peer is connected, and only through relays that publish."""
        connections = self._swarm.get_connections(library_id(peer))
        live = [one for one in connections if not one.is_closed]
        return bool(live) and all(map(self._is_costly, live))

    def _is_costly(self, connection: Any) -> bool:
        relays = map(_relay_in, connection.get_transport_addresses())
        return any(relay is not None and self._publishes(relay) for relay in relays)

    async def _reroute_all(self) -> None:
        """Move connections that pass through a publisher to other relays that the peers name."""
        now = trio.current_time()
        self._rerouted = {way: at for way, at in self._rerouted.items() if at + _ASK_AGAIN_S > now}
        moves = []
        for identity in list(self._swarm.connections):
            peer = peer_of(identity)
            if peer is not None and self.through_publisher(peer):
                moves += [(identity, one) for one in self._other_ways(identity)[:1]]
        async with trio.open_nursery() as nursery:
            for identity, address in moves[:_REROUTES_AT_ONCE]:
                self._rerouted[identity, address] = now
                nursery.start_soon(self._reroute, identity, address)

    def _other_ways(self, identity: Any) -> list[Any]:
        """Return a peer's addresses at connected relays that do not publish, if not just tried."""
        return [
            address
            for address in self._host.get_peerstore().known(identity)
            if (relay := _relay_in(address)) is not None
            and not self._publishes(relay)
            and self._direct(relay) is not None
            and (identity, address) not in self._rerouted
        ]

    async def _reroute(self, identity: Any, address: Any) -> None:
        """Connect through another relay first, so that one which does not work cuts nobody off."""
        try:
            with trio.fail_after(self._config.handshake_s):
                await self.dial(identity, address)
        except Exception as error:  # the library raises many kinds
            logger.debug("connecting through another relay: %s", describe(error))
            return
        await trio.sleep(_GRACE_S)
        peer = peer_of(identity)
        if peer is not None and not self.through_publisher(peer):
            for connection in list(filter(self._is_costly, self._swarm.get_connections(identity))):
                await connection.close()

    async def dial(self, identity: Any, address: Any) -> None:
        """Dial a peer through the relay in ``address``, which must be connected already.

        Raises :class:`StreamFailed`, :class:`Refused` or what libp2p raises.
        """
        relay = parse_dialable(str(address).partition(CIRCUIT)[0])
        if relay is None:
            raise Refused("no relay in the address")
        stream = await open_stream(self._host, library_id(relay[0]), HOP, self._config.negotiate_s)
        try:
            ask = HopMessage(type=HopMessage.CONNECT)
            ask.peer.id = identity.to_bytes()
            await write_message(stream, ask)
            answer = await read_message(stream, HopMessage, self._config.negotiate_s)
            if answer.type != HopMessage.STATUS or answer.status != Status.OK:
                raise Refused(f"the relay said {answer.status}")
            way = f"{with_peer(relay[1], relay[0])}{CIRCUIT}"
            raw = circuit_connection(stream, way, True, self._config.stall_s)
            await self._swarm.upgrade_outbound_raw_conn(self._protect(raw), identity)
        except BaseException:
            await reset_quietly(stream)
            raise

    async def serve(self, stream: Any) -> None:
        """Handle the STOP protocol, by which a relay offers an inbound circuit."""
        relay = peer_of(stream.muxed_conn.peer_id)
        place = None if relay is None else self._reserved.get(relay)
        async with serving(stream, "somebody through a relay"):
            ask = await read_message(stream, StopMessage)
            source = ID(ask.peer.id)
            reason = self._admission.ban(source)
            if ask.type != StopMessage.CONNECT or place is None:
                reason = "nobody asked for it"
            if reason is not None:
                refused(source, f"through a relay: {reason}")
                status = StopMessage(type=StopMessage.STATUS, status=Status.PERMISSION_DENIED)
                await write_message(stream, status)
                await finish(stream)
                return
            assert place is not None
            await write_message(stream, StopMessage(type=StopMessage.STATUS, status=Status.OK))
            way = place[1] + CIRCUIT
            raw = circuit_connection(stream, way, False, self._config.stall_s)
            await self._admission.inbound_circuit(self._protect(raw), way, self._arrived)


def _relay_in(address: Any) -> PeerId | None:
    """Return the relay that an address leads through, if any."""
    way, circuit, _ = str(address).partition(CIRCUIT)
    relay = parse_dialable(way) if circuit else None
    return None if relay is None else relay[0]
