"""Keep private network addresses from being advertised to outside peers.

The rule is specified in ``protocol/transport.md``.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from libp2p.peer import peer_record
from multiaddr import Multiaddr

from p2pfleet.adapters.network.addresses import at_home, endpoint, on_loopback
from p2pfleet.adapters.network.patches import replace


def _on_a_lan(addresses: Iterable[Any]) -> bool:
    """Whether these addresses are all private. Beside a private IPv4 address, IPv6 ones do not
    count: where a LAN has IPv6, every machine has a public address."""
    texts = [str(one) for one in addresses]
    if any(one.startswith("/ip4/") and not on_loopback(one) for one in texts):
        texts = [one for one in texts if not one.startswith("/ip6/")]
    return all(map(at_home, texts))


class _Seconds:
    """Strictly increasing sequence numbers that reveal the time only to the second."""

    def __init__(self) -> None:
        self._last = 0

    def __call__(self) -> int:
        self._last = max(self._last + 1, time.time_ns() // 10**9 * 10**9)
        return self._last


# The library's signed records would tell everybody a machine's clock to the nanosecond.
replace(peer_record, "timestamp_seq", _Seconds())


class AddressFilter:
    """Decides which addresses, its own and other peers', a node advertises.

    ``announced`` addresses always pass. ``bootstrap`` shows whether the network is public.
    ``changed`` is called when the filter becomes stricter.
    """

    def __init__(
        self,
        announced: Iterable[Any],
        bootstrap: Sequence[str],
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._announced = frozenset(map(str, announced))
        self._settled = bool(bootstrap)
        self._abroad = not _on_a_lan(bootstrap)
        self._changed = changed

    def hear(self, addresses: Iterable[Any]) -> None:
        """Note known addresses. Without a bootstrap list, a public one makes the network public."""
        if not self._settled:
            self.enter_at(addresses)

    def enter_at(self, bootstrap: Iterable[Any]) -> None:
        """Note new bootstrap addresses: a project may move from a LAN to the Internet."""
        if not self._abroad and not _on_a_lan(bootstrap):
            self._settled = self._abroad = True
            self._changed()

    def passes_on(self, address: Any) -> bool:
        """Whether an address, of this node or another, may be advertised."""
        return not self._abroad or str(address) in self._announced or not at_home(address)

    def told(self, ways: Sequence[Any]) -> list[Any]:
        """Filter this node's own addresses; if none is left, return one on loopback.

        That one reveals nothing. With an empty list, libp2p would advertise the listening
        addresses, and peers would keep no record.
        """
        self.hear(ways)
        found = [one for one in ways if self.passes_on(one)]
        if found or not ways:
            return found
        port = str(ways[0]).split("/")[4]
        return [Multiaddr(endpoint("127.0.0.1", int(port)))]
