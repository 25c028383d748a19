"""Tell the page's clients apart, and limit their rates in all and for each site."""

import functools
import ipaddress
import time
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from p2pfleet.adapters.browser.limits import ADDRESSES_MAX
from p2pfleet.core.rules.rates.token_bucket import JointLimit, TokenBucket, buckets
from p2pfleet.core.rules.subnets import address_group, parse_host, site_of

UNREADABLE: Final = "0.0.0.0"  # noqa: S104
"""The one client that all unreadable addresses count as."""


class Rate(NamedTuple):
    """A token bucket that holds ``burst`` tokens and gains ``per_s`` a second."""

    per_s: float
    burst: int


class RateLimit:
    """Limits all clients together to ``total``, and each of them to ``each``."""

    def __init__(self, total: Rate, each: Rate, now: Callable[[], float] = time.monotonic) -> None:
        self._total = TokenBucket(*total, now)
        self._each = buckets(*each, now, ADDRESSES_MAX)

    def allows(self, client: str) -> bool:
        """Count one use if both limits allow it. A proxy has only the total.

        A refusal takes no token, so one client cannot use up the total.
        """
        site = site_of(client)
        return (JointLimit(self._each[site], self._total) if site else self._total).take()


class Clients:
    """A client is an address group. The empty one is a trusted proxy."""

    def __init__(self, proxies: Iterable[str]) -> None:
        self._proxies = [ipaddress.ip_network(proxy, strict=False) for proxy in proxies]
        self.of_peer = functools.lru_cache(maxsize=1024)(self._of_peer)
        """Return the client that a connection comes from."""

    def of_request(self, peer: str, forwarded_for: str) -> str:
        """Return the client that sent a request; empty if only trusted proxies are known.

        Each proxy appends its own peer to ``X-Forwarded-For``. The client is the last entry that
        is no trusted proxy, since the client can forge those before it.
        """
        hops = [hop.strip()[:80] for hop in forwarded_for.split(",")[-8:] if hop]
        return next(filter(None, map(self.of_peer, [peer, *reversed(hops)])), "")

    def _of_peer(self, text: str) -> str:
        host = text[1:].partition("]")[0] if text.startswith("[") else text
        host = host.partition(":")[0] if host.count(":") == 1 else host  # some proxies add the port
        if (address := parse_host(host)) is None:
            return UNREADABLE
        return "" if any(address in one for one in self._proxies) else address_group(host)
