"""Download one large blob in pieces from several sources at once.

Each worker asks one source which pieces to take (see ``super_seeding``) and fetches them. A slow
piece is also requested from another source, and the first copy wins. Sources that are still
downloading serve pieces too.
"""

import logging
import random
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Final

import trio

from p2pfleet.adapters.network.bulk.client import BulkTransport
from p2pfleet.adapters.network.bulk.control import BulkControl
from p2pfleet.adapters.network.bulk.incoming import IncomingBlobs
from p2pfleet.adapters.network.bulk.neighbours import Neighbours
from p2pfleet.adapters.network.bulk.responder import packed, unpacked
from p2pfleet.adapters.network.bulk.stream_transport import Report
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.streams import StreamFailed, TooLong
from p2pfleet.core.errors import Malformed, P2pfleetError, Reject
from p2pfleet.core.model.ids import NetworkId, PeerId, short_peer
from p2pfleet.core.wire.blobs import BlobRequest, Pieces, PiecesRequest
from p2pfleet.core.wire.names import PIECE_BYTES, PIECES_A_GRANT
from p2pfleet.ports.bulk import ArrivingPieces, BlobNotFound, PartialBlob

logger = logging.getLogger(__name__)

_GRANT_S: Final = 0.5
_ABSENT_AGAIN_S: Final = 1.0
_LATE_S: Final = 1.0
_LATE_TIMES: Final = 3.0
_PAUSE_MAX_S: Final = 1.0
_PAUSE_MIN_S: Final = 0.05
_HOST_PAUSE_S: Final = 0.25
_FAILURES: Final = 3
_DULL_ANSWERS: Final = 2
_TRUST_STEP_MS: Final = 1_000
_TRUST_MAX_MS: Final = 5_000


class _Flight:
    """A transfer in progress: the pieces that one source is sending, in order."""

    def __init__(self, source: PeerId, pieces: list[int]) -> None:
        self.source = source
        self.pieces = pieces
        self.moved_at = trio.current_time()
        self.scope = trio.CancelScope()


