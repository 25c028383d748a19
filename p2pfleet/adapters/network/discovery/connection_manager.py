"""Maintain the connections that the core asks for, within the connection limit.

A target names a DHT key, the number of its providers to connect to and those already connected; it
can also name specific peers. The DHT is queried only for the shortfall: at most one look-up per
half second and one provide per second, with a delay before a key is repeated. A slow look-up
indicates overload and is followed by a pause many times as long.

Providers of a key are also told about each other and asked for more, so few need a full search. The
first look-up is delayed, because a new job sends every node to the same keys at once.

At the limit, a target peer replaces a peer that is not a target. Other newcomers occasionally
replace an inbound peer, so that none is refused forever and none evicts a peer that this node
dialled. While the core expects callers, any newcomer replaces a peer that has had ``CALL_S``, apart
from the ``KEPT`` that this node dialled first. An essential peer replaces any other, and is never
replaced.
"""

import logging
import random
from collections.abc import Callable, Iterator, Sequence

import msgspec
import trio

from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.discovery.dht import Rendezvous
from p2pfleet.adapters.network.discovery.no_dht import NoRendezvous
from p2pfleet.adapters.network.guard.fault_isolation import describe, suppressed
from p2pfleet.adapters.network.sessions import Session
from p2pfleet.core.effects import PeerTarget
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.rates.backoff import backoff

logger = logging.getLogger(__name__)

WANTS_MAX = 64
FOUND_MAX = 64
LOOK_UPS = 4
CALL_S = 1.0
KEPT = 8
REST = 10
"""The pause before a DHT request is repeated, as a multiple of the time that it took."""
THOROUGH_TURNS = 4
"""A node that is connected to providers of a key still does a full search in every fourth look-up,
so that separate groups merge."""
SPEAKERS = 4
"""How many providers of a key, on average, announce it to the nearest nodes in each round."""


def _jitter() -> float:
    return random.uniform(0.7, 1.3)  # noqa: S311


