"""The search for a unit's input: volunteers first, then the publisher (``protocol/inputs.md``)."""

from collections import Counter, deque
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field
from functools import partial

from p2pfleet.core.model.ids import Digest, JobId, PeerId
from p2pfleet.core.rules.custody import SLOW_BYTES_PER_MS
from p2pfleet.core.state.node.input_routes import Route
from p2pfleet.core.wire.names import PIECE_BYTES
from p2pfleet.sim.compute import CLAIM_WAIT_MS, claim_poll_ms
from p2pfleet.sim.home.transfers import Blob, Bulk
from p2pfleet.sim.machine import Machine

# A test compares these with the executor's, which the simulator cannot import.
BUSY_TRANSFERS = 3
DOWNLOADS_AT_ONCE = 3
POLL_MS = 1_000
UNWANTED_MS = 5_000
RECENT_MS = 60_000
PATIENCE_MS = 2_000
PROXY_WAIT_MS = 60_000
AVOID_TIMES = 5
AVOID_MAX_MS = 900_000
UNCONNECTED_MS = 5_000

Resume = Callable[[bool], None]
Search = Generator[Callable[[Resume], object], bool, bool]
"""Yields functions that start something and pass on its outcome; returns whether the input came."""


def drive(search: Search, done: Resume, wanted: Callable[[], bool]) -> None:
    """Run a search for as long as it is ``wanted``, and give ``done`` its result."""

    def resume(outcome: bool) -> None:
        if wanted():
            try:
                start = search.send(outcome)
            except StopIteration as end:
                done(end.value)
            else:
                start(resume)

    next(search)(resume)


@dataclass(slots=True)
class _Download:
    blob: Blob
    unit: int
    queued_at: int
    asked_at: int
    begun: bool = False
    waiting: list[Resume] = field(default_factory=list)


