"""Token buckets by key, and the grouping of IP addresses for limits."""

from __future__ import annotations

import ipaddress
from collections import OrderedDict

import trio

from p2pfleet.core.rules.token_bucket import TokenBucket

MAX_TRACKED_PEERS = 4096


class Buckets:
    """One token bucket a key; those that are full again are forgotten."""

    def __init__(self, rate: float, burst: float) -> None:
        self._rate = rate
        self._burst = burst
        self._buckets: OrderedDict[bytes, TokenBucket] = OrderedDict()

    def __getitem__(self, key: bytes) -> TokenBucket:
        bucket = self._buckets.get(key)
        if bucket is None:
            bucket = self._buckets[key] = TokenBucket(self._rate, self._burst, trio.current_time)
            if len(self._buckets) > MAX_TRACKED_PEERS:
                self._forget()
        return bucket

    def _forget(self) -> None:
        for key in [key for key, bucket in self._buckets.items() if bucket.full]:
            del self._buckets[key]
        while len(self._buckets) > MAX_TRACKED_PEERS:
            self._buckets.popitem(last=False)


def address_group(address: str) -> str:
    """What counts as one place: an IPv4 address, or an IPv6 /64 (a household has a whole one)."""
    try:
        parsed = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    if isinstance(parsed, ipaddress.IPv6Address):
        if parsed.ipv4_mapped is not None:
            return str(parsed.ipv4_mapped)
        return str(ipaddress.ip_network((parsed, 64), strict=False))
    return str(parsed)


def is_loopback(group: str) -> bool:
    """Whether an address group is this machine itself."""
    return group.startswith("127.") or group.startswith("::/64")
