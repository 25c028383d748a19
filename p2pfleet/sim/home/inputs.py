"""The search for a unit's input: volunteers first, then the publisher (``protocol/inputs.md``)."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field
from functools import partial

from p2pfleet.core.effects import Execute
from p2pfleet.core.model.ids import Digest, PeerId
from p2pfleet.core.rules.custody import SLOW_BYTES_PER_MS
from p2pfleet.core.wire.names import PIECE_BYTES
from p2pfleet.sim.home.transfers import Blob, Bulk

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
    queued_at: int
    asked_at: int
    begun: bool = False
    waiting: list[Resume] = field(default_factory=list)


class InputCache:
    """One volunteer's inputs of one job, which it downloads for itself and for others.

    Args:
        caches: The job's caches, by volunteer.
        allowance: How many inputs may be downloaded for a peer, in all.
    """

    def __init__(
        self,
        bulk: Bulk,
        publisher: PeerId,
        caches: dict[PeerId, InputCache],
        allowance: Callable[[PeerId], int],
    ) -> None:
        self.bulk, self.kernel, self.publisher = bulk, bulk.kernel, publisher
        self._caches, self._allowance = caches, allowance
        self._downloads: dict[Digest, _Download] = {}
        self._took: deque[tuple[int, int]] = deque(maxlen=32)
        self._spent: Counter[PeerId] = Counter()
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

    def _queue(self, blob: Blob, done: Resume | None = None) -> None:
        now = self.kernel.now
        download = self._downloads.setdefault(blob.digest, _Download(blob, now, now))
        download.waiting += [done] if done else []
        self._start()

    def _start(self) -> None:
        for download in list(self._downloads.values()):
            if sum(each.begun for each in self._downloads.values()) >= DOWNLOADS_AT_ONCE:
                return
            if download.begun:
                continue
            if download.waiting or self.kernel.now - download.asked_at < UNWANTED_MS:
                download.begun = True
                self.bulk.fetch(download.blob, (self.publisher,), partial(self._came, download))
            else:
                del self._downloads[download.blob.digest]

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

    def _is_coming(self, peer: PeerId, blob: Blob, fetch: bool) -> bool:
        """Answer a peer that asks for an absent input; with ``fetch``, download it if allowed."""
        if blob.digest in self._downloads:
            self._downloads[blob.digest].asked_at = self.kernel.now
        elif fetch and self._spent[peer] < self._allowance(peer):
            self._spent[peer] += 1
            self._queue(blob)
        return blob.digest in self._downloads

    # ---- the search --------------------------------------------------------------------------

    def find(self, blob: Blob, route: Execute, hosts: tuple[PeerId, ...] = ()) -> Search:
        """Ask ``hosts``, the route's holders and proxies, the publisher, then its other sources."""
        direct, began = self.publisher in route.sources, self.kernel.now
        yield self._sleep(1)
        if self.bulk.holds(blob) or (hosts and (yield partial(self.bulk.fetch, blob, hosts))):
            return True
        for peer, fetch, wait_ms in () if blob.digest in self._downloads else self._order(route):
            if direct and self._overdue(began, blob):
                break
            if (yield from self._ask(peer, blob, fetch, began, None if direct else wait_ms)):
                return True
        if (direct or blob.digest in self._downloads) and (yield partial(self._queue, blob)):
            return True
        return (yield partial(self.bulk.fetch, blob, route.sources))

    def _order(self, route: Execute) -> Iterator[tuple[PeerId, bool, int]]:
        """Yield each peer to ask, whether it is to download, and how long to wait for it."""
        kernel, direct, skipped = self.kernel, self.publisher in route.sources, []
        for peer in route.holders:
            if self._avoided.get(peer, 0) <= kernel.now:
                yield peer, False, PROXY_WAIT_MS
        for peer in route.proxies:
            connected = direct or self._unconnected.get(peer, 0) <= kernel.now
            if connected and self._avoided.get(peer, 0) <= kernel.now:
                yield peer, True, PROXY_WAIT_MS
            if not connected or self._avoided.get(peer, 0) > kernel.now:
                skipped.append(peer)
        yield from ((peer, True, 2**62) for peer in skipped if not direct)

    def _ask(
        self, peer: PeerId, blob: Blob, fetch: bool, began: int, wait_ms: int | None
    ) -> Search:
        since, bulk = self.kernel.now, self.bulk
        while (link := bulk.link_from(peer)) is not None:
            yield self._sleep(bulk.ask(link))
            other = self._caches.get(peer)
            if other is not None and other.bulk.holds(blob):
                self._strikes.pop(peer, None)
                if arrived := (yield partial(bulk.fetch, blob, (peer,))):
                    self._delivered_at[peer] = self.kernel.now
                return arrived
            if other is None or not other._is_coming(link.target.peer, blob, fetch):
                if fetch:
                    self._unconnected[peer] = self.kernel.now + UNCONNECTED_MS
                break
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
