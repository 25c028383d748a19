"""List this machine's interface addresses and watch them for changes."""

import ipaddress
import logging
import socket
from collections.abc import Callable
from typing import Any

import psutil
import trio

from p2pfleet.adapters.network.guard.fault_isolation import describe
from p2pfleet.system.routes import own_hosts

logger = logging.getLogger(__name__)

_LOOK_EVERY_S = 3.0

Interface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


def own_interfaces() -> frozenset[Interface]:
    """The addresses of this machine with their networks, without loopback and link-local IPv6.

    Costs a fraction of a millisecond.
    """
    found: set[Interface] = set()
    for entries in psutil.net_if_addrs().values():
        for entry in entries:
            if entry.family not in (socket.AF_INET, socket.AF_INET6):
                continue
            try:
                address = ipaddress.ip_address(entry.address.partition("%")[0])
                if address.is_loopback or (address.version == 6 and address.is_link_local):
                    continue
                found.add(ipaddress.ip_interface(f"{address}/{_prefix(entry.netmask)}"))
            except ValueError as error:
                logger.debug("an interface's address: %s", describe(error))
    return frozenset(found)


def _prefix(netmask: str | None) -> int:
    """Return the length of a netmask in bits; 32 if the system reports none."""
    if not netmask:
        return 32
    return int(ipaddress.ip_address(netmask)).bit_count()


def on_own_lan(host: str, interfaces: frozenset[Interface]) -> bool:
    """Whether ``host`` is in the subnet of one of ``interfaces``."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return any(address.version == one.version and address in one.network for one in interfaces)


def tcp_socket(connection: Any) -> Any:
    """Return the TCP socket under a libp2p connection; ``None`` if it has none of its own."""
    try:
        raw = connection.muxed_conn.secured_conn.conn
        while not isinstance(raw, trio.SocketStream):
            raw = getattr(raw, "conn", None) or getattr(raw, "transport_stream", None) or raw.stream
        return raw.socket if raw.socket.family in (socket.AF_INET, socket.AF_INET6) else None
    except AttributeError:
        return None


def local_host(connection: Any) -> str | None:
    """Return the local IP address of a libp2p connection, if it has one."""
    socket = tcp_socket(connection)
    try:
        return None if socket is None else str(socket.getsockname()[0]).partition("%")[0]
    except OSError:
        return None


async def watch_addresses(changed: Callable[[], Any]) -> None:
    """Call ``changed`` whenever this machine's addresses change. Runs until cancelled."""

    def look() -> object:  # an adapter can keep its address while it is unplugged
        return own_interfaces(), {*own_hosts(socket.AF_INET), *own_hosts(socket.AF_INET6)}

    before = look()
    while True:
        await trio.sleep(_LOOK_EVERY_S)
        now = look()
        if now != before:
            logger.info("the addresses of this machine have changed")
            before = now
            changed()
