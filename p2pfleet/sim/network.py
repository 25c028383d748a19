"""Simulated links and gossip, with delay, loss, reordering, duplication and partitions.

A link delivers in order, like a stream. To model reconnections, a share ``reorder`` of the messages
is exempt from that order and a share ``loss`` is dropped. Messages in flight are lost when a link
breaks; greetings are lost only in that case. Bandwidth is unlimited unless machines have ``lines``.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from p2pfleet.core import events as ev
from p2pfleet.core.effects import PeerTarget
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Sealed
from p2pfleet.sim.bandwidth import Line
from p2pfleet.sim.kernel import Kernel
from p2pfleet.sim.scenario import NetworkQuality

QUEUE_MAX = 1024
GOSSIP_SWALLOWS_MS = 120_000
CONNECT_MS = (5, 400)
CONNECTIONS_MAX = 50
CALLED_KEEPS = 8
GOSSIP_DEGREE = 8
LOOKUP_MS = (1_000, 3_000)
LOOKUP_AGAIN_MS = 20_000
HANDSHAKE_BYTES = 2_000
"""What each side sends to open a connection, before its greeting."""


class Station(Protocol):
    """What the network needs to know of a :class:`~p2pfleet.sim.machine.Machine`."""

    number: int
    peer: PeerId

    @property
    def on(self) -> bool: ...
    def hear(self, event: ev.Event) -> None: ...
    def announced(self, source: PeerId, sealed: Sealed) -> bool: ...


@dataclass(slots=True, eq=False)
class Link:
    """One direction of a connection. ``known`` is the epoch that its source believes to be up.

    ``transfers`` has the function that aborts each transfer, since they end with the connection.
    """

    source: Station
    target: Station
    base: int
    up: bool = False
    epoch: int = 0
    last: int = 0
    pending: int = 0
    known: int | None = None
    transfers: dict[object, Callable[[], None]] = field(default_factory=dict)


class Network:
    """All links. ``delivered`` and ``lost`` count messages."""

    def __init__(self, kernel: Kernel, quality: NetworkQuality) -> None:
        self.kernel, self.quality = kernel, quality
        self.stations: list[Station] = []
        self.lines: list[Line] = []
        self.by_peer: dict[PeerId, Station] = {}
        self.links: dict[tuple[int, int], Link] = {}
        self.neighbours: dict[int, list[int]] = {}
        self.islands: dict[int, frozenset[int]] = {}
        self.delivered = 0
        self.lost = 0
        self.providers: dict[bytes, dict[int, bool]] = {}
        self.wants: dict[int, tuple[PeerTarget, ...]] = {}
        self.hosts: set[int] = set()  # they take every connection, and nobody drops them
        self.most_connections = 0
        self.lookups = 0
        self._asking: dict[int, int] = {}
        self._seen: list[dict[bytes, int]] = []
        self._jitter = quality.jitter_ms

    def build(self, stations: list[Station]) -> None:
        """Build the topology: a full mesh, or a ring with random chords."""
        self.stations = stations
        self.by_peer = {station.peer: station for station in stations}
        self._seen = [{} for _ in stations]
        count = len(stations)
        degree = self.quality.degree
        if not degree or degree >= count - 1:
            pairs = {(a, b): True for a in range(count) for b in range(a + 1, count)}
        else:
            pairs = {
                (min(a, b), max(a, b)): True for a in range(count) if (b := (a + 1) % count) != a
            }
            chances = 100 * count * degree
            while len(pairs) * 2 < count * degree and chances:
                chances -= 1
                a, b = self.kernel.random.randrange(count), self.kernel.random.randrange(count)
                if a != b:
                    pairs[min(a, b), max(a, b)] = True
        self.neighbours = {number: [] for number in range(count)}
        for a, b in sorted(pairs):
            self._add_links(a, b)
            self.neighbours[a].append(b)
            self.neighbours[b].append(a)

    # ---- connections -------------------------------------------------------------------------

    def _add_links(self, a: int, b: int) -> None:
        base = self.kernel.draw(self.quality.latency_ms)
        for one, other in ((a, b), (b, a)):
            self.links[one, other] = Link(self.stations[one], self.stations[other], base)

    def _whole(self, a: int, b: int) -> bool:
        """Whether two machines can reach each other now."""
        if not (self.stations[a].on and self.stations[b].on):
            return False
        return all((a in island) == (b in island) for island in self.islands.values())

    def rewire(self, number: int | None = None) -> None:
        """Open and close the links of machine ``number``, or all links, to match reachability."""
        for a in sorted(self.neighbours) if number is None else (number,):
            for b in self.neighbours[a]:
                if number is None and b < a:
                    continue
                if not self._whole(a, b):
                    self._down(a, b)
                elif not self.links[a, b].up:
                    self.kernel.later(self.kernel.draw(CONNECT_MS), self._connect, a, b)

    def _connect(self, a: int, b: int) -> None:
        if self.links[a, b].up or b not in self.neighbours[a] or not self._whole(a, b):
            return
        pair = (self.links[a, b], self.links[b, a])
        for link in pair:
            link.up = True
            link.epoch += 1
            link.pending = 0
            link.last = self.kernel.now
            if self.lines:
                link.last += self._carry(link, HANDSHAKE_BYTES, "connections")
        for link in pair:
            self._notice(link)

    def _down(self, a: int, b: int) -> None:
        for link in (self.links[a, b], self.links[b, a]):
            if link.up:
                link.up = False
                link.epoch += 1
                self.kernel.later(self.kernel.draw(self.quality.notice_ms), self._notice, link)
                for abort in link.transfers.values():
                    self.kernel.later(0, abort)

    def _notice(self, link: Link) -> None:
        """Tell the source of a link that it has connected or disconnected."""
        if not link.source.on:
            return
        now = link.epoch if link.up else None
        if link.known == now:
            return
        if link.known is not None:
            link.source.hear(ev.PeerDisconnected(link.target.peer))
        link.known = now
        if now is not None and link.source.on:
            link.source.hear(ev.PeerConnected(link.target.peer))

    def forget(self, number: int) -> None:
        """Clear the connections and seen gossip that a stopped machine remembered."""
        self.attend(number, ())
        for other in self.neighbours[number]:
            self.links[number, other].known = None
        self._seen[number].clear()

    def connected(self, number: int, peer: PeerId) -> bool:
        """Whether the machine has a connection to ``peer``."""
        other = self.by_peer.get(peer)
        link = None if other is None else self.links.get((number, other.number))
        return link is not None and link.up

    # ---- peer discovery ----------------------------------------------------------------------

    def attend(self, number: int, wants: Sequence[PeerTarget]) -> None:
        """Set a machine's peer targets: register the keys it provides, and schedule a lookup."""
        for want in self.wants.pop(number, ()):
            self.providers.get(want.key, {}).pop(number, None)
        self._asking[number] = self._asking.get(number, 0) + 1
        if not wants:
            return
        self.wants[number] = tuple(wants)
        for want in wants:
            if want.provide:
                self.providers.setdefault(want.key, {})[number] = True
        self.kernel.later(self.kernel.draw(LOOKUP_MS), self._look_up, number, self._asking[number])

    def _look_up(self, number: int, asking: int) -> None:
        if self._asking.get(number) != asking:
            return
        chance = self.kernel.random
        for want in self.wants.get(number, ()):
            for peer in want.whom:
                if peer in self.by_peer and not self.connected(number, peer):
                    self.lookups += 1
                    self.meet(number, self.by_peer[peer].number)
            found = [one for one in self.providers.get(want.key, {}) if one != number]
            near = [o for o in found if (number, o) in self.links and self.links[number, o].up]
            lacking = min(want.peers, len(found)) - len(near)
            if lacking <= 0:
                continue
            self.lookups += 1
            known = dict.fromkeys(near)
            far = [one for one in found if one not in known]
            for other in chance.sample(far, min(lacking, len(far))):
                self.meet(number, other)
        self.kernel.later(LOOKUP_AGAIN_MS, self._look_up, number, asking)

    def part(self, a: int, b: int) -> None:
        """Close the connection of two neighbours for good."""
        self._down(a, b)
        self.neighbours[a].remove(b)
        self.neighbours[b].remove(a)

    def meet(self, a: int, b: int) -> None:
        """Connect two machines. One that is full drops a spare neighbour, or else refuses."""
        if not self._whole(a, b):
            return
        if b not in self.neighbours[a]:
            ends = (one for one in (a, b) if one not in self.hosts)
            full = [one for one in ends if len(self.neighbours[one]) >= CONNECTIONS_MAX]
            spare = [self._spare(one) for one in full]
            if None in spare:
                return
            for one, other in zip(full, spare, strict=True):
                if other in self.neighbours[one]:
                    self.part(one, other)
        if (a, b) not in self.links:
            self._add_links(a, b)
        if b not in self.neighbours[a]:
            self.neighbours[a].append(b)
            self.neighbours[b].append(a)
            count = max(len(self.neighbours[a]), len(self.neighbours[b]))
            self.most_connections = max(self.most_connections, count)
        if not self.links[a, b].up:
            self.kernel.later(self.kernel.draw(CONNECT_MS), self._connect, a, b)

    def _spare(self, number: int) -> int | None:
        """Return a neighbour that no peer target needs, if there is one."""
        wants = self.wants.get(number, ())
        kept = CALLED_KEEPS if any(want.callers for want in wants) else 0
        for other in self.neighbours[number][kept:]:
            peer = self.stations[other].peer
            if other not in self.hosts and not any(
                peer in want.here
                or peer in want.whom
                or (len(want.here) < want.peers and other in self.providers.get(want.key, ()))
                for want in wants
            ):
                return other
        return None

    # ---- messages ----------------------------------------------------------------------------

    def _carry(self, link: Link, size: int, kind: str = "messages") -> int:
        """Put a message on the lines of a link; return how long it waits for them."""
        return self.lines[link.source.number].message(self.lines[link.target.number], size, kind)

    def send(
        self, number: int, peer: PeerId, event: ev.Event, first: bool = False, size: int = 0
    ) -> None:
        """Send ``size`` bytes that arrive as ``event``; ``first`` marks a greeting."""
        other = self.by_peer.get(peer)
        link = None if other is None else self.links.get((number, other.number))
        if link is None or not link.up or link.pending >= QUEUE_MAX:
            self.lost += 1
            return
        kernel, quality = self.kernel, self.quality
        chance = kernel.random.random
        if not first and quality.loss and chance() < quality.loss:
            self.lost += 1
            return
        twice = quality.duplicate and kernel.chance(quality.duplicate)
        for _ in (1, 2) if twice else (1,):
            arrival = kernel.now + link.base + int(chance() * self._jitter)
            if size:
                arrival += self._carry(link, size)
            if first or not quality.reorder or not kernel.chance(quality.reorder):
                link.last = arrival = max(arrival, link.last)
            link.pending += 1
            kernel.at(arrival, self._arrive, link, link.epoch, event)

    def _arrive(self, link: Link, epoch: int, event: ev.Event) -> None:
        if link.epoch != epoch:
            self.lost += 1
            return
        link.pending -= 1
        self.delivered += 1
        link.target.hear(event)

    # ---- gossip ------------------------------------------------------------------------------

    def gossip(self, number: int, sealed: Sealed) -> None:
        """Flood a sealed body from a machine; each receiver forwards it on first sight."""
        if self._first_sight(number, sealed):
            self._flood(number, sealed, None)

    def _first_sight(self, number: int, sealed: Sealed) -> bool:
        seen, now = self._seen[number], self.kernel.now
        name = sealed.hash
        if name in seen and now - seen[name] < GOSSIP_SWALLOWS_MS:
            return False
        seen[name] = now
        return True

    def _flood(self, number: int, sealed: Sealed, source: int | None) -> None:
        neighbours = self.neighbours[number]
        if self.quality.degree:
            neighbours = neighbours[:GOSSIP_DEGREE]
        for other in neighbours:
            link = self.links[number, other]
            if other == source or not link.up:
                continue
            if self.kernel.chance(self.quality.gossip_loss):
                self.lost += 1
                continue
            delay = link.base + int(self.kernel.random.random() * self._jitter)
            if self.lines:
                delay += self._carry(link, len(encode(sealed)))
            self.kernel.later(delay, self._gossiped, link, link.epoch, sealed)

    def _gossiped(self, link: Link, epoch: int, sealed: Sealed) -> None:
        if link.epoch != epoch or not self._first_sight(link.target.number, sealed):
            return
        self.delivered += 1
        if link.target.announced(link.source.peer, sealed):
            self._flood(link.target.number, sealed, link.source.number)
