"""Limits per peer and per address: messages, streams, memory and transfer slots."""

from __future__ import annotations

import struct
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from p2pfleet.adapters.network.bulk.incoming import IncomingBlobs
from p2pfleet.adapters.network.bulk.responder import BlobResponder
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.memory_budget import MemoryBudget
from p2pfleet.adapters.network.guard.rate_limits import PEERS_A_PLACE, AddressGroups, Budget
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.muxer import Muxer
from p2pfleet.adapters.network.streams import frame, read_messages
from p2pfleet.core.errors import Ignore
from p2pfleet.core.model.ids import PeerId
from p2pfleet.ports.network import Announced, PeerGone, Received
from tests.adapters.network.harness import (
    NETWORK,
    QUICK,
    Shelf,
    anybody,
    meet,
    next_of,
    node,
    part,
    parts,
    trio_test,
)
from tests.support.network.fakes import Connection, Identity
from tests.support.waiting import until

CONFIG = NetworkConfig(held_bytes_per_peer=100, held_bytes=250)


def test_a_peer_has_the_address_group_of_its_newest_connection_until_it_disconnects() -> None:
    places = AddressGroups(CONFIG)
    first, second = Connection(b"a", "203.0.113.9"), Connection(b"a", "2001:db8:1:2:3::4")
    places.connected(first)
    places.connected(second)
    assert places.of(b"a") == "2001:db8:1:2::/64"
    places.disconnected(second)
    places.disconnected(second)
    assert places.of(b"a") == "203.0.113.9"
    places.disconnected(first)
    assert places.of(b"a") is None
    for address in ("127.0.0.1", "::1", None):
        places.connected(Connection(b"b", address))
        assert places.of(b"b") is None
    way = "/ip4/203.0.113.9/tcp/4001/p2p/relay/p2p-circuit"
    places.connected(Connection(b"c", None, way))
    assert places.of(b"c") == way, "all who come through one relay are in one place"


@trio_test(5)
async def test_peers_behind_one_address_share_the_allowance_of_four() -> None:
    places = AddressGroups(CONFIG)
    keys = [b"peer %d" % number for number in range(16)]
    for key in keys:
        places.connected(Connection(key, "203.0.113.9"))
    places.connected(Connection(b"elsewhere", "203.0.113.10"))
    budget = Budget(places, 0.001, 10)
    taken = sum(budget[key].take() for key in keys for _ in range(20))
    assert taken == 10 * PEERS_A_PLACE
    assert sum(budget[b"elsewhere"].take() for _ in range(20)) == 10
    # A peer that reconnects keeps its debt.
    assert not budget[b"elsewhere"].take()
    assert budget[b"elsewhere"].owe(0) == 0
    assert budget[b"elsewhere"].owe(5) > 0


def test_all_buffers_of_a_peer_count_together() -> None:
    parted: list[bytes] = []
    holding = MemoryBudget(CONFIG, parted.append)
    buffers = {"window": 60, "queue": 30}
    holding.watch(b"a", "window", lambda: buffers["window"])
    holding.watch(b"a", "queue", lambda: buffers["queue"])
    assert holding.held(b"a") == 90
    assert holding.admits(b"a", 10)
    assert not holding.admits(b"a", 11)
    buffers["window"] = 0
    assert holding.admits(b"a", 70)
    holding.forget(b"a", "queue")
    assert holding.held(b"a") == 0
    holding.forget(b"a", "window")
    holding.forget(b"a", "window")
    assert (holding.measure(), parted) == (0, [])


def test_over_the_total_memory_limit_the_largest_holder_is_disconnected() -> None:
    parted: list[bytes] = []
    holding = MemoryBudget(CONFIG, parted.append)
    held = {b"a": 90, b"b": 70, b"c": 80}
    for key in held:
        holding.watch(key, "window", partial(held.__getitem__, key))
        assert holding.admits(key, 0)
    assert holding.admits(b"b", 10)
    assert parted == []
    assert holding.admits(b"b", 11)
    assert parted == [b"a"]
    held[b"b"] = 95
    assert not holding.admits(b"b", 5)
    held[b"a"] = 0  # it is read meanwhile: what was summed up earlier does not count
    assert holding.admits(b"b", 5)
    assert parted == [b"a"]