class PieceFetch:
    """Fills ``pieces`` of ``partial`` from ``sources`` (the first one most likely has them all).

    A source must have verified the whole blob if it is ``distrusted``, or if ``wholes_only`` is
    set. After :meth:`run`, ``senders`` has each piece's sender, and whether it claimed that.
    ``more`` returns further sources, and is called again as the download goes on. With this node's
    id ``me``, ``sources`` are hosts, and the further ones are its :class:`Neighbours`.
    """

    def __init__(
        self,
        config: NetworkConfig,
        network: NetworkId,
        partial: PartialBlob,
        pieces: ArrivingPieces,
        sources: Sequence[PeerId],
        transport: BulkTransport,
        control: BulkControl,
        arriving: IncomingBlobs,
        report: Report,
        distrusted: Collection[PeerId] = (),
        wholes_only: bool = False,
        more: Callable[[], Sequence[PeerId]] = tuple,
        me: PeerId | None = None,
    ) -> None:
        self._config = config
        self._network = network
        self._ref = partial.ref
        self._pieces = pieces
        self._transport = transport
        self._control = control
        self._arriving = arriving
        self._report = report
        self._distrusted = distrusted
        self._wholes_only = wholes_only
        self._more = more
        self._me, self._hosts = me, frozenset(sources if me else ())
        self._neighbours: Neighbours | None = None
        self._crew: trio.Nursery | None = None
        self._first, self._known, self._workers = sources[0], set(sources), 0
        others = list(sources[1:])
        random.shuffle(others)
        self._queue: deque[PeerId] = deque([*sources[:1], *others])
        self._later: deque[tuple[float, PeerId]] = deque()
        self._busy = 0
        self._held = bytearray()
        self._missing = 0
        self._flights: list[_Flight] = []
        self._progress_at = trio.current_time()
        self._changed = trio.Event()
        self._answers: dict[PeerId, str] = {}
        self._in_vain: dict[PeerId, int] = {}
        self._last: PeerId = sources[0]
        self._error: P2pfleetError | None = None
        self.senders: dict[int, tuple[PeerId, bool]] = {}

    async def run(self) -> PeerId:
        """Fetch the missing pieces; return the last sender. Raises :class:`BlobNotFound`, and
        :class:`P2pfleetError` when they cannot be stored."""
        self._held = await trio.to_thread.run_sync(self._pieces.held)
        self._missing = self._held.count(0)
        if self._me is not None:
            self._neighbours = Neighbours(self._me, self._ref.cid, self._held)
        if self._missing:
            if len(self._queue) == 1:
                # Two at once also from a single source: while one hashes and writes, one receives.
                self._queue *= 2
            async with trio.open_nursery() as nursery:
                async with trio.open_nursery() as self._crew:
                    self._start_workers(len(self._queue))
                    nursery.start_soon(self._watch, nursery.cancel_scope)
                nursery.cancel_scope.cancel()
        if self._error is not None:
            raise self._error
        if self._missing:
            said = [f"{short_peer(peer)}: {text}" for peer, text in self._answers.items()]
            raise BlobNotFound("; ".join(said) or "no source has all of it")
        return self._last

    def _start_workers(self, count: int) -> None:
        assert self._crew is not None
        for _ in range(min(count, self._config.piece_sources + len(self._hosts) - self._workers)):
            self._workers += 1
            self._crew.start_soon(self._work)

    def _add_sources(self) -> None:
        new = [peer for peer in self._more() if peer not in self._known]
        if self._neighbours is not None:
            if not self._neighbours.begun:  # they would only wait for each other
                return
            random.shuffle(new)
            for peer in new:
                self._neighbours.expect(peer)
        self._known.update(new)
        self._queue.extend(new)
        self._start_workers(len(new))

    async def _watch(self, scope: trio.CancelScope) -> None:
        """Add new sources; cancel when the blob is complete, storing fails, or nothing arrives."""
        look_at = 0.0
        while self._missing and self._error is None:
            await self._change(1.0)
            if self._workers and look_at <= trio.current_time():
                look_at = trio.current_time() + _ABSENT_AGAIN_S
                self._add_sources()
            quiet_s = trio.current_time() - self._progress_at
            if not self._flights and quiet_s > self._config.piece_timeout_s:
                break
        scope.cancel()

    # ---- workers -----------------------------------------------------------------------------

    def _tell(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def _change(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self._changed.wait()

    async def _work(self) -> None:
        while True:
            now = trio.current_time()
            while self._later and self._later[0][0] <= now:
                self._queue.append(self._later.popleft()[1])
            if self._queue:
                self._busy += 1
                try:
                    await self._take_from(self._queue.popleft())
                finally:
                    self._busy -= 1
                    self._tell()
            elif self._later and self._busy:
                await self._change(self._later[0][0] - now)
            else:
                self._workers -= 1
                return

    def _left(self, source: PeerId, why: str) -> None:
        self._answers[source] = why
        if self._neighbours is not None:
            self._neighbours.forget(source)

    def _answered(self, source: PeerId, answer: Pieces) -> None:
        if self._neighbours is not None and source in self._hosts:
            self._neighbours.host_has(answer, trio.current_time())
            self._add_sources()
        elif self._neighbours is not None:
            self._neighbours.expect(source, answer)

    def _absent(self, source: PeerId) -> None:
        """Ask ``source`` again later: it has no piece now, but may be about to download."""
        self._left(source, "does not have it")
        self._later.append((trio.current_time() + _ABSENT_AGAIN_S, source))

    async def _take_from(self, source: PeerId) -> None:
        """Fetch pieces from one source until it has no more to give, or fails."""
        failures = dull = 0
        piece_s = _GRANT_S
        waited = False
        while self._missing:
            wanted = self._wanted(source, piece_s)
            if not any(wanted):
                await self._change(_PAUSE_MAX_S / 4)
                continue
            if self._neighbours is not None and source in self._hosts:
                wanted = self._neighbours.from_host(
                    wanted, self._held.count(1), trio.current_time()
                )
                if self._neighbours.scheduled and not any(wanted):
                    await self._change(_HOST_PAUSE_S)
                    continue
            try:
                answer = await self._ask(source, wanted, piece_s)
            except Malformed as error:
                return self._left(source, str(error))
            if not (answer.complete or answer.held) or (
                not answer.complete and (self._wholes_only or source in self._distrusted)
            ):
                return self._absent(source)
            self._answered(source, answer)
            take = [p for p in answer.take if p < len(wanted) and wanted[p] and not self._held[p]]
            # Another worker may have begun with some of them while the answer was on its way.
            take = [p for p in take if wanted[p] == 2 or not self._flying(p)]
            if not take and source in self._hosts:
                await trio.sleep(min(max(answer.wait_ms / 1000, _PAUSE_MIN_S), _PAUSE_MAX_S))
                continue
            if not take:
                if not self._useful(answer, wanted):
                    dull += 1
                    if dull >= _DULL_ANSWERS and self._queue:
                        self._queue.append(source)
                        return None
                waited |= bool(answer.wait_ms)
                pause = min(max(answer.wait_ms / 1000, _PAUSE_MIN_S), _PAUSE_MAX_S)
                # A complete source's delay does not depend on what arrives from others.
                await (trio.sleep if answer.complete and answer.wait_ms else self._change)(pause)
                continue
            if waited:
                # No other source had the pieces while we waited, so wait less next time.
                more = self._in_vain.get(source, 0) + _TRUST_STEP_MS
                self._in_vain[source] = min(more, _TRUST_MAX_MS)
            dull, waited = 0, False
            began = trio.current_time()
            try:
                if not await self._transfer(source, take, answer.complete):
                    return self._absent(source)
            except StreamFailed as error:
                failures += 1
                self._left(source, str(error))
                if failures >= _FAILURES:
                    return None
                await trio.sleep(_PAUSE_MIN_S)
                continue
            except (Malformed, TooLong) as error:
                self._report(source, Reject(f"blob header: {error}"))
                return self._left(source, f"sent a malformed header: {error}")
            except P2pfleetError as error:
                self._error = error
                return self._tell()
            failures = 0
            piece_s = (trio.current_time() - began) / len(take)
        return None

    def _wanted(self, source: PeerId, piece_s: float) -> bytearray:
        """Return a flag for each piece to request from ``source``: 1 if nobody is sending it, or,
        when there is no such piece, 2 if another source is too slow with it."""
        wanted = bytearray(1 - flag for flag in self._held)
        for flight in self._flights:
            for piece in flight.pieces:
                wanted[piece] = 0
        if not any(wanted):
            late = trio.current_time() - max(_LATE_S, _LATE_TIMES * piece_s)
            for flight in self._flights:
                if flight.source != source and flight.moved_at < late:
                    for piece in flight.pieces:
                        if not self._held[piece] and self._flying(piece) == 1:
                            wanted[piece] = 2
        return wanted

    def _flying(self, piece: int) -> int:
        return sum(piece in flight.pieces for flight in self._flights)

    def _useful(self, answer: Pieces, wanted: bytearray) -> bool:
        if answer.complete:
            return True
        held = unpacked(answer.held, len(wanted))
        return any(here and want for here, want in zip(held, wanted, strict=True))

    async def _ask(self, source: PeerId, wanted: bytearray, piece_s: float) -> Pieces:
        """Ask ``source`` which pieces to fetch. Raises :class:`Malformed`."""
        most = max(1, min(int(_GRANT_S / max(piece_s, 0.001)), PIECES_A_GRANT))
        begun = [flight.moved_at for flight in self._flights]
        waited_s = trio.current_time() - max([self._progress_at, *begun])
        # Only the first source, usually the publisher, has to be spared.
        credit_ms = self._in_vain.get(source, 0) if source == self._first else _TRUST_MAX_MS
        waited_ms = min(round(waited_s * 1000), 3_000_000) + credit_ms
        question = PiecesRequest(
            network=self._network,
            cid=self._ref.cid,
            offset=self._ref.offset,
            length=self._ref.length,
            held=packed(bytearray(not want for want in wanted)),
            most=most,
            waited_ms=waited_ms,
        )
        try:
            return await self._control.pieces(source, question, self._config.blob_answer_s)
        except StreamFailed as error:
            # It may not speak this protocol; then it has all or nothing.
            logger.debug("%s about pieces: %s", short_peer(source), error)
            own = [piece for piece, want in enumerate(wanted) if want]
            return Pieces(complete=True, held=b"", take=tuple(own[:most]), wait_ms=0)

    # ---- transfers ---------------------------------------------------------------------------

    def _length(self, piece: int) -> int:
        return min(PIECE_BYTES, self._ref.length - piece * PIECE_BYTES)

    async def _transfer(self, source: PeerId, take: list[int], complete: bool) -> bool:
        """Fetch these pieces; return whether ``source`` has them. Raises like a transport."""
        flight = _Flight(source, take)
        self._flights.append(flight)
        try:
            # Ended from outside when others were quicker.
            with flight.scope:
                for run in _runs(take):
                    flight.moved_at = trio.current_time()
                    if not await self._receive(flight, run, complete):
                        return False
            return True
        finally:
            self._flights.remove(flight)
            self._tell()

    async def _receive(self, flight: _Flight, run: list[int], complete: bool) -> bool:
        coming, token = iter(run), trio.lowlevel.current_trio_token()

        def keep(block: memoryview) -> None:
            piece = next(coming)
            if len(block) == self._length(piece):
                ours = self._pieces.write(piece, block)
                # No need to wait: the thread's completion is queued behind this call.
                token.run_sync_soon(self._arrived, piece, flight, complete, ours)

        request = BlobRequest(
            network=self._network,
            cid=self._ref.cid,
            offset=self._ref.offset + run[0] * PIECE_BYTES,
            length=sum(self._length(piece) for piece in run),
        )
        return await self._transport.receive(flight.source, request, PIECE_BYTES, keep)

    def _arrived(self, piece: int, flight: _Flight, complete: bool, ours: bool) -> None:
        flight.moved_at = trio.current_time()
        if not ours or self._held[piece]:
            return
        self._held[piece] = 1
        self._missing -= 1
        self._progress_at = flight.moved_at
        self._last = flight.source
        self.senders[piece] = flight.source, complete
        self._in_vain = {flight.source: self._in_vain.get(flight.source, 0)}
        for other in self._flights:
            if other is not flight and all(self._held[one] for one in other.pieces):
                other.scope.cancel()
        self._arriving.progress(self._ref.cid)


def _runs(pieces: list[int]) -> list[list[int]]:
    """Ascending pieces as runs without gaps, each one request."""
    runs: list[list[int]] = []
    for piece in sorted(pieces):
        if runs and runs[-1][-1] + 1 == piece:
            runs[-1].append(piece)
        else:
            runs.append([piece])
    return runs
