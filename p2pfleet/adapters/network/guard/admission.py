"""Admission control: limits on inbound sockets, handshakes, addresses and peers."""

from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from typing import Any, Protocol

import trio
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.exceptions import SwarmException
from libp2p.transport.exceptions import OpenConnectionError
from multiaddr import Multiaddr

from p2pfleet.adapters.network.addresses import CIRCUIT, is_relayed, parse_dialable
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.address_shares import AddressShares, HandshakeQueue
from p2pfleet.adapters.network.guard.bans import Bans
from p2pfleet.adapters.network.guard.connection_gater import ConnectionGater
from p2pfleet.adapters.network.guard.fault_isolation import (
    close_quietly,
    describe,
    refused,
    shielded,
)
from p2pfleet.adapters.network.guard.rate_limits import Buckets, counting
from p2pfleet.adapters.network.guard.refusals import NoPlace, Refusals
from p2pfleet.adapters.network.guard.socket_meter import ATTEMPT_BYTES
from p2pfleet.adapters.network.identity import library_id, peer_of
from p2pfleet.adapters.network.names import resolve_host
from p2pfleet.adapters.network.origins import Origins
from p2pfleet.adapters.network.patches import replace
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.rates.token_bucket import TokenBucket
from p2pfleet.core.rules.subnets import address_group, is_loopback, site_of
from p2pfleet.core.wire.names import ADDRESS_FULL_PROTOCOL, FULL_PROTOCOL
from p2pfleet.ports.network import Origin

MAX_CONNECTIONS_PER_PEER = 2
_NOBODY = "this node is not accepting connections"
_FULL = "too many peers are connected already"
_ASK_FULL_HOST_S = 1800.0
"""A node that has a host leaves one that refused it alone for so long."""
_SUPERSEDED_S = 3.0
_CIRCUITS = "relays"
_RETURNS_PER_S = 0.5
_RETURNS_AT_ONCE = 4.0
_NAME_QUERIES = 8
MAX_PAUSE_S = 4.0
"""The longest delay for connections from an address where banned peers keep reconnecting. It is
below every handshake timeout, so other peers at that address still get in."""


class _NotAdmitted(SwarmException):  # type: ignore[misc]
    """The handshake succeeded, but the peer is refused, not necessarily through its own fault."""

    def __init__(self, reason: str | None, banned: bool) -> None:
        super().__init__(reason)
        self.banned = banned


class Pages(Protocol):
    """What dialling needs of ``PageDialler``, which documents the methods."""

    def is_due(self, identity: Any) -> bool: ...

    def connect_s(self, identity: Any) -> float: ...

    async def open(self, identity: Any) -> Any: ...


