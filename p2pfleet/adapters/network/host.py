"""A node's libp2p host, which wires together the parts of this package."""

from __future__ import annotations

import logging
import socket as stdlib_socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from ipaddress import ip_address
from typing import Any

import trio
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as create_new_exchange_pair
from libp2p.peer.id import ID
from libp2p.tools.anyio_service import background_trio_service
from multiaddr import Multiaddr

from p2pfleet.adapters.network import muxer
from p2pfleet.adapters.network.addresses import (
    endpoint,
    expand,
    is_relayed,
    on_loopback,
    parse_announced,
    parse_listen,
    usable,
)
from p2pfleet.adapters.network.bulk.transports import Blobs
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.copies import CopyDetector
from p2pfleet.adapters.network.discovery.address_filter import AddressFilter
from p2pfleet.adapters.network.discovery.connection_manager import ConnectionManager
from p2pfleet.adapters.network.discovery.dht import Rendezvous
from p2pfleet.adapters.network.discovery.dialer import Dialler
from p2pfleet.adapters.network.discovery.mdns import Lan
from p2pfleet.adapters.network.discovery.peerstore import BoundedPeerStore
from p2pfleet.adapters.network.gossip import Announcements
from p2pfleet.adapters.network.guard.admission import Admission
from p2pfleet.adapters.network.guard.bans import Bans
from p2pfleet.adapters.network.guard.connection_gater import ConnectionGater
from p2pfleet.adapters.network.guard.fault_isolation import (
    StreamGuard,
    Tasks,
    contain_tasks,
    describe,
    shielded,
)
from p2pfleet.adapters.network.guard.memory_budget import MemoryBudget
from p2pfleet.adapters.network.guard.rate_limits import AddressGroups, Budget
from p2pfleet.adapters.network.identity import library_id, peer_of
from p2pfleet.adapters.network.interfaces import local_host, own_interfaces, watch_addresses
from p2pfleet.adapters.network.libp2p_host import library_host, limit_answers, notice_connections
from p2pfleet.adapters.network.nat.circuit import remote_endpoint
from p2pfleet.adapters.network.nat.traversal import Nat
from p2pfleet.adapters.network.nat.upnp import Published
from p2pfleet.adapters.network.own_machines import OwnMachines
from p2pfleet.adapters.network.patches import replace
from p2pfleet.adapters.network.sessions import Session, Sessions
from p2pfleet.core.effects import PeerTarget
from p2pfleet.core.errors import Accept, P2pfleetError, Reject, Verdict
from p2pfleet.core.model.ids import NetworkId, PeerId, short_peer
from p2pfleet.core.wire.names import FRAME_PROTOCOL, announcements_topic
from p2pfleet.ports.bulk import BlobGate, BlobReader, Bulk
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.network import (
    AddressBook,
    Ban,
    BanStore,
    Connected,
    MemberGate,
    Moved,
    NetworkEvent,
    RecordRule,
    Refused,
    Validator,
)
from p2pfleet.ports.traffic import UNLIMITED, TrafficLimit
from p2pfleet.system.sockets import allow_restart

logger = logging.getLogger(__name__)

_TOLD_S = 1.0

CLOSE_S = 1.5
LEAVE_S = 1.0


