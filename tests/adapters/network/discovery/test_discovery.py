"""Discovery through the DHT, gossip, and failure detection."""

from __future__ import annotations

import signal
from contextlib import AsyncExitStack

import msgspec
import pytest
import trio

from p2pfleet.core.errors import ACCEPT, Reject, Verdict
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.wire.names import MAX_ANNOUNCEMENT_BYTES
from p2pfleet.ports.network import Announced, Disconnected
from tests.adapters.network.harness import (
    QUICK,
    gossipsub,
    meet,
    next_of,
    node,
    topic_of,
    trio_test,
)
from tests.support.network.peers import child
from tests.support.waiting import until


@trio_test(60)
async def test_five_processes_that_know_one_address_all_find_each_other() -> None:
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(child(1))
        bootstrap = await first.address()
        children = [first]
        for number in range(2, 6):
            children.append(await stack.enter_async_context(child(number, bootstrap)))
        names = [(await one.address()).rpartition("/")[2] for one in children]
        await until(lambda: all(len(one.connected) == 4 for one in children))
        for one, name in zip(children, names, strict=True):
            assert one.connected == set(names) - {name}


@pytest.mark.parametrize(
    ("how", "ping_every_s", "limit_s"), [(signal.SIGKILL, 3600.0, 2.0), (signal.SIGSTOP, 0.5, 6.0)]
)
@trio_test()
async def test_a_killed_process_is_noticed_at_once_and_a_frozen_one_by_its_silence(
    how: int, ping_every_s: float, limit_s: float, latency
) -> None:
    config = msgspec.structs.replace(QUICK, ping_every_s=ping_every_s, ping_timeout_s=1.0)
    async with node(1, config=config) as a, child(7, a.addresses[0]) as other:
        await until(lambda: len(a.peers()) == 1)
        began = trio.current_time()
        other.process.send_signal(how)
        await next_of(a, Disconnected)
        latency(trio.current_time() - began, limit_s)


@trio_test(45)
async def test_an_announcement_reaches_every_node_once() -> None:
    async with (
        node(1) as a,
        node(2, a.addresses) as b,
        node(3, a.addresses) as c,
        node(4, a.addresses) as d,
    ):
        nodes = [a, b, c, d]
        await meet(*nodes)
        heard: dict[PeerId, list[bytes]] = {one.peer: [] for one in nodes}

        async def listen(one: object) -> None:
            while True:
                heard[one.peer].append((await next_of(one, Announced)).data)  # type: ignore[attr-defined]

        async with trio.open_nursery() as nursery:
            for one in nodes:
                nursery.start_soon(listen, one)
            await until(lambda: all(gossipsub(one).mesh[topic_of(one)] for one in nodes))
            said = [b"announcement %d" % number for number in range(8)]
            for number, data in enumerate(said):
                await nodes[number % 4].announce(data)
                await trio.sleep(0.1)
            await until(lambda: sum(map(len, heard.values())) >= 24)
            await trio.sleep(0.5)
            nursery.cancel_scope.cancel()
        for number, one in enumerate(nodes):
            others = [data for index, data in enumerate(said) if index % 4 != number]
            assert sorted(heard[one.peer]) == sorted(others)


@trio_test(30)
async def test_a_rejected_announcement_is_not_forwarded_and_counts_against_its_sender() -> None:
    judged: list[bytes] = []

    def judge(peer: PeerId, data: bytes) -> Verdict:
        judged.append(data)
        if data.startswith(b"crash"):
            raise RuntimeError("a validator that fails")
        return Reject("bad") if data.startswith(b"bad") else ACCEPT

    strict = msgspec.structs.replace(QUICK, reject_limit=3)
    async with node(1, validator=judge, config=strict) as a, node(2, a.addresses) as b:
        await meet(a, b)
        await until(lambda: bool(gossipsub(b).mesh[topic_of(b)]))
        await b.announce(b"crash")
        await b.announce(b"bad 1")
        await b.announce(b"good")
        assert (await next_of(a, Announced)).data == b"good"
        # libp2p replays recent messages to a new peer, which skips only those that it accepted.
        assert judged.count(b"good") == 1
        assert list(dict.fromkeys(judged)) == [b"crash", b"bad 1", b"good"]
        for number in range(2, 4):
            await b.announce(b"bad %d" % number)
        assert (await next_of(a, Disconnected)).peer == b.peer


@trio_test(30)
async def test_announcements_are_limited_in_size_and_rate() -> None:
    slow = msgspec.structs.replace(QUICK, announcements_per_s=0.1, announcements_burst=5)
    async with node(1, config=slow) as a, node(2, a.addresses) as b:
        await meet(a, b)
        await until(lambda: bool(gossipsub(b).mesh[topic_of(b)]))
        with pytest.raises(AssertionError):
            await b.announce(bytes(MAX_ANNOUNCEMENT_BYTES + 1))
        await b.announce(bytes(MAX_ANNOUNCEMENT_BYTES))
        assert len((await next_of(a, Announced)).data) == MAX_ANNOUNCEMENT_BYTES
        for number in range(20):
            await b.announce(b"%d" % number)
            await trio.sleep(0.01)
        heard = 0
        with trio.move_on_after(1.5):
            while True:
                await next_of(a, Announced)
                heard += 1
        assert heard == 4
        assert peer_text(b.peer) in {peer_text(one.peer) for one in a.peers()}
