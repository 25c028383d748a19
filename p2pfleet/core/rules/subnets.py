"""A cap on the claims per unit from one subnet (``protocol/claims.md``).

Keys are cheaper than networks, so a cap per /24 (IPv4) or /48 (IPv6) raises the cost of a Sybil
attack, without preventing it. It is not part of certificates, because only directly connected peers
can see an address.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable

IPV4_BITS = 24
IPV6_BITS = 48


def subnet(address: str) -> str:
    """Return the /24 or /48 of a public multiaddress as text; empty for any other.

    A relayed address is the relay's, and peers on a private network know each other.
    """
    parts = address.split("/")
    if len(parts) < 3 or parts[1] not in ("ip4", "ip6") or "p2p-circuit" in parts:
        return ""
    try:
        host = ipaddress.ip_address(parts[2].partition("%")[0])
    except ValueError:
        return ""
    if isinstance(host, ipaddress.IPv6Address) and host.ipv4_mapped is not None:
        host = host.ipv4_mapped
    if not host.is_global:
        return ""
    bits = IPV4_BITS if host.version == 4 else IPV6_BITS
    return str(ipaddress.ip_network((host, bits), strict=False))


def crowded(mine: str, others: Iterable[str], most: int) -> bool:
    """Whether ``most`` of ``others`` share the subnet ``mine``. 0 means no cap."""
    return bool(most and mine) and sum(other == mine for other in others) >= most
