"""Get inputs from other volunteers, and from the publisher only if they do not deliver.

The core chooses whom to ask (``core/state/node/input_routes.py``). This module bounds how long a
peer can delay a unit (``protocol/inputs.md``).
"""

import logging
import math
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

import trio

from p2pfleet.core.events import Event
from p2pfleet.core.model.ids import Cid, Digest, JobId, PeerId, cid_sha256, short_peer
from p2pfleet.core.model.job import BlobRef, FixedQuorum
from p2pfleet.core.rules.custody import SLOW_BYTES_PER_MS
from p2pfleet.core.state.node.access import InputRight, Right
from p2pfleet.core.state.node.input_routes import Route
from p2pfleet.core.wire.inputs import ALONE, COMING, IN_PACK, UNITS_A_REQUEST, InputsRequest
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.names import PIECE_BYTES
from p2pfleet.ports.bulk import Bulk, InputPeers
from p2pfleet.runtime.executor.batcher import Start, run_all
from p2pfleet.runtime.executor.input_cache import POLL_S, Found, InputCache, InputStore, own

log = logging.getLogger(__name__)

PATIENCE_S: Final = 2.0
PROXY_WAIT_S: Final = 60.0
"""The wait for a proxy's download, if the publisher is not connected or its line is full."""
AVOID_TIMES: Final = 5
"""A peer that wasted time is avoided for this many times as long, doubling with each repeat."""
AVOID_MAX_S: Final = 900.0
UNCONNECTED_S: Final = 5.0
SEARCHES_AT_ONCE: Final = 16
TRANSFERS_AT_ONCE: Final = 3
TRANSFERS_A_PEER: Final = 2


def slow_s(length: int) -> float:
    """Return the time in which the slowest usable peer sends ``length`` bytes, up to a piece."""
    return min(length, PIECE_BYTES) / SLOW_BYTES_PER_MS / 1000


class Rights(Protocol):
    """What the core knows of who may read a row, and of who has it."""

    def may_fetch(self, peer: PeerId, cid: Cid, public: bool) -> Right: ...

    def input_right(self, job: JobId, peer: PeerId, unit: int) -> InputRight: ...

    def input_route(self, job: JobId, unit: int, pack: Digest) -> Route: ...

    def awaits_input(self, job: JobId, unit: int) -> bool: ...

    def downloads_for(
        self, job: JobId, peer: PeerId, unit: int, pack: Digest, as_proxy: bool
    ) -> bool: ...


@dataclass(frozen=True)
class InputSharing:
    """What a node's jobs share to find inputs, and to serve them.

    Attributes:
        carry_out: Gives the core an event, and waits until it is handled and all is durable.
        try_submit: Queues an event for the core, unless the queue is full.
        changed: Waits for the core's next batch of events.
        is_busy: Whether this node, as the publisher of this job, has a full line.
    """

    peers: InputPeers
    store: InputStore
    core: Rights
    carry_out: Callable[[Event], Awaitable[None]]
    try_submit: Callable[[Event], bool]
    changed: Callable[[], Awaitable[None]]
    is_busy: Callable[[JobId], bool]

    def search(self, job: JobId, manifest: Manifest, bulk: Bulk, start: Start) -> InputSearch:
        """Return the search for a job that this node volunteers for."""
        revoted = not (isinstance(manifest.stop, FixedQuorum) and manifest.stop.quorum == 1)
        cache = InputCache(
            job,
            manifest.publisher,
            self.store,
            bulk,
            lambda work: start(job, work, lambda why: ()),
            lambda units: self.peers.ask(manifest.publisher, InputsRequest(job, (*units,), False)),
            partial(self.core.awaits_input, job),
            revoted,
        )
        # In a job of several shards, the proxy may lose its connection to the publisher.
        keeps = revoted and manifest.shards > 1
        return InputSearch(job, cache, self.peers, partial(self.core.input_route, job), keeps)