class ConnectionManager:
    """Finds target peers, and chooses which peer a full node evicts. ``dialled`` says whether this
    node dialled a connected peer; ``seek`` receives the peers to dial, with their addresses."""

    def __init__(
        self,
        config: NetworkConfig,
        dht: Rendezvous | NoRendezvous,
        connected: Callable[[PeerId], bool],
        dialled: Callable[[PeerId], bool],
        seek: Callable[[dict[PeerId, list[str]]], None],
        essential: Callable[[PeerId], bool] = lambda peer: False,
    ) -> None:
        self._essential = essential
        self._config = config
        self._dht = dht
        self._connected = connected
        self._dialled = dialled
        self._seek = seek
        self._wants: tuple[PeerTarget, ...] = ()
        self._provided: dict[bytes, float] = {}
        self._looked: dict[bytes, float] = {}
        self._pause: dict[bytes, float] = {}
        self._turns: dict[bytes, int] = {}
        self._first: dict[bytes, float] = {}
        self._found: dict[bytes, dict[PeerId, list[str]]] = {}
        self._made_room: float | None = None
        self._wake = trio.Event()
        self._to_provide = trio.Event()
        self.look_ups = 0
        self.provides = 0

    def attend(self, wants: Sequence[PeerTarget]) -> None:
        """Replace the targets."""
        most = self._config.target_peers
        self._wants = tuple(
            msgspec.structs.replace(want, peers=min(want.peers, most)) for want in wants[:WANTS_MAX]
        )
        keys = {key for want in self._wants for key in (want.key, *want.whom)}
        now = trio.current_time()
        for known in (self._provided, self._looked):
            # A key keeps its delay when it briefly stops being a target.
            for key in [k for k, at in known.items() if k not in keys and now > at]:
                del known[key]
        self._first = {
            want.key: self._first.get(want.key) or now + self._config.attend_first_s * _jitter()
            for want in self._wants
        }
        for key in [k for k in self._pause if k not in keys and k not in self._looked]:
            del self._pause[key]
            self._turns.pop(key, None)
            self._found.pop(key, None)
        self._choose()
        self._wake.set()
        self._to_provide.set()

    # ---- room --------------------------------------------------------------------------------

    def wanted(self, peer: PeerId) -> bool:
        """Whether a target names ``peer``, or lacks providers and the DHT lists it as one."""
        return any(
            peer in want.here
            or peer in want.whom
            or (len(want.here) < want.peers and peer in self._found.get(want.key, ()))
            for want in self._wants
        )

    def makes_room(self, newcomer: PeerId, here: Sequence[Session]) -> PeerId | None:
        """Return the peer to evict for ``newcomer``; ``None`` if the newcomer gets no slot."""
        here = [place for place in here if not self._essential(place.peer)]
        spare = [place for place in here if not self.wanted(place.peer)]
        now = trio.current_time()
        if self._essential(newcomer):
            spare = spare or here
        elif not self.wanted(newcomer) and any(want.callers for want in self._wants):
            kept = sorted((p for p in spare if self._dialled(p.peer)), key=lambda p: p.since)
            spare = [p for p in spare if p not in kept[:KEPT] and now - p.since >= CALL_S]
        elif not self.wanted(newcomer):
            if self._made_room is None:
                self._made_room = now
            if now - self._made_room < self._config.room_every_s:
                return None
            spare = [place for place in spare if not self._dialled(place.peer)]
        if not spare:
            return None
        self._made_room = now
        return min(spare, key=lambda place: place.since).peer

    # ---- looking -----------------------------------------------------------------------------

    async def run(self) -> None:
        """Provide and look up, for ever."""
        room = trio.Semaphore(LOOK_UPS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._provide)
            while True:
                await room.acquire()
                due = await self._next_due()
                pause = self._pause.get(due, self._config.attend_again_s)
                self._looked[due] = trio.current_time() + pause
                nursery.start_soon(self._look_up, due, room)
                await trio.sleep(self._config.attend_every_s)

    def _lacking(self) -> Iterator[bytes]:
        """Yield keys with too few connected providers, and target peers without an address."""
        for want in self._wants:
            for peer in want.whom:
                if not self._connected(peer) and not self._addresses(peer):
                    yield peer
            if len(want.here) < want.peers:
                yield want.key

    async def _next_due(self) -> bytes:
        """Wait until a look-up is due, and return its key."""
        while True:
            self._wake = trio.Event()
            now = trio.current_time()
            again = now + self._config.attend_again_s
            for key in self._lacking():
                at = self._looked.get(key, self._first.get(key, 0.0))
                if at <= now:
                    return key
                again = min(again, at)
            with trio.move_on_at(again):
                await self._wake.wait()

    async def _ask(self, key: bytes) -> dict[PeerId, list[str]]:
        if any(key in want.whom for want in self._wants):
            addresses = await self._dht.where(PeerId(key))
            return {PeerId(key): addresses} if addresses else {}
        mates, turn = self._mates(key), self._turns.get(key, 0)
        self._turns[key] = turn + 1
        thorough = not mates or turn % THOROUGH_TURNS == THOROUGH_TURNS - 1
        return await self._dht.find(key, mates, thorough)

    def _mates(self, key: bytes) -> tuple[PeerId, ...]:
        """Return the connected providers of a key."""
        return next((want.here for want in self._wants if want.key == key), ())

    async def _look_up(self, key: bytes, room: trio.Semaphore) -> None:
        self.look_ups += 1
        began = trio.current_time()
        try:
            found = await self._ask(key)
        except Exception as error:
            logger.debug("looking for a shard: %s", describe(error))
            found = {}
        finally:
            room.release()
        now = trio.current_time()
        self._looked[key] = max(self._looked.get(key, now), now + REST * (now - began))
        known = self._found.get(key, {})
        news = [peer for peer in found if peer not in known]
        # Back off while look-ups find no new peer.
        longest = self._config.attend_again_s * 16
        pause = self._pause.get(key, self._config.attend_again_s)
        self._pause[key] = self._config.attend_again_s if news else backoff(pause, longest, 1)
        if found:
            self._found[key] = dict([*known.items(), *found.items()][-FOUND_MAX:])
            self._choose()

    def _choose(self) -> None:
        """Pass the missing target peers to the dial queue."""
        sought: dict[PeerId, list[str]] = {}
        for want in self._wants:
            found = self._found.get(want.key, {})
            far = [peer for peer in found if not self._connected(peer)]
            lacking = want.peers - len(want.here)
            if lacking > 0 and far:
                sought.update({p: found[p] for p in random.sample(far, min(lacking, len(far)))})
            for peer in want.whom:
                addresses = self._addresses(peer)
                # The dial queue may have an address of its own, as it has for a host.
                if self._essential(peer) or not self._connected(peer):
                    sought[peer] = addresses
        self._seek(sought)

    def _addresses(self, peer: PeerId) -> list[str]:
        """Return the addresses of a peer from any earlier look-up."""
        return next((found[peer] for found in self._found.values() if peer in found), [])

    async def _provide(self) -> None:
        """Announce the keys that this node provides, at most one a second."""
        while True:
            now = trio.current_time()
            mine = [want.key for want in self._wants if want.provide]
            if not mine:
                self._to_provide = trio.Event()
                await self._to_provide.wait()
                continue
            due = [key for key in mine if self._provided.get(key, self._first[key]) <= now]
            if not due:
                await trio.sleep(self._config.provide_pause_s)
                continue
            every = self._config.provide_every_s * _jitter()
            # The first nodes met are rarely the ones that keep a key: soon again, once.
            first = due[0] not in self._provided
            self._provided[due[0]] = now + (self._config.attend_again_s if first else every)
            self.provides += 1
            mates = self._mates(due[0])
            others = len({*mates, *self._found.get(due[0], ())}) if mates else 0
            thorough = random.random() * (1 + others) < SPEAKERS  # noqa: S311
            with suppressed("providing a shard"):
                await self._dht.provide(due[0], mates, thorough)
            took = trio.current_time() - now
            rested = trio.current_time() + REST * took
            self._provided[due[0]] = max(self._provided.get(due[0], now), rested)
            await trio.sleep(max(self._config.provide_pause_s, took))
