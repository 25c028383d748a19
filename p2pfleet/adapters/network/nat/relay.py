"""Circuit relay v2 server: carry connections for nodes that cannot be dialled.

A node behind NAT reserves a slot and advertises the route through this node. Circuits are limited
in number, duration and bytes, and per peer and address. py-libp2p's relay has no limit per address
and checks a circuit's deadline only when data passes.
"""

import logging
import time
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Any

import trio
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Status, StopMessage

from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.fault_isolation import describe, refused, reset_quietly
from p2pfleet.adapters.network.guard.rate_limits import Buckets, party_of
from p2pfleet.adapters.network.identity import peer_of
from p2pfleet.adapters.network.muxer import MAX_WINDOW_BYTES
from p2pfleet.adapters.network.nat.circuit import (
    HOP,
    STOP,
    Refused,
    finish,
    read_message,
    relayed,
    remote_endpoint,
    serving,
    write_message,
)
from p2pfleet.adapters.network.streams import (
    StreamFailed,
    TooLong,
    open_stream,
    read_some,
    write_with_timeout,
)
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.rates.token_bucket import TokenBucket
from p2pfleet.ports.traffic import OverBudget, TrafficLimit

logger = logging.getLogger(__name__)

_READ_BYTES = 32 * 1024
_REQUESTS_PER_S = 2.0


