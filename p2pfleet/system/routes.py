"""This machine's addresses, ordered by how likely another machine is to reach them.

The default routes come from the routing table. Asking for the route to some public address would
name a VPN's tunnel instead of the LAN, and would fail on a LAN without a gateway.
"""

import re
import socket
import struct
import subprocess
import sys
import time
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import psutil

LOOPBACK = "127.0.0.1"
_ROUTES_KEPT_S = 30
_TUNNEL = re.compile(
    r"^(u?tun|tap|wg|zt|ipsec|ham)|vpn|wireguard|tailscale|zerotier|nordlynx", re.I
)
_INTERNAL = re.compile(r"docker|podman|cni|br-|bridge|veth|(vir|lx[cd])br|vm(net|ware)|vbox", re.I)
_ON_LINK = 3
"""Windows' type of a route without a gateway."""


def own_hosts(family: socket.AddressFamily) -> list[str]:
    """Return the addresses of the adapters that are connected, best first.

    The order is: adapters with a default route, other LANs, VPNs, the bridges of containers and
    virtual machines, and loopback. A link-local IPv4 address is listed only if the machine has no
    other, and a link-local IPv6 address never. Public IPv6 addresses precede private ones.
    """
    down: set[str] = set()
    with suppress(OSError):  # some containers forbid the question
        down = {name for name, stats in psutil.net_if_stats().items() if not stats.isup}
    found = tuple(
        (name.partition(":")[0], entry.address)  # eth0:1 is a further address of eth0
        for name, entries in psutil.net_if_addrs().items()
        for entry in entries
        if entry.family == family and name not in down
    )
    return list(_ordered(found, int(time.monotonic() / _ROUTES_KEPT_S)))


def main_host() -> str:
    """Return the IPv4 address to give to another machine; ``LOOPBACK`` if there is none."""
    hosts = own_hosts(socket.AF_INET)
    return next((one for one in hosts if not ip_address(one).is_link_local), LOOPBACK)


@lru_cache(4)
def _ordered(found: tuple[tuple[str, str], ...], _period: int) -> tuple[str, ...]:
    routed = default_routes()

    def rank(adapter: tuple[str, str]) -> tuple[object, ...]:
        name, host = adapter
        place = next((n for n, one in enumerate(routed) if one in adapter), len(routed))
        # A bridge with a default route is the LAN, as with Hyper-V's external switch.
        internal = place == len(routed) and bool(_INTERNAL.match(name))
        private6 = host.startswith(("fc", "fd"))
        tunnel = bool(_TUNNEL.search(name))
        return ip_address(host).is_loopback, private6, internal, tunnel, place, host

    hosts = [ip_address(host) for _, host in sorted(found, key=rank)]
    kept = [one for one in hosts if not one.is_link_local]
    if all(one.is_loopback for one in kept):  # nodes on a cable without DHCP still meet by mDNS
        kept[:0] = [one for one in hosts if one.is_link_local and one.version == 4]
    return tuple(map(str, kept))


def default_routes() -> list[str]:
    """Return the name or address of each adapter with a default route, the preferred first.

    Routes through a gateway precede those without, which are usually a VPN's. The result is empty
    if the table cannot be read.
    """
    with suppress(OSError, ValueError, subprocess.SubprocessError):
        if sys.platform == "win32":
            return windows_routes(_table("GetIpForwardTable"), _table("GetIpAddrTable"))
        elif sys.platform == "darwin":
            command = ["/usr/sbin/netstat", "-rn", "-f", "inet"]
            return netstat_routes(subprocess.check_output(command, text=True, timeout=2))
        else:
            return proc_routes(Path("/proc/net/route").read_text("utf-8"))
    return []


def proc_routes(table: str) -> list[str]:
    """Read the default routes from Linux's ``/proc/net/route``."""
    found = [
        (not int(gateway, 16), int(metric), name)
        for name, to, gateway, _, _, _, metric, mask, *_ in map(str.split, table.splitlines())
        if to == mask == "00000000"
    ]
    return [name for *_, name in sorted(found)]


def netstat_routes(table: str) -> list[str]:
    """Read the default routes from macOS's ``netstat -rn``, which lists the primary one first."""
    found = re.findall(r"(?m)^default +\S+ +(\S+) +(\S+)", table)
    return [name for _, name in sorted(found, key=lambda one: "G" not in one[0])]


def windows_routes(routes: bytes, addresses: bytes) -> list[str]:
    """Read the default routes from a ``MIB_IPFORWARDTABLE`` and a ``MIB_IPADDRTABLE``."""
    found = [
        (kind == _ON_LINK, metric, socket.inet_ntoa(host))
        for to, mask, adapter, kind, metric in _rows(routes, "<II8xII12xI16x")
        for host, index in _rows(addresses, "<4sI16x")
        if to == mask == 0 and index == adapter
    ]
    return [host for *_, host in sorted(found)]


def _rows(table: bytes, row: str) -> list[tuple[Any, ...]]:
    size = int.from_bytes(table[:4], "little") * struct.calcsize(row)
    return list(struct.iter_unpack(row, table[4 : 4 + size]))


if sys.platform == "win32":

    def _table(function: str) -> bytes:
        import ctypes

        read, size = getattr(ctypes.WinDLL("iphlpapi"), function), ctypes.c_ulong()
        read(None, ctypes.byref(size), False)
        size.value += 4096  # it may grow meanwhile
        table = ctypes.create_string_buffer(size.value)
        if error := read(table, ctypes.byref(size), False):
            raise ctypes.WinError(error)
        return table.raw
