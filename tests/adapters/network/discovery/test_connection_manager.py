"""Target peers are found and get a slot, and a full node refuses no newcomer for ever."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
import trio.testing
from libp2p.kad_dht.peer_routing import PeerRouting

from p2pfleet.adapters.network.discovery.connection_manager import ConnectionManager
from p2pfleet.core.effects import PeerTarget
from p2pfleet.core.model.ids import PeerId
from tests.adapters.network.harness import QUICK, meet, node, parts, trio_test
from tests.support.waiting import until

KEY = b"\x12\x20" + hashlib.sha256(b"a shard").digest()
FAST = msgspec.structs.replace(
    QUICK, attend_first_s=0.1, attend_every_s=0.1, attend_again_s=0.5, mdns=False
)
LONELY = msgspec.structs.replace(FAST, target_peers=1)
FULL = msgspec.structs.replace(FAST, max_peers=3, target_peers=3, spare_s=0.5)


def peers_of(host: Any) -> set[PeerId]:
    return {one.peer for one in host.peers()}


async def watch_size(host: Any, sizes: list[int]) -> None:
    while True:
        sizes.append(len(host.peers()))
        await trio.sleep(0.02)


@trio_test()
async def test_a_provider_of_a_target_key_is_found_and_replaces_a_peer_that_is_no_target() -> None:
    async with AsyncExitStack() as stack:
        way = await stack.enter_async_context(node(1, config=FAST))
        mates = [
            await stack.enter_async_context(node(number, way.addresses, config=LONELY))
            for number in (2, 3)
        ]
        full = await stack.enter_async_context(node(4, way.addresses, config=FULL))
        others = [
            await stack.enter_async_context(node(number, full.addresses, config=LONELY))
            for number in (5, 6)
        ]
        await until(lambda: len(full.peers()) == 3)
        sizes: list[int] = []
        nursery = await stack.enter_async_context(trio.open_nursery())
        nursery.start_soon(watch_size, full, sizes)
        for mate in mates:
            mate.attend((PeerTarget(KEY, 0, provide=True),))
        full.attend((PeerTarget(KEY, 2, provide=False),))
        wanted = {mate.peer for mate in mates}
        await until(lambda: wanted <= peers_of(full))
        assert len(peers_of(full) & {other.peer for other in others}) <= 1
        assert max(sizes) <= 3
        nursery.cancel_scope.cancel()


@trio_test()
async def test_an_essential_peer_enters_a_full_node_and_is_never_evicted() -> None:
    async with node(3, config=LONELY) as owner:
        essential = owner.peer.__eq__
    tight = msgspec.structs.replace(FULL, max_peers=1, spare_peers=0, room_every_s=0)
    async with (
        node(1, config=tight, essential=essential) as host,
        node(2, host.addresses, config=LONELY) as member,
    ):
        await meet(host, member)
        host.attend((PeerTarget(KEY, 0, False, whom=(member.peer,)),))
        async with node(3, host.addresses, config=LONELY):
            await until(lambda: peers_of(host) == {owner.peer})
            here = [SimpleNamespace(peer=owner.peer, since=0)]
            assert parts(host).connection_manager.makes_room(member.peer, here) is None


@trio_test()
async def test_a_full_node_eventually_makes_room_for_a_newcomer() -> None:
    full_for_a_while = msgspec.structs.replace(FULL, max_peers=2, room_every_s=1.0)
    async with (
        node(1, config=full_for_a_while) as full,
        node(2, full.addresses, config=LONELY) as first,
        node(3, full.addresses, config=LONELY) as second,
    ):
        await meet(full, first)
        await meet(full, second)
        async with node(4, full.addresses, config=LONELY) as newcomer:
            await until(lambda: newcomer.peer in peers_of(full))
            assert len(full.peers()) <= 2


@trio_test()
async def test_a_target_peer_is_found_by_its_id_and_is_not_evicted() -> None:
    async with AsyncExitStack() as stack:
        way = await stack.enter_async_context(node(1, config=FAST))
        wanted = await stack.enter_async_context(node(2, way.addresses, config=LONELY))
        seeker = await stack.enter_async_context(node(3, way.addresses, config=LONELY))
        await until(lambda: way.peer in peers_of(wanted) and way.peer in peers_of(seeker))
        seeker.attend((PeerTarget(KEY, 0, False, whom=(wanted.peer,)),))
        await until(lambda: wanted.peer in peers_of(seeker))


@trio_test()
async def test_a_fully_connected_network_does_no_full_search(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    searches: list[bytes] = []
    search = PeerRouting.find_closest_peers_network

    async def counted(self: Any, key: bytes, count: int = 20) -> Any:
        searches.append(key)
        return await search(self, key, count)

    monkeypatch.setattr(PeerRouting, "find_closest_peers_network", counted)
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(node(1, config=FAST))]
        for number in range(2, 7):
            nodes.append(
                await stack.enter_async_context(node(number, nodes[0].addresses, config=FAST))
            )
        await until(lambda: all(len(one.peers()) == 5 for one in nodes))
        nodes[1].attend((PeerTarget(KEY, 5, provide=True),))
        attending = parts(nodes[1]).connection_manager
        await until(lambda: attending.provides > 0 and attending.look_ups > 1)
        looking = parts(nodes[2]).rendezvous
        found: dict[PeerId, list[str]] = {}
        while nodes[1].peer not in found:
            found = await looking.find(KEY)
        assert KEY not in searches


@trio_test()
async def test_providers_of_a_key_learn_of_each_other_from_a_common_peer() -> None:
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(node(1, config=LONELY))]
        for number in (2, 3):
            nodes.append(
                await stack.enter_async_context(node(number, nodes[0].addresses, config=LONELY))
            )
        middle, one, other = nodes
        await until(lambda: len(middle.peers()) == 2)
        await parts(one).rendezvous.provide(KEY, (middle.peer,), thorough=False)
        found: dict[PeerId, list[str]] = {}
        while one.peer not in found:
            found = await parts(other).rendezvous.find(KEY, (middle.peer,), thorough=False)
        assert found[one.peer]


class Dht:
    """A fake DHT that counts requests and knows two peers."""

    def __init__(self) -> None:
        self.provided: list[tuple[float, bytes]] = []
        self.asked: list[tuple[float, bytes]] = []

    async def provide(self, key: bytes, mates: Sequence[PeerId], thorough: bool) -> None:
        self.provided.append((trio.current_time(), key))

    async def find(
        self, key: bytes, mates: Sequence[PeerId], thorough: bool
    ) -> dict[PeerId, list[str]]:
        self.asked.append((trio.current_time(), key))
        return {PeerId(bytes([n]) * 32): ["/ip4/127.0.0.1/tcp/1"] for n in (1, 2)}

    async def where(self, peer: PeerId) -> list[str]:
        self.asked.append((trio.current_time(), peer))
        return ["/ip4/127.0.0.1/tcp/3"] if peer == THREE else []


class Spot(msgspec.Struct, frozen=True):
    """A connected peer."""

    peer: PeerId
    since: float


ONE, TWO, THREE = (PeerId(bytes([n]) * 32) for n in (1, 2, 3))


@trio_test()
async def test_the_dht_is_queried_rarely_and_only_for_missing_peers() -> None:
    dht = Dht()
    sought: list[dict[PeerId, list[str]]] = []
    config = msgspec.structs.replace(
        FAST, attend_every_s=0.1, attend_again_s=0.4, provide_pause_s=0.2
    )
    attending = ConnectionManager(
        config, dht, lambda peer: False, lambda peer: False, sought.append
    )
    keys = [bytes([n]) * 34 for n in range(5)]
    enough = PeerTarget(b"enough", 1, True, (THREE,))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(attending.run)
        attending.attend((enough, *(PeerTarget(key, 2, True) for key in keys)))
        await trio.sleep(4.0)
        nursery.cancel_scope.cancel()
    assert {key for _, key in dht.asked} == set(keys)
    # Looked for once, again for news, and then ever more rarely.
    assert all(2 <= sum(one == key for _, one in dht.asked) <= 6 for key in keys)
    assert all(b - a >= 0.09 for (a, _), (b, _) in zip(dht.asked, dht.asked[1:], strict=False))
    assert {key for _, key in dht.provided} == {b"enough", *keys}
    gaps = zip(dht.provided, dht.provided[1:], strict=False)
    assert all(later - sooner >= 0.19 for (sooner, _), (later, _) in gaps)
    assert set(sought[-1]) == {ONE, TWO}


def test_where_the_dht_is_slow_look_ups_do_not_pile_up() -> None:
    class Slow(Dht):
        async def find(self, *what: Any) -> dict[PeerId, list[str]]:
            await trio.sleep(30.0)
            return {}

    async def main() -> None:
        attending = ConnectionManager(
            QUICK, Slow(), lambda p: False, lambda p: False, lambda found: None
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(attending.run)
            attending.attend([PeerTarget(bytes([n]) * 34, 2, provide=False) for n in range(60)])
            await trio.sleep(600.0)
            assert len(nursery.child_tasks) == 1
            assert trio.lowlevel.current_statistics().tasks_living < 20
            attending.attend(())
            await trio.sleep(3600.0)
            attending.attend(())
            assert not attending._pause, "what is not wanted any more is forgotten"
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_only_a_few_of_many_providers_do_a_full_search() -> None:
    mates = tuple(PeerId(n.to_bytes(32, "big")) for n in range(10, 29))
    told: dict[str, list[bool]] = {"provide": [], "find": []}

    class Noted(Dht):
        async def provide(self, key: bytes, mates: Sequence[PeerId], thorough: bool) -> None:
            told["provide"].append(thorough)

        async def find(
            self, key: bytes, mates: Sequence[PeerId], thorough: bool
        ) -> dict[PeerId, list[str]]:
            told["find"].append(thorough)
            return {}

    async def main(here: tuple[PeerId, ...]) -> None:
        config = msgspec.structs.replace(QUICK, provide_pause_s=10.0)  # fewer idle wake-ups
        attending = ConnectionManager(
            config, Noted(), lambda p: False, lambda p: False, lambda found: None
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(attending.run)
            attending.attend([PeerTarget(KEY, 24, True, here)])
            await trio.sleep(80_000.0)
            nursery.cancel_scope.cancel()

    trio.run(main, (), clock=trio.testing.MockClock(autojump_threshold=0))
    alone = told["provide"] + told["find"]
    assert all(alone), "who is alone has nobody else to ask"
    told["provide"].clear()
    told["find"].clear()
    trio.run(main, mates, clock=trio.testing.MockClock(autojump_threshold=0))
    assert 0.1 < sum(told["provide"]) / len(told["provide"]) < 0.3  # four of twenty
    assert told["find"][:8] == [False, False, False, True] * 2


def test_slow_look_ups_are_repeated_proportionally_less_often() -> None:
    """A look-up takes ten seconds in a busy network, and repeating it would add to the load."""

    class Busy(Dht):
        async def find(self, *what: Any) -> dict[PeerId, list[str]]:
            found = await super().find(*what)
            await trio.sleep(10.0)
            return {**found, PeerId(len(self.asked).to_bytes(32, "big")): []}  # always news

        async def provide(self, *what: Any) -> None:
            await super().provide(*what)
            await trio.sleep(10.0)

    async def main() -> None:
        dht = Busy()
        attending = ConnectionManager(
            QUICK, dht, lambda p: False, lambda p: False, lambda found: None
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(attending.run)
            attending.attend([PeerTarget(KEY, 24, provide=True)])
            await trio.sleep(3_600.0)
            nursery.cancel_scope.cancel()
        for asked in (dht.asked, dht.provided):
            assert 10 <= len(asked) <= 3_600 / 110 + 1

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@trio_test()
async def test_targets_are_never_evicted_and_dialled_peers_only_for_a_target() -> None:
    attending = ConnectionManager(
        msgspec.structs.replace(FAST, room_every_s=0.05),
        Dht(),
        lambda peer: True,
        lambda peer: peer == TWO,
        lambda peers: None,
    )
    here = [Spot(ONE, 1.0), Spot(TWO, 2.0)]
    assert attending.makes_room(THREE, here) is None  # not at once
    await trio.sleep(0.06)
    assert attending.makes_room(THREE, here) == ONE
    attending.attend((PeerTarget(KEY, 2, False, (ONE,)),))
    await trio.sleep(0.06)
    assert attending.makes_room(THREE, here) is None
    attending.attend((PeerTarget(KEY, 2, False, (ONE, THREE)),))
    assert attending.makes_room(THREE, here) == TWO
    assert attending.makes_room(THREE, here[:1]) is None
    attending.attend((PeerTarget(KEY, 1, False, (ONE,), whom=(TWO,)),))
    assert attending.makes_room(THREE, here) is None, "enough of the key, and the other is wanted"


@trio_test()
async def test_a_target_peer_is_looked_up_once_and_dialled_at_its_address() -> None:
    dht, sought = Dht(), list[dict[PeerId, list[str]]]()
    config = msgspec.structs.replace(FAST, attend_every_s=0.05, attend_again_s=30.0)
    attending = ConnectionManager(
        config, dht, lambda peer: False, lambda peer: False, sought.append
    )
    lost = PeerId(bytes([9]) * 32)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(attending.run)
        attending.attend((PeerTarget(KEY, 0, False, whom=(THREE, lost)),))
        wanted = {THREE: ["/ip4/127.0.0.1/tcp/3"], lost: []}  # the dial queue may know the other
        await until(lambda: sought[-1] == wanted and len(dht.asked) == 2)
        attending.attend((PeerTarget(KEY, 0, False, whom=(THREE, lost)),))
        await trio.sleep(0.2)
        nursery.cancel_scope.cancel()
    assert [key for _, key in dht.asked] == [THREE, lost]


def test_callers_evict_neither_recent_callers_nor_the_first_dialled_peers() -> None:
    here = [SimpleNamespace(peer=bytes([n]) * 32, since=0.0) for n in range(10)]
    caller = PeerId(b"c" * 32)

    async def main() -> None:
        manager = ConnectionManager(QUICK, Dht(), lambda p: True, lambda p: True, lambda _: None)
        await trio.sleep(5.0)
        assert manager.makes_room(caller, here) is None
        manager.attend([PeerTarget(KEY, 0, False, callers=True)])
        for place in here[8:]:
            assert manager.makes_room(caller, here) == place.peer
            place.since = trio.current_time()
        assert manager.makes_room(caller, here) is None
        await trio.sleep(1.0)
        assert manager.makes_room(caller, here) == here[8].peer

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
