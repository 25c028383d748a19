"""Count connections, tabs, buffered bytes and traffic, in all and for each party."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import trio

from p2pfleet.adapters.browser.config import TabsConfig
from p2pfleet.adapters.browser.places import Places
from p2pfleet.core.rules.rates.token_bucket import TokenBucket, buckets
from p2pfleet.core.rules.subnets import UNKNOWN, address_group, block_of

REQUESTS_MAX, OWN_REQUESTS_MAX = 1024, 128
BURST_S: Final = 120
ADDRESSES_MAX: Final = 16_384


class Quota:
    """An amount that all share, and of which each known party may hold a part."""

    def __init__(self, total: int, own: int) -> None:
        self._left, self._own = total, own
        self._held: Counter[str] = Counter()

    @contextmanager
    def hold(self, party: str, amount: int = 1) -> Iterator[bool]:
        """Hold ``amount`` during the block; yield whether it was available."""
        if amount > self._left or (party and self._held[party] + amount > self._own):
            yield False
            return
        self._left -= amount
        self._held[party] += amount
        try:
            yield True
        finally:
            self._left += amount
            self._held[party] -= amount
            if not self._held[party]:
                del self._held[party]


class Limits:
    """The quotas and the traffic limits of one server."""

    def __init__(self, config: TabsConfig) -> None:
        self.requests = Quota(REQUESTS_MAX, OWN_REQUESTS_MAX)
        self.tabs = Places(config.tabs_max, config.own_tabs_max, shared=config.visitors)
        self.buffers = Quota(config.buffer_bytes, config.own_buffer_bytes)
        self.message_bytes = config.message_bytes
        self._config = config
        total, own = config.bytes_per_s, config.own_bytes_per_s
        self._traffic = TokenBucket(total, total * BURST_S, trio.current_time)
        self._own_traffic = buckets(own, own * BURST_S, trio.current_time, ADDRESSES_MAX)

    def party_of(self, address: str) -> str:
        """Return what an address is counted as; nothing if it is unknown.

        A visitor counts with its block. An owner's device counts by itself, or with its /64.
        """
        block = block_of(address)
        if block == UNKNOWN:
            return ""
        return block if self._config.visitors else address_group(address)

    async def pace(self, party: str, size: int) -> None:
        """Wait until ``size`` more bytes are within the limits. Reconnecting resets nothing."""
        if not self._config.visitors:
            return
        if party and (delay_s := self._own_traffic[party].owe(size)):
            await trio.sleep(delay_s)
        if delay_s := self._traffic.owe(size):
            await trio.sleep(delay_s)
