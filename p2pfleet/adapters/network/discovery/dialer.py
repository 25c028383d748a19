"""Discovery: whom a node dials, and when. Start reading here.

The problem
-----------
No server lists the nodes. Cars come and go, addresses change, and any peer may name addresses that
are stale or false. A node must still find its network, also after a week offline.

The invariant
-------------
An address is only a hint. A peer's id is its public key, which the handshake proves, so a false
address costs a failed dial and never gives a false peer. While a node has fewer than
``target_peers`` sessions, it keeps dialling, and it always has a way back to a bootstrap node.

Why the rule keeps it
---------------------
1. There are many sources: the bootstrap list, the saved address book, the LAN (``mdns.py``), the
   peers themselves, and the DHT, where every node provides its network's rendezvous key
   (``dht.py``). A listed bootstrap node is never forgotten. The peers behind a ``/dnsaddr`` name
   may be, since its records change, but a node without peers resolves the name again.
2. Hints do not displace experience. A peer whose session has opened before is *proven*. It ranks as
   if it had failed three times less, and no number of failures removes it. An unproven peer is
   forgotten after its eleventh failure, and a full book drops the unproven peers first.
3. Each failure doubles a peer's delay up to a limit, so dead peers do not keep the dial slots. A
   new address shortens the delay. A node without peers dials more at once, since most of an old
   address book may be stale.
4. The machines of one room would fill each other's ``target_peers``. So a node that has only such
   neighbours keeps dialling the listed bootstrap nodes, except those that had no place for it.

A peer's addresses are tried one by one. If it serves a project's page, that port is tried as well,
since some firewalls let only the web through.
"""

import logging
import math
import random
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import trio
from multiaddr import Multiaddr

from p2pfleet.adapters.network.addresses import (
    at_home,
    is_relayed,
    on_loopback,
    parse_bootstrap,
    parse_dialable,
    usable,
    with_peer,
)
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.admission import Admission
from p2pfleet.adapters.network.guard.fault_isolation import describe
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.interfaces import on_own_lan, own_interfaces
from p2pfleet.adapters.network.names import follow_dnsaddr, is_dnsaddr
from p2pfleet.adapters.network.origins import BOOTSTRAP, DHT, REMEMBERED
from p2pfleet.adapters.network.pages import PageDialler
from p2pfleet.adapters.network.sessions import Sessions
from p2pfleet.core.model.ids import PeerId, short_peer
from p2pfleet.core.rules.rates.backoff import backoff
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.network import AddressBook, Origin, PageRoute
from p2pfleet.system import local_network

logger = logging.getLogger(__name__)

_MAX_ADDRESSES = 8
_BEFORE_PAGE = 2
_EAGER_RETRY_MAX_S = 30.0
_TICK_S = 5.0
_FORGET_AFTER = 10
_PROVEN_IS_WORTH = 3
_LONELY_DIALS = 8
_SAVE_AGAIN_S = 900.0
# Self-reported addresses are saved as this much older, so that dialled ones rank first.
_TOLD_IS_OLDER_MS = 30 * 86_400_000


class _Known:
    """One peer that might be dialled. Each address has the origin that told it first."""

    def __init__(self, peer: PeerId, bootstrap: bool) -> None:
        self.peer = peer
        self.bootstrap = bootstrap
        self.proven = False
        self.addresses: OrderedDict[str, Origin] = OrderedDict()
        self.failures = 0
        self.not_before = 0.0

    @property
    def promise(self) -> tuple[int, bool]:
        """The sort key of the dial queue; the smallest is dialled first."""
        return max(0, self.failures - (_PROVEN_IS_WORTH if self.proven else 0)), not self.proven

    def add(self, address: str, origin: Origin, proven: bool) -> bool:
        """Add an address, in front if it is proven; return whether it is new."""
        new = address not in self.addresses
        self.addresses.setdefault(address, origin)
        if proven:
            self.addresses.move_to_end(address, last=False)
        while len(self.addresses) > _MAX_ADDRESSES:
            # Drop the last address but one, so that the newest is tried at least once.
            del self.addresses[list(self.addresses)[-2]]
        return new


