"""Build the parts of a node's network, connect them to each other, and run them."""

# ruff: noqa: PLW0108  (the lambdas refer to parts that are built later)
import logging
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import msgspec
import trio
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as create_new_exchange_pair
from libp2p.peer.id import ID
from libp2p.tools.anyio_service import background_trio_service
from multiaddr import Multiaddr

from p2pfleet.adapters.network import muxer
from p2pfleet.adapters.network.addresses import endpoint, parse_announced, parse_listen, usable
from p2pfleet.adapters.network.bulk.inputs import InputsProtocol
from p2pfleet.adapters.network.bulk.transports import Blobs
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.discovery.address_filter import AddressFilter
from p2pfleet.adapters.network.discovery.connection_manager import ConnectionManager
from p2pfleet.adapters.network.discovery.dht import Rendezvous
from p2pfleet.adapters.network.discovery.dialer import Dialler
from p2pfleet.adapters.network.discovery.mdns import Lan, identity_at
from p2pfleet.adapters.network.discovery.no_dht import NoRendezvous
from p2pfleet.adapters.network.discovery.peerstore import BoundedPeerStore
from p2pfleet.adapters.network.duplicate_key import CopyDetector
from p2pfleet.adapters.network.gossip.announcements import Announcements
from p2pfleet.adapters.network.guard.admission import Admission
from p2pfleet.adapters.network.guard.bans import Bans
from p2pfleet.adapters.network.guard.connection_gater import ConnectionGater
from p2pfleet.adapters.network.guard.fault_isolation import (
    StreamGuard,
    Tasks,
    close_quietly,
    contain_tasks,
    describe,
    shielded,
    suppressed,
)
from p2pfleet.adapters.network.guard.memory_budget import MemoryBudget
from p2pfleet.adapters.network.guard.rate_limits import AddressGroups, Budget
from p2pfleet.adapters.network.guard.refusals import Refusals
from p2pfleet.adapters.network.identity import library_id, peer_of
from p2pfleet.adapters.network.interfaces import local_host, own_interfaces, watch_addresses
from p2pfleet.adapters.network.libp2p_host import library_host, limit_answers, notice_connections
from p2pfleet.adapters.network.nat.circuit import remote_endpoint
from p2pfleet.adapters.network.nat.traversal import Nat
from p2pfleet.adapters.network.nat.upnp import Published
from p2pfleet.adapters.network.origins import DHT, MDNS, Origins
from p2pfleet.adapters.network.own_addresses import OwnAddresses, listen
from p2pfleet.adapters.network.own_machines import OwnMachines
from p2pfleet.adapters.network.pages import PageDialler, serve_page_channel, through_page
from p2pfleet.adapters.network.sessions import Session, Sessions
from p2pfleet.adapters.network.streams import StreamFailed, one_exchange
from p2pfleet.core.errors import Accept, Reject, Verdict
from p2pfleet.core.model.ids import NetworkId, PeerId, short_peer
from p2pfleet.core.wire.names import FRAME_PROTOCOL, FULL_PROTOCOL, announcements_topic
from p2pfleet.ports.bulk import BlobGate, BlobReader
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.network import (
    AddressBook,
    BanStore,
    MemberGate,
    Moved,
    NetworkEvent,
    PageRoute,
    RecordRule,
    Refused,
    Validator,
)
from p2pfleet.ports.traffic import TrafficLimit

logger = logging.getLogger(__name__)

CLOSE_S = 1.5


