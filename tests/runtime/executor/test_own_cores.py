"""A publisher executes its own jobs on all cores. Time is virtual; children are counted."""

from __future__ import annotations

import random

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from p2pfleet.core.effects import CheckItems, Execute, OpenJob
from p2pfleet.core.events import InputsKnown, ItemsChecked, JobOpened, UnitExecuted, UnitFaulted
from p2pfleet.core.model.ids import JobId, cid_from_sha256, cid_of, sha256
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.wire.batches import decode_batch, encode_batch
from p2pfleet.ports.sandbox import Execution, ExecutionFault
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.run_units import OVERFLOW, run_batch, run_items
from p2pfleet.runtime.executor.slots import Ramp
from p2pfleet.runtime.executor.worker_pool import WorkerPool
from tests.runtime.fake_sandbox import LIMITS, FakeChild, FakeSandbox
from tests.runtime.workbench import JOB, ME, bench, job_of
from tests.sandbox.guarded import guarded
from tests.support.runtime.batches import (
    FAILED,
    ITEMS,
    MEMORY,
    batched,
    batched_job,
    check,
    lender,
    output,
)

LARGE = Limits(3 * MEMORY, 1000, 2**20)
OTHER = JobId(b"\10" * 32)


@pytest.fixture
def virtual(monkeypatch):
    """Runs a coroutine in virtual time, which would jump while a thread reads the model."""

    async def at_once(work):
        return work()

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    return lambda main: trio.run(main, clock=MockClock(autojump_threshold=0))


async def calls(pool, count, job=JOB, limits=LIMITS):
    ramp = Ramp(pool.slots_for(limits))

    async def call():
        model = b"%d" % limits.memory_bytes
        async with pool.child(job, lambda: model, limits, shared=cid_of(model), ramp=ramp) as child:
            await child.execute(b"")

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(call)


@pytest.mark.parametrize(
    ("count", "unit_s", "room", "children"),
    [(8, 1, 8, 1), (2, 100, 8, 2), (100, 1, 8, 4), (100, 1, 3, 3), (100, 1, 0, 1)],
    ids=["small job", "two long units", "many short units", "little memory", "no memory"],
)
def test_a_further_child_starts_when_calls_have_waited_for_as_long_as_a_load(
    virtual, count, unit_s, room, children
):
    sandbox = FakeSandbox(load_s=10, unit_s=unit_s)
    virtual(lambda: calls(WorkerPool(sandbox, 4, Governor(), None, room * MEMORY), count))
    assert len(sandbox.started) == children


def test_all_children_but_the_first_share_their_weights(virtual, monkeypatch):
    sandbox, families = FakeSandbox(load_s=10, unit_s=1), []

    async def start_in(family, *rest):
        families.append(family)
        return await sandbox.start(*rest)

    monkeypatch.setattr(sandbox, "start_in", start_in)
    virtual(lambda: calls(WorkerPool(sandbox, 4, Governor()), 100))
    assert [family is None for family in families] == [True, False, False, False]
    assert len(set(families[1:])) == 1


def test_the_next_job_uses_all_warm_children_and_knows_what_a_load_takes(virtual):
    sandbox = FakeSandbox(load_s=10, unit_s=100)

    async def main():
        pool = WorkerPool(sandbox, 4, Governor(), None, 8 * MEMORY)
        await calls(pool, 2)
        sandbox.unit_s, began = 1, trio.current_time()
        await calls(pool, 8, OTHER)
        assert (len(sandbox.started), trio.current_time() - began) == (2, pytest.approx(4))

    virtual(main)


def test_the_children_of_all_own_jobs_share_the_memory(virtual):
    sandbox, used = FakeSandbox(load_s=1, unit_s=5), []
    sandbox.on_start = lambda: used.append(sum(int(c.model) for c in sandbox.started if not c.dead))

    async def main():
        pool = WorkerPool(sandbox, 4, Governor(), None, 4 * MEMORY)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(calls, pool, 40)
            await trio.sleep(20)
            await calls(pool, 3, OTHER, LARGE)

    virtual(main)
    assert max(used) == 4 * MEMORY
    assert any(int(child.model) == LARGE.memory_bytes for child in sandbox.started)


async def opened(there, manifest):
    there.act(OpenJob(JOB, manifest, ()))
    await there.next(InputsKnown)
    return (await there.next(JobOpened)).slots


@pytest.mark.parametrize(("limits", "slots"), [(LIMITS, 4), (LARGE, 2)])
@guarded()
async def test_an_own_job_is_opened_with_the_slots_that_its_memory_allows(packs, limits, slots):
    async with bench(packs, own_slots=4, own_memory_bytes=7 * MEMORY) as there:
        assert await opened(there, job_of(packs, b"x", publisher=ME, limits=limits)) == slots


@pytest.mark.parametrize(("limits", "slots"), [(LIMITS, 4), (LARGE, 2)])
@guarded()
async def test_so_is_the_job_of_another_publisher(packs, limits, slots):
    workers = WorkerPool(FakeSandbox(), 4, Governor(), None, 7 * MEMORY)
    async with bench(packs, slots=4, workers=workers) as there:
        assert await opened(there, job_of(packs, b"x", limits=limits)) == slots


