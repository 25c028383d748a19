"""Compressed transfers: the blocks, the choice of when to ask, and each path between real hosts."""

from __future__ import annotations

import hashlib
import os
import ssl
import threading
import tracemalloc
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import cache
from importlib.metadata import distribution
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest
import trio
from PIL import Image
from trio.testing import MockClock

from p2pfleet.adapters.network.bulk import compression, compression_policy, stream_transport
from p2pfleet.adapters.network.bulk.compression import compress, decompress, wire_bytes
from p2pfleet.adapters.network.bulk.compression_policy import PLAIN_S, CompressionPolicy
from p2pfleet.adapters.network.bulk.responder import encoded
from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.blobs import BlobHeader, Block
from p2pfleet.core.wire.names import BLOCK_BYTES, COMPRESSED_PROTOCOL
from p2pfleet.ports.bulk import BlobNotFound
from p2pfleet.ports.network import Disconnected
from tests.adapters.network.harness import (
    QUICK,
    MemoryPartial,
    Shelf,
    identity,
    meet,
    next_of,
    node,
    noise,
    parts,
    ref_of,
    trio_test,
)
from tests.support.network.fakes import Counted

both_transports = pytest.mark.parametrize("bulk", [True, False], ids=["bulk channel", "stream"])


def picture(name: str) -> Any:
    """Return one of the two photographs that scikit-learn ships."""
    path = distribution("scikit-learn").locate_file(f"sklearn/datasets/images/{name}")
    with Image.open(str(path)) as image:
        return np.asarray(image)


@cache
def photo(name: str = "flower.jpg") -> bytes:
    return bytes(picture(name).tobytes())


def deflated(data: bytes) -> bytes:
    return zlib.compress(data, wbits=-15)


@pytest.mark.parametrize("name", ["flower.jpg", "china.jpg"])
def test_a_photograph_shrinks_more_than_with_deflate_alone(name: str) -> None:
    crop = picture(name)[100:324, 200:424].tobytes()
    block = compress(b"a bundle's head" + crop)
    assert decompress(block, 15 + len(crop)) == b"a bundle's head" + crop
    assert len(block.data) < min(0.75 * len(crop), 0.85 * len(deflated(crop)))


@pytest.mark.parametrize("width", [96, 224, 299])
def test_the_length_of_a_pictures_rows_is_found(width: int) -> None:
    with Image.fromarray(picture("china.jpg")[100:200, 150:250]) as part:
        assert compress(part.resize((width, width)).tobytes()[:BLOCK_BYTES]).lags[-1] == 3 * width


@pytest.mark.parametrize("length", [1, 2, 17, 511, 4095, 4096, 4097, 70_001, BLOCK_BYTES])
def test_every_kind_of_block_unpacks_to_its_bytes(length: int) -> None:
    for data in (bytes(length), noise(length, 1), photo()[:length], (b"ab c" * length)[:length]):
        block = compress(data)
        assert len(block.data) <= length
        assert decompress(block, length) == data


@pytest.mark.parametrize("length", [70_001, 70_003, BLOCK_BYTES])
def test_weights_that_were_bfloat16_shrink_further_in_planes(length: int) -> None:
    floats = np.random.default_rng(1).normal(size=BLOCK_BYTES).astype(np.float32)
    data = (floats.view(np.uint32) & 0xFFFF0000).tobytes()[1 : 1 + length]
    block = compress(data)
    assert (block.planes, decompress(block, length)) == (True, data)
    assert len(block.data) < 0.85 * len(deflated(data))


