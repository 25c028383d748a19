"""Test that children get several threads if the memory holds too few children to fill all slots."""

from __future__ import annotations

import pytest
import trio

from p2pfleet.core.effects import CheckItems, Execute, OpenJob
from p2pfleet.core.events import InputsKnown, ItemsChecked, JobOpened, UnitExecuted
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import PLAIN, Exact, RunOptions, WeightBlob
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.ports.sandbox import Execution, ExecutionFault
from p2pfleet.publisher.submit.generation.trial import SKETCH_TOLERANCE
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.slots import divide_cores
from p2pfleet.runtime.executor.worker_pool import WarmChild, WorkerPool
from tests.jumping_clock import run_jumping
from tests.runtime.fake_sandbox import LIMITS, FakeChild, FakeSandbox
from tests.runtime.workbench import JOB, ME, bench
from tests.sandbox.guarded import guarded
from tests.support.runtime.batches import batched
from tests.support.runtime.groups import OTHER, PROMPTS
from tests.support.runtime.screening import answer
from tests.support.waiting import until

OUTPUT = encode_batch([answer([7])] * 2)
OWN = {"own_cores": 7, "own_memory_bytes": LIMITS.memory_bytes}


@pytest.fixture(autouse=True)
def faults(monkeypatch):
    """Give the fake threads. A child with several raises the fault in the returned list."""
    kinds = []

    async def start(sandbox, threads, *job):
        child = await sandbox.start(*job)
        child.threads = threads
        return child

    async def execute(child, inputs):
        if kinds and child.threads > 1:
            raise ExecutionFault(kinds[0], "too much")
        await trio.sleep(child.sandbox.unit_s)
        return Execution(answer([7]), 1, 1)

    monkeypatch.setattr(FakeSandbox, "most_threads", lambda *_: 16)
    monkeypatch.setattr(FakeSandbox, "start_threaded", start)
    monkeypatch.setattr(FakeChild, "threads", 1, raising=False)
    monkeypatch.setattr(FakeChild, "execute", execute)
    return kinds


def pool_of(sandbox, fitting=1):
    return WorkerPool(sandbox, 7, Governor(), None, fitting * LIMITS.memory_bytes)


def threads_of(sandbox):
    return [child.threads for child in sandbox.started]


async def opened(there, comparison=SKETCH_TOLERANCE, **how):
    """Open a job of two batches, and return the slots that the core is told."""
    there.packs.add(b"w")
    options = RunOptions(2, 4, decoding=Decoding(8), weights=(WeightBlob(sha256(b"w"), 1),))
    units = encode_batch(PROMPTS[:2]), encode_batch(PROMPTS[2:4])
    manifest = batched(there.packs, options, *units, lease_ms=40, comparison=comparison, **how)
    there.act(OpenJob(JOB, manifest, ()))
    await there.next(InputsKnown)
    return (await there.next(JobOpened)).slots


async def executed(there, unit, **how):
    there.act(Execute(JOB, unit, (), **how))
    assert (await there.next(UnitExecuted)).digest == sha256(OUTPUT)


@pytest.mark.parametrize(
    ("given", "expected"),
    [((7, 1, 16), (1, 7)), ((8, 3, 16), (2, 4)), ((7, 6, 2), (6, 1)), ((7, 3, 1), (3, 1))],
)
def test_cores_are_divided_among_as_many_children_as_use_most_of_them(given, expected):
    assert divide_cores(*given) == expected


@pytest.mark.parametrize(
    ("fitting", "rule", "slots", "threads"),
    [(2, SKETCH_TOLERANCE, 1, 7), (7, SKETCH_TOLERANCE, 7, 1), (2, Exact(), 2, 1)],
)
@guarded()
async def test_threads_fill_the_slots_unless_a_job_is_exact(packs, fitting, rule, slots, threads):
    sandbox = FakeSandbox()
    async with bench(packs, workers=pool_of(sandbox, fitting)) as there:
        assert await opened(there, rule) == slots
        await executed(there, 0)
        await executed(there, 1)
    assert threads_of(sandbox) == [threads] == [there.executor._context.metering.threads]


@pytest.mark.parametrize("kind", ["cpu", "memory", "wall"])
@guarded()
async def test_a_unit_that_exceeds_a_limit_is_repeated_on_one_thread(packs, faults, kind):
    sandbox = FakeSandbox()
    async with bench(packs, workers=pool_of(sandbox)) as there:
        await opened(there)
        faults.append(kind)
        await executed(there, 0)
        faults.clear()
        await executed(there, 1)
    assert threads_of(sandbox)[-3:] == [7, 1, 7]


@pytest.mark.parametrize(("cores", "started"), [(1, [1]), (3, [1, 3]), (7, [1, 7])])
@guarded()
async def test_own_cores_decide_whether_the_trials_child_is_kept(packs, cores, started):
    async with bench(packs, **OWN) as there:
        warm = WarmChild(await there.own.load(b"", LIMITS), LIMITS, PLAIN, 1)
        there.executor._own_children.adopt(JOB, warm, None)
        assert await opened(there, publisher=ME) == 7
        await executed(there, 0, cores=cores)
        assert (threads_of(there.own), warm.child.dead) == (started, cores > 1)


@guarded()
async def test_an_audit_in_a_groups_child_is_repeated_on_one_thread(packs, faults, monkeypatch):
    async def advance(child, inputs):
        child.advancing = True
        await trio.sleep(0.002)
        ends = child.sandbox.calls
        return dict.fromkeys(inputs if ends else (), Execution(answer([7]), 1, 1))

    monkeypatch.setattr(FakeChild, "advance", advance)
    faults.append("cpu")
    packs.add(OUTPUT)
    async with bench(packs, **OWN) as there:
        await opened(there, publisher=ME)
        there.act(Execute(JOB, 1, (), cores=7))
        await until(lambda: any(hasattr(child, "advancing") for child in there.own.started))
        there.act(CheckItems(JOB, 0, sha256(OUTPUT), (1,), False))
        ended = {type(one): one for one in [await there.answers.receive() for _ in range(2)]}
        assert (ended[ItemsChecked].verdict, threads_of(there.own)) == ("same", [7, 1])


@pytest.mark.parametrize(("threads", "rounds"), [(6, 1), (7, 2)])
def test_each_thread_occupies_a_slot(threads, rounds):
    async def call(pool, job, count):
        async with pool.child(job, bytes, LIMITS, threads=count) as child:
            await child.execute(b"")

    async def main():
        pool, began = pool_of(FakeSandbox(unit_s=100), 7), trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, pool, JOB, threads)
            nursery.start_soon(call, pool, OTHER, 1)
        assert round((trio.current_time() - began) / 100) == rounds

    run_jumping(main)
