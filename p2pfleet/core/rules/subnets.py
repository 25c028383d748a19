"""Group IP addresses for limits, and cap the claims per unit from one block.

Bans count by **group**, limits by **site**, and votes by **block** (``protocol/claims.md``).
Keys are cheaper than networks, so a cap per /24 (IPv4) or /48 (IPv6) raises the cost of a Sybil
attack, without preventing it. It is not part of certificates, because only directly connected peers
can see an address.
"""

import ipaddress
from collections.abc import Iterable

IPV4_BITS = 24
IPV6_BITS = 48
UNKNOWN = "unknown"
"""The block of all visitors whose address no trusted proxy has told."""


def address_group(address: str) -> str:
    """Return an IPv4 address itself, or the /64 of an IPv6 one, since a household has a whole /64.

    Any other text is a group of its own.
    """
    host = parse_host(address)
    if host is None:
        return address
    return str(host if host.version == 4 else ipaddress.ip_network((host, 64), strict=False))


def site_of(group: str) -> str:
    """Return the /48 of an IPv6 group, since one customer may have all of it; else the group."""
    if not group.endswith("::/64") or is_loopback(group):
        return group
    return str(ipaddress.ip_network(group).supernet(new_prefix=IPV6_BITS))


def is_loopback(group: str) -> bool:
    """Whether an address group is this machine itself."""
    return group.startswith(("127.", "::/64"))


def block_of(address: str) -> str:
    """Return the block of a visitor's address, such as ``192.0.2.0/24``, or ``UNKNOWN``.

    Args:
        address: An IP address or a multiaddress. Private addresses have blocks too, and an IPv4
            address inside an IPv6 one (mapped, or 6to4) counts as IPv4.
    """
    host = _host(address)
    if host is None:
        return UNKNOWN
    bits = IPV4_BITS if host.version == 4 else IPV6_BITS
    return str(ipaddress.ip_network((host, bits), strict=False))


def subnet(address: str) -> str:
    """Return the block of a public multiaddress; empty for any other.

    A relayed address is the relay's, and peers on a private network know each other.
    """
    host = _host(address) if address.startswith("/") else None
    return block_of(address) if host is not None and host.is_global else ""


def _host(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    if address.startswith("/"):
        parts = address.split("/")
        if len(parts) < 3 or parts[1] not in ("ip4", "ip6") or "p2p-circuit" in parts:
            return None
        address = parts[2]
    host = parse_host(address)
    return getattr(host, "sixtofour", None) or host


def parse_host(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address without its zone. An IPv4-mapped one is returned as IPv4."""
    try:
        host = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return None
    return getattr(host, "ipv4_mapped", None) or host


def crowded(mine: str, others: Iterable[str], most: int) -> bool:
    """Whether ``most`` of ``others`` share the subnet ``mine``. 0 means no cap."""
    return bool(most and mine) and sum(other == mine for other in others) >= most
