"""Volunteers get inputs from each other: real stores, a fake network and a simulated clock."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.model.ids import JobId, PeerId, cid_of, sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.state.node.access import Right
from p2pfleet.core.state.node.input_routes import Route
from p2pfleet.core.wire.inputs import ABSENT, ALONE, COMING, IN_PACK, InputsRequest
from p2pfleet.ports.bulk import AnswerInputs, BlobNotFound, PartialBlob
from p2pfleet.publishing.node.submit.packing import pack
from p2pfleet.runtime.executor.blobs.serving import BlobServing
from p2pfleet.runtime.executor.input_cache import INPUT_IN_MEMORY_BYTES
from p2pfleet.runtime.executor.input_cache import InputStore as Store
from p2pfleet.runtime.executor.input_search import InputSharing
from p2pfleet.runtime.executor.inputs import Inputs, input_ref
from tests.core.samples import ALICE, BOB, CAROL, MALLORY, PAULA, manifest, peer

JOB = JobId(b"\7" * 32)
PICTURE = 150_000


class World:
    """Paula's job. Her line sends ``rate`` bytes a second; ``sent`` counts every peer's upload."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.packs: dict[PeerId, FilePacks] = {}
        self.nodes: dict[PeerId, Node] = {}
        self.sent: Counter[PeerId] = Counter()
        self.rate, self.busy = 2.5e6, False
        self.claims: set[tuple[PeerId, int]] = set()
        self.heard_at = 0.0
        self.nursery: trio.Nursery

    def store(self, name: PeerId) -> FilePacks:
        self.packs[name] = FilePacks(self.folder / name.hex()[:8], 2**30, 0)
        return self.packs[name]

    def run(self, count: int, length: int, test: Callable[[], Awaitable[None]]) -> None:
        self.data = [random.Random(number).randbytes(length) for number in range(count)]
        self.table = pack(self.data, self.store(PAULA).add)

        async def main() -> None:
            self.line = trio.Lock()
            with trio.fail_after(10_000):
                async with trio.open_nursery() as self.nursery:
                    await test()
                    self.nursery.cancel_scope.cancel()

        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))

    @property
    def copies(self) -> float:
        return self.sent[PAULA] / sum(map(len, self.data))


class Node:
    """A volunteer with its core and its end of the network; ``fault`` is how it treats peers."""

    def __init__(self, world: World, me: PeerId, fault: str = "", limit: int = 2**28) -> None:
        self.world, self.fault, self.asked = world, fault, 0
        self.packs, world.nodes[me] = world.store(me), self
        self.answer: AnswerInputs | None = None
        self.me, self.store = me, Store(self.packs, limit)
        self.routes: dict[int, Route] = {}
        sharing = InputSharing(
            self, self.store, self, None, None, partial(trio.sleep, 0.05), lambda job: False
        )
        self.serving = BlobServing(sharing)
        search = sharing.search(
            JOB, manifest(), self, lambda job, work, failed: world.nursery.start_soon(work)
        )
        self.inputs = Inputs(JOB, world.table, self.packs, self._to_disk, self, search)

    def may_fetch(self, *_: Any) -> Right:
        return Right.NONE

    def input_right(self, job: JobId, asker: PeerId, unit: int) -> str:
        return "given" if (asker, unit) in self.world.claims else "refused"

    def input_route(self, job: JobId, unit: int, pack: bytes) -> Route:
        return self.routes[unit]

    def awaits_input(self, job: JobId, unit: int) -> bool:
        return unit in self.routes

    def downloads_for(self, *asked: Any) -> bool:
        return asked[-1]

    async def serve(self, asker: PeerId, request: InputsRequest) -> tuple[int, ...]:
        refs = {unit: input_ref(self.world.table, unit) for unit in request.units}
        return await self.serving.answer(asker, request, refs, self.inputs.search.cache)

    async def _to_disk(self, job: JobId, ref: BlobRef, sources: Sequence[PeerId]) -> None:
        blob = self.packs.partial(ref)
        if not self.packs.pin_present(job, [ref.cid, cid_of(self._true(ref))]):
            await self.fetch(blob, sources)

    def _true(self, ref: BlobRef) -> bytes:
        return next(self.world.packs[PAULA].ranges([(ref.cid, ref.offset, ref.length)])) or b""

    async def ask(self, peer: PeerId, request: InputsRequest) -> tuple[int, ...]:
        if peer == PAULA and request.units:
            return request.all_in(IN_PACK if trio.current_time() >= self.world.heard_at else COMING)
        if peer == PAULA:
            return (COMING if self.world.busy else ABSENT,)
        other = self.world.nodes[peer]
        other.asked += 1
        await trio.sleep(10_000 if other.fault == "silent" else 0.05)
        if other.fault:
            return (COMING if other.fault == "promises" else ALONE,) * len(request.units)
        return await other.serve(self.me, request)

    async def fetch_several(self, refs: Sequence[BlobRef], source: PeerId) -> list[bytes | None]:
        world = self.world
        fault = "" if source == PAULA else world.nodes[source].fault
        await trio.sleep(10_000 if fault == "stalls" else 0.05)
        found = list(world.packs[source].ranges([(r.cid, r.offset, r.length) for r in refs]))
        if source != PAULA and not fault:
            gate = world.nodes[source].serving.may_fetch
            assert all(gate(self.me, ref.cid, ref.offset, ref.length) for ref in refs)
        length = sum(len(data or b"") for data in found)
        world.sent[source] += length
        if source == PAULA:
            async with world.line:
                await trio.sleep(length / world.rate)
        return found

    async def fetch(self, partial: PartialBlob, sources: Sequence[PeerId]) -> PeerId:
        for source in sources:
            (data,) = await self.fetch_several([partial.ref], source)
            if source != PAULA and self.world.nodes[source].fault == "lies":
                data = bytes(partial.ref.length)
            if data is not None:
                partial.write(data)
                if partial.finish():
                    return source
        raise BlobNotFound("nobody has it")

    async def get(
        self, units: Sequence[int], *proxies: PeerId, direct: bool = True, holders: Any = ()
    ) -> float:
        """Fetch inputs as the queue does, check them, and return the time that it took."""
        began, sources = trio.current_time(), (PAULA,) if direct else ()
        self.routes |= dict.fromkeys(units, Route(holders, proxies, direct))
        self.world.claims.update((self.me, unit) for unit in units)
        found = await self.inputs.fetch_cheap(units, sources)

        async def alone(unit: int) -> None:
            found[unit] = await self.inputs.fetch(unit, sources)

        async with trio.open_nursery() as nursery:
            for unit in set(units) - found.keys():
                nursery.start_soon(alone, unit)
        assert [sha256(found[unit]) for unit in units] == [
            self.world.table.units[unit].sha256 for unit in units
        ]
        return trio.current_time() - began


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    async def at_once(call: Callable[..., Any], *arguments: Any) -> Any:
        await trio.lowlevel.checkpoint()
        return call(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)  # the clock would jump over a thread
    made = World(tmp_path)
    yield made
    for packs in made.packs.values():
        packs.close()