def test_of_floats_only_a_sample_is_compressed(monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[int] = []
    monkeypatch.setattr(
        "p2pfleet.encoding.compression._deflate",
        lambda data, *_: tried.append(len(data)) or deflated(data),
    )
    floats = np.random.default_rng(1).normal(size=BLOCK_BYTES).astype(np.float32).tobytes()
    assert len(floats) < wire_bytes(floats) < len(floats) + 100
    assert sum(tried) <= len(floats) / 64


def test_a_block_that_unpacks_beyond_its_size_is_refused_without_allocating_it() -> None:
    block = Block((), deflated(bytes(10_000_000)))
    tracemalloc.start()
    try:
        with pytest.raises(Malformed, match="exactly 262144 bytes"):
            decompress(block, BLOCK_BYTES)
        assert tracemalloc.get_traced_memory()[1] < 4 * BLOCK_BYTES
    finally:
        tracemalloc.stop()


def test_only_a_remote_peer_that_was_not_fast_is_asked_to_compress() -> None:
    def policy_at(remote: tuple[str, int] | None) -> CompressionPolicy:
        link = SimpleNamespace(muxed_conn=SimpleNamespace(get_remote_address=lambda: remote))
        swarm = SimpleNamespace(get_connections=lambda peer: [link])
        return CompressionPolicy(SimpleNamespace(get_network=lambda: swarm))

    async def check() -> None:
        peer, other = identity(1)[0], identity(2)[0]
        assert not policy_at(("127.0.0.1", 1)).wanted(peer)
        assert not policy_at(("::1", 1)).wanted(peer)
        assert policy_at(None).wanted(peer), "through a relay"
        policy = policy_at(("192.0.2.1", 1))
        policy.received(peer, 2_500_000, 1.0)
        policy.received(peer, 100_000, 0.0001)
        assert policy.wanted(peer)
        policy.received(peer, 2_500_000, 0.05)
        assert (policy.wanted(peer), policy.wanted(other)) == (False, True)
        await trio.sleep(PLAIN_S)
        assert policy.wanted(peer)

    trio.run(check, clock=MockClock(autojump_threshold=0))


@pytest.fixture
def shelf(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shelf:
    """Blobs of a node that is taken for remote and slow."""
    monkeypatch.setattr(CompressionPolicy, "_is_local", lambda self, peer: False)
    monkeypatch.setattr(compression_policy, "MEASURED_BYTES", 2**40)
    return Shelf(tmp_path)


@asynccontextmanager
async def pair(shelf: Shelf, bulk: bool) -> AsyncIterator[tuple[Any, Any, list[int]]]:
    """Yield a source, a requester that disconnects at the first Reject, and what that counts."""
    config, traffic = msgspec.structs.replace(QUICK, bulk=bulk, reject_limit=1), Counted()
    async with (
        node(1, blobs=shelf, config=config) as a,
        node(2, a.addresses, config=config, traffic=traffic) as b,
    ):
        await meet(a, b)
        traffic.counts.clear()
        yield a, b, traffic.counts


async def fetch(path: str, shelf: Shelf, source: Any, requester: Any) -> int:
    """Fetch and check photographs on one of the paths; return their plain size."""
    data = (photo() + photo("china.jpg")) * (3 if path == "pieces" else 1)
    cid = shelf.put(data)
    if path == "pieces":
        with closing(FilePacks(shelf.folder / "packs", 2**30)) as packs:
            await requester.bulk.fetch(packs.partial(ref_of(data)), [source.peer])
            assert packs.read(cid) == data
    elif path == "whole":
        partial = MemoryPartial(ref_of(data), data[:7])
        await requester.bulk.fetch(partial, [source.peer])
        assert (bytes(partial.data), partial.restarts) == (data, 0)
    else:
        size, count = (16_384, 16) if path == "small" else (150_528, 5)
        wanted = [data[at * size :][:size] for at in range(count)]
        refs = [
            BlobRef(cid, at * size, size, hashlib.sha256(one).digest())
            for at, one in enumerate(wanted)
        ]
        found = await requester.bulk.fetch_several([ref_of(b"absent"), *refs], source.peer)
        assert found == [None, *wanted]
        return size * count
    return len(data)


@both_transports
@pytest.mark.parametrize("path", ["small", "pipelined", "whole", "pieces"])
@trio_test(60)
async def test_every_path_is_compressed_in_threads_and_counted_at_that_size(
    shelf: Shelf, monkeypatch: pytest.MonkeyPatch, bulk: bool, path: str
) -> None:
    threads = set()
    for work in (compress, decompress):

        def noted(*args: Any, work: Any = work) -> Any:
            threads.add(threading.get_ident())
            return work(*args)

        monkeypatch.setattr(compression, work.__name__, noted)
    async with pair(shelf, bulk) as (a, b, counts):
        size = await fetch(path, shelf, a, b)
        assert 0.2 * size < sum(counts) < 0.7 * size
    assert threading.get_ident() not in threads


@both_transports
@pytest.mark.parametrize("path", ["small", "whole"])
@trio_test(60)
async def test_a_peer_without_compression_is_asked_for_plain_bytes(
    shelf: Shelf, monkeypatch: pytest.MonkeyPatch, bulk: bool, path: str
) -> None:
    monkeypatch.setattr(ssl.SSLContext, "set_alpn_protocols", lambda self, names: None)
    async with pair(shelf, bulk) as (a, b, counts):
        parts(a).libp2p.remove_stream_handler(COMPRESSED_PROTOCOL)
        size = await fetch(path, shelf, a, b)
        assert sum(counts) > size


@both_transports
@trio_test(60)
async def test_a_fast_peer_is_asked_for_plain_bytes_next_time(
    shelf: Shelf, monkeypatch: pytest.MonkeyPatch, bulk: bool
) -> None:
    monkeypatch.setattr(compression_policy, "MEASURED_BYTES", 1000)
    monkeypatch.setattr(compression_policy, "FAST_BYTES_PER_S", 1)
    async with pair(shelf, bulk) as (a, b, counts):
        assert await fetch("whole", shelf, a, b) > sum(counts)
        counts.clear()
        assert await fetch("whole", shelf, a, b) < sum(counts)


@both_transports
@trio_test(60)
async def test_the_blocks_of_a_broken_transfer_are_kept_and_nobody_is_blamed(
    shelf: Shelf, bulk: bool
) -> None:
    path = shelf.places[shelf.put(photo())][0]
    os.truncate(path, 2 * BLOCK_BYTES + 5)
    async with pair(shelf, bulk) as (a, b, _):
        partial = MemoryPartial(ref_of(photo()))
        with pytest.raises(BlobNotFound):
            await b.bulk.fetch(partial, [a.peer])
        assert bytes(partial.data) == photo()[: 2 * BLOCK_BYTES]
        path.write_bytes(photo())
        await b.bulk.fetch(partial, [a.peer])
        assert (partial.finished, partial.restarts) == (True, 0)


@pytest.mark.parametrize(("length", "bulk"), [(5000, False), (300_000, False), (300_000, True)])
@pytest.mark.parametrize("fault", ["unpacks too far", "too long"])
@trio_test(60)
async def test_a_peer_whose_block_exceeds_the_stated_size_is_reported(
    shelf: Shelf, monkeypatch: pytest.MonkeyPatch, fault: str, length: int, bulk: bool
) -> None:
    data = bytes(length)
    shelf.put(data)
    if fault == "too long":  # only the prefix comes, so a receiver that waits reports nothing
        monkeypatch.setattr(compression, "frame", lambda message: (2**30).to_bytes(4))
    else:
        monkeypatch.setattr(compression, "compress", lambda x: Block((), deflated(x + data)))
    async with pair(shelf, bulk) as (a, b, _):
        assert await b.bulk.fetch_several([ref_of(data)], a.peer) == [None]
        assert (await next_of(b, Disconnected)).peer == a.peer


@trio_test(60)
async def test_a_peer_that_states_too_many_bytes_of_small_ranges_is_reported(
    shelf: Shelf, monkeypatch: pytest.MonkeyPatch
) -> None:
    header = encoded(BlobHeader(found=True, length=2**30))
    monkeypatch.setattr(stream_transport, "_compressed", lambda ranges: header)
    async with pair(shelf, bulk=False) as (a, b, _):
        assert await b.bulk.fetch_several([ref_of(b"small")], a.peer) == [None]
        assert (await next_of(b, Disconnected)).peer == a.peer
