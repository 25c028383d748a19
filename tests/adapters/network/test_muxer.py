"""Our yamux against itself and libp2p's, with arbitrary reads, writes and closes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st
from libp2p.stream_muxer.exceptions import MuxedStreamClosed, MuxedStreamEOF, MuxedStreamReset
from libp2p.stream_muxer.yamux.yamux import Yamux

from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.memory_budget import MemoryBudget
from p2pfleet.adapters.network.guard.rate_limits import AddressGroups, Budget
from p2pfleet.adapters.network.muxer import FIRST_WINDOW_BYTES, Muxer

CONFIG = NetworkConfig()


class Identity:
    def to_bytes(self) -> bytes:
        return b"peer"


class Secured:
    """A secured connection whose encryption changes nothing, over one end of a pair of streams."""

    def __init__(self, end: trio.StapledStream[Any, Any], dialled: bool) -> None:
        self._end = end
        self._ahead = bytearray()
        self.is_initiator = dialled
        raw = SimpleNamespace(read=end.receive_some, write=end.send_all)
        self.conn = SimpleNamespace(
            encrypt=bytes, decrypt=bytes, read_writer=SimpleNamespace(read_write_closer=raw)
        )

    def get_transport_addresses(self) -> list[Any]:
        return []

    def _drain(self, limit: int | None) -> bytes:
        return b""

    async def read(self, n: int) -> bytes:
        """Read for libp2p's multiplexer: take whole messages, and return the bytes that it asks
        for."""
        while len(self._ahead) < n:
            length = await self._exactly(2)
            if len(length) < 2:
                return b""
            self._ahead += await self._exactly(int.from_bytes(length, "big"))
        data = bytes(self._ahead[:n])
        del self._ahead[:n]
        return data

    async def _exactly(self, n: int) -> bytes:
        data = b""
        while len(data) < n and (part := await self._end.receive_some(n - len(data))):
            data += part
        return data

    async def write(self, data: bytes) -> None:
        for at in range(0, len(data), 60_000):
            part = data[at : at + 60_000]
            await self._end.send_all(len(part).to_bytes(2, "big") + part)

    async def close(self) -> None:
        await self._end.aclose()


def own(secured: Any, identity: Any) -> Any:
    holding = MemoryBudget(CONFIG, lambda key: None)
    return Muxer(CONFIG, holding, Budget(AddressGroups(CONFIG), 1e9, 1e9), secured, identity)


@asynccontextmanager
async def pair(one: Any = own, other: Any = own) -> AsyncIterator[tuple[Any, Any]]:
    """Run both ends of a connection."""
    here, there = trio.testing.memory_stream_pair()
    ends = one(Secured(here, True), Identity()), other(Secured(there, False), Identity())
    async with trio.open_nursery() as nursery:
        for end in ends:
            nursery.start_soon(end.start)
            await end.event_started.wait()
        yield ends
        with trio.move_on_after(2):
            for end in ends:
                await end.close()
        nursery.cancel_scope.cancel()


async def all_of(stream: Any, sizes: list[int]) -> bytes:
    """Read a stream to its end, in pieces of these sizes."""
    data = b""
    try:
        for turn in range(10**9):
            data += await stream.read(sizes[turn % len(sizes)])
    except MuxedStreamEOF:
        return data
    raise AssertionError


async def take(stream: Any, count: int) -> None:
    while count:
        count -= len(await stream.read(count))


PARTS = st.lists(st.binary(max_size=3000) | st.integers(1, 200_000).map(bytes), max_size=5)


@pytest.mark.parametrize(
    ("one", "other"), [(own, own), (own, Yamux), (Yamux, own)], ids=["own", "called", "caller"]
)
@settings(max_examples=12, deadline=None)
@given(
    streams=st.lists(st.tuples(PARTS, PARTS), min_size=1, max_size=4),
    sizes=st.lists(st.integers(3_000, 70_000), min_size=1, max_size=3),
)
def test_every_stream_delivers_its_data_in_order(
    one: Any, other: Any, streams: list[tuple[list[bytes], list[bytes]]], sizes: list[int]
) -> None:
    """Questions and answers of any length, on several streams at once, each ended by its writer."""

    async def ask(stream: Any, question: list[bytes], answer: bytes) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, stream, question)
            assert await all_of(stream, sizes) == answer

    async def write(stream: Any, parts: list[bytes]) -> None:
        for part in parts:
            await stream.write(part)
        await stream.close()

    async def main() -> None:
        with trio.fail_after(60):
            async with pair(one, other) as (here, there), trio.open_nursery() as nursery:
                for question, answer in streams:
                    asking = await here.open_stream()
                    await asking.write(b"?")
                    asked = await there.accept_stream()
                    nursery.start_soon(ask, asking, question, b"".join(answer))
                    nursery.start_soon(ask, asked, answer, b"?" + b"".join(question))

    trio.run(main)


def test_a_slow_reader_blocks_only_its_own_stream() -> None:
    async def main() -> None:
        async with pair() as (here, there), trio.open_nursery() as nursery:
            slow = await here.open_stream()
            nursery.start_soon(slow.write, bytes(3 * FIRST_WINDOW_BYTES))
            unread = await there.accept_stream()
            quick = await here.open_stream()
            await quick.write(b"!")
            taken = await there.accept_stream()
            assert await taken.read() == b"!"
            for _ in range(50):
                await quick.write(bytes(100_000))
                await take(taken, 100_000)
            assert unread.waiting == FIRST_WINDOW_BYTES
            await take(unread, 3 * FIRST_WINDOW_BYTES)

    trio.run(main)


def test_a_reset_ends_both_sides_and_a_lost_connection_all_streams() -> None:
    async def main() -> None:
        async with pair() as (here, there):
            one, two = await here.open_stream(), await here.open_stream()
            for stream in (one, two):
                await stream.write(b"hello")
            theirs = [await there.accept_stream(), await there.accept_stream()]
            await theirs[0].read()
            await theirs[0].reset()
            with pytest.raises(MuxedStreamReset):
                await one.read()
            with pytest.raises(MuxedStreamReset):
                await one.write(b"more")
            await two.close()
            with pytest.raises(MuxedStreamClosed):
                await two.write(b"more")
            await theirs[1].write(b"last words")
            await there.close()
            assert await two.read() == b"last words"
            with pytest.raises(MuxedStreamReset):
                await two.read()
            assert here.streams == there.streams == {}

    trio.run(main)


def test_streams_that_a_peer_never_closes_are_dropped_and_their_readers_released() -> None:
    async def main() -> None:
        async with pair() as (here, _), trio.open_nursery() as nursery:
            streams = [await here.open_stream() for _ in range(64)]
            for stream in streams:
                await stream.write(b"?")
                await stream.close()

            async def wait_for_an_answer() -> None:
                with pytest.raises(MuxedStreamReset):
                    await streams[0].read()

            nursery.start_soon(wait_for_an_answer)
            await trio.sleep(61)
            await here.open_stream()
            assert len(here.streams) == 1

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