class Dialler:
    """Keeps the node connected to ``target_peers`` known peers. ``heard`` receives every address
    that it learns."""

    def __init__(
        self,
        config: NetworkConfig,
        swarm: Any,
        me: PeerId,
        book: AddressBook,
        clock: Clock,
        sessions: Sessions,
        admission: Admission,
        pages: PageDialler,
        heard: Callable[[list[str]], None],
    ) -> None:
        self._config = config
        self._swarm = swarm
        self._me = me
        self._book = book
        self._clock = clock
        self._sessions = sessions
        self._admission = admission
        self._pages = pages
        self._heard = heard
        self._known: OrderedDict[PeerId, _Known] = OrderedDict()
        self._dialling: set[PeerId] = set()
        self._wake = trio.Event()
        self._saved: dict[PeerId, str] = {}
        self._booked: set[PeerId] = set()
        self._sought: frozenset[PeerId] = frozenset()
        self.enter_at(config.bootstrap)

    def enter_at(self, addresses: Sequence[str]) -> None:
        """Add bootstrap addresses, whose peers are never forgotten.

        They are dialled before a peer's earlier addresses, each of which may take a timeout.
        """
        self._wake.set()
        found = [parse_bootstrap(text) for text in addresses if not is_dnsaddr(text)]
        for peer, address in found:
            self._learn(peer, [address], BOOTSTRAP, bootstrap=True)
        for peer, address in reversed(found):
            if (known := self._known.get(peer)) is not None:
                known.add(address, BOOTSTRAP, proven=True)

    def use_pages(self, routes: Sequence[PageRoute]) -> None:
        """Replace the pages. Their peers count as bootstrap nodes, even without an address."""
        for route in routes:
            if route.peer != self._me:
                known = self._known.setdefault(route.peer, _Known(route.peer, True))
                known.bootstrap = True
                if self._pages.route(library_id(route.peer)) != route:
                    known.not_before = 0.0
        self._pages.use(routes)
        self._wake.set()

    async def load(self) -> None:
        """Load the saved address book."""
        try:
            entries = await trio.to_thread.run_sync(self._book.load_addresses)
        except Exception as error:
            logger.warning("the saved addresses could not be read: %s", describe(error))
            return
        for peer, text in entries[: self._config.known_peers]:
            dialable = parse_dialable(text)
            address = usable(text) if dialable is None else dialable[1]
            if address is not None and (dialable is None or dialable[0] == peer):
                self._learn(peer, [address], REMEMBERED)
                self._booked.add(peer)
                if (known := self._known.get(peer)) is not None:
                    known.proven = True

    @property
    def lonely(self) -> bool:
        """Whether this node has no session."""
        return not len(self._sessions)

    def start_over(self) -> None:
        """Reset all back-offs, because the machine's connectivity has changed."""
        self._pages.start_over()
        for known in self._known.values():
            known.failures = 0
            known.not_before = trio.current_time() + random.uniform(0.0, 0.3)  # noqa: S311
        self._wake.set()

    def wake(self) -> None:
        """Check the dial queue again, because a peer may no longer be refused."""
        self._wake.set()

    def seek(self, peers: dict[PeerId, list[str]]) -> None:
        """Dial these peers even beyond ``target_peers``. Replaces the earlier set.

        Their addresses are from the DHT.
        """
        self._sought = frozenset(peers)
        for peer, addresses in peers.items():
            self._learn(peer, addresses, DHT)
        self._wake.set()

    def knows(self, addresses: list[str]) -> bool:
        """Whether a connected peer is known at one of ``addresses``."""
        connected = (one for one in self._known.values() if self._sessions.has(one.peer))
        return any(address in one.addresses for one in connected for address in addresses)

    def learn(self, peer: PeerId, addresses: list[str], origin: Origin) -> None:
        """Add unverified addresses of ``peer``."""
        if self._learn(peer, addresses, origin):
            self._wake.set()

    def _learn(
        self, peer: PeerId, addresses: list[str], origin: Origin, bootstrap: bool = False
    ) -> bool:
        if peer == self._me or not addresses:
            return False
        known = self._known.get(peer)
        if known is None:
            known = self._known[peer] = _Known(peer, bootstrap)
            self._forget()
        known.bootstrap |= bootstrap
        self._heard(addresses[:_MAX_ADDRESSES])
        new = [known.add(address, origin, proven=False) for address in addresses[:_MAX_ADDRESSES]]
        if any(new):
            # The peer may have moved, so shorten its back-off. Of two nodes that learn of each
            # other at once, the smaller id dials first.
            known.failures = min(known.failures, 3)
            pause = 0.0 if bootstrap or self._me < peer else self._config.retry_first_s
            soon = trio.current_time() + pause
            known.not_before = min(known.not_before, soon) if known.not_before else soon
        return any(new)

    def _forget(self) -> None:
        if len(self._known) <= self._config.known_peers:
            return
        spare = [one for one in self._known.values() if not one.bootstrap]
        spare.sort(key=lambda one: (one.proven, -one.failures))
        for one in spare[: len(self._known) - self._config.known_peers]:
            del self._known[one.peer]

    async def connected(self, peer: PeerId, address: str | None) -> None:
        """Note a connection. ``address`` is given if we dialled it, and is saved as proven."""
        if address is None:
            return
        self._learn(peer, [address], REMEMBERED)
        known = self._known.get(peer)
        if known is not None:
            known.add(address, REMEMBERED, proven=True)
        if self._saved.get(peer) == address:
            return
        self._saved[peer] = address
        while len(self._saved) > self._config.known_peers:
            del self._saved[next(iter(self._saved))]
        await self._write(peer, address)

    async def told(self, peer: PeerId, addresses: list[str]) -> None:
        """Note the addresses that an inbound peer with a session reports for itself."""
        self.learn(peer, addresses, REMEMBERED)
        if addresses and peer not in self._booked:
            await self._write(peer, addresses[0], _TOLD_IS_OLDER_MS)

    async def _write(self, peer: PeerId, address: str, older_ms: int = 0) -> None:
        if len(self._booked) >= self._config.known_peers:
            self._booked.clear()
        self._booked.add(peer)
        full = with_peer(address, peer)
        try:
            now = self._clock.wall_ms() - older_ms
            await trio.to_thread.run_sync(self._book.save_address, peer, full, now)
        except Exception as error:
            logger.warning("an address could not be saved: %s", describe(error))

    async def save_again(self) -> None:
        """Keep the addresses of long connections fresh in the book, for ever."""
        while True:
            await trio.sleep(_SAVE_AGAIN_S)
            for peer, address in list(self._saved.items()):
                if self._sessions.has(peer):
                    await self._write(peer, address)

    def opened(self, peer: PeerId) -> None:
        """Mark ``peer`` as proven, because its session has opened."""
        known = self._known.get(peer)
        if known is not None:
            known.failures = 0
            known.proven = True

    def ended(self, peer: PeerId, was_ours: bool) -> None:
        """Return ``peer`` to the dial queue. ``was_ours`` says whether its session had opened."""
        known = self._known.get(peer)
        if known is None:
            return
        if was_ours:
            self._saved.pop(peer, None)
            # Both sides notice at once; jitter keeps them from dialling each other at once.
            known.not_before = trio.current_time() + random.uniform(0.1, 0.8)  # noqa: S311
        else:
            known.failures = max(known.failures, 4)
            self._failed(known)
        self._wake.set()

    def _failed(self, known: _Known) -> None:
        known.failures += 1
        eager = known.bootstrap or (known.proven and self.lonely)
        limit = min(self._config.retry_max_s, _EAGER_RETRY_MAX_S if eager else math.inf)
        pause = backoff(self._config.retry_first_s, limit, known.failures - 1)
        known.not_before = trio.current_time() + pause * random.uniform(0.5, 1.0)  # noqa: S311
        if known.failures > _FORGET_AFTER and not known.bootstrap and not known.proven:
            self._known.pop(known.peer, None)

    async def run(self) -> None:
        """Dial for ever."""
        async with trio.open_nursery() as nursery:
            if names := [one for one in self._config.bootstrap if is_dnsaddr(one)]:
                first_s = self._config.retry_first_s
                learn = partial(self.learn, origin=BOOTSTRAP)
                nursery.start_soon(follow_dnsaddr, names, learn, lambda: self.lonely, first_s)
            while True:
                self._wake = trio.Event()
                next_at = trio.current_time() + _TICK_S
                most = max(self._config.max_dials, _LONELY_DIALS if self.lonely else 0)
                self._admission.dial_at_once(most)
                for known in self._wanted():
                    if known.not_before > trio.current_time():
                        next_at = min(next_at, known.not_before)
                    elif len(self._dialling) < most or self._has_page(known):
                        self._dialling.add(known.peer)
                        nursery.start_soon(self._dial, known)
                with trio.move_on_at(max(next_at, trio.current_time() + 0.05)):
                    await self._wake.wait()

    def _wanted(self) -> list[_Known]:
        """The peers that should be dialled now or later, the most promising first."""
        missing = self._config.target_peers - len(self._sessions) - len(self._dialling)
        cut_off = missing <= 0 and self._has_only_neighbours()
        if missing <= 0 and not self._sought and not cut_off:
            return []
        idle = [
            known
            for known in self._known.values()
            if (missing > 0 or known.peer in self._sought or (cut_off and self._is_way_out(known)))
            and known.peer not in self._dialling
            and self._idle(known.peer)
        ]
        idle.sort(key=lambda known: (known.peer not in self._sought, known.promise))
        return idle

    def _has_only_neighbours(self) -> bool:
        """Whether all peers are other machines of a local network, and none is a bootstrap node."""
        peers, here = self._sessions.peers(), own_interfaces()
        return bool(peers) and all(
            not on_loopback(one.address)
            and (at_home(one.address) or on_own_lan(one.address.split("/")[2], here))
            and not (one.peer in self._known and self._known[one.peer].bootstrap)
            for one in peers
        )

    def _is_way_out(self, known: _Known) -> bool:
        return known.bootstrap and not self._admission.had_no_place(known.peer)

    def _has_page(self, known: _Known) -> bool:
        return known.bootstrap and self._pages.is_due(library_id(known.peer))

    def _idle(self, peer: PeerId) -> bool:
        identity = library_id(peer)
        return (
            identity not in self._swarm.connections
            # A dial by the DHT or for a relay does not try the page, so ours queues behind it.
            and (not self._admission.dialling(identity) or self._pages.is_due(identity))
            and self._admission.refusal(identity) is None
        )

    async def _dial(self, known: _Known) -> None:
        """Dial one peer and wait for its session.

        The dial slot is held until the session settles, and then about as long again. On an
        overloaded machine, nodes that dial at full speed make each other's handshakes time out.
        """
        began = trio.current_time()
        try:
            if await self._reach(known):
                await self._sessions.settled(known.peer)
            elif self.lonely:
                return
            await trio.sleep((trio.current_time() - began) * random.uniform(0.5, 1.5))  # noqa: S311
        finally:
            self._dialling.discard(known.peer)
            self._wake.set()

    async def _reach(self, known: _Known) -> bool:
        """Dial the addresses of a peer one by one; whether one led to a connection."""
        identity = library_id(known.peer)
        addresses = _likely_first(list(known.addresses))
        ways: list[tuple[str, Callable[[], Awaitable[None]]]] = [
            (one, partial(self._dial_address, identity, one, known.addresses[one]))
            for one in addresses
        ]
        if (route := self._pages.route(identity)) and self._pages.is_due(identity):
            direct = sum(not is_relayed(one) for one in addresses[:_BEFORE_PAGE])
            ways.insert(direct, (route.url, partial(self._admission.dial_page, identity)))
        for address, dial in ways:
            if not self._idle(known.peer):
                return False
            try:
                await dial()
                return True
            except Exception as error:
                logger.debug(
                    "dialling %s at %s: %s",
                    short_peer(known.peer),
                    address,
                    describe(error.__cause__ or error),
                )
                local_network.warn_once(error, address.split("/")[2])
        if identity not in self._swarm.connections:
            self._failed(known)
        return False

    async def _dial_address(self, identity: Any, address: str, origin: Origin) -> None:
        await self._admission.dial_address(identity, Multiaddr(address), origin)


def _likely_first(addresses: list[str]) -> list[str]:
    """Sort addresses for dialling: public or on our LAN, relayed, other LANs, loopback."""
    here = own_interfaces()

    def rank(address: str) -> int:
        if is_relayed(address):
            return 1
        if on_loopback(address):
            return 3
        return 2 if at_home(address) and not on_own_lan(address.split("/")[2], here) else 0

    return sorted(addresses, key=rank)
