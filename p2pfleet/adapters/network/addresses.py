"""Parse configured multiaddresses and choose the ones that this node advertises."""

import ipaddress
import re
import socket
from collections.abc import Iterable
from functools import lru_cache
from typing import Any
from urllib.parse import urlsplit

from multiaddr import Multiaddr

from p2pfleet.core.errors import Malformed, usage_error
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.rules.subnets import parse_host
from p2pfleet.system.routes import own_hosts

MAX_ADDRESS_CHARS = 200
_MAX_IPV4, _MAX_IPV6 = 8, 2
_WILDCARDS = ("0.0.0.0", "::")  # noqa: S104  (compared with, not bound)
_HOSTS = ("ip4", "ip6", "dns", "dns4", "dns6")
CIRCUIT = "/p2p-circuit"
_SHAPE = re.compile(
    rf"/(?:{'|'.join(_HOSTS)})/(?P<host>[^/]+)/tcp/(?P<port>[0-9]+)"
    r"(?:/p2p/[0-9A-Za-z]+(?:/p2p-circuit(?:/p2p/[0-9A-Za-z]+)?)?)?",
    re.ASCII,
)
_HOMES = tuple(
    ipaddress.ip_network(one)
    for one in (
        "10.0.0.0/8",
        "100.64.0.0/10",
        "169.254.0.0/16",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "fc00::/7",
        "fe80::/10",
    )
)


def _part(address: Multiaddr, name: str) -> str | None:
    try:
        value = address.value_for_protocol(name)
    except Exception:  # the library raises several kinds for "not there"
        return None
    return None if value is None else str(value)


def _parse(text: str) -> Multiaddr | None:
    if not text or len(text) > MAX_ADDRESS_CHARS:
        return None
    try:
        address = Multiaddr(text)
        names = [protocol.name for protocol in address.protocols()]
    except Exception:  # several kinds, for several ways to be malformed
        return None
    if len(names) < 2 or names[0] not in _HOSTS or names[1] != "tcp":
        return None
    if names[2:] not in ([], ["p2p"], ["p2p", "p2p-circuit"], ["p2p", "p2p-circuit", "p2p"]):
        return None
    return address


def on_loopback(address: Any) -> bool:
    """Whether an address is on the loopback interface."""
    return str(address).startswith(("/ip4/127.", "/ip6/::1/"))


def is_link_local(address: Any) -> bool:
    """Whether an address is one that an adapter gave itself for lack of a DHCP server."""
    return str(address).startswith("/ip4/169.254.")


def at_home(address: Any) -> bool:
    """Whether a multiaddress is private or loopback. A relayed address counts as its relay's, and a
    host name as public."""
    kind, host = str(address).split("/", 3)[1:3]
    found = parse_host(host) if kind in ("ip4", "ip6") else None
    return found is not None and (found.is_loopback or any(found in one for one in _HOMES))


def is_relayed(address: Any) -> bool:
    """Whether an address leads through a relay."""
    return CIRCUIT in str(address)


def is_websocket(address: Any) -> bool:
    """Whether the address of a connection, with or without a peer id, is that of a WebSocket."""
    return str(address).partition("/p2p/")[0].endswith("/ws")


def _split(address: Any) -> tuple[str, str | None]:
    """Split an address into its route and the id of its target peer, if it names one."""
    way, circuit, rest = str(address).partition(CIRCUIT)
    if circuit:
        return way + circuit, rest.removeprefix("/p2p/") or None
    start, _, owner = way.partition("/p2p/")
    return start, owner or None


def parse_listen(text: str) -> Multiaddr:
    """An address to listen on: ``/ip4/<address>/tcp/<port>``. Raises :class:`P2pfleetError`."""
    address = _parse(text)
    if address is None or _part(address, "p2p") or not str(text).startswith(("/ip4/", "/ip6/")):
        raise usage_error(
            f"{text!r} is not an address that a node can listen on.",
            "Write it like /ip4/0.0.0.0/tcp/4001 (port 0 lets the system choose).",
        )
    return address


def parse_announced(text: str) -> Multiaddr:
    """Parse an address from the ``announce`` setting. Raises :class:`P2pfleetError`."""
    address = _parse(text)
    if address is None or _part(address, "p2p") or usable(address) is None:
        raise usage_error(
            f"{text!r} is not an address that others could dial.",
            "Write it like /ip4/203.0.113.7/tcp/4001.",
        )
    return address


def parse_dialable(text: str) -> tuple[PeerId, str] | None:
    """The peer and the address (without ``/p2p``) behind a full address, or ``None``."""
    address = _parse(text)
    if address is None:
        return None
    way, owner = _split(address)
    if owner is None:
        return None
    try:
        peer = parse_peer(owner)
    except Malformed:
        return None
    return peer, way


def parse_bootstrap(text: str) -> tuple[PeerId, str]:
    """Like :func:`parse_dialable`, for a user's input. Raises :class:`P2pfleetError`."""
    found = parse_dialable(text)
    if found is None:
        raise usage_error(
            f"{text!r} is not a bootstrap address.",
            "Write it like /ip4/203.0.113.7/tcp/4001/p2p/12D3KooW... (the node prints its own).",
        )
    return found


def usable(address: Any) -> str | None:
    """Return an untrusted address as text without ``/p2p``; ``None`` if it cannot be dialled."""
    if isinstance(address, Multiaddr):  # cached, because the DHT repeats the same addresses
        data = address.to_bytes()
        return _usable(data) if len(data) <= MAX_ADDRESS_CHARS else None
    text = str(address)
    return None if len(text) > MAX_ADDRESS_CHARS or _parse(text) is None else _dialable(text)


@lru_cache(1024)
def _usable(data: bytes) -> str | None:
    text = str(Multiaddr(data))
    return None if len(text) > MAX_ADDRESS_CHARS else _dialable(text)


def _dialable(text: str) -> str | None:
    shape = _SHAPE.fullmatch(text)
    if shape is None:
        return None
    if shape["host"] in _WILDCARDS or shape["port"] == "0":
        return None
    return _split(text)[0]


def with_peer(address: str, peer: PeerId) -> str:
    """The full address of ``peer``."""
    return f"{address}/p2p/{peer_text(peer)}"


def endpoint(host: str, port: int) -> str:
    """The multiaddress of a TCP endpoint."""
    family = "ip6" if ":" in host else "ip4"
    return f"/{family}/{host.partition('%')[0]}/tcp/{port}"


def named_endpoint(url: str) -> str:
    """The multiaddress of the TCP endpoint in an HTTP URL, whose host may be a name."""
    parts = urlsplit(url)
    host, port = parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)
    return endpoint(host, port) if parse_host(host) else f"/dns/{host}/tcp/{port}"


def expand(addresses: Iterable[Any]) -> list[Multiaddr]:
    """Listening addresses as others can dial them: a wildcard becomes :func:`own_hosts`.

    Peers keep eight addresses of a node, so only two of a machine's many IPv6 addresses are given.
    """
    found: dict[str, None] = {}
    for address in addresses:
        port = _part(address, "tcp")
        host = _part(address, "ip4") or _part(address, "ip6")
        if host not in _WILDCARDS:
            found[str(address)] = None
            continue
        family = socket.AF_INET if _part(address, "ip4") else socket.AF_INET6
        for one in own_hosts(family)[: _MAX_IPV4 if family == socket.AF_INET else _MAX_IPV6]:
            found[endpoint(one, int(port or 0))] = None
    return [Multiaddr(text) for text in found]
