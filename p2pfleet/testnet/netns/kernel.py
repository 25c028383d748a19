"""Create network namespaces and devices with direct system calls.

Nothing can leak: a namespace is anonymous and lives only while it has a descriptor or a process,
and a TUN device lives only as long as its descriptor.
"""

import ctypes
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfleet.system import HAS_NAMESPACES

TUN = "/dev/net/tun"
DEVICE = "eth0"

_OWN = "/proc/thread-self/ns/net"
_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
_IFF_UP = 0x1
_SIOCADDRT = 0x890B
_SIOCSIFFLAGS = 0x8914
_SIOCGIFFLAGS = 0x8913
_SIOCSIFADDR = 0x8916
_SIOCSIFNETMASK = 0x891C
_SIOCSIFMTU = 0x8922
_RTF_UP = 0x1
_RTF_GATEWAY = 0x2
_NAME_BYTES = 16

if HAS_NAMESPACES:  # elsewhere the package is imported only for its types
    import fcntl

    _libc = ctypes.CDLL(None, use_errno=True)


def enter(descriptor: int) -> None:
    """Move this thread into a namespace. Some builds of Python lack ``os.setns``."""
    if _libc.setns(descriptor, _CLONE_NEWNET) != 0:
        raise _failure("setns")


@contextmanager
def inside(descriptor: int) -> Iterator[None]:
    """Move this thread into a namespace for the block; what it opens there stays there."""
    with open(_OWN, "rb") as home:
        enter(descriptor)
        try:
            yield
        finally:
            enter(home.fileno())


def new_namespace() -> int:
    """Create a namespace with only an active loopback device, and return its descriptor."""
    with open(_OWN, "rb") as home:
        if _libc.unshare(_CLONE_NEWNET) != 0:
            raise _failure("unshare")
        try:
            # Router solicitations and the like are noise here.
            _write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1")
            _write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1")
            set_up("lo")
            return os.open(_OWN, os.O_RDONLY | os.O_CLOEXEC)
        finally:
            enter(home.fileno())


def open_tun(name: str) -> int:
    """Create a TUN device in this thread's namespace; closing the descriptor removes it."""
    descriptor = os.open(TUN, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        request = struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI)
        fcntl.ioctl(descriptor, _TUNSETIFF, request)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def set_address(name: str, address: str, prefix: int) -> None:
    """Give a device its only IPv4 address."""
    mask = (0xFFFFFFFF << (32 - prefix)) & 0xFFFFFFFF
    _ask(_SIOCSIFADDR, name, _socket_address(socket.inet_aton(address)))
    _ask(_SIOCSIFNETMASK, name, _socket_address(struct.pack("!I", mask)))


def set_mtu(name: str, mtu: int) -> None:
    _ask(_SIOCSIFMTU, name, struct.pack("i", mtu))


def set_up(name: str) -> None:
    answer = _ask(_SIOCGIFFLAGS, name, b"")
    (flags,) = struct.unpack_from("H", answer, _NAME_BYTES)
    _ask(_SIOCSIFFLAGS, name, struct.pack("H", flags | _IFF_UP))


def add_route(network: str, prefix: int, name: str, next_hop: str = "") -> None:
    """Route ``network`` through the device ``name``, by way of ``next_hop`` if one is given."""
    mask = (0xFFFFFFFF << (32 - prefix)) & 0xFFFFFFFF
    device = ctypes.create_string_buffer(name.encode())
    # struct rtentry of <linux/route.h>.
    route = struct.pack(
        "L16s16s16sHhLPhPLLH",
        0,
        _socket_address(socket.inet_aton(network)),
        _socket_address(socket.inet_aton(next_hop) if next_hop else bytes(4)),
        _socket_address(struct.pack("!I", mask)),
        _RTF_UP | (_RTF_GATEWAY if next_hop else 0),
        0, 0, 0, 0,
        ctypes.addressof(device),
        0, 0, 0,
    )  # fmt: skip
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        fcntl.ioctl(control.fileno(), _SIOCADDRT, route)


def forward_packets() -> None:
    """Enable IP forwarding in this thread's namespace."""
    _write("/proc/sys/net/ipv4/ip_forward", "1")


def counters(name: str) -> tuple[int, int]:
    """Return the bytes received and sent by a device of this thread's namespace."""
    for line in Path("/proc/thread-self/net/dev").read_text(encoding="ascii").splitlines():
        device, colon, rest = line.partition(":")
        if colon and device.strip() == name:
            fields = rest.split()
            return int(fields[0]), int(fields[8])
    raise OSError(f"there is no device {name}")


def _ask(request: int, name: str, data: bytes) -> bytes:
    """Run a device ioctl that takes and returns a ``struct ifreq``."""
    packed = struct.pack("16s24s", name.encode(), data)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        return fcntl.ioctl(control.fileno(), request, packed)


def _socket_address(address: bytes) -> bytes:
    return struct.pack("HH4s8x", socket.AF_INET, 0, address)


def _write(path: str, text: str) -> None:
    file = Path(path)
    if file.exists():  # a kernel without IPv6 has nothing to switch off
        file.write_text(text, encoding="ascii")


def _failure(what: str) -> OSError:
    number = ctypes.get_errno()
    return OSError(number, f"{what}: {os.strerror(number)}")