class Relay:
    """Grants reservations and carries circuits, while ``serves`` returns true."""

    def __init__(
        self,
        config: NetworkConfig,
        host: Any,
        serves: Callable[[], bool],
        addresses: Callable[[], list[Any]],
        traffic: TrafficLimit,
        essential: Callable[[PeerId], bool],
    ) -> None:
        self._essential = essential
        self._traffic = traffic
        self._config = config
        self._host = host
        self._serves = serves
        self._addresses = addresses
        self._reserved: OrderedDict[Any, tuple[float, str]] = OrderedDict()
        # A circuit counts for both of its peers, and for the caller's address group.
        self._circuits: Counter[Any] = Counter()
        self._requests = Buckets(_REQUESTS_PER_S, 64.0)
        self._bytes = TokenBucket(
            config.relay_bytes_per_s, config.relay_bytes_per_s, trio.current_time
        )
        host.set_stream_handler(HOP, self.serve)

    @property
    def circuits(self) -> int:
        """How many connections are carried now."""
        return self._circuits.total() // 3

    async def serve(self, stream: Any) -> None:
        """The stream handler: one request."""
        async with serving(stream, "a request to relay"):
            message = await read_message(stream, HopMessage)
            if message.type == HopMessage.RESERVE:
                await self._reserve(stream)
            elif message.type == HopMessage.CONNECT:
                await self._connect(stream, ID(message.peer.id))
            else:
                await _say(stream, Status.MALFORMED_MESSAGE)

    def _endpoint(self, identity: Any) -> str | None:
        """Return whom the limits by address charge for a directly connected peer."""
        for connection in self._host.get_network().get_connections(identity):
            found = None if connection.is_closed else remote_endpoint(connection)
            if found is not None:
                return party_of(self._config, identity, found[0])
        return None

    # ---- reservations ------------------------------------------------------------------------

    def _reservation_refused(self, identity: Any, place: str | None) -> str | None:
        self._forget()
        config = self._config
        if not self._serves():
            return "this node is not a relay"
        if place is None:
            return "a relayed peer cannot reserve a slot"
        peer = peer_of(identity)
        if identity not in self._reserved and not (peer and self._essential(peer)):
            if len(self._reserved) >= config.relay_reservations:
                return "no relay slot is left"
            here = sum(one == place for _, one in self._reserved.values())
            if here >= config.relay_reservations_per_address:
                return f"{here} slots are reserved from {place}"
        return None if self._requests[place.encode()].take() else "too many requests"

    def _forget(self) -> None:
        connections = self._host.get_network().connections
        for identity, (until, _) in list(self._reserved.items()):
            if until < trio.current_time() or identity not in connections:
                del self._reserved[identity]

    async def _reserve(self, stream: Any) -> None:
        identity = stream.muxed_conn.peer_id
        place = None if relayed(stream.swarm_conn) else self._endpoint(identity)
        reason = self._reservation_refused(identity, place)
        if reason is not None or place is None:
            refused(identity, f"a slot on this relay: {reason}")
            await _say(stream, Status.RESERVATION_REFUSED)
            return
        self._reserved[identity] = trio.current_time() + self._config.relay_reservation_s, place
        answer = HopMessage(type=HopMessage.STATUS, status=Status.OK)
        answer.reservation.expire = int(time.time() + self._config.relay_reservation_s)
        answer.reservation.addrs.extend(one.to_bytes() for one in self._addresses()[:8])
        self._limit(answer.limit)
        await write_message(stream, answer)
        await finish(stream)

    def _limit(self, limit: Any) -> None:
        limit.duration = int(self._config.relay_circuit_s)
        limit.data = self._config.relay_circuit_bytes

    # ---- circuits ----------------------------------------------------------------------------

    def _circuit_refused(self, source: Any, target: Any, place: str | None) -> Any:
        config = self._config
        self._forget()
        if not self._serves() or place is None or source == target:
            return Status.PERMISSION_DENIED
        if target not in self._reserved:
            return Status.NO_RESERVATION
        most, called = config.relay_circuits_per_peer, peer_of(target)
        # Every volunteer of a private job needs a connection to its publisher.
        needed = config.members_only and called is not None and self._essential(called)
        if (
            self.circuits >= config.relay_circuits
            or self._circuits[source] >= most
            or (self._circuits[target] >= most and not needed)
            or self._circuits[place] >= -(-config.relay_circuits // 2)
            or not self._requests[place.encode()].take()
            or not self._has_room(self.circuits + 1)
        ):
            return Status.RESOURCE_LIMIT_EXCEEDED
        return None

    def _has_room(self, circuits: int) -> bool:
        """Whether the traffic limit covers a full flow-control window for each circuit."""
        try:
            self._traffic.check(circuits * MAX_WINDOW_BYTES)
        except OverBudget:
            return False
        return True

    async def _connect(self, stream: Any, target: Any) -> None:
        source = stream.muxed_conn.peer_id
        place = None if relayed(stream.swarm_conn) else self._endpoint(source)
        reason = self._circuit_refused(source, target, place)
        if reason is not None:
            refused(source, f"a connection through this relay: {Status.Name(reason)}")
            await _say(stream, reason)
            return
        self._circuits.update((source, target, place))
        onward = None
        try:
            onward = await self._onward(source, target)
            if onward is None:
                await _say(stream, Status.CONNECTION_FAILED)
                return
            answer = HopMessage(type=HopMessage.STATUS, status=Status.OK)
            self._limit(answer.limit)
            await write_message(stream, answer)
            await self._carry(stream, onward)
        finally:
            self._circuits.subtract((source, target, place))
            self._circuits += Counter()
            if onward is not None:
                await reset_quietly(onward)

    async def _onward(self, source: Any, target: Any) -> Any:
        """Open the circuit's stream to ``target``; return ``None`` if it refuses."""
        stream = None
        try:
            stream = await open_stream(self._host, target, STOP, self._config.negotiate_s)
            ask = StopMessage(type=StopMessage.CONNECT)
            ask.peer.id = source.to_bytes()
            self._limit(ask.limit)
            await write_message(stream, ask)
            answer = await read_message(stream, StopMessage, self._config.negotiate_s)
            if answer.type == StopMessage.STATUS and answer.status == Status.OK:
                return stream
        except (StreamFailed, TooLong, Refused) as error:
            logger.debug("the other half of a circuit: %s", describe(error))
        if stream is not None:
            await reset_quietly(stream)
        return None

    async def _carry(self, one: Any, other: Any) -> None:
        left = self._config.relay_circuit_bytes  # for both directions together

        async def pump(source: Any, target: Any) -> None:
            nonlocal left
            try:
                while left > 0 and self._has_room(self.circuits):
                    data = await read_some(source, _READ_BYTES)
                    if not data:
                        break
                    left -= len(data)
                    pause = self._bytes.owe(len(data))
                    if pause > 0:
                        await trio.sleep(pause)
                    await write_with_timeout(target, data, self._config.stall_s)
            except StreamFailed as error:
                logger.debug("a circuit: %s", describe(error))
            nursery.cancel_scope.cancel()

        with trio.move_on_after(self._config.relay_circuit_s):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pump, one, other)
                nursery.start_soon(pump, other, one)


async def _say(stream: Any, status: Any) -> None:
    try:
        await write_message(stream, HopMessage(type=HopMessage.STATUS, status=status))
        await finish(stream)
    except StreamFailed as error:
        logger.debug("an answer: %s", describe(error))