@guarded()
async def test_a_job_that_is_shorter_than_a_load_gets_one_child(packs, monkeypatch):
    monkeypatch.setattr("p2pfleet.runtime.executor.slots.LEAST_LOAD_S", 1e6)
    async with bench(packs, own_slots=4, own_memory_bytes=8 * MEMORY) as there:
        await opened(there, batched_job(packs))
        assert (await check(there, output(), tuple(range(8))))[0] == "same"
        assert len(there.own.started) == 1


@pytest.mark.parametrize("work", ["units", "batch", "check"])
@guarded()
async def test_units_and_the_items_of_a_batch_or_a_check_overlap(packs, monkeypatch, work):
    """No call returns before four are under way."""
    under_way, together = set(), trio.Event()

    async def execute(child, inputs):
        under_way.add(child)
        if len(under_way) == 4:
            together.set()
        await together.wait()
        return Execution(inputs, 1, 1)

    monkeypatch.setattr(FakeChild, "execute", execute)
    async with bench(packs, own_slots=4, own_memory_bytes=8 * MEMORY) as there:
        job = job_of(packs, *ITEMS, publisher=ME) if work == "units" else batched_job(packs)
        await opened(there, job)
        if work == "check":
            there.act(CheckItems(JOB, 0, sha256(output()), tuple(range(8)), False))
            assert (await there.next(ItemsChecked)).verdict == "same"
        else:
            wanted = ITEMS if work == "units" else [output()]
            for unit in range(len(wanted)):
                there.act(Execute(JOB, unit, ()))
            done = [await there.next(UnitExecuted) for _ in wanted]
            assert {e.unit: e.digest for e in done} == dict(enumerate(map(sha256, wanted)))
        assert len(there.own.started) == 4


@guarded()
async def test_a_spread_batch_overflows_at_the_same_item_as_a_volunteers():
    chance, overflows = random.Random(1), set()
    for _ in range(100):
        items = [bytes(chance.choice([1, 1, 1, 100, 300, 1_200])) for _ in range(10)]
        run = encode_batch(items), 10, lender(FakeSandbox()), Limits(MEMORY, 1000, 1_500)
        alone = await run_batch(*run)
        assert (await run_batch(*run, own_slots=3)).outputs == alone.outputs
        overflows.add(decode_batch(alone.outputs).count(OVERFLOW))
    assert len(overflows) > 8


@guarded()
async def test_a_fault_of_one_part_is_raised_as_it_is():
    sandbox = FakeSandbox()
    sandbox.load_fault = ExecutionFault("model", "no")
    with pytest.raises(ExecutionFault, match="model: no"):
        await run_items(ITEMS, lender(sandbox), LIMITS, own_slots=3)


def too_slow(monkeypatch, times):
    """Item 4 exceeds the wall limit so many times. Returns the children in which it did."""
    usual, children = FakeChild.execute, []

    async def execute(child, inputs):
        if inputs == ITEMS[4] and len(children) < times:
            children.append(child)
            raise ExecutionFault("wall", "it took too long")
        return await usual(child, inputs)

    monkeypatch.setattr(FakeChild, "execute", execute)
    return children


@pytest.mark.parametrize(("times", "fourth"), [(99, "wall: it took too long"), (4, ITEMS[4])])
@guarded()
async def test_at_the_publisher_a_slow_item_fails_alone(packs, monkeypatch, times, fourth):
    """It times out among others, after others in one child, and then alone in new children."""
    children = too_slow(monkeypatch, times)
    async with bench(packs) as there:
        await there.open(batched_job(packs))
        there.act(Execute(JOB, 0, ()))
        done = await there.next(UnitExecuted)
    assert packs.read(cid_from_sha256(done.digest)) == output(at4=fourth)
    assert len(set(children)) == min(times, 5)


@guarded()
async def test_a_volunteer_gives_up_a_batch_with_a_slow_item(packs, monkeypatch):
    too_slow(monkeypatch, 99)
    async with bench(packs) as there:
        await there.open(batched(packs, RunOptions(8, 8), output()))
        there.act(Execute(JOB, 0, ()))
        assert (await there.next(UnitFaulted)).kind == "wall"


@guarded()
async def test_a_slow_item_refutes_no_result_and_hides_no_false_failure(packs, monkeypatch):
    too_slow(monkeypatch, 99)
    async with bench(packs) as there:
        await there.open(batched_job(packs))
        assert (await check(there, output(), (3, 4)))[0] == "unable"
        assert (await check(there, output(at4=FAILED, at6=FAILED)))[0] == "incomplete"


@pytest.mark.parametrize(("pause_s", "single"), [(0, False), (2, True)])
def test_bursts_with_pauses_between_them_get_no_further_child(pause_s, single):
    ramp = Ramp(4)

    async def call():
        async with ramp.admit():
            ramp.ready(0.5, 1)
            await trio.sleep(0.2)

    async def bursts():
        for calls in (1, 5, 5, 5):  # each burst waits for longer than a load takes
            async with trio.open_nursery() as nursery:
                for _ in range(calls):
                    nursery.start_soon(call)
            await trio.sleep(pause_s)

    trio.run(bursts, clock=trio.testing.MockClock(autojump_threshold=0))
    assert ramp.single == single