class Host:
    """One node in one network: the ``Network`` port, and ``Bulk`` as :attr:`bulk`."""

    def __init__(
        self,
        config: NetworkConfig,
        *,
        seed: bytes,
        network: NetworkId,
        validator: Validator,
        addresses: AddressBook,
        blobs: BlobReader,
        may_fetch: BlobGate,
        clock: Clock,
        tasks: Tasks,
        gate: MemberGate | None = None,
        swarm_key: bytes | None = None,
        records: RecordRule | None = None,
        bans: BanStore | None = None,
        traffic: TrafficLimit = UNLIMITED,
        published: Published = tuple,
    ) -> None:
        self._config = config
        self._tasks = tasks
        self._listen = [parse_listen(text) for text in config.listen]
        self._announced = [parse_announced(text) for text in config.announce]
        self._send, self._events = trio.open_memory_channel[NetworkEvent](config.events)
        self._bans = Bans(clock, config, bans, self._own_ips)
        self._places = AddressGroups(config)
        self._useless = Budget(self._places, config.useless_per_s, config.useless_burst)
        self._memory = MemoryBudget(config, self._part)
        frames = Budget(self._places, config.frames_per_s, config.frames_per_s * 4)
        self._gater = ConnectionGater(gate, swarm_key, traffic)
        self._traffic = traffic
        self._watched: frozenset[PeerId] = frozenset()
        self._started = False
        pair, exchange = create_new_key_pair(seed), create_new_exchange_pair()
        self._address_filter = AddressFilter(self._announced, config.bootstrap, self._told_less)
        yamux = muxer.bounded_yamux(config, self._memory, frames)
        acquaintances = BoundedPeerStore(self._address_filter.passes_on)
        self._host = library_host(
            config, pair, exchange, self._listen, self._gater, yamux, acquaintances
        )
        swarm = self._swarm = self._host.get_network()
        me = peer_of(self._host.get_id())
        assert me is not None
        self.peer = me
        swarm.set_stream_handler(
            StreamGuard(config, swarm.common_stream_handler, self._places, self.report)
        )
        self._admission = Admission(config, swarm, me, self._bans, self._gater)
        self._sessions = Sessions(
            config,
            self._host,
            tasks,
            self._send,
            self.report,
            self._session_opened,
            self._session_ended,
            self._places,
            self._useless,
            self._memory,
            self._makes_room,
        )
        self._dialler = Dialler(
            config,
            swarm,
            me,
            addresses,
            clock,
            self._sessions,
            self._admission,
            self._address_filter.hear,
        )
        self._rendezvous = Rendezvous(
            config,
            self._host,
            network,
            self._sessions.__len__,
            self._dialler.learn,
            self.report,
            records,
            self._address_filter.passes_on,
        )
        self._connection_manager = ConnectionManager(
            config,
            self._rendezvous,
            self._sessions.has,
            self._sessions.dialled,
            self._dialler.seek,
        )
        self._told_now: list[Any] = []
        self._told_until = 0.0
        # Identify, the DHT and signed records ask for it, and so do relays.
        replace(self._host, "get_addrs", self._told_addresses)
        self._wants: tuple[PeerTarget, ...] = ()
        self._machines = OwnMachines(self._host)
        self._nat = Nat(
            config,
            self._host,
            self._admission,
            self._sessions,
            tasks,
            lambda: expand(self._host.get_transport_addrs()),
            lambda: tasks.start_soon(self._say_where),
            self._gater.protected,
            self._address_filter,
            traffic,
            published,
        )
        self._copies = CopyDetector(
            self._host, network, pair, exchange.public_key.to_bytes(), tasks
        )
        self._lan = Lan(network, lambda: self.addresses, self._heard_on_lan)
        self._gossip = Announcements(
            config,
            self._host,
            announcements_topic(network),
            validator,
            clock,
            self._send,
            self.report,
            lambda: [library_id(one.peer) for one in self._sessions.peers()],
            self._places,
            self._useless,
            self._bans.rejects,
        )
        self._blobs = Blobs(
            config,
            network,
            self._host,
            me,
            pair.private_key.sign,
            blobs,
            may_fetch,
            self.report,
            self._places,
            traffic,
        )
        self._host.set_stream_handler(FRAME_PROTOCOL, self._sessions.serve)
        limit_answers(self._host, self._places)
        notice_connections(swarm, self.connection_opened, self.connection_closed)

    # ---- Network -----------------------------------------------------------------------------

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(map(str, self._named(self._own_addresses())))

    @property
    def told(self) -> tuple[str, ...]:
        """Those of them that strangers are told."""
        return tuple(map(str, self._told_addresses()))

    def _told_addresses(self) -> list[Any]:
        """The same as the library has them, which would cut a way through a relay at the relay.
        It asks with every message of the DHT, so that they are worked out once a second."""
        now = trio.current_time()
        if now >= self._told_until:
            self._told_now = self._named(self._address_filter.told(self._own_addresses()))
            self._told_until = now + _TOLD_S
        return list(self._told_now)

    def _named(self, ways: list[Any]) -> list[Any]:
        mine = Multiaddr(f"/p2p/{self._host.get_id()}")
        return [one.encapsulate(mine) for one in ways]

    def _own_addresses(self) -> list[Any]:
        listening = self._announced or expand(self._host.get_transport_addrs())
        near = [one for one in listening if on_loopback(one)]
        # Ways around a router stand before what only helps on this machine.
        return [*(one for one in listening if one not in near), *self._nat.addresses(), *near]

    @property
    def events(self) -> trio.MemoryReceiveChannel[NetworkEvent]:
        """What happens, in order."""
        return self._events

    @property
    def bulk(self) -> Bulk:
        """Blobs, over the same connections."""
        return self._blobs

    def peers(self) -> tuple[Connected, ...]:
        return self._sessions.peers()

    async def send(self, peer: PeerId, data: bytes) -> None:
        """Queue one message. Raises :class:`PeerGone`."""
        await self._sessions.send(peer, data)

    async def announce(self, data: bytes) -> None:
        """Gossip one announcement. Lossy."""
        await self._gossip.publish(data)

    @property
    def refused(self) -> Mapping[str, int]:
        """How often strangers were refused while hands were shaken, by reason."""
        return dict(self._gater.refused)

    @property
    def reachable(self) -> bool | None:
        """Whether others can dial this node directly, as they found; ``None``: not known (yet)."""
        return self._nat.reachability.reachable

    @property
    def copied(self) -> bool:
        """Whether another process has recently proved that it runs with this node's key."""
        return self._copies.copied

    @property
    def turned_away(self) -> int:
        """How many dials in a row ended right after the handshake."""
        return self._admission.turned_away

    def leave(self, peer: PeerId) -> None:
        """Part from ``peer`` when what is queued for it has left, and refuse it for a while."""
        self._bans.hold_off(peer)
        self._tasks.start_soon(self._leave, library_id(peer))

    async def _leave(self, identity: Any) -> None:
        await trio.sleep(LEAVE_S)
        await self._sessions.close(identity)

    def enter_at(self, addresses: Sequence[str]) -> None:
        """Dial these as bootstrap addresses from now on."""
        self._dialler.enter_at(addresses)

    def reconsider(self) -> None:
        """Who belongs to the closed network has changed: part from the others, dial the new."""
        for identity in list(self._swarm.connections):
            if not self._gater.admits(identity):
                self._gater.turn_away(identity)
                # Not before it has heard why.
                self._tasks.start_soon(self._leave, identity)
        self._dialler.wake()

    async def put_record(self, key: str, data: bytes) -> bool:
        """Store a value under a key of the DHT; whether anybody took it."""
        return await self._rendezvous.put_record(key, data)

    async def get_record(self, key: str) -> bytes | None:
        """The best value that the DHT has for a key."""
        return await self._rendezvous.get_record(key)

    def hold_off(self, alone: bool) -> None:
        """Part from everybody and meet nobody, until told otherwise."""
        self._admission.alone = alone
        if alone:
            for identity in list(self._swarm.connections):
                self._tasks.start_soon(self._sessions.close, identity)
        else:
            self._dialler.wake()

    def attend(self, wants: Sequence[PeerTarget]) -> None:
        """Be connected with those who provide these keys, as far as they are found."""
        self._wants = tuple(wants)
        self._attend()

    def accompany(self, peers: Sequence[PeerId], report: Callable[[], Awaitable[bytes]]) -> None:
        """Be connected with other machines of the owner, and tell them how this one does."""
        self._machines.accompany(peers, report)
        self._attend()

    def _attend(self) -> None:
        own = tuple(sorted(self._machines.peers))
        companions = (PeerTarget(b"", 0, provide=False, whom=own),) if own else ()
        self._connection_manager.attend((*companions, *self._wants))

    async def ask_machine(self, peer: PeerId) -> bytes | None:
        """What another machine of the owner tells. Raises :class:`PeerGone`."""
        return await self._machines.ask(peer)

    def watch(self, peers: Sequence[PeerId]) -> None:
        """Notice within ``silence_s`` when one of these stops."""
        self._watched = frozenset(peers)
        for identity, connections in list(self._swarm.connections.items()):
            for connection in connections:
                connection.muxed_conn.watch(peer_of(identity) in self._watched)

    def report(self, peer: PeerId, verdict: Verdict) -> None:
        """Tell what a message of ``peer`` turned out to be."""
        if isinstance(verdict, Accept) or peer == self.peer:
            return
        key = library_id(peer).to_bytes()
        self._useless[key].owe(1)
        if not isinstance(verdict, Reject):
            return
        logger.debug("reject of %s: %s", short_peer(peer), verdict.reason)
        if self._bans.reject(peer, verdict, self._places.of(key)):
            logger.info("banned %s: %s", short_peer(peer), verdict.reason)
            self._part(key)
            self._tasks.start_soon(self._send.send, Refused(peer, self._bans.left_ms(peer)))

    def bans(self) -> tuple[Ban, ...]:
        """Whom this node refuses now, the newest first."""
        return self._bans.running()

    def unban(self, who: PeerId | str) -> bool:
        """Lift the ban of a peer or an address; whether there was one."""
        lifted = self._bans.lift(who)
        if lifted:
            self._dialler.wake()
            if not isinstance(who, str):
                self._tasks.start_soon(self._send.send, Refused(who, 0))
        return lifted

    def _part(self, key: bytes) -> None:
        """Close every connection to the peer with this library id."""
        self._tasks.start_soon(self._sessions.close, ID(key))

    def _own_ips(self) -> list[str]:
        told = [str(one) for one in self._own_addresses() if not is_relayed(one)]
        listening = [one.split("/")[2] for one in told]
        return [*listening, *(one.split("/")[2] for one in self._config.announce)]

    # ---- connections -------------------------------------------------------------------------

    def connection_opened(self, conn: Any) -> None:
        """The swarm has a new connection."""
        peer = peer_of(conn.muxed_conn.peer_id)
        if peer is None:
            return
        conn.muxed_conn.watch(peer in self._watched)
        self._places.connected(conn.muxed_conn)
        self._sessions.connected(peer)
        self._copies.connected(conn.muxed_conn.peer_id)
        self._tasks.start_soon(self._introduce, peer, conn)

    async def _introduce(self, peer: PeerId, conn: Any) -> None:
        try:
            dialled = None
            if conn.direction.name == "OUTBOUND":
                remote = remote_endpoint(conn)
                dialled = None if remote is None else endpoint(*remote)
                if dialled is not None and self._nat.punching.was_punched(dialled):
                    dialled = None
            await self._dialler.connected(peer, dialled)
            listening = await self._listening(peer, conn, dialled)
            await self._rendezvous.connected(peer, listening)
            await self._sessions.settled(peer)
            if dialled is None and self._sessions.speaks_with(peer):
                await self._dialler.told(peer, [text for one in listening if (text := usable(one))])
        except Exception as error:
            logger.debug("introducing %s: %s", short_peer(peer), describe(error))

    async def _listening(self, peer: PeerId, conn: Any, dialled: str | None) -> list[Any]:
        """Where ``peer`` can be dialled: what we dialled, or what identify tells in a while."""
        if dialled is not None:
            return [Multiaddr(dialled)]
        identity = conn.muxed_conn.peer_id
        for pause in (0.1, 0.2, 0.5, 1.0, 2.0):
            await trio.sleep(pause)
            found: list[Any] = self._host.get_peerstore().known(identity)
            if found:
                return found
        return []

    def connection_closed(self, conn: Any) -> None:
        """The swarm lost a connection."""
        peer = peer_of(conn.muxed_conn.peer_id)
        if peer is not None:
            self._places.disconnected(conn.muxed_conn)
            self._blobs.disconnected(peer)
            self._sessions.disconnected(peer)

    def _heard_on_lan(self, peer: PeerId, addresses: list[str]) -> None:
        if peer == self.peer:
            self._copies.heard_at(addresses)
        else:
            self._dialler.learn(peer, addresses)

    def _makes_room(self, newcomer: PeerId, here: Sequence[Session]) -> PeerId | None:
        return self._connection_manager.makes_room(newcomer, here)

    def _session_opened(self, peer: PeerId) -> None:
        self._dialler.opened(peer)

    def _session_ended(self, peer: PeerId, was_ours: bool) -> None:
        self._dialler.ended(peer, was_ours)
        if not self._bans.banned(peer):  # who was thrown out need not be made up for at once
            self._rendezvous.lost()

    # ---- life --------------------------------------------------------------------------------

    async def run(self, stop: trio.Event, started: Callable[[], None]) -> None:
        """Listen and serve until ``stop``; then close everything, within two seconds.

        Raises :class:`P2pfleetError` when an address cannot be listened on.
        """
        async with AsyncExitStack() as stack:
            manager = await stack.enter_async_context(background_trio_service(self._swarm))
            contain_tasks(manager)
            stack.push_async_callback(self._close)
            await self._bind()
            hosts = [str(one).split("/")[2] for one in self._host.get_transport_addrs()]
            await self._blobs.start(hosts, self._tasks)
            await self._bans.load()
            for ban in self._bans.running():
                if ban.peer is not None:
                    told = Refused(ban.peer, self._bans.left_ms(ban.peer))
                    self._tasks.start_soon(self._send.send, told)
            self._tasks.start_soon(self._bans.keep)
            stack.push_async_callback(self._bans.close)
            await self._dialler.load()
            await stack.enter_async_context(self._gossip.running())
            await stack.enter_async_context(self._rendezvous.running())
            self._tasks.start_soon(self._dial_on)
            self._tasks.start_soon(self._follow_traffic_limit)
            self._tasks.start_soon(self._dialler.save_again)
            self._tasks.start_soon(self._connection_manager.run)
            self._tasks.start_soon(watch_addresses, self._moved)
            self._nat.start(self._blobs.port)
            if self._config.mdns:
                self._tasks.start_soon(self._lan.run)
            self._started = True
            started()
            await stop.wait()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._nat.mapper.close)
                await self._hang_up()

    def _told_less(self) -> None:
        """The network turned out to reach beyond this home: others shall forget what it is like."""
        if self._started:
            self._tasks.start_soon(self._say_where)

    def _moved(self) -> None:
        """This machine has other addresses than before."""
        self._dialler.start_over()
        self._lan.moved()
        self._nat.moved()
        self._tasks.start_soon(self._say_where)

    async def _say_where(self) -> None:
        """Tell everybody the new addresses, and drop what hangs on the old ones."""
        self._told_until = 0.0
        here = {str(one.ip) for one in own_interfaces()}
        for conn in list(self._swarm.get_connections()):
            local = local_host(conn)
            if local is not None and local not in here and not ip_address(local).is_loopback:
                self._tasks.start_soon(_close_quietly, conn)
        await self._send.send(Moved(self.told))
        self._rendezvous.provide_soon()
        await self._host._push_identify_to_all_peers()

    async def _follow_traffic_limit(self) -> None:
        """Close every connection at the daily traffic limit, and dial again when there is room."""
        offline = self._traffic.offline
        while True:
            await self._traffic.changed()
            before, offline = offline, self._traffic.offline
            if offline:
                for connection in self._swarm.get_connections():
                    self._tasks.start_soon(_close_quietly, connection)
            elif before:
                self._dialler.start_over()

    async def _dial_on(self) -> None:
        while True:
            try:
                await self._dialler.run()
            except Exception as error:
                logger.error("dialling failed: %s", describe(error), exc_info=True)
                await trio.sleep(1.0)

    async def _bind(self) -> None:
        """Listen on every address. Beside IPv4, the IPv6 wildcard is optional, since a machine may
        have no IPv6, and its port 0 prefers the IPv4 port, so that one firewall rule fits both."""
        for address in sorted(self._listen, key=lambda one: str(one).startswith("/ip6/")):
            bound = self._host.get_transport_addrs()
            optional = bool(bound) and str(address).startswith("/ip6/::/")
            if optional and str(address).endswith("/tcp/0"):
                same_port = Multiaddr(endpoint("::", int(str(bound[0]).split("/")[4])))
                if await self._swarm.listen(same_port):
                    continue
            if await self._swarm.listen(address):
                continue
            if optional:
                logger.info("not listening on %s: %s", address, _why_not(address))
                continue
            raise P2pfleetError(
                f"Cannot listen on {address}: {_why_not(address)}.",
                "Stop the other program, or choose another port (0 lets the system choose).",
            )

    async def _hang_up(self) -> None:
        """Close every connection, all at once, and let no new one in."""
        self._admission.close()
        with trio.move_on_after(CLOSE_S):
            async with trio.open_nursery() as nursery:
                for connection in self._swarm.get_connections():
                    nursery.start_soon(_close_quietly, connection)

    async def _close(self) -> None:
        with shielded(CLOSE_S):
            await self._hang_up()
            await self._host.close()
        self._tasks.close()
        self._send.close()


async def _close_quietly(connection: Any) -> None:
    try:
        await connection.close()
    except Exception as error:
        logger.debug("close failed: %s", describe(error))


def _why_not(address: Any) -> str:
    """The system's reason why an address cannot be bound, by trying."""
    text = str(address)
    host, port = text.split("/")[2], int(text.split("/")[4])
    family = stdlib_socket.AF_INET6 if ":" in host else stdlib_socket.AF_INET
    try:
        with stdlib_socket.socket(family) as probe:
            allow_restart(probe)
            probe.bind((host, port))
            probe.listen()
    except OSError as error:
        return error.strerror or str(error)
    return "the system refused it"
