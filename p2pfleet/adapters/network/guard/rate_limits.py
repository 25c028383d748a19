"""Rate limits per peer and per address group (an IPv4 address or an IPv6 /64).

Keys are free to create but addresses are not, so usage counts against both. A group gets the
allowance of a few peers. Loopback has no group limit: such a peer already runs on this machine, and
a testnet puts a hundred nodes there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.limits import Buckets, address_group, is_loopback
from p2pfleet.core.rules.token_bucket import TokenBucket

PEERS_A_PLACE = 4.0
"""How many peers' budgets a place has."""


@contextmanager
def counting(counter: Counter[Any], key: object) -> Iterator[None]:
    """Count ``key`` while the block runs. A key at zero is removed, which bounds the counter."""
    counter[key] += 1
    try:
        yield
    finally:
        counter[key] -= 1
        if not counter[key]:
            del counter[key]


class AddressGroups:
    """Where the connected peers are: an address group, or ``None`` for loopback and unknown."""

    def __init__(self, config: NetworkConfig) -> None:
        self._loopback = config.budget_loopback
        self._places: dict[bytes, dict[int, str | None]] = {}

    def group(self, address: str) -> str | None:
        """What an IP address counts as."""
        group = address_group(address)
        return None if is_loopback(group) and not self._loopback else group

    def connected(self, connection: Any) -> None:
        """A connection stands; it knows the peer at its other end, and the address."""
        remote = connection.get_remote_address()
        group = self._way(connection) if remote is None else self.group(str(remote[0]))
        self._places.setdefault(connection.peer_id.to_bytes(), {})[id(connection)] = group

    def _way(self, connection: Any) -> str | None:
        """All who come through one relay are in one place, which is no address to be banned."""
        return next((str(one) for one in connection.get_transport_addresses()), None)

    def disconnected(self, connection: Any) -> None:
        """A connection is gone. Idempotent."""
        key = connection.peer_id.to_bytes()
        standing = self._places.get(key, {})
        standing.pop(id(connection), None)
        if not standing:
            self._places.pop(key, None)

    def of(self, key: bytes) -> str | None:
        """Where the peer with this library id (its bytes) connects from: the newest connection."""
        standing = self._places.get(key)
        return None if standing is None else next(reversed(standing.values()))


class PeerRateLimiter:
    """What one peer may spend of one thing: its own budget, and its place's."""

    def __init__(self, buckets: tuple[TokenBucket, ...]) -> None:
        self._buckets = buckets

    def owe(self, amount: float) -> float:
        """Spend ``amount`` in any case; the seconds to wait until the debts are worked off."""
        return max(bucket.owe(amount) for bucket in self._buckets)

    def take(self, amount: float = 1.0) -> bool:
        """Spend ``amount`` if both have it."""
        if any(not bucket.has(amount) for bucket in self._buckets):
            return False
        for bucket in self._buckets:
            bucket.owe(amount)
        return True


class Budget:
    """One thing that peers use up, at ``rate`` a second and at most ``burst`` at once."""

    def __init__(self, places: AddressGroups, rate: float, burst: float) -> None:
        self._places = places
        self._peers = Buckets(rate, burst)
        self._groups = Buckets(rate * PEERS_A_PLACE, burst * PEERS_A_PLACE)

    def __getitem__(self, key: bytes) -> PeerRateLimiter:
        """The limiter of the peer with this library id; outlives its connections."""
        group = self._places.of(key)
        if group is None:
            return PeerRateLimiter((self._peers[key],))
        return PeerRateLimiter((self._peers[key], self._groups[group.encode()]))