class InputCache:
    """One volunteer's inputs of one job, which it downloads for itself and for others.

    Args:
        caches: The job's caches, by volunteer.
    """

    def __init__(
        self, machine: Machine, bulk: Bulk, job: JobId, caches: dict[PeerId, InputCache]
    ) -> None:
        assert machine.node is not None
        self.bulk, self.kernel, self._job, self._caches = bulk, bulk.kernel, job, caches
        self._machine, self._node = machine, machine.node
        self.publisher = machine.world.machines[0].peer
        self._downloads: dict[Digest, _Download] = {}
        self._took: deque[tuple[int, int]] = deque(maxlen=32)
        self._delivered_at: dict[PeerId, int] = {}
        self._avoided: dict[PeerId, int] = {}
        self._strikes: Counter[PeerId] = Counter()
        self._unconnected: dict[PeerId, int] = {}

    def close(self) -> None:
        """Stop the downloads, because the job is shut or the power is lost."""
        downloads, self._downloads = self._downloads, {}
        for digest in downloads:
            self.bulk.cancel(digest)

    # ---- downloads from the publisher --------------------------------------------------------

    def _queue(self, blob: Blob, unit: int, done: Resume | None = None) -> None:
        now = self.kernel.now
        download = self._downloads.setdefault(blob.digest, _Download(blob, unit, now, now))
        download.waiting += [done] if done else []
        self._start()

    def _start(self) -> None:
        for download in list(self._downloads.values()):
            if sum(each.begun for each in self._downloads.values()) >= DOWNLOADS_AT_ONCE:
                return
            if not download.begun:
                download.begun = True
                is_open = partial(lambda one: self._downloads.get(one.blob.digest) is one, download)
                drive(self._download(download), partial(self._came, download), is_open)

    def _download(self, download: _Download) -> Search:
        def is_wanted() -> bool:
            is_asked = self.kernel.now - download.asked_at < UNWANTED_MS
            return is_asked or self._node.awaits_input(self._job, download.unit)

        link = self.bulk.link_from(self.publisher) if is_wanted() else None
        yield self._sleep(0 if link is None else self.bulk.ask(link))
        if link is None or not (
            yield from self._admission(self.publisher, download.unit, is_wanted)
        ):
            return False
        return (yield partial(self.bulk.fetch, download.blob, (self.publisher,)))

    def _admission(
        self, peer: PeerId, unit: int, is_wanted: Callable[[], bool], fetch: bool = False
    ) -> Search:
        """Wait until a peer has heard the claim on a unit; return whether it serves the input."""
        other, since = self._machine.world.by_peer[peer], self.kernel.now
        while (admitted := other.admits(self._machine.peer, self._job, unit, fetch)) is None:
            if (waited_ms := self.kernel.now - since) > CLAIM_WAIT_MS or not is_wanted():
                return False
            yield self._sleep(claim_poll_ms(waited_ms))
        return admitted

    def _came(self, download: _Download, arrived: bool) -> None:
        self._downloads.pop(download.blob.digest, None)
        if arrived:
            self._took.append((self.kernel.now, self.kernel.now - download.queued_at))
        self._start()
        for done in download.waiting:
            done(arrived)

    def _overdue(self, began: int, blob: Blob, delivered_at: int = 0) -> bool:
        """Whether peers have had their time, which follows that of the own recent downloads."""
        now, took = self.kernel.now, list(self._took)
        times = [ms for at, ms in took if now - at < RECENT_MS] or [ms for _, ms in took[-1:]]
        times += [now - download.queued_at for download in self._downloads.values()]
        usual_ms = max(times, default=min(blob.length, PIECE_BYTES) // SLOW_BYTES_PER_MS)
        since = min(max(began, delivered_at), began + 4 * usual_ms)
        return now - since > PATIENCE_MS + 2 * usual_ms

    def _offers(self, peer: PeerId, blob: Blob, unit: int, fetch: bool) -> bool:
        """Whether an absent input is on its way here, or would be downloaded for ``peer``."""
        assert blob.pack is not None
        asked = self._job, peer, unit, blob.pack, fetch
        return blob.digest in self._downloads or self._node.downloads_for(*asked)

    # ---- the search --------------------------------------------------------------------------

    def find(self, blob: Blob, unit: int) -> Search:
        """Ask the holders and proxies of a unit's route, then the publisher."""
        yield self._sleep(1)
        if self.bulk.holds(blob):
            return True
        assert blob.pack is not None
        route, began = self._node.input_route(self._job, unit, blob.pack), self.kernel.now
        for peer, fetch, wait_ms in () if blob.digest in self._downloads else self._order(route):
            if route.direct and self._overdue(began, blob):
                break
            patience_ms = None if route.direct else wait_ms
            if (yield from self._ask(peer, blob, unit, fetch, began, patience_ms)):
                return True
        coming = route.direct or blob.digest in self._downloads
        return coming and (yield partial(self._queue, blob, unit))

    def _order(self, route: Route) -> Iterator[tuple[PeerId, bool, int]]:
        """Yield each peer to ask, whether it is to download, and how long to wait for it."""
        kernel, skipped = self.kernel, []
        for peers, fetch in ((route.holders, False), (route.proxies, True)):
            for peer in peers:
                connected = not fetch or self._unconnected.get(peer, 0) <= kernel.now
                if connected and self._avoided.get(peer, 0) <= kernel.now:
                    yield peer, fetch, PROXY_WAIT_MS
                if not connected or self._avoided.get(peer, 0) > kernel.now:
                    skipped.append((peer, fetch, 2**62 if fetch else PROXY_WAIT_MS))
        yield from () if route.direct else skipped

    def _ask(
        self, peer: PeerId, blob: Blob, unit: int, fetch: bool, began: int, wait_ms: int | None
    ) -> Search:
        since, bulk, me = self.kernel.now, self.bulk, self._machine.peer

        def has_time() -> bool:
            return wait_ms is not None or not self._overdue(began, blob)

        while (link := bulk.link_from(peer)) is not None:
            yield self._sleep(bulk.ask(link))
            other, theirs = self._caches.get(peer), bulk.peers[peer]
            offered = theirs.holds(blob) or (other and other._offers(me, blob, unit, fetch))
            if not offered or not (yield from self._admission(peer, unit, has_time, fetch)):
                if fetch:
                    self._unconnected[peer] = self.kernel.now + UNCONNECTED_MS
                break
            if other is None or theirs.holds(blob):
                self._strikes.pop(peer, None)
                if arrived := (yield partial(bulk.fetch, blob, (peer,))):
                    self._delivered_at[peer] = self.kernel.now
                return arrived
            other._queue(blob, unit)
            other._downloads[blob.digest].asked_at = self.kernel.now
            now = self.kernel.now
            overdue = self._overdue(began, blob, self._delivered_at.get(peer, 0))
            if overdue and wait_ms is None and now - since < PROXY_WAIT_MS and self._is_line_full():
                began, overdue = now, False
            if overdue if wait_ms is None else now - since > wait_ms:
                if self._avoided.get(peer, 0) <= now:
                    times = AVOID_TIMES * 2 ** min(self._strikes[peer], 16)
                    pause_ms = min(AVOID_MAX_MS, times * max(PATIENCE_MS, now - since))
                    self._avoided[peer] = now + pause_ms
                    self._strikes[peer] += 1
                break
            # The real answer comes with the input; short polls at first come close to that.
            yield self._sleep(min(POLL_MS, max(POLL_MS // 20, (now - since) // 4)))
        return False

    def _is_line_full(self) -> bool:
        if (link := self.bulk.link_from(self.publisher)) is None:
            return False
        self.bulk.ask(link)
        return self.bulk.peers[self.publisher].serving >= BUSY_TRANSFERS

    def _sleep(self, ms: int) -> Callable[[Resume], None]:
        return lambda resume: self.kernel.later(ms, resume, True)