class Assembly:
    """The parts of one node's network. ``open_network`` describes the arguments."""

    def __init__(
        self,
        config: NetworkConfig,
        tasks: Tasks,
        *,
        seed: bytes,
        network: NetworkId,
        validator: Validator,
        addresses: AddressBook,
        blobs: BlobReader,
        may_fetch: BlobGate,
        clock: Clock,
        gate: MemberGate | None,
        swarm_key: bytes | None,
        records: RecordRule | None,
        bans: BanStore | None,
        traffic: TrafficLimit,
        published: Published,
        publishes: Callable[[PeerId], bool],
        essential: Callable[[PeerId], bool],
    ) -> None:
        self.config = config = msgspec.structs.replace(config, members_only=gate is not None)
        self.tasks = tasks
        self._listen = [parse_listen(text) for text in config.listen]
        announced = [parse_announced(text) for text in config.announce]
        self._send, self.events = trio.open_memory_channel[NetworkEvent](config.events)
        self.bans = Bans(clock, config, bans, lambda: self.own.ips())
        self.places = AddressGroups(config)
        self.useless = Budget(self.places, config.useless_per_s, config.useless_burst)
        self.memory = MemoryBudget(config, self._part)
        frames = Budget(self.places, config.frames_per_s, config.frames_per_s * 4)
        self.gater = ConnectionGater(gate, swarm_key, traffic)
        self._traffic = traffic
        self.watched: frozenset[PeerId] = frozenset()
        self._started = self._serves_page = False
        pair, exchange = create_new_key_pair(seed), create_new_exchange_pair()
        address_filter = AddressFilter(announced, config.bootstrap, self._filter_tightened)
        self.address_filter = address_filter
        yamux = partial(muxer.Muxer, config, self.memory, frames)
        peerstore = BoundedPeerStore(address_filter.passes_on, config.max_peers)
        self.libp2p = library_host(
            config, pair, exchange, self._listen, self.gater, yamux, peerstore
        )
        swarm = self.swarm = self.libp2p.get_network()
        me = peer_of(self.libp2p.get_id())
        assert me is not None
        self.peer = me
        swarm.set_stream_handler(
            StreamGuard(config, swarm.common_stream_handler, self.places, self.report)
        )
        self.pages = PageDialler(config, me, traffic)
        self.refusals = Refusals(self.libp2p, gate)
        self.gater.explain = self.refusals.tell_non_member
        self.admission = Admission(
            config, swarm, me, self.bans, self.gater, self.pages, essential, self.refusals,
            Origins(self.libp2p),
        )  # fmt: skip
        self.sessions = Sessions(
            config,
            self.libp2p,
            tasks,
            self._send,
            self.report,
            self._session_opened,
            self._session_ended,
            self.places,
            self.useless,
            self.memory,
            self._makes_room,
        )
        self.dialler: Dialler = Dialler(
            config,
            swarm,
            me,
            addresses,
            clock,
            self.sessions,
            self.admission,
            self.pages,
            address_filter.hear,
        )
        self.rendezvous: Rendezvous | NoRendezvous = NoRendezvous()
        if config.dht:
            self.rendezvous = Rendezvous(
                config,
                self.libp2p,
                network,
                self.sessions.__len__,
                partial(self.dialler.learn, origin=DHT),
                self.report,
                records,
                address_filter.passes_on,
            )
        self.connection_manager: ConnectionManager = ConnectionManager(
            config, self.rendezvous, self.sessions.has, self.sessions.dialled, self.dialler.seek,
            essential,
        )  # fmt: skip
        self.own: OwnAddresses = OwnAddresses(
            self.libp2p, announced, address_filter, lambda: self.nat.addresses()
        )
        self.machines = OwnMachines(self.libp2p)
        self.nat: Nat = Nat(
            config,
            self.libp2p,
            self.admission,
            self.pages,
            self.sessions,
            tasks,
            self.own.listening,
            lambda: tasks.start_soon(self._advertise),
            self.gater.protected,
            address_filter,
            traffic,
            published,
            publishes,
        )
        self.copies = CopyDetector(
            self.libp2p, network, pair, exchange.public_key.to_bytes(), tasks
        )
        self.lan = Lan(network, self.own.full, self._identify)
        self.gossip = Announcements(
            config,
            self.libp2p,
            announcements_topic(network),
            validator,
            clock,
            self._send,
            self.report,
            lambda: [library_id(one.peer) for one in self.sessions.peers()],
            self.places,
            self.useless,
            self.bans.rejects,
        )
        self.blobs = Blobs(
            config,
            network,
            self.libp2p,
            me,
            pair.private_key.sign,
            blobs,
            may_fetch,
            self.report,
            self.places,
            traffic,
            self.nat.through_publisher,
            lambda: [one.peer for one in self.sessions.peers()],
        )
        self.inputs = InputsProtocol(
            config, self.libp2p, self.report, self.places, self.nat.through_publisher
        )
        self.libp2p.set_stream_handler(FRAME_PROTOCOL, self.sessions.serve)
        limit_answers(self.libp2p, self.places)
        notice_connections(swarm, self.connection_opened, self.connection_closed)

    # ---- verdicts ----------------------------------------------------------------------------

    def report(self, peer: PeerId, verdict: Verdict) -> None:
        """Charge ``peer`` for a message that was not accepted, and ban it for too many Rejects."""
        if isinstance(verdict, Accept) or peer == self.peer:
            return
        key = library_id(peer).to_bytes()
        self.useless[key].owe(1)
        if not isinstance(verdict, Reject):
            return
        logger.debug("reject of %s: %s", short_peer(peer), verdict.reason)
        if self.bans.reject(peer, verdict, self.places.of(key)):
            logger.info("banned %s: %s", short_peer(peer), verdict.reason)
            self._part(key)
            self.emit_refused(peer)

    def emit_refused(self, peer: PeerId) -> None:
        """Report how much longer ``peer`` is banned; 0 if it is not."""
        self.tasks.start_soon(self._send.send, Refused(peer, self.bans.left_ms(peer)))

    def _part(self, key: bytes) -> None:
        """Close every connection to the peer with this library id."""
        self.tasks.start_soon(self.sessions.close, ID(key))

    # ---- connections -------------------------------------------------------------------------

    def connection_opened(self, conn: Any) -> None:
        """Tell every part about a new connection."""
        peer = peer_of(conn.muxed_conn.peer_id)
        if peer is None:
            return
        conn.muxed_conn.watch(peer in self.watched)
        self.places.connected(conn.muxed_conn)
        self.sessions.connected(peer)
        self.copies.connected(conn.muxed_conn.peer_id)
        self.tasks.start_soon(self._introduce, peer, conn)

    async def _introduce(self, peer: PeerId, conn: Any) -> None:
        with suppressed(f"introducing {short_peer(peer)}"):
            dialled = None
            if conn.direction.name == "OUTBOUND" and not through_page(conn):
                remote = remote_endpoint(conn)
                dialled = None if remote is None else endpoint(*remote)
                if dialled is not None and self.nat.punching.was_punched(dialled):
                    dialled = None
            await self.dialler.connected(peer, dialled)
            listening = await self._listening(peer, conn, dialled)
            await self.rendezvous.connected(peer, listening)
            await self.sessions.settled(peer)
            if dialled is None and self.sessions.speaks_with(peer):
                await self.dialler.told(peer, [text for one in listening if (text := usable(one))])

    async def _listening(self, peer: PeerId, conn: Any, dialled: str | None) -> list[Any]:
        """Return the address that we dialled, or else wait for those that identify reports."""
        if dialled is not None:
            return [Multiaddr(dialled)]
        identity = conn.muxed_conn.peer_id
        for pause in (0.1, 0.2, 0.5, 1.0, 2.0):
            await trio.sleep(pause)
            found: list[Any] = self.libp2p.get_peerstore().known(identity)
            if found:
                return found
        return []

    def connection_closed(self, conn: Any) -> None:
        """Tell every part that a connection has closed."""
        peer = peer_of(conn.muxed_conn.peer_id)
        if peer is not None:
            self.places.disconnected(conn.muxed_conn)
            self.blobs.disconnected(peer)
            self.inputs.pool.disconnected(peer)
            self.sessions.disconnected(peer)

    def use_pages(self, routes: Sequence[PageRoute]) -> None:
        """See the port."""
        self.dialler.use_pages(routes)
        place = self.config.page_channel
        if place and not self._serves_page and any(one.peer == self.peer for one in routes):
            self._serves_page = True
            self.tasks.start_soon(
                serve_page_channel, Path(place), self.config, self._traffic, self.admission.inbound
            )

    async def _identify(self, addresses: list[str]) -> None:
        """Find out who has announced ``addresses`` on the LAN, unless they are known."""
        if not self.dialler.knows(addresses) and (peer := await identity_at(self.swarm, addresses)):
            self.heard_on_lan(peer, addresses)

    def heard_on_lan(self, peer: PeerId, addresses: list[str]) -> None:
        """Handle a node on the LAN. One with this node's own id may be a copy."""
        if peer == self.peer:
            self.copies.heard_at(addresses)
        else:
            self.dialler.learn(peer, addresses, MDNS)

    def _makes_room(self, newcomer: PeerId, here: Sequence[Session]) -> PeerId | None:
        shares = self.admission.shares
        evicted = shares.gives_way(newcomer, [one.peer for one in here])
        if evicted is None and not shares.over_share(newcomer):
            evicted = self.connection_manager.makes_room(newcomer, here)
        if evicted is None and not self.sessions.dialled(newcomer):
            self.tasks.start_soon(self._tell_full, newcomer)
        return evicted

    async def _tell_full(self, peer: PeerId) -> None:
        self.refusals.given.note(peer, FULL_PROTOCOL)
        with suppress(StreamFailed):
            async with one_exchange(self.libp2p, library_id(peer), FULL_PROTOCOL):
                pass

    def _session_opened(self, peer: PeerId) -> None:
        self.dialler.opened(peer)
        self.refusals.placed(peer)
        if self.admission.essential(peer) and not self.config.hosting:
            self.admission.hosts.add(peer)

    def _session_ended(self, peer: PeerId, was_ours: bool) -> None:
        self.admission.hosts.discard(peer)
        self.dialler.ended(peer, was_ours)
        if not self.bans.banned(peer):  # replacing a banned peer is not urgent
            self.rendezvous.lost()

    # ---- lifecycle ---------------------------------------------------------------------------

    async def run(self, stop: trio.Event, started: Callable[[], None]) -> None:
        """Listen and serve until ``stop``; then close everything, within two seconds.

        Raises :class:`P2pfleetError` when an address cannot be listened on.
        """
        async with AsyncExitStack() as stack:
            manager = await stack.enter_async_context(background_trio_service(self.swarm))
            contain_tasks(manager)
            stack.push_async_callback(self._close)
            await listen(self.libp2p, self._listen)
            hosts = [str(one).split("/")[2] for one in self.libp2p.get_transport_addrs()]
            await self.blobs.start(hosts, self.tasks)
            await self.bans.load()
            for ban in self.bans.running():
                if ban.peer is not None:
                    self.emit_refused(ban.peer)
            self.tasks.start_soon(self.bans.keep)
            stack.push_async_callback(self.bans.close)
            await self.dialler.load()
            await stack.enter_async_context(self.gossip.running())
            await stack.enter_async_context(self.rendezvous.running())
            self.use_pages(self.config.pages)
            self.tasks.start_soon(self._traffic.while_online, self._dial_on)
            self.tasks.start_soon(self._follow_traffic_limit)
            self.tasks.start_soon(self.dialler.save_again)
            self.tasks.start_soon(self.connection_manager.run)
            self.tasks.start_soon(watch_addresses, self._moved)
            self.nat.start(self.blobs.port)
            if self.config.mdns:
                self.tasks.start_soon(self._traffic.while_online, self.lan.run)
            self._started = True
            started()
            await stop.wait()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.nat.mapper.close)
                await self._hang_up()

    def _filter_tightened(self) -> None:
        """Withdraw the private addresses, because the network reaches beyond this LAN."""
        if self._started:
            self.tasks.start_soon(self._advertise)

    async def listen_anew(self, listens: bool) -> None:
        """Close the listening sockets. If the node ``listens``, open them on other ports."""
        old = list(self.swarm.listeners.values())
        self.swarm.listeners.clear()
        for listener in old:
            await listener.close()
        if listens:
            hosts = [str(one).split("/")[2] for one in self._listen]
            await listen(self.libp2p, [Multiaddr(endpoint(host, 0)) for host in hosts])
        self._moved()

    def _moved(self) -> None:
        """React to a change of this machine's interface addresses."""
        self.dialler.start_over()
        self.lan.moved()
        self.nat.moved()
        self.tasks.start_soon(self._advertise)

    async def _advertise(self) -> None:
        """Push the new addresses to all peers, and close connections bound to old ones."""
        self.own.invalidate()
        here = {str(one.ip) for one in own_interfaces()}
        for conn in list(self.swarm.get_connections()):
            local = local_host(conn)
            if local is not None and local not in here and not ip_address(local).is_loopback:
                self.tasks.start_soon(close_quietly, conn)
        await self._send.send(Moved(tuple(map(str, self.own.advertised()))))
        self.rendezvous.provide_soon()
        await self.libp2p._push_identify_to_all_peers()

    async def _follow_traffic_limit(self) -> None:
        """Close every connection when the node goes offline, and dial again when it is back."""
        offline = self._traffic.offline
        while True:
            await self._traffic.changed()
            before, offline = offline, self._traffic.offline
            if offline:
                for connection in self.swarm.get_connections():
                    self.tasks.start_soon(close_quietly, connection)
            elif before:
                self.dialler.start_over()

    async def _dial_on(self) -> None:
        while True:
            try:
                await self.dialler.run()
            except Exception as error:
                logger.error("dialling failed: %s", describe(error), exc_info=True)
                await trio.sleep(1.0)

    async def _hang_up(self) -> None:
        """Close all connections concurrently, and refuse new ones."""
        self.admission.close()
        with trio.move_on_after(CLOSE_S):
            async with trio.open_nursery() as nursery:
                for connection in self.swarm.get_connections():
                    nursery.start_soon(close_quietly, connection)

    async def _close(self) -> None:
        with shielded(CLOSE_S):
            await self._hang_up()
            await self.libp2p.close()
        self.tasks.close()
        self._send.close()
