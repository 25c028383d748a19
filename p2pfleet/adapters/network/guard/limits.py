"""The size of the network's tables by peer, and its token buckets by key."""

from __future__ import annotations

import trio

from p2pfleet.core.rules.subnets import address_group as address_group  # noqa: PLC0414
from p2pfleet.core.rules.token_bucket import LruTable, TokenBucket

MAX_TRACKED_PEERS = 4096


class Buckets(LruTable[TokenBucket]):
    """One token bucket for each recent peer or address group, on trio's clock."""

    def __init__(self, rate: float, burst: float) -> None:
        super().__init__(lambda: TokenBucket(rate, burst, trio.current_time), MAX_TRACKED_PEERS)


def is_loopback(group: str) -> bool:
    """Whether an address group is this machine itself."""
    return group.startswith("127.") or group.startswith("::/64")
