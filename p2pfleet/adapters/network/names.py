"""Resolve the host names and ``/dnsaddr`` records in multiaddresses."""

import logging
import re
import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import dns.asyncresolver
import dns.exception
import trio
from multiaddr.resolvers import DNSResolver

from p2pfleet.adapters.network.addresses import endpoint, is_relayed, parse_dialable, usable
from p2pfleet.adapters.network.patches import replace
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.rules.rates.backoff import backoff

logger = logging.getLogger(__name__)

MAX_HOSTS = 4
MAX_QUERIES = 16
MAX_NODES = 64
_QUERY_S = 5.0
_RETRY_MAX_S = 30.0
_REFRESH_S = 3600.0
_FAMILIES = {"dns": socket.AF_UNSPEC, "dns4": socket.AF_INET, "dns6": socket.AF_INET6}
_DNSADDR = re.compile(r"/dnsaddr/([A-Za-z0-9._-]{1,120})(?:/p2p/([0-9A-Za-z]{1,80}))?", re.ASCII)


def defer_library_resolver() -> None:
    """Make multiaddr read ``/etc/resolv.conf`` at each query. Call it before importing libp2p.

    libp2p constructs a resolver on import, which fails while the file names no server.
    """
    replace(DNSResolver, "_resolver", property(lambda self: dns.asyncresolver.Resolver()))
    replace(DNSResolver, "__init__", lambda self: None)


async def resolve_host(address: str, threads: trio.CapacityLimiter) -> list[str]:
    """Return the IP multiaddresses behind ``address``; one without a host name is returned as is.

    The system's resolver is used, so ``/etc/hosts`` and ``.local`` names work. A query cannot be
    cancelled; ``threads`` keeps slow ones from using up the threads that the store needs.

    Raises:
        OSError: The name does not resolve.
    """
    _, kind, host, _, port, *_ = address.split("/")
    if kind not in _FAMILIES:
        return [address]
    query = partial(socket.getaddrinfo, host, port, _FAMILIES[kind], socket.SOCK_STREAM)
    try:
        found: list[Any] = await trio.to_thread.run_sync(
            query, abandon_on_cancel=True, limiter=threads
        )
    except UnicodeError as error:
        raise OSError(f"{host!r} is not a host name") from error
    return list(dict.fromkeys(endpoint(*one[4][:2]) for one in found))[:MAX_HOSTS]


def is_dnsaddr(address: str) -> bool:
    """Whether ``address`` is ``/dnsaddr/NAME``, with or without a peer id."""
    return _DNSADDR.fullmatch(address) is not None


async def resolve_dnsaddr(address: str) -> list[tuple[PeerId, str]]:
    """Return the peers and TCP addresses in the TXT records at ``_dnsaddr.NAME``.

    Records may name further ``/dnsaddr`` addresses. A peer id in an address selects that peer's
    records. Other transports and malformed records are skipped; a failed query yields nothing.
    """
    found: dict[tuple[PeerId, str], None] = {}
    start = _DNSADDR.fullmatch(address)
    assert start is not None
    queue: list[tuple[str, str | None]] = [(start[1], start[2])]
    for name, wanted in queue:
        for text in await _records(name):
            nested, node = _DNSADDR.fullmatch(text), parse_dialable(text)
            if nested is not None and (not wanted or nested[2] in (None, wanted)):
                entry = nested[1], wanted or nested[2]
                if entry not in queue and len(queue) < MAX_QUERIES:
                    queue.append(entry)
            elif node is None or usable(node[1]) is None or is_relayed(node[1]):
                continue
            elif wanted in (None, peer_text(node[0])):
                found[node] = None
    return list(found)[:MAX_NODES]


async def _records(name: str) -> list[str]:
    try:
        # A new resolver each time: the machine may have got a name server since the last query.
        resolver = dns.asyncresolver.Resolver()
        answer = await resolver.resolve(f"_dnsaddr.{name}", "TXT", lifetime=_QUERY_S)
    except (dns.exception.DNSException, OSError, ValueError) as error:
        logger.debug("cannot resolve /dnsaddr/%s: %s", name, error)
        return []
    texts = (b"".join(record.strings).decode("ascii", "replace") for record in answer)
    return [text.removeprefix("dnsaddr=") for text in texts if text.startswith("dnsaddr=")]


async def follow_dnsaddr(
    addresses: Sequence[str],
    learn: Callable[[PeerId, list[str]], None],
    lonely: Callable[[], bool],
    retry_first_s: float,
) -> None:
    """Resolve ``addresses`` for ever: hourly, and with back-off while the node has no peers."""

    async def resolve(address: str) -> None:
        for peer, way in await resolve_dnsaddr(address):
            learn(peer, [way])

    due, failures = 0.0, 0
    while True:
        if lonely() or trio.current_time() >= due:
            async with trio.open_nursery() as nursery:
                for address in addresses:
                    nursery.start_soon(resolve, address)
            due = trio.current_time() + _REFRESH_S
        await trio.sleep(backoff(retry_first_s, _RETRY_MAX_S, failures))
        failures += 1