@pytest.mark.parametrize(
    ("count", "length"),
    [(20, 100), (300, 4_000), (24, PICTURE), (1, INPUT_IN_MEMORY_BYTES + 1)],
    ids=["tiny inputs", "small inputs", "pictures", "too large for memory"],
)
def test_voters_that_claim_at_once_share_one_upload(world: World, count: int, length: int) -> None:
    async def test() -> None:
        alice, bob, carol = (Node(world, name) for name in (ALICE, BOB, CAROL))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(alice.get, range(count))
            nursery.start_soon(bob.get, range(count), ALICE)
            nursery.start_soon(lambda: carol.get(range(count), ALICE, BOB, direct=False))

    world.run(count, length, test)
    assert world.copies == 1
    assert world.sent[ALICE] == 2 * world.sent[PAULA]


def test_the_second_voter_may_come_first_and_a_third_takes_from_a_holder(world: World) -> None:
    async def test() -> None:
        alice, bob, carol = (Node(world, name) for name in (ALICE, BOB, CAROL))
        await bob.get(range(8), ALICE)
        await alice.get(range(8))
        await carol.get(range(8), holders=(BOB, ALICE))
        assert world.copies == 1

    world.run(8, PICTURE, test)


def test_a_holder_downloads_nothing(world: World) -> None:
    async def test() -> None:
        alice, bob = Node(world, ALICE), Node(world, BOB)
        await bob.get(range(8), holders=(ALICE,))
        assert (world.copies, alice.packs.used_bytes) == (1, 0)

    world.run(8, PICTURE, test)


def test_on_a_full_line_an_honest_proxy_is_waited_for(world: World) -> None:
    async def test() -> None:
        world.rate = PICTURE / 5
        alice, bob = Node(world, ALICE), Node(world, BOB)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(alice.get, range(6))
            nursery.start_soon(bob.get, range(6, 12))
            nursery.start_soon(alice.get, range(6, 12), BOB)
            nursery.start_soon(bob.get, range(6), ALICE)
        assert trio.current_time() > 60
        assert world.copies == 1

    world.run(12, PICTURE, test)


def test_a_proxy_with_a_longer_queue_is_waited_for_while_it_delivers(world: World) -> None:
    async def test() -> None:
        world.rate = PICTURE / 5
        alice, bob = Node(world, ALICE), Node(world, BOB)
        await bob.get([0])
        await bob.get(range(1, 7), ALICE)
        assert world.sent[alice.me] == 6 * PICTURE

    world.run(8, PICTURE, test)


