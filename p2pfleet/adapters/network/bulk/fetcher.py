"""Fetch blobs from peers; implements the ``Bulk`` port."""

import hashlib
import logging
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from p2pfleet.adapters.network.bulk.client import PROGRESS, BulkTransport
from p2pfleet.adapters.network.bulk.control import BulkControl
from p2pfleet.adapters.network.bulk.incoming import IncomingBlobs
from p2pfleet.adapters.network.bulk.pieces import PieceFetch
from p2pfleet.adapters.network.bulk.stream_transport import Report
from p2pfleet.adapters.network.bulk.tls_socket import Sink
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.fault_isolation import refused
from p2pfleet.adapters.network.guard.rate_limits import MAX_TRACKED_PEERS, remember
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.streams import StreamFailed, TooLong
from p2pfleet.core.errors import Malformed, Reject
from p2pfleet.core.model.ids import Cid, NetworkId, PeerId, sha256, short_peer
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.blobs import BlobRange, BlobRequest, RangesRequest
from p2pfleet.core.wire.names import PIECE_BYTES, SMALL_RANGE_BYTES
from p2pfleet.ports.bulk import ArrivingPieces, BlobNotFound, PartialBlob, Swarm, WrongBlob
from p2pfleet.ports.traffic import TrafficLimit

logger = logging.getLogger(__name__)

_DISTRUST_S = 600.0

_Keep = Callable[[BlobRef, bytes], None]


