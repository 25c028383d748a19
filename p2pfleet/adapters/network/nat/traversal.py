"""Coordinate NAT traversal, for this node and for peers that cannot be dialled."""

from collections.abc import Callable
from functools import partial
from typing import Any

from multiaddr import Multiaddr

from p2pfleet.adapters.network.addresses import is_relayed, is_websocket, on_loopback
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.discovery.address_filter import AddressFilter
from p2pfleet.adapters.network.guard.admission import Admission
from p2pfleet.adapters.network.guard.fault_isolation import Tasks
from p2pfleet.adapters.network.identity import library_id, peer_of
from p2pfleet.adapters.network.nat.circuit import HOP
from p2pfleet.adapters.network.nat.circuit_client import Circuits
from p2pfleet.adapters.network.nat.hole_punching import Punching
from p2pfleet.adapters.network.nat.reachability import Reachability
from p2pfleet.adapters.network.nat.relay import Relay
from p2pfleet.adapters.network.nat.upnp import PortMapper, Published
from p2pfleet.adapters.network.pages import PageDialler, through_page
from p2pfleet.adapters.network.sessions import Sessions
from p2pfleet.core.model.ids import PeerId
from p2pfleet.ports.traffic import TrafficLimit


class Nat:
    """Reachability, port mapping, relays and hole punching of one node.

    ``listening`` returns its listening addresses, and ``published`` the public ones that were given
    out. ``changed`` is called when its dialable addresses change. ``protect`` meters a raw
    connection and applies the swarm key.
    """

    def __init__(
        self,
        config: NetworkConfig,
        host: Any,
        admission: Admission,
        pages: PageDialler,
        sessions: Sessions,
        tasks: Tasks,
        listening: Callable[[], list[Any]],
        changed: Callable[[], None],
        protect: Callable[[Any], Any],
        address_filter: AddressFilter,
        traffic: TrafficLimit,
        published: Published,
        publishes: Callable[[PeerId], bool],
    ) -> None:
        self._config, self._traffic = config, traffic
        self._host = host
        self._sessions = sessions
        self._tasks = tasks
        self._listening = listening
        self._changed = changed
        self.mapper = PortMapper(str(host.get_id()), config.upnp_renew_s, self._mapped, published)
        self.reachability = Reachability(
            config, host, self._witnesses, self._ports, protect, changed
        )
        self.punching = Punching(host, self._dialable, protect, address_filter.passes_on)
        if config.relay == "off":
            self.relay = self.circuits = None
            return
        self.relay = Relay(config, host, self._serves, host.get_addrs, traffic, admission.essential)
        self.circuits = Circuits(
            config,
            host,
            admission,
            pages,
            self._relays,
            self._needs,
            changed,
            self._arrived,
            protect,
            publishes,
        )

    def start(self, bulk_port: int) -> None:
        """Start reachability checks, port mapping and relay reservations in the background."""
        # Not the expanded addresses: a node that starts at boot may get its first one later.
        if all(map(on_loopback, self._host.get_transport_addrs())):
            return  # loopback has no NAT
        self._tasks.start_soon(self.reachability.run)
        if self._config.upnp != "off" and not self._config.announce:
            self._tasks.start_soon(self._traffic.while_online, partial(self._map_ports, bulk_port))
        if self.circuits is not None:
            self._tasks.start_soon(self.circuits.keep_places)

    async def _map_ports(self, bulk_port: int) -> None:
        if self._config.upnp == "auto":
            await self.reachability.behind_nat.wait()
        for address in self._host.get_transport_addrs():
            _, kind, host, _, port = str(address).split("/")
            if kind == "ip4" and not on_loopback(address):
                await self.mapper.run(host, int(port), bulk_port)

    def _mapped(self) -> None:
        self.reachability.ask_again()
        self._changed()

    def addresses(self) -> list[Any]:
        """Return this node's addresses at a router or through relays."""
        ways = [] if self.circuits is None else self.circuits.addresses()
        return [Multiaddr(one) for one in (*self._dialable(), *ways)]

    def through_publisher(self, peer: PeerId) -> bool:
        """Whether traffic with a peer passes through a publisher, as their relay."""
        return self.circuits is not None and self.circuits.through_publisher(peer)

    def moved(self) -> None:
        """Check and map again, because this machine's addresses have changed."""
        self.reachability.ask_again()
        self.mapper.moved()

    def _ports(self) -> list[int]:
        direct = [str(one) for one in self._listening() if not is_relayed(one)]
        direct += filter(None, [self.mapper.address])
        return list(dict.fromkeys(int(one.split("/")[4]) for one in direct))

    def _dialable(self) -> list[str]:
        return list(dict.fromkeys(filter(None, (*self.reachability.mapped, self.mapper.address))))

    def _serves(self) -> bool:
        reached = self.reachability.reachable is True or self._uses_page("INBOUND")
        return self._config.relay == "on" or reached

    def _needs(self) -> bool:
        reachable = self.reachability.reachable
        return self._uses_page("OUTBOUND") if reachable is None else not reachable

    def _uses_page(self, direction: str) -> bool:
        connections = self._host.get_network().get_connections()
        return any(one.direction.name == direction and through_page(one) for one in connections)

    def _witnesses(self) -> list[PeerId]:
        """Return the peers that can test this node's ports. Over a WebSocket a peer may see a
        proxy's address, or be unable to dial any other port."""
        peers = self._sessions.peers()
        return [
            one.peer for one in peers if not (is_relayed(one.address) or is_websocket(one.address))
        ]

    def _direct_peers(self) -> list[PeerId]:
        return [one.peer for one in self._sessions.peers() if not is_relayed(one.address)]

    def _relays(self) -> list[PeerId]:
        """Return the directly connected peers that offer the relay protocol."""
        store = self._host.get_peerstore()
        return [
            peer
            for peer in self._direct_peers()
            if store.supports_protocols(library_id(peer), [HOP])
        ]

    def _arrived(self, identity: Any) -> None:
        peer = peer_of(identity)
        if peer is not None:
            self._tasks.start_soon(self.punching.upgrade, peer)