class Admission:
    """Checks every inbound and outbound connection of the swarm.

    Replaces libp2p's inbound path, which never frees a connection's task and slot, so that a node
    would stop accepting after 250 connections.
    """

    def __init__(
        self,
        config: NetworkConfig,
        swarm: Any,
        me: PeerId,
        bans: Bans,
        gater: ConnectionGater,
        pages: Pages,
        essential: Callable[[PeerId], bool],
        refusals: Refusals,
        origins: Origins,
    ) -> None:
        self._origins = origins
        self.essential = essential
        self._refusals = refusals
        self._avoided: frozenset[PeerId] = frozenset()
        self.hosts: set[PeerId] = set()
        """The hosts at which this node has a place."""
        self.shares = AddressShares(config)
        self._queue = HandshakeQueue(config.handshake_s / 2)
        self._sites: dict[trio.lowlevel.Task, str] = {}
        """The site of each inbound connection, by the task that serves it."""
        self._pages = pages
        self._config = config
        self._swarm = swarm
        self._me = me
        self._bans = bans
        self._gater = gater
        self._inbound: Counter[str] = Counter()
        self._shaking: Counter[str] = Counter()
        self._accepts = TokenBucket(
            config.accepts_per_s, config.accepts_per_s * 2, trio.current_time
        )
        self._accepts_from = Buckets(config.accepts_per_address_s, config.accepts_per_address_s * 8)
        self._returns = Buckets(_RETURNS_PER_S, _RETURNS_AT_ONCE)
        self.came_back = 0
        """The number of handshakes by banned peers."""
        """How many dials in a row ended right after the handshake, without a reason."""
        self._adding: Counter[PeerId] = Counter()
        self._dials: dict[Any, trio.Event] = {}
        self._dialling = trio.CapacityLimiter(config.max_dials)
        self._closed = False
        self.alone = False
        self.dial_circuit: Callable[[Any, Any], Any] | None = None
        """Dials an address that leads through a relay."""
        self._add_conn: Callable[..., Any] = swarm.add_conn
        self._dial_peer: Callable[..., Any] = swarm.dial_peer
        self._upgrade: Callable[..., Any] = swarm.upgrader.upgrade_connection
        replace(swarm.upgrader, "upgrade_connection", self._upgrade_admitted)
        replace(swarm, "_handle_inbound_connection", self._accepted)
        replace(swarm, "add_conn", self.add)
        replace(swarm, "dial_peer", self.dial)
        for transport in swarm.transport_manager.get_transports():
            replace(transport, "dial", _limited(transport.dial, pages.connect_s, gater))

    @property
    def capacity(self) -> int:
        """Peers that may be connected at once, spare ones included."""
        return self._config.max_peers + self._config.spare_peers

    def close(self) -> None:
        """Refuse everybody from now on."""
        self._closed = True

    def avoid(self, hosts: frozenset[PeerId]) -> None:
        """Refuse these hosts, instead of the earlier ones."""
        self._avoided = hosts

    def _refusal_of_address(self, group: str) -> str | None:
        config = self._config
        if self._closed or self.alone or self._gater.traffic.offline:
            return _NOBODY
        if self._bans.banned(group):
            return f"{group} is banned for what its peers sent"
        if self._inbound.total() >= self.capacity * MAX_CONNECTIONS_PER_PEER:
            return "too many inbound connections"
        if self._shaking.total() >= config.max_handshakes:
            return "too many handshakes at once"
        return None

    async def _accepted(self, socket: Any, listening: Any) -> None:
        await self.inbound(RawConnection(socket, False), listening)

    async def inbound(self, socket: Any, listening: Any) -> None:
        """Serve one raw connection, accepted by TCP or through the page, until it ends."""
        remote = socket.get_remote_address()
        if remote is None:
            await _close_socket(socket)
            return
        group = address_group(str(remote[0]))
        task, site = trio.lowlevel.current_task(), site_of(group)
        self._sites[task] = site
        try:
            with ExitStack() as counted:
                async with self._queue.turn(site) as in_time:
                    reason = self._refusal_of_address(group)
                    if reason or not in_time:
                        refused(None, reason or f"too many handshakes at once from {site}")
                        self._gater.traffic.count(ATTEMPT_BYTES)
                        return
                    counted.enter_context(counting(self._inbound, site))
                    await trio.sleep(self._accepts.owe(1))
                    if not is_loopback(site):
                        await trio.sleep(self._accepts_from[site].owe(1))
                    await trio.sleep(min(self._returns[group.encode()].owe(0), MAX_PAUSE_S))
                    muxed = await self._shake_hands(socket, listening, group)
                if muxed is not None:
                    if self._config.members_only:  # a member's handshake is refunded
                        self._accepts_from[site].owe(-1)
                    await muxed.event_closed.wait()
        finally:
            del self._sites[task]
            self.shares.leave(task)
            await _close_socket(socket)

    async def _shake_hands(self, socket: Any, listening: Any, group: str) -> Any:
        try:
            with counting(self._shaking, group), trio.fail_after(self._config.handshake_s):
                return await self._swarm.upgrade_inbound_raw_conn(
                    self._gater.protected(socket), listening
                )
        except trio.TooSlowError:
            refused(None, f"handshake from {group} took too long")
            self._bans.failed_handshake(group)
        except Exception as error:
            cause = error.__cause__ or error
            refused(None, f"handshake from {group}: {describe(cause)}")
            turned_away = next((e for e in (error, cause) if isinstance(e, _NotAdmitted)), None)
            if turned_away is None:
                self._bans.failed_handshake(group)
            elif turned_away.banned:
                self._came_back(group)
        return None

    def _came_back(self, group: str) -> None:
        """Charge an address for a banned peer's handshake, up to a delay of ``MAX_PAUSE_S``."""
        self.came_back += 1
        returns = self._returns[group.encode()]
        if returns.owe(0) < MAX_PAUSE_S:
            returns.owe(1)

    async def _upgrade_admitted(self, secured: Any, identity: Any) -> Any:
        """Negotiate a muxer only with an admitted peer, so that others cost just a handshake."""
        if (reason := self._take_place(identity)) is not None:
            self.shares.leave(trio.lowlevel.current_task())
            await self._refusals.tell_caller(secured, identity, reason)
            text = _FULL if reason == FULL_PROTOCOL else "too many peers from its address"
            refused(identity, text)
            raise _NotAdmitted(text, banned=False)
        try:
            return await self._upgrade(secured, identity)
        except Exception as error:
            if secured.is_initiator and isinstance(error.__cause__, NoPlace):
                await self._refusals.hear(secured, identity, error.__cause__)
            raise

    def _take_place(self, identity: Any) -> str | None:
        """Count a peer for its site; return the protocol name of the reason if it gets no place.

        Raises :class:`_NotAdmitted` for any other refusal.
        """
        task, peer, shares = trio.lowlevel.current_task(), peer_of(identity), self.shares
        site = self._sites.get(task)
        limited = peer is not None and not self.essential(peer)
        if peer and site and limited:
            shares.enter(task, peer, site)
        if self.refusal(identity) == _FULL:
            return FULL_PROTOCOL
        self._check(identity)
        if not (peer and site and limited):
            return None
        if shares.over_limit(site):
            return ADDRESS_FULL_PROTOCOL
        connected = self._swarm.connections
        full = identity not in connected and len(connected) >= self._config.max_peers
        # A site beyond its share gets no spare place either.
        crowds = full and shares.over_share(peer) and not shares.gives_way(peer)
        return FULL_PROTOCOL if crowds else None

    def _check(self, identity: Any) -> None:
        """Raises :class:`_NotAdmitted`."""
        reason = self.refusal(identity)
        if reason is not None:
            refused(identity, reason)
            peer = peer_of(identity)
            # A peer that is only held off has done nothing wrong.
            banned = peer is not None and self._bans.left_ms(peer) > 0
            raise _NotAdmitted(reason, banned)

    def had_no_place(self, peer: PeerId) -> bool:
        """Whether a peer has refused this node for lack of a place in the last half hour."""
        reason = self._refusals.got.recent(_ASK_FULL_HOST_S).get(peer)
        return reason in (FULL_PROTOCOL, ADDRESS_FULL_PROTOCOL)

    def ban(self, identity: Any) -> str | None:
        """Why a peer is banned now; ``None`` if it is not."""
        peer = peer_of(identity)
        banned = peer is not None and self._bans.banned(peer)
        return "banned or temporarily disconnected" if banned else None

    def refusal(self, identity: Any) -> str | None:
        """Why a peer may not be connected to now; ``None`` if it may."""
        if self._closed or self.alone or self._gater.traffic.offline:
            return _NOBODY
        peer = peer_of(identity)
        if peer is None:
            return "not an Ed25519 identity"
        if peer == self._me:
            return "this node itself"
        if (ban := self.ban(identity)) is not None:
            return ban
        if not self._gater.admits(identity):
            return "it does not belong to this closed network"
        if peer in self._avoided or (
            self.hosts and self.essential(peer) and self.had_no_place(peer)
        ):
            return "this node uses another host"
        if identity not in self._swarm.connections and peer not in self._adding:
            # The swarm lists a connection before ``add_conn`` returns.
            here = len({*self._swarm.connections, *map(library_id, self._adding)})
            if here >= self.capacity and not self.essential(peer):
                calls = trio.lowlevel.current_task() in self._sites
                return None if calls and self.shares.gives_way(peer) else _FULL
        return None

    async def add(self, muxed: Any, direction: str = "unknown") -> Any:
        """The swarm's ``add_conn``, for admitted peers only."""
        identity = muxed.peer_id
        try:
            self._check(identity)
        except _NotAdmitted:
            await muxed.close()
            raise
        peer = peer_of(identity)
        assert peer is not None
        before = list(self._swarm.connections.get(identity, ()))
        muxed.origin = self._origins.of_new(identity, direction, before)
        with counting(self._adding, peer):
            conn = await self._add_conn(muxed, direction)
        if self.ban(identity) is not None:  # banned while this connection was being added
            self._swarm.manager.run_task(conn.close)
        # A peer that comes again may have lost the older connections without our noticing.
        for older in before[: len(before) + 1 - MAX_CONNECTIONS_PER_PEER]:
            self._swarm.manager.run_task(older.close)
        for older in before[len(before) + 1 - MAX_CONNECTIONS_PER_PEER :]:
            self._swarm.manager.run_task(older.muxed_conn.probe, _SUPERSEDED_S)
        return conn

    def dial_at_once(self, most: int) -> None:
        """Set the limit on concurrent dials."""
        self._dialling.total_tokens = most

    def dialling(self, identity: Any) -> bool:
        """Whether a peer is being dialled now."""
        return identity in self._dials

    async def dial(self, identity: Any) -> Any:
        """The swarm's ``dial_peer`` with admission control. The DHT calls it directly."""
        origin = self._origins.of_library_dial(identity)
        return await self._dial_once(identity, origin, lambda: self._dial_peer(identity))

    async def dial_address(self, identity: Any, address: Any, origin: Origin) -> None:
        """Dial one address of a peer, unless it is connected or being dialled.

        Raises what the library raises.
        """
        self._swarm.unblock_peer(identity)
        if not is_relayed(address):
            await self._dial_once(
                identity, origin, lambda: self._swarm.dial_addr(address, identity)
            )
            return
        relay = parse_dialable(str(address).partition(CIRCUIT)[0])
        dial_circuit = self.dial_circuit
        if relay is None or dial_circuit is None:
            raise SwarmException("connections through relays are switched off")
        # Dial the relay before taking a dial slot, because that needs a slot too.
        if not self._swarm.get_connections(library_id(relay[0])):
            named = Origin("peer", peer_of(identity))
            await self.dial_address(library_id(relay[0]), Multiaddr(relay[1]), named)
        await self._dial_once(identity, origin, lambda: dial_circuit(identity, address))

    async def dial_page(self, identity: Any) -> None:
        """Like :meth:`dial_address`, through the peer's page. Also raises :class:`OSError`."""

        async def dial() -> None:
            if not self._gater.traffic.may_connect():
                raise OSError(_NOBODY)
            raw = await self._pages.open(identity)
            try:
                await self._swarm.upgrade_outbound_raw_conn(self._gater.protected(raw), identity)
            except BaseException:
                await _close_socket(raw)
                raise

        self._swarm.unblock_peer(identity)
        await self._dial_once(identity, Origin("page"), dial)

    async def inbound_circuit(self, raw: Any, way: Any, arrived: Callable[[Any], None]) -> None:
        """Serve one relayed connection until it ends. ``arrived`` gets the authenticated peer."""
        if self._closed or self._inbound[_CIRCUITS] >= self._config.max_peers:
            refused(None, "too many connections through relays")
            return
        try:
            with counting(self._inbound, _CIRCUITS):
                with trio.fail_after(self._config.handshake_s):
                    muxed = await self._swarm.upgrade_inbound_raw_conn(raw, way)
                arrived(muxed.peer_id)
                await muxed.event_closed.wait()
        except trio.TooSlowError:
            refused(None, "a handshake through a relay took too long")
        except SwarmException as error:
            refused(None, f"through a relay: {describe(error.__cause__ or error)}")

    async def _dial_once(self, identity: Any, origin: Origin, dial: Callable[[], Any]) -> Any:
        while identity in self._dials:
            await self._dials[identity].wait()
        connected = self._swarm.get_connections(identity)
        if connected:
            return connected
        reason = self.refusal(identity)
        if reason is not None:
            raise SwarmException(reason)
        done = self._dials[identity] = trio.Event()
        try:
            # Where only web ports are open, dials that will time out hold all the slots.
            async with nullcontext() if self._pages.is_due(identity) else self._dialling:
                with trio.fail_after(self._config.dial_s), self._origins.dialling(identity, origin):
                    return await dial()
        except trio.TooSlowError as error:
            raise SwarmException("dialling took too long") from error
        finally:
            del self._dials[identity]
            done.set()


def _limited(
    dial: Callable[[Any], Any], seconds_for: Callable[[Any], float], gater: ConnectionGater
) -> Callable[[Any], Any]:
    """Give up on an address that does not accept a TCP connection within its peer's timeout.

    The handshake has a longer timeout, since that peer is reachable and may be busy.
    """
    threads = trio.CapacityLimiter(_NAME_QUERIES)

    async def limited(address: Any) -> Any:
        if not gater.traffic.may_connect():
            raise OpenConnectionError(_NOBODY)
        try:
            ways = await resolve_host(str(address), threads)
        except OSError as error:
            raise OpenConnectionError(f"cannot resolve {address}: {error}") from error
        failure = OpenConnectionError("no answer")
        named = parse_dialable(str(address))
        seconds = seconds_for(None if named is None else library_id(named[0]))
        for way in ways:
            try:
                with trio.move_on_after(seconds):
                    return gater.protected(await dial(Multiaddr(way)))
            except OpenConnectionError as error:
                failure = error
            gater.traffic.count(ATTEMPT_BYTES)
        raise failure

    return limited


async def _close_socket(socket: Any) -> None:
    with shielded(1.0):
        await close_quietly(socket)