class BlobFetcher:
    """The ``Bulk`` port: small blobs from one source, large ones in pieces from several.

    A ``costly`` source is reached through a publisher, and is asked only if all others fail.
    """

    def __init__(
        self,
        config: NetworkConfig,
        network: NetworkId,
        transport: BulkTransport,
        control: BulkControl,
        arriving: IncomingBlobs,
        report: Report,
        traffic: TrafficLimit,
        me: PeerId,
        direct: Callable[[PeerId], bool],
        costly: Callable[[PeerId], bool] = lambda peer: False,
        connected: Callable[[], Sequence[PeerId]] = tuple,
    ) -> None:
        self._costly = costly
        self._me, self._direct = me, direct
        self._connected = connected
        self._traffic = traffic
        self._config = config
        self._network = network
        self._transport = transport
        self._control = control
        self._arriving = arriving
        self._report = report
        self._slots = trio.CapacityLimiter(config.fetches)
        self._distrusted: OrderedDict[tuple[Cid, PeerId], float] = OrderedDict()

    async def fetch(
        self, partial: PartialBlob, sources: Sequence[PeerId], swarm: Swarm = False
    ) -> PeerId:
        """Fill ``partial``; return the peer that completed it. Raises :class:`BlobNotFound`."""
        ordered = list(dict.fromkeys(sources))
        cheap = [peer for peer in ordered if not self._costly(peer)]
        if 0 < len(cheap) < len(ordered):
            with suppress(BlobNotFound):
                return await self._fetch(partial, cheap, swarm)
            ordered.sort(key=cheap.__contains__)
        return await self._fetch(partial, ordered, swarm)

    async def _fetch(self, partial: PartialBlob, ordered: Sequence[PeerId], swarm: Swarm) -> PeerId:
        async with self._turn(partial.ref.length - partial.present):
            if ordered and partial.ref.length >= self._config.pieces_from_bytes:
                pieces = await trio.to_thread.run_sync(partial.pieces)
                if pieces is not None:
                    return await self._fetch_in_pieces(partial, pieces, ordered, swarm)
            return await self._fetch_whole(partial, ordered)

    async def fetch_several(self, refs: Sequence[BlobRef], source: PeerId) -> list[bytes | None]:
        """See the port ``Bulk``."""
        came: dict[BlobRef, bytes | None] = {}

        def keep(ref: BlobRef, data: bytes) -> None:
            came[ref] = data if sha256(data) == ref.sha256 else None

        small = all(ref.length <= SMALL_RANGE_BYTES for ref in refs)
        async with self._turn(sum(ref.length for ref in refs)):
            try:
                await (self._small if small else self._middling)(refs, source, keep)
            except StreamFailed as error:
                logger.debug("several ranges of %s: %s", short_peer(source), error)
            except (Malformed, TooLong) as error:
                self._report(source, Reject(f"several ranges: {error}"))
        if None in came.values():
            self._wrong(source)
        return [came.get(ref) for ref in refs]

    @asynccontextmanager
    async def _turn(self, length: int) -> AsyncIterator[None]:
        """Take a slot and reserve the traffic of a download. Raises :class:`OverBudget`."""
        async with self._slots:
            with self._traffic.reserve(length) as progress:
                token = PROGRESS.set(progress)
                try:
                    yield
                finally:
                    PROGRESS.reset(token)

    async def _small(self, refs: Sequence[BlobRef], source: PeerId, keep: _Keep) -> None:
        ranges = tuple(BlobRange(ref.cid, ref.offset, ref.length) for ref in refs)
        blobs = await self._transport.streams.small(source, RangesRequest(self._network, ranges))
        for ref, data in zip(refs, blobs, strict=True):
            if data:
                keep(ref, data)

    async def _middling(self, refs: Sequence[BlobRef], source: PeerId, keep: _Keep) -> None:
        def asked(ref: BlobRef) -> tuple[BlobRequest, Sink]:
            def sink(block: memoryview) -> None:
                if len(block) == ref.length:  # a transfer that broke off is nobody's fault
                    keep(ref, bytes(block))

            return BlobRequest(self._network, ref.cid, ref.offset, ref.length), sink

        longest = max(ref.length for ref in refs)
        await self._transport.receive_each(source, list(map(asked, refs)), longest)

    # ---- in pieces ---------------------------------------------------------------------------

    async def _fetch_in_pieces(
        self, partial: PartialBlob, pieces: ArrivingPieces, sources: Sequence[PeerId], swarm: Swarm
    ) -> PeerId:
        cid = partial.ref.cid
        before = any(await trio.to_thread.run_sync(pieces.held))
        fetch = self._piece_fetch(partial, pieces, sources, wholes_only=False, swarm=swarm)
        shared = self._arriving.begin(partial, pieces)
        try:
            last = await fetch.run()
            if await trio.to_thread.run_sync(pieces.right):
                await trio.to_thread.run_sync(partial.finish)
                return last
        finally:
            if shared:
                self._arriving.end(cid)
        # Pieces have no hashes, so the culprit is only known once the right bytes are here.
        suspects = await trio.to_thread.run_sync(SuspectPieces, pieces, fetch.senders)
        alone = None if before else suspects.alone()
        if alone is not None:
            self._wrong(alone, suspects)
        self._distrust(cid, suspects.unchecked())
        for source in suspects.in_order_of_trust(sources):
            await trio.to_thread.run_sync(partial.restart)
            again = await trio.to_thread.run_sync(partial.pieces)
            assert again is not None
            fetch = self._piece_fetch(partial, again, [source], wholes_only=True)
            try:
                await fetch.run()
            except BlobNotFound as error:
                suspects.answers.append(str(error))
                continue
            if await trio.to_thread.run_sync(again.right):
                wrong, good = await trio.to_thread.run_sync(suspects.compared, again)
                await trio.to_thread.run_sync(partial.finish)
                for peer in wrong:
                    self._wrong(peer, suspects)
                for peer in good:
                    self._distrusted.pop((cid, peer), None)
                return source
            self._wrong(source, suspects)
        await trio.to_thread.run_sync(partial.restart)
        raise WrongBlob("; ".join(suspects.answers) or "all received data was wrong")

    def _piece_fetch(
        self,
        partial: PartialBlob,
        pieces: ArrivingPieces,
        sources: Sequence[PeerId],
        wholes_only: bool,
        swarm: Swarm = False,
    ) -> PieceFetch:
        now = trio.current_time()
        return PieceFetch(
            self._config,
            self._network,
            partial,
            pieces,
            sources,
            self._transport,
            self._control,
            self._arriving,
            self._report,
            {
                peer
                for (cid, peer), until in self._distrusted.items()
                if cid == partial.ref.cid and until > now
            },
            wholes_only,
            lambda: self._swarm(swarm),
            self._me if callable(swarm) else None,
        )

    def _swarm(self, swarm: Swarm) -> list[PeerId]:
        if callable(swarm):
            return list(filter(self._direct, swarm()))
        return [peer for peer in self._connected() if not self._costly(peer)] if swarm else []

    def _distrust(self, cid: Cid, peers: Sequence[PeerId]) -> None:
        """Refuse pieces from ``peers`` for a while: they forwarded unverified ones of a bad
        blob."""
        until = trio.current_time() + _DISTRUST_S
        for peer in peers:
            remember(self._distrusted, (cid, peer), until, MAX_TRACKED_PEERS)

    def _wrong(self, source: PeerId, suspects: SuspectPieces | None = None) -> None:
        """``source`` sent wrong bytes; it is blamed once for each blob."""
        if suspects is not None:
            if source in suspects.blamed:
                return
            suspects.blamed.add(source)
            suspects.answers.append(f"{short_peer(source)}: sent wrong bytes")
        refused(library_id(source), "a blob that does not match its hash")
        self._report(source, Reject("wrong bytes of a blob"))

    # ---- sequentially ------------------------------------------------------------------------

    async def _fetch_whole(self, partial: PartialBlob, sources: Sequence[PeerId]) -> PeerId:
        """Fill ``partial`` from the first source that can."""
        answers: list[str] = []
        alone: PeerId | None = None
        failure = BlobNotFound
        for source in sources:
            # Earlier bytes may be the wrong ones, so a source is blamed only if it sent all.
            for _ in range(2):
                if partial.present == 0:
                    alone = source
                mixed = alone != source
                answer = await self._fetch_from(source, partial)
                if answer is not None:
                    answers.append(f"{short_peer(source)}: {answer}")
                    break
                if await trio.to_thread.run_sync(partial.finish):
                    return source
                if partial.present:
                    await trio.to_thread.run_sync(partial.restart)
                if not mixed:
                    self._wrong(source)
                    answers.append(f"{short_peer(source)}: sent wrong bytes")
                    failure = WrongBlob
                    break
        raise failure("; ".join(answers) or "no source is available")

    async def _fetch_from(self, source: PeerId, partial: PartialBlob) -> str | None:
        """Fetch the missing bytes from ``source``; return ``None``, or the reason for a failure."""
        ref = partial.ref
        left = ref.length - partial.present
        if left <= 0:
            return None
        request = BlobRequest(self._network, ref.cid, ref.offset + partial.present, left)

        def keep(block: memoryview) -> None:
            partial.write(bytes(block))

        try:
            if not await self._transport.receive(source, request, PIECE_BYTES, keep):
                return "does not have it"
        except StreamFailed as error:
            return f"{error}, {partial.present} of {ref.length} bytes are here"
        except (Malformed, TooLong) as error:
            self._report(source, Reject(f"blob header: {error}"))
            return f"sent a malformed header: {error}"
        return None


