"""Blob downloads over the lines, by the rules of the runtime's bulk channel.

A small blob comes from the first source that has it. A large one comes in pieces from several, also
from those that are still downloading it, and a source offers each piece once before it repeats any
(super-seeding). A source serves a limited number of transfers, and each ends with its connection.
"""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from p2pfleet.core.model.ids import Digest, PeerId
from p2pfleet.core.wire.names import PIECE_BYTES
from p2pfleet.sim.bandwidth import Transfer
from p2pfleet.sim.network import Link, Network

# A test compares these with the defaults of real nodes, which the simulator cannot import.
SERVES = 16
SERVES_PER_PEER = 2
FETCHES = 8
PIECES_FROM_BYTES = 4 * 2**20
PIECE_SOURCES = 6
PIECE_TIMEOUT_MS = 45_000
WAIT_PER_COPY_MS = 1_000
TRUST_MAX_MS = 5_000
FORGET_MS = 60_000
ANSWER_MS = 105_000
SLOWEST_BYTES_A_MS = 16.384
CACHE_BYTES = 256 * 2**20

REQUEST_BYTES = 120
POLL_MS = 1_000


class Blob(NamedTuple):
    """A blob of ``length`` bytes, of which ``wire`` cross a line. It may be a range of ``pack``."""

    digest: Digest
    kind: str
    length: int
    wire: int
    pack: Digest | None = None


@dataclass(slots=True, eq=False)
class Request:
    """One range that a machine has asked of a source. ``done`` is told whether it arrived."""

    source: Bulk
    link: Link
    blob: Blob
    wire: int
    done: Callable[[bool], None]
    transfer: Transfer | None = None
    ended: bool = False

    def end(self, arrived: bool = False, tell: bool = True) -> None:
        """Free the source's slot, and report the outcome. Idempotent."""
        if not self.ended:
            self.ended = True
            del self.link.transfers[self]
            self.source.finished(self)
            if tell:
                self.done(arrived)


@dataclass(slots=True)
class _Given:
    """The pieces of a blob that a source has sent. ``levels[n]`` marks those sent over n times."""

    at: int
    levels: list[int] = field(default_factory=list)


