"""Test that children get several threads where that is faster than more children."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from p2pfleet.core.effects import CheckItems, Execute, OpenJob
from p2pfleet.core.events import InputsKnown, ItemsChecked, JobOpened, UnitExecuted
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import PLAIN, Exact, RunOptions, WeightBlob
from p2pfleet.core.model.memory import CacheSize, Sharing
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.ports.sandbox import Execution, ExecutionFault
from p2pfleet.publishing.node.submit.generation.trial import SKETCH_TOLERANCE
from p2pfleet.runtime.executor import worker_pool
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.pipeline import workload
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
BRIEF_BYTES = workload.BRIEF_BYTES
OWN = {"own_slots": 7, "own_memory_bytes": LIMITS.memory_bytes}


@pytest.fixture(autouse=True)
def faults(monkeypatch):
    """Give the fake threads. A child with several raises the fault in the returned list."""
    kinds = []

    async def start(sandbox, family, threads, *job):
        child = await sandbox.start(*job)
        child.threads, child.limits = threads, job[1]
        return child

    async def execute(child, inputs):
        if kinds and child.threads > 1:
            raise ExecutionFault(kinds[0], "too much")
        await trio.sleep(child.sandbox.unit_s)
        return Execution(answer([7]), 1, 1)

    monkeypatch.setattr(FakeSandbox, "most_threads", lambda *_: 16)
    monkeypatch.setattr(FakeSandbox, "start_threaded_in", start)
    monkeypatch.setattr(workload, "SERIAL_BYTES", 0)  # the fake's weights have a single byte
    monkeypatch.setattr(workload, "BRIEF_BYTES", 0)
    monkeypatch.setattr(worker_pool, "usable_cores", lambda: 8)
    monkeypatch.setattr(FakeChild, "threads", 1, raising=False)
    monkeypatch.setattr(FakeChild, "execute", execute)
    return kinds


@pytest.fixture
def free_text(monkeypatch):
    async def size(*_):
        return CacheSize(1)

    monkeypatch.setattr(FakeSandbox, "free_text_cache", size)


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
    there.opened = await there.next(JobOpened)
    return there.opened.slots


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
    [
        (1, SKETCH_TOLERANCE, 1, 7),
        (2, SKETCH_TOLERANCE, 1, 7),
        (6, SKETCH_TOLERANCE, 6, 1),
        (7, SKETCH_TOLERANCE, 7, 1),
        (2, Exact(), 2, 1),
    ],
)
@guarded()
async def test_threads_fill_the_slots_unless_a_job_is_exact(packs, fitting, rule, slots, threads):
    sandbox = FakeSandbox()
    async with bench(packs, workers=pool_of(sandbox, fitting)) as there:
        assert await opened(there, rule) == slots
        await executed(there, 0)
        await executed(there, 1)
    assert threads_of(sandbox) == [threads] == [there.executor._context.metering.threads]


@pytest.mark.parametrize("kind", ["cpu", "memory", "wall", "crash"])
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


@pytest.mark.parametrize(("cores", "threads"), [(8, 7), (4, 4), (1, 1)])
@guarded()
async def test_free_text_gets_one_child_with_the_memory_of_all_slots(
    packs, free_text, monkeypatch, cores, threads
):
    monkeypatch.setattr(worker_pool, "usable_cores", lambda: cores)
    sandbox = FakeSandbox()
    async with bench(packs, workers=pool_of(sandbox, 7)) as there:
        assert (await opened(there), there.opened.threads) == (1, 7)
        await executed(there, 0)
    assert threads_of(sandbox) == [threads]
    assert [one.limits.memory_bytes for one in sandbox.started] == [7 * LIMITS.memory_bytes]


@guarded()
async def test_a_publisher_pools_its_cores_only_once_it_generates(packs, free_text):
    async with bench(packs, own_slots=7, own_memory_bytes=7 * LIMITS.memory_bytes) as there:
        assert await opened(there, publisher=ME) == 7
        await executed(there, 0)
        await executed(there, 1, cores=7)
        assert threads_of(there.own) == [1, 7]


@guarded()
async def test_a_job_whose_threads_cannot_start_goes_on_in_children_without(
    packs, free_text, monkeypatch, caplog
):
    async def load(child):
        if child.threads > 1:
            raise ExecutionFault("crash", "no threads")

    monkeypatch.setattr(FakeChild, "load", load)
    sandbox = FakeSandbox()
    async with bench(packs, workers=pool_of(sandbox, 7)) as there:
        await opened(there)
        await executed(there, 0)
        await executed(there, 1)
        assert there.executor._pipelines[JOB].calls.slots == 7
    assert threads_of(sandbox).count(7) == 1
    assert "without threads" in caplog.text


MB = 2**20
QWEN = workload.Workload(16, 2_600 * MB, 10_000, 40, 128, 296 * 294_912)
SMALL = workload.Workload(2, 99 * MB, 10_000, 40, 128, 296 * 46_080)


@pytest.mark.parametrize(
    ("job", "total_mb", "expected"),
    [
        (QWEN, 8_192, (1, 7)),
        (QWEN, 200_000, (7, 1)),
        (QWEN._replace(prompts=20), 200_000, (1, 7)),
        (QWEN._replace(prompts=0), 8_192, (7, 1)),
        (QWEN._replace(prompt_tokens=500, answer_tokens=2), 8_192, (7, 1)),
        (SMALL, 8_192, (7, 1)),
        (SMALL._replace(prompts=1), 8_192, (3, 2)),
    ],
)
def test_threads_are_chosen_only_where_children_would_have_small_groups(
    job, total_mb, expected, monkeypatch
):
    monkeypatch.undo()
    pool = WorkerPool(None, 7, None, memory_bytes=total_mb * MB)
    sharing = Sharing(job.weights_bytes, job.weights_bytes)
    limits = replace(LIMITS, memory_bytes=sum(sharing) + 640 * MB)

    def rate(children, threads):
        given = pool.with_spare_memory(limits, sharing, threads).memory_bytes
        assert job.weights_bytes + children * sharing.own_bytes(given) <= total_mb * MB
        return job.rate(children, threads, sharing.own_bytes(given))

    assert divide_cores(7, 7, job.most_threads, rate) == expected


@pytest.mark.parametrize(("prompts", "pooled"), [(1, 0), (24, 24)])
@guarded()
async def test_a_job_of_a_few_seconds_is_not_worth_threads(free_text, monkeypatch, prompts, pooled):
    monkeypatch.setattr(workload, "BRIEF_BYTES", BRIEF_BYTES)
    blobs = (WeightBlob(bytes(32), 50 * MB),) * 2
    table = SimpleNamespace(units=[SimpleNamespace(length=160)] * prompts)
    options = RunOptions(decoding=Decoding(256), weights=blobs)
    monkeypatch.setattr(workload, "options_of", lambda _: options)
    assert (await workload.workload_of(FakeSandbox(), b"", LIMITS, table)).prompts == pooled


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