class SuspectPieces:
    """Identifies the bad pieces of a blob that failed its hash check.

    Remembers each piece's hash and sender (see ``PieceFetch.senders``). Its methods block.
    """

    def __init__(self, pieces: ArrivingPieces, senders: Mapping[int, tuple[PeerId, bool]]) -> None:
        self._senders = dict(senders)
        self._hashes = {piece: _hash(pieces, piece) for piece in self._senders}
        self._count = len(pieces.held())
        self.answers: list[str] = []
        self.blamed: set[PeerId] = set()

    def alone(self) -> PeerId | None:
        """Return the peer that sent every piece and claimed to have verified them, if any."""
        claims = set(self._senders.values())
        if len(self._senders) < self._count or len(claims) != 1:
            return None
        peer, complete = claims.pop()
        return peer if complete else None

    def unchecked(self) -> list[PeerId]:
        """Return the peers that forwarded pieces of an unverified blob, sorted."""
        return sorted({peer for peer, complete in self._senders.values() if not complete})

    def in_order_of_trust(self, sources: Sequence[PeerId]) -> list[PeerId]:
        """Return the sources not yet blamed, those that sent the fewest suspect pieces first."""
        sent = Counter(peer for peer, _ in self._senders.values())
        return sorted((one for one in sources if one not in self.blamed), key=sent.__getitem__)

    def compared(self, right: ArrivingPieces) -> tuple[list[PeerId], list[PeerId]]:
        """Compare with the right pieces. Return the peers that sent wrong ones as verified, and the
        peers that sent no wrong one; both sorted."""
        wrong: set[PeerId] = set()
        wrong_unchecked: set[PeerId] = set()
        for piece, (peer, complete) in self._senders.items():
            if self._hashes[piece] != _hash(right, piece):
                (wrong if complete else wrong_unchecked).add(peer)
        senders = {peer for peer, _ in self._senders.values()}
        return sorted(wrong), sorted(senders - wrong - wrong_unchecked)


def _hash(pieces: ArrivingPieces, piece: int) -> bytes:
    return hashlib.sha256(pieces.read(piece)).digest()