class Bulk:
    """One machine's side of all transfers. ``stored`` survives a restart.

    Args:
        peers: That of every machine, by its key.
        gives: Whether a peer may have an output or a pack that is here.
    """

    def __init__(
        self,
        network: Network,
        number: int,
        peers: dict[PeerId, Bulk],
        gives: Callable[[PeerId, Digest], bool],
    ) -> None:
        self.network, self.kernel, self.number = network, network.kernel, number
        self.peers, self._gives = peers, gives
        self.stored: set[Digest] = set()
        self.pieces: dict[Digest, int] = {}
        self.given: dict[Digest, _Given] = {}
        self.downloads: dict[Digest, Download] = {}
        self.serving = 0
        self._served: Counter[int] = Counter()
        self._waiting: list[Request] = []
        self._inputs: deque[Blob] = deque()
        self._inputs_bytes = self._fetching = 0
        self._queued: deque[Download] = deque()

    def holds(self, blob: Blob) -> bool:
        """Whether a blob is stored here, alone or in its pack."""
        return blob.digest in self.stored or blob.pack in self.stored

    def store(self, blob: Blob) -> None:
        """Keep a blob. Of the inputs of single units, only the latest stay."""
        self.stored.add(blob.digest)
        self.pieces.pop(blob.digest, None)
        if blob.pack is not None:
            self._inputs.append(blob)
            self._inputs_bytes += blob.length
            while self._inputs_bytes > CACHE_BYTES and len(self._inputs) > 1:
                self._inputs_bytes -= self._inputs[0].length
                self.stored.discard(self._inputs.popleft().digest)

    def has(self, blob: Blob, peer: PeerId) -> bool:
        """Whether this machine would serve a whole blob to ``peer``."""
        return self.holds(blob) and self.allows(blob, peer)

    def allows(self, blob: Blob, peer: PeerId) -> bool:
        """Whether ``peer`` may have a blob. It asks for a unit's input only once it is admitted."""
        has_rows = blob.kind in ("inputs", "outputs") and blob.pack is None
        return not has_rows or self._gives(peer, blob.digest)

    def link_from(self, peer: PeerId) -> Link | None:
        """Return the link on which a connected peer sends to this machine."""
        other = self.peers.get(peer)
        link = None if other is None else self.network.links.get((other.number, self.number))
        return link if link is not None and link.up else None

    def connected(self) -> list[PeerId]:
        """Return the connected peers."""
        network = self.network
        links = (network.links[other, self.number] for other in network.neighbours[self.number])
        return [link.source.peer for link in links if link.up]

    # ---- fetching ----------------------------------------------------------------------------

    def fetch(
        self, blob: Blob, sources: Sequence[PeerId], done: Callable[[bool], None], keep: bool = True
    ) -> None:
        """Download a blob, and tell ``done`` whether it came. Only one to ``keep`` is stored."""
        if self.holds(blob):
            self.kernel.later(1, done, True)
        elif blob.digest in self.downloads:
            self.downloads[blob.digest].waiting.append(done)
            self.downloads[blob.digest].keep |= keep
        else:
            on_disk = keep and blob.pack is None
            kind = Swarm if on_disk and blob.length >= PIECES_FROM_BYTES else Download
            self.downloads[blob.digest] = kind(self, blob, sources, [done], keep)
            self._queued.append(self.downloads[blob.digest])
            self._start()

    def cancel(self, digest: Digest) -> None:
        """Stop a download without telling those who wait for it."""
        if digest in self.downloads:
            self.downloads[digest].waiting.clear()
            self.downloads[digest].end(False)

    def clear(self) -> None:
        """Stop all downloads, as a power loss does."""
        self._queued.clear()
        for digest in list(self.downloads):
            self.cancel(digest)

    def _start(self) -> None:
        while self._queued and self._fetching < FETCHES:
            download = self._queued.popleft()
            if not download.ended:
                self._fetching += 1
                download.begun = True
                self.kernel.later(0, download.advance)

    def ended(self, download: Download) -> None:
        """Give a download's slot to the next one."""
        del self.downloads[download.blob.digest]
        self._fetching -= download.begun
        self._start()

    def ask(self, link: Link) -> int:
        """Send a request to the source of a link; return the time to the answer's first byte."""
        mine, theirs = (self.network.lines[end.number] for end in (link.target, link.source))
        waits = mine.message(theirs, REQUEST_BYTES, "requests") + theirs.message(
            mine, 0, "requests"
        )
        return 2 * link.base + waits

    def request(
        self, link: Link, blob: Blob, wire: int, done: Callable[[bool], None], after_ms: int = 0
    ) -> Request:
        """Ask the source of a link for ``wire`` bytes of a blob that it has."""
        request = Request(self.peers[link.source.peer], link, blob, wire, done)
        link.transfers[request] = request.end
        self.kernel.later(after_ms + self.ask(link), request.source.serve, request)
        self.kernel.later(after_ms + ANSWER_MS + int(wire / SLOWEST_BYTES_A_MS), request.end)
        return request

    # ---- serving -----------------------------------------------------------------------------

    def serve(self, request: Request) -> None:
        """Answer a request as soon as a slot is free for its peer."""
        asker, lines = request.link.target.number, self.network.lines
        if request.ended:
            return
        if self.serving >= SERVES or self._served[asker] >= SERVES_PER_PEER:
            self._waiting.append(request)
            return
        self.serving += 1
        self._served[asker] += 1
        request.transfer = Transfer(
            lines[self.number],
            lines[asker],
            request.wire,
            request.blob.kind,
            lambda: request.end(True),
        )

    def finished(self, request: Request) -> None:
        """Give a request's slot to a waiting one."""
        if request.transfer is not None:
            request.transfer.stop()
            self.serving -= 1
            self._served[request.link.target.number] -= 1
            waiting, self._waiting = self._waiting, []
            for other in waiting:
                self.serve(other)

    def offer(self, digest: Digest, wanted: int, waited_ms: int) -> int:
        """Return the bit of the least sent of the ``wanted`` pieces; 0 if the asker has to wait."""
        now, given = self.kernel.now, self.given.get(digest)
        if given is None or now - given.at > FORGET_MS:
            given = self.given[digest] = _Given(now)
        levels = given.levels
        copies = next((n for n, level in enumerate(levels) if wanted & ~level), len(levels))
        if self.serving >= SERVES or waited_ms < copies * WAIT_PER_COPY_MS:
            return 0
        if copies == len(levels):
            levels.append(0)
        wanted &= ~levels[copies]
        piece = wanted & -wanted
        levels[copies] |= piece
        given.at = now
        return piece