@trio_test(30)
async def test_a_flooder_delays_neither_other_peers_nor_announcements() -> None:
    config = msgspec.structs.replace(QUICK, events=16)
    async with node(1, config=config) as victim:
        at = (victim.addresses[0],)
        async with node(2, at) as flooder, node(3, at) as honest, trio.open_nursery() as nursery:
            await meet(victim, flooder, honest)

            async def flood() -> None:
                while True:
                    await flooder.send(victim.peer, bytes(100))

            nursery.start_soon(flood)
            await until(lambda: victim.events.statistics().current_buffer_used == config.events)
            await until(lambda: victim.peer in {one.peer for one in honest.peers()})
            await honest.send(victim.peer, b"short")
            # Its message has reached the queue of those who wait for their turn.
            await until(lambda: victim.events.statistics().tasks_waiting_send >= 2)
            others = 0
            while (event := await next_of(victim, Received)).peer != honest.peer:
                assert event.peer == flooder.peer
                others += 1
            assert others <= config.events + 2
            await until(lambda: victim.events.statistics().tasks_waiting_send >= 1)
            await honest.announce(b"heard in spite of it")
            await next_of(victim, Announced)
            nursery.cancel_scope.cancel()


@trio_test(30)
async def test_a_peer_whose_messages_are_not_accepted_is_read_more_slowly() -> None:
    config = msgspec.structs.replace(QUICK, useless_per_s=20.0, useless_burst=20.0)
    async with node(1, config=config) as victim, node(2, (victim.addresses[0],)) as other:
        await meet(victim, other)

        async def send() -> None:
            while True:
                await other.send(victim.peer, b"old news" * 1000)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send)
            began, came = trio.current_time(), 0
            while trio.current_time() < began + 3:
                with trio.move_on_after(0.5):
                    await next_of(victim, Received)
                    victim.report(other.peer, Ignore("known"))
                    came += 1
            nursery.cancel_scope.cancel()
        # A read brings up to 256 KiB, which is 32 of these, before it is known what they are.
        assert 20 <= came <= 20 + 3 * 20 + 3 * 32
        assert victim.bans() == ()


def test_tiny_useless_messages_are_throttled_within_one_read() -> None:
    taken = 0

    async def main() -> None:
        nonlocal taken
        plenty = Budget(AddressGroups(CONFIG), 1e9, 1e9)[b"a"]
        useless = Budget(AddressGroups(CONFIG), 1, 100)[b"a"]
        flood = Flood(frame(b"x") * 50_000)
        with trio.move_on_after(10):
            async for messages in read_messages(flood, 100, plenty, plenty, useless):
                taken += len(messages)
                useless.owe(len(messages))

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert 100 <= taken < 200


@trio_test(5)
async def test_slow_readers_at_one_address_leave_transfer_slots_for_others() -> None:
    places = AddressGroups(CONFIG)
    peers = [PeerId(bytes([number]) * 32) for number in range(1, 13)]
    for number, peer in enumerate(peers):
        address = f"203.0.113.{9 if number < 11 else 10}"
        places.connected(Connection(library_id(peer).to_bytes(), address))
    answers = BlobResponder(CONFIG, NETWORK, Shelf(Path()), anybody, IncomingBlobs(), places)
    reading: list[PeerId] = []

    async def read_slowly(peer: PeerId) -> None:
        async with answers.turn(peer):
            reading.append(peer)
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for peer in peers[:-1] * 2:
            nursery.start_soon(read_slowly, peer)
        await trio.testing.wait_all_tasks_blocked()
        assert len(reading) == CONFIG.serves // 2
        async with answers.turn(peers[-1]):
            nursery.cancel_scope.cancel()
    assert not answers._turns