class InputSearch:
    """Finds one job's inputs. With ``keeps``, it stores those from peers for further voters too."""

    def __init__(
        self,
        job: JobId,
        cache: InputCache,
        peers: InputPeers,
        route: Callable[[int, Digest], Route],
        keeps: bool,
    ) -> None:
        self._route = route
        self.cache = cache
        self._job = job
        self._peers = peers
        self._keeps = keeps
        self._searches = trio.CapacityLimiter(SEARCHES_AT_ONCE)
        self._transfers = trio.CapacityLimiter(TRANSFERS_AT_ONCE)
        self._turns: dict[PeerId, trio.Semaphore] = defaultdict(
            lambda: trio.Semaphore(TRANSFERS_A_PEER)
        )
        self._avoided: dict[PeerId, float] = {}
        self._strikes: Counter[PeerId] = Counter()
        self._delivered_at: dict[PeerId, float] = {}
        self._unconnected: dict[PeerId, float] = {}

    async def find(self, wanted: Mapping[BlobRef, int]) -> Found:
        """Return those inputs that other volunteers, the stores or the publisher deliver.

        Args:
            wanted: Small inputs, or one larger input; each with a unit that has it.
        """
        groups: dict[Route, dict[BlobRef, int]] = {}
        for ref, unit in wanted.items():
            groups.setdefault(self._route(unit, Digest(cid_sha256(ref.cid))), {})[ref] = unit
        found: Found = {}

        async def follow(route: Route) -> None:
            found.update(await self._follow(route, groups[route]))

        await run_all(partial(follow, route) for route in groups)
        return found

    async def _follow(self, route: Route, wanted: Mapping[BlobRef, int]) -> Found:
        found: Found = {}
        direct = route.direct
        lacking = {ref: unit for ref, unit in wanted.items() if not self.cache.is_coming(ref)}
        if lacking and (route.holders or route.proxies):
            async with self._searches:
                began = trio.current_time()
                for peer, fetch, avoided in self._order(route):
                    if not lacking or (direct and self._overdue(began, lacking)):
                        break
                    wait_s = None if direct else math.inf if avoided and fetch else PROXY_WAIT_S
                    found |= await self._ask(peer, lacking, fetch, began, wait_s)
                    lacking = {ref: unit for ref, unit in lacking.items() if ref not in found}
            await self.cache.keep(found, self._keeps)
        rest = {ref: unit for ref, unit in wanted.items() if ref not in found}
        if rest and (direct or all(map(self.cache.is_coming, rest))):
            found |= await self.cache.download(rest)
        return found

    def _order(self, route: Route) -> Iterator[tuple[PeerId, bool, bool]]:
        """Yield each peer to ask, whether it is to download, and whether it is a last resort."""

        def fit(peer: PeerId) -> bool:
            return self._avoided.get(peer, 0) <= trio.current_time()

        skipped = []
        for peers, fetch in ((route.holders, False), (route.proxies, True)):
            for peer in peers:
                ask = fit(peer) and not (
                    fetch and self._unconnected.get(peer, 0) > trio.current_time()
                )
                if ask:
                    yield peer, fetch, False
                if not (ask and fit(peer)):
                    skipped.append((peer, fetch, True))
        if not route.direct:
            yield from skipped

    def _overdue(
        self, began: float, lacking: Mapping[BlobRef, int], delivered_at: float = -math.inf
    ) -> bool:
        """Whether peers have had their time. On a full line a proxy waits as this node would.

        One that has ``delivered_at`` lately gets longer, since its queue may be longer.
        """
        took_s = self.cache.publisher_s()
        if took_s is None:
            took_s = slow_s(sum(ref.length for ref in lacking))
        since = min(max(began, delivered_at), began + 4 * took_s)
        return trio.current_time() - since > PATIENCE_S + 2 * took_s

    async def _ask(
        self,
        peer: PeerId,
        wanted: Mapping[BlobRef, int],
        fetch: bool,
        began: float,
        wait_s: float | None,
    ) -> Found:
        """Take what a peer has, and wait for what is coming: ``wait_s``, or else until overdue."""
        found: Found = {}
        coming, since = dict(wanted), trio.current_time()
        while coming:
            refs, asked_at = list(coming)[:UNITS_A_REQUEST], trio.current_time()
            request = InputsRequest(self._job, tuple(coming[ref] for ref in refs), fetch)
            with trio.move_on_after(POLL_S + PATIENCE_S) as silent:
                states = dict(zip(refs, await self._peers.ask(peer, request), strict=True))
            if silent.cancelled_caught:
                return self._failed(peer, since, found)
            if fetch and not any(states.values()):
                self._unconnected[peer] = trio.current_time() + UNCONNECTED_S
            ready = {ref: state for ref, state in states.items() if state in (ALONE, IN_PACK)}
            if ready:
                found |= await self._transfer(peer, ready)
                if not ready.keys() <= found.keys():
                    return self._failed(peer, since, found)
                self._strikes.pop(peer, None)
                self._delivered_at[peer] = trio.current_time()
            coming = self._still_coming(coming, states)
            waited_s = trio.current_time() - since
            if wait_s is None:
                late = self._overdue(began, coming, self._delivered_at.get(peer, -math.inf))
                if coming and late and waited_s < PROXY_WAIT_S and await self._is_line_full():
                    began, late = trio.current_time(), False
            else:
                late = waited_s > wait_s
            if coming and late:
                return self._failed(peer, since, found)
            if coming and not ready:  # a peer that answers at once must not cause a busy loop
                await trio.sleep_until(asked_at + POLL_S / 20)
        return found

    def _still_coming(
        self, asked: Mapping[BlobRef, int], states: Mapping[BlobRef, int]
    ) -> dict[BlobRef, int]:
        return {
            ref: unit
            for ref, unit in asked.items()
            if states.get(ref, COMING) == COMING and self.cache.is_awaited(unit)
        }

    async def _is_line_full(self) -> bool:
        """Ask the publisher. If so, a second download would come no sooner, and slow all others."""
        with trio.move_on_after(POLL_S + PATIENCE_S):
            request = InputsRequest(self._job, (), False)
            return await self._peers.ask(self.cache.publisher, request) == (COMING,)
        return False

    async def _transfer(self, peer: PeerId, ready: Mapping[BlobRef, int]) -> Found:
        """Fetch inputs from a peer, for as long as it keeps sending."""
        places = {own(ref) if state == ALONE else ref: ref for ref, state in ready.items()}
        stall_s = PATIENCE_S + slow_s(sum(ref.length for ref in ready))
        token, strikes = trio.lowlevel.current_trio_token(), self._strikes[peer]
        async with self._turns[peer], self._transfers:
            if self._strikes[peer] > strikes:  # it stalled while this transfer was queued
                return {}
            with trio.move_on_after(stall_s) as scope:

                def extend() -> None:
                    scope.deadline = trio.current_time() + stall_s

                came = await self.cache.transfer(
                    list(places), peer, lambda: token.run_sync_soon(extend)
                )
                return {places[place]: data for place, data in came.items()}
            self._failed(peer, trio.current_time() - stall_s, {})
        return {}

    def _failed(self, peer: PeerId, since: float, found: Found) -> Found:
        """Avoid a peer that wasted the time from ``since``; return ``found``."""
        now = trio.current_time()
        if self._avoided.get(peer, 0) <= now:  # searches that fail together count once
            times = AVOID_TIMES * 2 ** min(self._strikes[peer], 16)
            self._avoided[peer] = now + min(AVOID_MAX_S, times * max(PATIENCE_S, now - since))
            self._strikes[peer] += 1
            log.info("%s did not deliver inputs in %.1f s", short_peer(peer), now - since)
        return found