class Download:
    """A blob that is fetched whole from the first source that delivers it."""

    def __init__(
        self,
        bulk: Bulk,
        blob: Blob,
        sources: Sequence[PeerId],
        waiting: list[Callable[[bool], None]],
        keep: bool,
    ) -> None:
        self.bulk, self.blob, self.waiting, self.keep = bulk, blob, waiting, keep
        self.sources = deque(dict.fromkeys(sources))
        self.requests: dict[PeerId, Request] = {}
        self.begun = self.ended = False

    def advance(self) -> None:
        """Ask the remaining sources in turn."""
        bulk, asking_ms = self.bulk, 0
        while self.sources and not self.ended:
            peer = self.sources.popleft()
            if (link := bulk.link_from(peer)) is None:
                continue
            if bulk.peers[peer].has(self.blob, link.target.peer):
                wire = self.blob.wire
                self.requests = {peer: bulk.request(link, self.blob, wire, self._came, asking_ms)}
                return
            asking_ms += bulk.ask(link)
        bulk.kernel.later(asking_ms, self.end, False)

    def _came(self, arrived: bool) -> None:
        if arrived:
            self.end(True)
        else:
            self.advance()

    def end(self, arrived: bool) -> None:
        """Stop asking, and tell those who wait. Idempotent."""
        if self.ended:
            return
        self.ended = True
        for request in self.requests.values():
            request.end(tell=False)
        if arrived and self.keep:
            self.bulk.store(self.blob)
        self.bulk.ended(self)
        for done in self.waiting:
            done(arrived)


class Swarm(Download):
    """A blob that is fetched in pieces, which are the bits of an integer.

    Only the first source, usually the publisher, is spared: the others are told of a long wait.
    """

    def __init__(self, *what: Any) -> None:
        super().__init__(*what)
        first, others = list(self.sources)[:1], list(self.sources)[1:]
        self.bulk.kernel.random.shuffle(others)
        self.sources = deque(first + others)
        self._flying = 0
        self._moved_at: int | None = None
        self._polls = False
        self._refused = False
        self._in_vain_ms = 0

    def advance(self) -> None:
        """Take a piece from each of the first sources that have a missing one."""
        if self.ended:
            return
        bulk, blob, now = self.bulk, self.blob, self.bulk.kernel.now
        if self._moved_at is None:
            self._moved_at = now
        count = -(-blob.length // PIECE_BYTES)
        missing = (1 << count) - 1 & ~bulk.pieces.get(blob.digest, 0)
        if not missing:
            self.end(True)
            return
        asked, anybody, digest, peers = len(self.requests), False, blob.digest, bulk.peers
        for peer in self.sources:
            if asked >= PIECE_SOURCES:
                break
            source = peers[peer]
            if digest in source.stored:
                held = -1
            elif digest not in source.downloads or not (held := source.pieces.get(digest, 0)):
                continue
            anybody = anybody or bulk.link_from(peer) is not None
            wanted = held & missing & ~self._flying
            if not wanted or peer in self.requests or (link := bulk.link_from(peer)) is None:
                continue
            if source.allows(blob, link.target.peer):
                asked += 1
                credit_ms = self._in_vain_ms if peer == self.sources[0] else TRUST_MAX_MS
                waited_ms = now - self._moved_at + credit_ms
                if piece := source.offer(blob.digest, wanted, waited_ms):
                    self._take(link, piece, -(-blob.wire // count))
                elif peer == self.sources[0]:
                    self._refused = True
        if not self.requests and (not anybody or now - self._moved_at > PIECE_TIMEOUT_MS):
            bulk.kernel.later(POLL_MS, self.end, False)
        elif not self._polls:
            self._polls = True
            bulk.kernel.later(POLL_MS, self._poll)

    def _poll(self) -> None:
        self._polls = False
        if self.blob.kind == "model":
            known = set(self.sources)
            self.sources.extend([peer for peer in self.bulk.connected() if peer not in known])
        self.advance()

    def _take(self, link: Link, piece: int, wire: int) -> None:
        bulk, digest, peer = self.bulk, self.blob.digest, link.source.peer

        def came(arrived: bool) -> None:
            del self.requests[peer]
            self._flying &= ~piece
            if arrived:
                bulk.pieces[digest] = bulk.pieces.get(digest, 0) | piece
                self._moved_at = bulk.kernel.now
                if peer != self.sources[0]:
                    self._in_vain_ms = 0
            self.advance()

        if self._refused and peer == self.sources[0]:  # nobody else had it, so wait less next time
            self._refused = False
            self._in_vain_ms = min(TRUST_MAX_MS, self._in_vain_ms + WAIT_PER_COPY_MS)
        self._flying |= piece
        self._moved_at = bulk.kernel.now
        self.requests[peer] = bulk.request(link, self.blob, wire, came, bulk.ask(link))
