"""Keep private network addresses from being advertised to outside peers.

The rule is specified in ``protocol/transport.md``.
"""

from __future__ import annotations

import ipaddress
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from libp2p.peer import peer_record
from multiaddr import Multiaddr

from p2pfleet.adapters.network.addresses import endpoint

_HOMES = tuple(
    ipaddress.ip_network(one)
    for one in (
        "10.0.0.0/8",
        "100.64.0.0/10",
        "169.254.0.0/16",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "fc00::/7",
        "fe80::/10",
    )
)


def at_home(address: Any) -> bool:
    """Whether a multiaddress (of a relay: the relay's) leads nowhere but within a private network
    or this machine. A name is for everybody."""
    kind, host = str(address).split("/", 3)[1:3]
    if kind not in ("ip4", "ip6"):
        return False
    found = ipaddress.ip_address(host)
    if isinstance(found, ipaddress.IPv6Address) and found.ipv4_mapped is not None:
        found = found.ipv4_mapped
    return found.is_loopback or any(found in one for one in _HOMES)


class _Seconds:
    """Ever larger numbers that tell the time to the second."""

    def __init__(self) -> None:
        self._last = 0

    def __call__(self) -> int:
        self._last = max(self._last + 1, time.time_ns() // 10**9 * 10**9)
        return self._last


# The library's signed records would tell everybody a machine's clock to the nanosecond.
peer_record.timestamp_seq = _Seconds()


class AddressFilter:
    """What one node tells of addresses, its own and others'.

    ``announced`` are told whatever they are; ``bootstrap`` are those that the node starts from.
    ``changed`` is called when less may be told than before.
    """

    def __init__(
        self,
        announced: Iterable[Any],
        bootstrap: Sequence[str],
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._announced = frozenset(map(str, announced))
        self._settled = bool(bootstrap)
        self._abroad = not all(map(at_home, bootstrap))
        self._changed = changed

    def hear(self, addresses: Iterable[Any]) -> None:
        """The node knows of these, its own or others': without a bootstrap they tell where the
        network lives."""
        if not self._settled and not all(map(at_home, addresses)):
            self._settled = self._abroad = True
            self._changed()

    def passes_on(self, address: Any) -> bool:
        """Whether others may hear of an address, whosoever it is."""
        return not self._abroad or str(address) in self._announced or not at_home(address)

    def told(self, ways: Sequence[Any]) -> list[Any]:
        """Those of this node's own addresses that everybody may hear of; never none of some.

        Who has nothing else to tell tells an address on loopback: it says nothing, and without any
        the library tells those that it listens on, and others keep no record.
        """
        self.hear(ways)
        found = [one for one in ways if self.passes_on(one)]
        if found or not ways:
            return found
        port = str(ways[0]).split("/")[4]
        return [Multiaddr(endpoint("127.0.0.1", int(port)))]
