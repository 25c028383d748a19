"""A node that wants compression exchanges plain bytes with a node of each release."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio

from p2pfleet.adapters.network.bulk.compression_policy import CompressionPolicy
from p2pfleet.ports.network import Connected
from tests.adapters.network.harness import (
    QUICK,
    MemoryPartial,
    Shelf,
    next_of,
    node,
    ref_of,
    trio_test,
)
from tests.compat.conftest import RELEASES

pytestmark = pytest.mark.long

# Small ranges, a blob stream and the bulk channel.
SIZES = 1_000, 100_000, 1_000_000
RELEASED_NODE = f"""
import sys, msgspec, trio
from pathlib import Path
sys.path.insert(0, "tests/adapters/network")
try:
    import network_harness as h
except ImportError:
    from tests.adapters.network import harness as h
import p2pfleet
assert Path(p2pfleet.__file__).parents[1] == Path.cwd()

async def main():
    shelf, config = h.Shelf(Path(sys.argv[1])), msgspec.structs.replace(h.QUICK, reject_limit=1)
    for size in {SIZES}:
        shelf.put(b"o" * size)
    async with h.node(2, tuple(sys.argv[2:]), blobs=shelf, config=config) as me:
        peer = (await h.next_of(me, h.Connected)).peer
        await trio.to_thread.run_sync(sys.stdin.read)
        for size in {SIZES}:
            await me.bulk.fetch(h.MemoryPartial(h.ref_of(b"n" * size)), [peer])

trio.run(main)
"""


@pytest.mark.parametrize("old", RELEASES, indirect=True)
@trio_test(280)
async def test_blobs_travel_both_ways_and_nobody_is_rejected(
    old: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CompressionPolicy, "wanted", lambda self, peer: True)
    shelf, config = Shelf(tmp_path), msgspec.structs.replace(QUICK, reject_limit=1)
    for size in SIZES:
        shelf.put(b"n" * size)
    (tmp_path / "old").mkdir()
    async with node(1, blobs=shelf, config=config) as me:
        command = [sys.executable, "-c", RELEASED_NODE, str(tmp_path / "old"), *me.addresses]
        start = partial(subprocess.Popen, command, cwd=old, stdin=subprocess.PIPE)
        with await trio.to_thread.run_sync(start) as released:
            try:
                peer = (await next_of(me, Connected)).peer
                small, *others = (b"o" * size for size in SIZES)
                assert await me.bulk.fetch_several([ref_of(small)], peer) == [small]
                for data in others:
                    assert await me.bulk.fetch(MemoryPartial(ref_of(data)), [peer]) == peer
                await trio.to_thread.run_sync(released.communicate, abandon_on_cancel=True)
                assert released.returncode == 0
            finally:
                released.kill()
    assert me.bulk.given_bytes == sum(SIZES)