@trio_test(30)
async def test_a_peer_that_reads_nothing_is_disconnected_when_its_buffers_are_full() -> None:
    small = msgspec.structs.replace(QUICK, held_bytes_per_peer=2**20)
    deaf = msgspec.structs.replace(QUICK, events=2)
    async with (
        node(1, config=small) as victim,
        node(2, (victim.addresses[0],), config=deaf) as other,
    ):
        await meet(victim, other)

        async def send_on() -> None:
            while True:
                await victim.send(other.peer, bytes(60_000))

        with pytest.raises(PeerGone, match="send queue"):
            await send_on()
        await part(victim, other.peer)
        assert parts(victim).memory.measure() == 0


class Flood:
    """The reading side of a connection or stream that delivers many tiny messages and never
    ends."""

    def __init__(self, data: bytes) -> None:
        self._left = data
        self.muxed_conn = SimpleNamespace(peer_id=Identity(b"flooder"))
        self.over = trio.Event()

    async def read(self, n: int) -> bytes:
        await trio.lowlevel.checkpoint()
        if not self._left:
            self.over.set()
            await trio.sleep_forever()
        data, self._left = self._left[:n], self._left[n:]
        return data

    async def write(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()

    async def close(self) -> None: ...


def noise_messages(data: bytes, at_once: int = 60_000) -> bytes:
    """Split ``data`` into unencrypted Noise messages of ``at_once`` bytes."""
    pieces = (data[at : at + at_once] for at in range(0, len(data), at_once))
    return b"".join(len(part).to_bytes(2, "big") + part for part in pieces)


WINDOW_UPDATE, PING = (struct.pack("!BBHII", 0, kind, 0, 99, 7) for kind in (1, 2))
DATA = struct.pack("!BBHII", 0, 0, 0, 99, 10_000) + bytes(10_000)


@pytest.mark.parametrize(
    "flood",
    [
        pytest.param(noise_messages(WINDOW_UPDATE * 10_000), id="window updates"),
        pytest.param(noise_messages(PING * 10_000), id="pings"),
        pytest.param(noise_messages(DATA, at_once=1), id="data, encrypted byte by byte"),
    ],
)
def test_empty_frames_and_messages_are_rate_limited(flood: bytes) -> None:
    async def main() -> None:
        reading = Flood(flood)
        session = SimpleNamespace(
            conn=SimpleNamespace(
                encrypt=bytes,
                decrypt=bytes,
                read_writer=SimpleNamespace(read_write_closer=reading),
            ),
            is_initiator=False,
            close=reading.close,
            get_transport_addresses=list,
            _drain=lambda limit: b"",
        )
        frames = Budget(AddressGroups(CONFIG), 2_000, 4_000)
        holding = MemoryBudget(NetworkConfig(), lambda key: None)
        muxer = Muxer(CONFIG, holding, frames, session, Identity(b"flooder"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(muxer.start)
            await reading.over.wait()
            nursery.cancel_scope.cancel()
        assert trio.current_time() - began >= 2.9

    clock = trio.testing.MockClock(autojump_threshold=0)
    began = clock.current_time()
    trio.run(main, clock=clock)


def test_empty_gossip_messages_do_not_hold_up_everything_else() -> None:
    from p2pfleet.adapters.network.gossip.router import Reader

    taken: list[float] = []

    async def take(rpc: Any, identity: Any) -> None:
        taken.append(trio.current_time())

    async def main() -> None:
        received = Budget(
            AddressGroups(CONFIG), CONFIG.gossip_bytes_per_s, CONFIG.gossip_bytes_per_s
        )
        pubsub: Any = Reader.__new__(Reader)
        pubsub._manager = SimpleNamespace(is_running=True)
        pubsub.fleet = SimpleNamespace(received=received)
        pubsub._take = take
        flood = Flood(bytes(4_000))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pubsub.continuously_read_stream, flood)
            await flood.over.wait()
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(taken) == 4_000
    assert taken.count(taken[0]) < 1_100, "what is handled without a pause"
