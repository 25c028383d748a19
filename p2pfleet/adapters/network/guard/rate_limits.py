"""Rate limits per peer and per site (an IPv4 address or an IPv6 /48).

Keys are free to create but addresses are not, so usage counts against both. A site gets the
allowance of a few peers. Loopback has no site limit: such a peer already runs on this machine, and
a testnet puts a hundred nodes there. Members of a closed network have none either.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

import trio

from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.core.rules.rates.token_bucket import JointLimit, LruTable, TokenBucket
from p2pfleet.core.rules.subnets import address_group, is_loopback, site_of

MAX_TRACKED_PEERS = 4096
PEERS_A_PLACE = 4.0
"""The allowance of an address group, as a multiple of one peer's."""


def remember(table: OrderedDict[Any, Any], key: object, value: object, most: int) -> None:
    """Make this the newest entry of ``table``, and evict the oldest one beyond ``most``."""
    table[key] = value
    table.move_to_end(key)
    if len(table) > most:
        table.popitem(last=False)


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


def party_of(config: NetworkConfig, identity: Any, address: str) -> str:
    """Return whom a limit by address charges: the site, or in a closed network the member."""
    return f"member {identity}" if config.members_only else site_of(address_group(address))


class AddressGroups:
    """The address group of each peer; ``None`` for loopback, members and unknown peers."""

    def __init__(self, config: NetworkConfig) -> None:
        self._loopback = config.budget_loopback
        self._exempt = config.members_only
        self._places: dict[bytes, dict[int, str | None]] = {}
        self._site_of = lru_cache(MAX_TRACKED_PEERS)(site_of)

    def group(self, address: str) -> str | None:
        """Return the group of an IP address; ``None`` if it has no group limit."""
        group = address_group(address)
        return None if is_loopback(group) and not self._loopback else group

    def connected(self, connection: Any) -> None:
        """Record the address group of a new connection."""
        if self._exempt:
            return
        remote = connection.get_remote_address()
        group = self._way(connection) if remote is None else self.group(str(remote[0]))
        self._places.setdefault(connection.peer_id.to_bytes(), {})[id(connection)] = group

    def _way(self, connection: Any) -> str | None:
        """Return the group of a relayed connection: its relay's route, which cannot be banned."""
        return next((str(one) for one in connection.get_transport_addresses()), None)

    def disconnected(self, connection: Any) -> None:
        """A connection is gone. Idempotent."""
        key = connection.peer_id.to_bytes()
        standing = self._places.get(key, {})
        standing.pop(id(connection), None)
        if not standing:
            self._places.pop(key, None)

    def of(self, key: bytes) -> str | None:
        """Return the group of a peer's newest connection. ``key`` is its libp2p id, as bytes."""
        standing = self._places.get(key)
        return None if standing is None else next(reversed(standing.values()))

    def site(self, key: bytes) -> str | None:
        """Return the site of a peer's newest connection."""
        group = self.of(key)
        return None if group is None else self._site_of(group)


class Buckets(LruTable[TokenBucket]):
    """One token bucket for each recent peer or address group, on trio's clock."""

    def __init__(self, rate: float, burst: float) -> None:
        super().__init__(lambda: TokenBucket(rate, burst, trio.current_time), MAX_TRACKED_PEERS)


class Budget:
    """A rate limit on one resource: ``rate`` a second for each peer, up to ``burst`` at once."""

    def __init__(self, places: AddressGroups, rate: float, burst: float) -> None:
        self._places = places
        self._peers = Buckets(rate, burst)
        self._groups = Buckets(rate * PEERS_A_PLACE, burst * PEERS_A_PLACE)

    def __getitem__(self, key: bytes) -> JointLimit:
        """The limiter of the peer with this library id; outlives its connections."""
        group = self._places.site(key)
        if group is None:
            return JointLimit(self._peers[key])
        return JointLimit(self._peers[key], self._groups[group])
