"""Share a node's places and handshakes between its callers' sites (``protocol/transport.md``).

A site may use free places up to ``max_peers_per_address``. Once the node is full, what it holds
beyond ``SHARE`` goes to callers from sites that hold less. Members of a closed network are exempt.
"""

from collections import Counter
from collections.abc import AsyncIterator, Hashable, Sequence
from contextlib import asynccontextmanager

import trio

from p2pfleet.adapters.network.config import ROOM, NetworkConfig
from p2pfleet.adapters.network.guard.rate_limits import counting
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.subnets import is_loopback

SHARE = 8
HANDSHAKES_A_SITE = 8
_QUEUED_MAX = 4 * ROOM


class AddressShares:
    """The site of each inbound connection whose peer is known."""

    def __init__(self, config: NetworkConfig) -> None:
        self._config = config
        self._share = max(1, min(SHARE, config.max_peers // 2))
        self._callers: dict[Hashable, tuple[PeerId, str]] = {}

    def enter(self, connection: Hashable, peer: PeerId, site: str) -> None:
        """Count a connection until :meth:`leave`."""
        if not self._config.members_only:
            self._callers[connection] = peer, site

    def leave(self, connection: Hashable) -> None:
        """Stop counting a connection. Idempotent."""
        self._callers.pop(connection, None)

    def over_limit(self, site: str) -> bool:
        """Whether a site has more peers than it may ever have."""
        config = self._config
        limit = config.max_peers_on_loopback if is_loopback(site) else config.max_peers_per_address
        return len({peer for peer, at in self._callers.values() if at == site}) > limit

    def _counts(self) -> Counter[PeerId]:
        """Return for each caller how many peers its site has."""
        callers = {one for one in self._callers.values() if not is_loopback(one[1])}
        sites = Counter(site for _, site in callers)
        # A peer that calls from two sites counts for the fuller one.
        ascending = sorted(callers, key=lambda one: sites[one[1]])
        return Counter({peer: sites[site] for peer, site in ascending})

    def over_share(self, peer: PeerId) -> bool:
        """Whether a peer's site has more peers than it is sure to keep in a full node."""
        return self._counts()[peer] > self._share

    def gives_way(self, newcomer: PeerId, among: Sequence[PeerId] | None = None) -> PeerId | None:
        """Return the last peer of the fullest site, if that site owes ``newcomer`` a place."""
        counts = self._counts()
        last = max(
            reversed(counts if among is None else among), key=counts.__getitem__, default=None
        )
        return last if last and counts[last] > max(self._share, counts[newcomer]) else None


class HandshakeQueue:
    """Lets a site do a few handshakes at a time. Its other callers wait, in order."""

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self._callers: Counter[str] = Counter()
        self._turns: dict[str, trio.Semaphore] = {}

    @asynccontextmanager
    async def turn(self, site: str) -> AsyncIterator[bool]:
        """Hold a turn during the block; yield whether there was one in time."""
        most = ROOM if self._callers.total() < _QUEUED_MAX else HANDSHAKES_A_SITE
        if is_loopback(site) or self._callers[site] >= most:
            yield is_loopback(site)
            return
        turns, held = self._turns.setdefault(site, trio.Semaphore(HANDSHAKES_A_SITE)), False
        try:
            with counting(self._callers, site):
                with trio.move_on_after(self._wait_s):
                    await turns.acquire()
                    held = True
                yield held
        finally:
            if held:
                turns.release()
            if site not in self._callers:
                del self._turns[site]