@pytest.mark.parametrize(("busy", "copies"), [(True, 1), (False, 2)])
def test_a_first_download_is_waited_for_while_the_publishers_line_is_full(
    world: World, busy: bool, copies: int
) -> None:
    async def test() -> None:
        world.rate, world.busy = PICTURE / 30, busy
        Node(world, ALICE)
        await Node(world, BOB).get([0], ALICE)
        assert world.sent[PAULA] == copies * PICTURE

    world.run(8, PICTURE, test)


def test_on_a_full_line_an_empty_promise_costs_a_minute_once(world: World) -> None:
    async def test() -> None:
        world.busy = True
        bob, _ = Node(world, BOB), Node(world, MALLORY, "promises")
        assert 60 < await bob.get([0], MALLORY) < 65
        assert await bob.get([1], MALLORY) < 1

    world.run(8, PICTURE, test)


def test_the_keeper_of_a_pack_is_asked_before_the_publisher(world: World) -> None:
    async def test() -> None:
        alice, bob = Node(world, ALICE), Node(world, BOB)
        alice.packs.add(b"".join(world.data))
        await bob.get(range(8), holders=(ALICE,))
        assert (world.copies, world.sent[ALICE]) == (0, 8 * PICTURE)

    world.run(8, PICTURE, test)


@pytest.mark.parametrize("fault", ["silent", "promises", "stalls", "withholds", "lies"])
def test_bad_peers_cost_seconds_in_all_and_are_then_avoided(world: World, fault: str) -> None:
    async def test() -> None:
        bob, mallory = Node(world, BOB), Node(world, MALLORY, fault)
        assert await bob.get(range(4), MALLORY) < 4
        asked = mallory.asked
        assert await bob.get([4], MALLORY) < 0.2
        assert mallory.asked == asked
        gang = [Node(world, peer(f"stranger {number}"), fault).me for number in range(8)]
        assert await bob.get([5], *gang) < 4

    world.run(8, PICTURE, test)


def test_without_the_publisher_a_stalling_proxy_is_passed_over(world: World) -> None:
    async def test() -> None:
        bob = Node(world, BOB)
        Node(world, ALICE), Node(world, MALLORY, "promises")
        assert 60 < await bob.get([0], MALLORY, ALICE, direct=False) < 62
        assert await bob.get([1], MALLORY, ALICE, direct=False) < 1

    world.run(8, PICTURE, test)


def test_an_input_is_fetched_as_soon_as_the_publisher_has_heard_its_claim(world: World) -> None:
    async def test() -> None:
        world.heard_at = 7
        assert 7 < await Node(world, BOB).get([0]) < 7.5

    world.run(8, PICTURE, test)


def test_a_claim_opens_only_its_own_range_of_a_pack_and_only_while_it_stands(world: World) -> None:
    async def test() -> None:
        alice, ref = Node(world, ALICE), input_ref(world.table, 1)
        alice.packs.add(b"".join(world.data))
        world.claims.add((BOB, 1))

        def may(who: PeerId, start: int, end: int) -> bool:
            return alice.serving.may_fetch(who, ref.cid, start, end - start)

        assert not may(BOB, 100, 200)
        assert await alice.serve(BOB, InputsRequest(JOB, (0, 1), False)) == (ABSENT, IN_PACK)
        asked = (100, 200), (150, 200), (99, 200), (100, 201), (0, 100), (200, 300), (0, 800)
        assert [span for span in asked if may(BOB, *span)] == [(100, 200), (150, 200)]
        assert not may(MALLORY, 100, 200)
        world.claims.clear()
        assert not may(BOB, 100, 200)

    world.run(8, 100, test)


def test_a_peer_gets_what_it_has_claimed_and_the_latest_inputs_are_kept(world: World) -> None:
    async def test() -> None:
        alice = Node(world, ALICE, limit=3 * PICTURE)
        world.claims.update((MALLORY, unit) for unit in range(5))
        await alice.serve(MALLORY, InputsRequest(JOB, tuple(range(8)), True))
        await trio.sleep(5)
        assert (world.sent[PAULA], alice.packs.used_bytes) == (5 * PICTURE, 3 * PICTURE)
        kept = [cid for cid in map(cid_of, world.data) if alice.packs.has(cid)]
        alice.packs.pin(b"another job", kept[:1])
        await alice.store.forget(JOB)
        assert [cid for cid in kept if alice.packs.has(cid)] == kept[:1]

    world.run(8, PICTURE, test)


def test_a_download_that_nobody_waits_for_any_more_does_not_begin(world: World) -> None:
    async def test() -> None:
        world.rate = PICTURE / 10
        world.claims.update((BOB, unit) for unit in range(8))
        await Node(world, ALICE).serve(BOB, InputsRequest(JOB, tuple(range(8)), True))
        await trio.sleep(200)
        assert world.sent[PAULA] == 3 * PICTURE

    world.run(8, PICTURE, test)
