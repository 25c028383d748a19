"""Download a model's weights, but not those that came with an earlier model.

See ``protocol/weights.md``. The model is treated as opaque bytes but for its trailer.
"""

import hashlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress

import trio

from p2pfleet.core.model.ids import JobId, PeerId, cid_from_sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.names import PIECE_BYTES
from p2pfleet.core.wire.weights_range import MIN_WEIGHTS_BYTES, TRAILER_BYTES, weights_range
from p2pfleet.ports.bulk import BlobNotFound, Bulk, Packs
from p2pfleet.runtime.executor.batcher import fetch_unchecked, run_all
from p2pfleet.runtime.executor.inputs import Fetch

MAX_GRAPH_BYTES = 16 * 2**20
"""A larger graph is downloaded with its model, which can be resumed and comes from many peers."""
TRAILER_TIMEOUT_S = 5.0
GRAPH_TIMEOUT_S = 30.0
PEERS_ASKED_FIRST = 3
WEIGHTS_AT_ONCE = 4
"""Keeps the publisher sending new pieces while volunteers exchange the last ones of a blob."""


async def fetch_weights(
    blobs: Sequence[BlobRef], fetch: Callable[[BlobRef], Awaitable[None]]
) -> None:
    """Fetch separate weight blobs in order, a few at a time. The first failure ends all."""
    waiting = iter(dict.fromkeys(blobs))

    async def work() -> None:
        for ref in waiting:
            await fetch(ref)

    await run_all(work for _ in blobs[:WEIGHTS_AT_ONCE])


async def fetch_model(
    job: JobId, model: BlobRef, sources: Sequence[PeerId], packs: Packs, bulk: Bulk, fetch: Fetch
) -> None:
    """Store and pin a model, reusing its weights if they are here.

    Args:
        sources: The peers to ask, the publisher first.
        fetch: Downloads and pins a whole blob, unless it is stored.

    Raises:
        BlobNotFound: No source delivered it.
        P2pfleetError: It cannot be stored, or the traffic limit is reached.
    """
    weights = None
    if model.length > MIN_WEIGHTS_BYTES and not await trio.to_thread.run_sync(packs.has, model.cid):
        with trio.move_on_after(TRAILER_TIMEOUT_S), suppress(BlobNotFound):
            start = model.length - TRAILER_BYTES
            last = await fetch_unchecked(bulk, model.cid, start, TRAILER_BYTES, sources)
            weights = weights_range(model, last)
    if weights is not None and await _has_most(packs, model, weights):
        # Peers that were quicker spare the publisher's line.
        peers_first = (*sources[1 : 1 + PEERS_ASKED_FIRST], *sources)
        end = weights.offset + weights.length
        with trio.move_on_after(GRAPH_TIMEOUT_S), suppress(BlobNotFound):
            before = await fetch_unchecked(bulk, model.cid, 0, weights.offset, peers_first)
            after = await fetch_unchecked(bulk, model.cid, end, model.length - end, peers_first)
            await trio.to_thread.run_sync(_assemble, packs, job, model, before, weights, after)
    await fetch(job, model, sources)
    if weights is not None:
        await trio.to_thread.run_sync(packs.add_member, weights)


async def _has_most(packs: Packs, model: BlobRef, weights: BlobRef) -> bool:
    place = await trio.to_thread.run_sync(packs.locate, cid_from_sha256(weights.sha256))
    small_graph = model.length - weights.length <= MAX_GRAPH_BYTES
    return small_graph and place is not None and place[2] == weights.length


def _assemble(
    packs: Packs, job: JobId, model: BlobRef, before: bytes, weights: BlobRef, after: bytes
) -> None:
    """Store the model if the parts have its hash, without holding it in memory.

    The trailer can name any stored blob. So nothing is written before the check: a partial
    download is served to peers.
    """
    cid, length = cid_from_sha256(weights.sha256), weights.length
    spans = [(cid, at, min(PIECE_BYTES, length - at)) for at in range(0, length, PIECE_BYTES)]

    def parts() -> Iterator[bytes]:
        # A piece that was evicted or cannot be read gives a wrong hash.
        yield before
        yield from (piece or b"" for piece in packs.ranges(spans))
        yield after

    digest = hashlib.sha256()
    for part in parts():
        digest.update(part)
    if digest.digest() == model.sha256:
        packs.pin(bytes(job), [model.cid])
        blob = packs.partial(model)
        blob.restart()
        for part in parts():
            blob.write(part)
        blob.finish()
