"""The addresses that a node listens on, and those that it advertises."""

import logging
import socket
from collections.abc import Callable
from typing import Any

import trio
from multiaddr import Multiaddr

from p2pfleet.adapters.network.addresses import endpoint, expand, is_relayed, on_loopback
from p2pfleet.adapters.network.discovery.address_filter import AddressFilter
from p2pfleet.adapters.network.patches import replace
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system.sockets import allow_restart

logger = logging.getLogger(__name__)

_CACHE_S = 1.0


class OwnAddresses:
    """Combines the listening addresses, or the ``announced`` ones, with those of NAT traversal."""

    def __init__(
        self,
        host: Any,
        announced: list[Any],
        address_filter: AddressFilter,
        through_nat: Callable[[], list[Any]],
    ) -> None:
        self._host = host
        self._announced = announced
        self._filter = address_filter
        self._through_nat = through_nat
        self._cached: list[Any] = []
        self._cached_until = 0.0
        # Identify, the DHT, signed records and relays all read it. The library's would also cut
        # a relayed address off at the relay.
        replace(host, "get_addrs", self.advertised)

    def listening(self) -> list[Any]:
        """Return the bound addresses, with each wildcard expanded to the interfaces."""
        return expand(self._host.get_transport_addrs())

    def full(self) -> tuple[str, ...]:
        """Return every address, private ones included, with the peer id."""
        return tuple(map(str, self._with_id(self._dialable())))

    def advertised(self) -> list[Any]:
        """Return the addresses that any peer may learn. Cached: each DHT message needs them."""
        now = trio.current_time()
        if now >= self._cached_until:
            self._cached = self._with_id(self._filter.told(self._dialable()))
            self._cached_until = now + _CACHE_S
        return list(self._cached)

    def invalidate(self) -> None:
        """Drop the cache, because the addresses have changed."""
        self._cached_until = 0.0

    def ips(self) -> list[str]:
        """Return the hosts of the direct addresses, which must never be banned."""
        return [str(one).split("/")[2] for one in self._dialable() if not is_relayed(one)]

    def _with_id(self, addresses: list[Any]) -> list[Any]:
        mine = Multiaddr(f"/p2p/{self._host.get_id()}")
        return [one.encapsulate(mine) for one in addresses]

    def _dialable(self) -> list[Any]:
        direct = self._announced or self.listening()
        # Loopback comes last, because it only helps nodes on this machine.
        loopback = [one for one in direct if on_loopback(one)]
        return [*(one for one in direct if one not in loopback), *self._through_nat(), *loopback]


async def listen(host: Any, addresses: list[Any]) -> None:
    """Listen on every address. Beside IPv4, the IPv6 wildcard is optional, since a machine may
    have no IPv6, and its port 0 prefers the IPv4 port, so that one firewall rule fits both."""
    swarm = host.get_network()
    for address in sorted(addresses, key=lambda one: str(one).startswith("/ip6/")):
        bound = host.get_transport_addrs()
        optional = bool(bound) and str(address).startswith("/ip6/::/")
        if optional and str(address).endswith("/tcp/0"):
            same_port = Multiaddr(endpoint("::", int(str(bound[0]).split("/")[4])))
            if await swarm.listen(same_port):
                continue
        if await swarm.listen(address):
            continue
        if optional:
            logger.info("not listening on %s: %s", address, _why_not(address))
            continue
        raise P2pfleetError(
            f"Cannot listen on {address}: {_why_not(address)}.",
            "Stop the other program, or choose another port (0 lets the system choose).",
        )


def _why_not(address: Any) -> str:
    """Bind ``address`` once more, to get the system's reason for the failure."""
    text = str(address)
    host, port = text.split("/")[2], int(text.split("/")[4])
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family) as probe:
            allow_restart(probe)
            probe.bind((host, port))
            probe.listen()
    except OSError as error:
        return error.strerror or str(error)
    return "the system refused it"
