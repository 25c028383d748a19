"""The virtual switch, which routes packets through the sender's and receiver's links.

It does no I/O: it takes packets and the time, and delivers through a function. IPv4 is routed by
exact address within a *segment*. Segment 0 is public; each other one is a router's private side,
with that router as its default route. Multicast and broadcast stay within one *lan*.
"""

import heapq
import random
import struct
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from itertools import permutations, product

from p2pfleet.testnet.netns.link import Line
from p2pfleet.testnet.netns.link_conditions import CLEAR, LinkConditions

PUBLIC = 0
FLYING_MAX_BYTES = 256 * 2**20

_HEADER_BYTES = 20
_IPV4 = 4
_DONT_FRAGMENT = 0x40
_ICMP_QUOTE_BYTES = 28
_MULTICAST = range(224, 240)
_BROADCAST = bytes([255, 255, 255, 255])

Deliver = Callable[[int, bytes], None]


@dataclass
class Port:
    """A host's switch port: ``up`` is the line from the host, and ``down`` the line to it."""

    number: int
    address: bytes
    segment: int
    lan: str
    mtu: int
    up: Line
    down: Line
    connected: bool = True


class Switch:
    """The ports and the packets in flight. ``seed`` fixes their loss and jitter."""

    def __init__(self, seed: int, deliver: Deliver) -> None:
        self._seed = f"internet {seed}"
        self._deliver = deliver
        self._ports: dict[int, Port] = {}
        self._addresses: dict[tuple[int, bytes], Port] = {}
        self._routers: dict[int, Port] = {}
        self._lans: dict[str, list[Port]] = {}
        self._cuts: set[tuple[int, int]] = set()
        self._flying: list[tuple[float, int, bool, bytes, Port, Port]] = []
        self._flying_bytes = 0
        self._count = 0

    # ---- ports ---------------------------------------------------------------------------

    def add(
        self,
        number: int,
        address: bytes,
        segment: int = PUBLIC,
        *,
        lan: str = "",
        router: bool = False,
        weather: LinkConditions = CLEAR,
    ) -> None:
        """Add a port with a 4-byte IPv4 address; ``router`` makes it the segment's default."""
        assert number not in self._ports
        assert (segment, address) not in self._addresses
        up = Line(weather, random.Random(f"{self._seed} up {number}"))  # noqa: S311
        down = Line(weather, random.Random(f"{self._seed} down {number}"))  # noqa: S311
        port = Port(number, address, segment, lan, weather.mtu, up, down)
        self._ports[number] = port
        self._addresses[segment, address] = port
        if router:
            self._routers[segment] = port
        if lan:
            self._lans.setdefault(lan, []).append(port)

    def renumber(self, number: int, address: bytes) -> None:
        """Give a port another address; packets to the old one are dropped."""
        port = self._ports[number]
        assert (port.segment, address) not in self._addresses
        del self._addresses[port.segment, port.address]
        port.address = address
        self._addresses[port.segment, address] = port

    def change(self, number: int, weather: LinkConditions) -> None:
        """Change the conditions of a port's link."""
        port = self._ports[number]
        port.mtu = weather.mtu
        port.up.change(weather)
        port.down.change(weather)

    def connect(self, number: int, connected: bool) -> None:
        """Let a port's packets pass, or drop them all. This is independent of cuts."""
        self._ports[number].connected = connected

    def cut(self, sides: Iterable[Collection[int]]) -> None:
        """Drop all packets between ports of different sides until :meth:`heal`."""
        for one, other in permutations(sides, 2):
            self._cuts.update(product(one, other))

    def heal(self) -> None:
        """Undo every cut."""
        self._cuts.clear()

    def lost(self, number: int) -> tuple[int, int]:
        """Return how many packets the port's link lost at random, and how many overflowed."""
        port = self._ports[number]
        return port.up.lost + port.down.lost, port.up.overflowed + port.down.overflowed

    # ---- packets -------------------------------------------------------------------------

    def receive(self, number: int, packet: bytes, now: float) -> None:
        """Route a packet from the host at port ``number``; anything but IPv4 is dropped."""
        if len(packet) < _HEADER_BYTES or packet[0] >> 4 != _IPV4:
            return
        source = self._ports[number]
        to = packet[16:20]
        if to[0] in _MULTICAST or to == _BROADCAST:
            for target in self._lans.get(source.lan, ()):
                if target is not source:
                    self._send(source, target, packet, now)
            return
        segment = source.segment
        found = self._addresses.get((segment, to)) or self._routers.get(segment)
        # Drop spoofed source addresses on the public segment, as providers do.
        spoofed = segment == PUBLIC and packet[12:16] != source.address
        if found is None or found is source or spoofed:
            return
        if len(packet) > found.mtu and packet[6] & _DONT_FRAGMENT:
            self._deliver(source.number, too_big(packet, found.mtu))
            return
        self._send(source, found, packet, now)

    def _send(self, source: Port, target: Port, packet: bytes, now: float) -> None:
        is_cut = self._cuts and (source.number, target.number) in self._cuts
        if is_cut or not (source.connected and target.connected):
            return
        if source.up.free:
            self._arrive(source, target, packet, now)
        else:
            self._fly(source.up, False, source, target, packet, now)

    def _arrive(self, source: Port, target: Port, packet: bytes, now: float) -> None:
        """Pass a packet from the source's line to the target's."""
        if target.down.free:
            self._deliver(target.number, packet)
        else:
            self._fly(target.down, True, source, target, packet, now)

    def _fly(
        self, line: Line, last: bool, source: Port, target: Port, packet: bytes, now: float
    ) -> None:
        size = len(packet)
        if self._flying_bytes + size > FLYING_MAX_BYTES:
            return
        at = line.admit(size, now)
        if at is None:
            return
        self._flying_bytes += size
        self._count += 1
        heapq.heappush(self._flying, (at, self._count, last, packet, source, target))

    @property
    def next_at(self) -> float | None:
        """The time at which the next packet leaves a line."""
        return self._flying[0][0] if self._flying else None

    def advance(self, now: float) -> None:
        """Move on every packet that is due."""
        flying = self._flying
        while flying and flying[0][0] <= now:
            at, _, last, packet, source, target = heapq.heappop(flying)
            size = len(packet)
            self._flying_bytes -= size
            if last:
                target.down.landed(size)
                self._deliver(target.number, packet)
            else:
                source.up.landed(size)
                self._arrive(source, target, packet, at)


def too_big(packet: bytes, mtu: int) -> bytes:
    """Build the ICMP "fragmentation needed" reply to an oversized packet (RFC 792, RFC 1191)."""
    quote = packet[: max(_ICMP_QUOTE_BYTES, (packet[0] & 0x0F) * 4 + 8)]
    icmp = struct.pack("!BBHHH", 3, 4, 0, 0, mtu) + quote
    icmp = icmp[:2] + _checksum(icmp) + icmp[4:]
    size = _HEADER_BYTES + len(icmp)
    header = struct.pack(
        "!BBHHHBBH4s4s", 0x45, 0, size, 0, 0, 64, 1, 0, packet[16:20], packet[12:16]
    )
    return header[:10] + _checksum(header) + header[12:] + icmp


def _checksum(data: bytes) -> bytes:
    """The internet checksum (RFC 1071)."""
    if len(data) % 2:
        data += b"\0"
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return struct.pack("!H", ~total & 0xFFFF)
