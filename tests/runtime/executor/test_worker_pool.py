"""Children are lent to units, frozen with the rest, and ended when nobody wants them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import Mock

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.job import RunOptions
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.worker_pool import WarmChildFault, WorkerPool
from tests.jumping_clock import run_jumping
from tests.runtime.fake_sandbox import FOREVER, LIMITS, FakeSandbox
from tests.sandbox.guarded import guarded
from tests.support.waiting import until

JOB = JobId(b"\1" * 32)
OTHER = JobId(b"\2" * 32)


@asynccontextmanager
async def children_of(
    sandbox: FakeSandbox, slots: int = 1, percent: int = 100
) -> AsyncIterator[tuple[WorkerPool, trio.Nursery]]:
    governor = Governor(percent)
    children = WorkerPool(sandbox, slots, governor)
    async with trio.open_nursery() as nursery:
        await nursery.start(governor.run)
        try:
            yield children, nursery
        finally:
            nursery.cancel_scope.cancel()
            children.close()


async def serve(children: WorkerPool, job: JobId = JOB) -> None:
    async with children.child(job, lambda: b"model", LIMITS) as child:
        await child.execute(b"")


@guarded()
async def test_a_child_is_kept_for_the_next_unit_of_its_job_and_frozen_meanwhile() -> None:
    sandbox = FakeSandbox()
    async with children_of(sandbox) as (children, _):
        await serve(children)
        (child,) = sandbox.started
        assert child.frozen
        assert not child.dead
        await serve(children)
        assert sandbox.started == [child]
        await serve(children, OTHER)
        assert len(sandbox.started) == 2
        assert child.dead, "one slot keeps one child"


@guarded()
async def test_a_child_that_loads_is_frozen_by_a_pause_and_goes_on_after_it() -> None:
    sandbox = FakeSandbox(load_s=0.05)
    async with children_of(sandbox) as (children, nursery):
        done = trio.Event()

        async def unit() -> None:
            await serve(children)
            done.set()

        nursery.start_soon(unit)
        await until(lambda: sandbox.started)
        (child,) = sandbox.started
        children.set_paused(True)
        assert child.frozen
        assert not child.loaded
        await trio.sleep(0.1)
        assert not child.loaded
        children.set_paused(False)
        await done.wait()
        assert child.loaded


@guarded()
async def test_a_child_born_into_a_pause_is_frozen_before_it_loads() -> None:
    sandbox = FakeSandbox(load_s=0.01)
    async with children_of(sandbox) as (children, nursery):
        sandbox.on_start = lambda: children.set_paused(True)
        nursery.start_soon(serve, children)
        await until(lambda: sandbox.started)
        await trio.testing.wait_all_tasks_blocked()
        (child,) = sandbox.started
        assert child.frozen
        assert not child.loaded


@guarded()
async def test_a_paused_node_starts_no_child() -> None:
    sandbox = FakeSandbox()
    async with children_of(sandbox) as (children, nursery):
        children.set_paused(True)
        nursery.start_soon(serve, children)
        await trio.testing.wait_all_tasks_blocked()
        assert sandbox.started == []
        children.set_paused(False)
        children.set_paused(True)
        await trio.testing.wait_all_tasks_blocked(0.02)
        assert sandbox.started == [], "the pause was back before it could start"
        children.set_paused(False)
        await until(lambda: sandbox.started)


@guarded()
async def test_a_model_read_when_the_pause_began_waits_for_its_end() -> None:
    sandbox = FakeSandbox()
    async with children_of(sandbox) as (children, nursery):

        def model() -> bytes:
            trio.from_thread.run_sync(children.set_paused, True)
            return b"model"

        async def unit() -> None:
            async with children.child(JOB, model, LIMITS):
                pass

        nursery.start_soon(unit)
        await until(lambda: children.governor._paused)
        await trio.testing.wait_all_tasks_blocked(0.02)
        assert sandbox.started == []


@guarded()
async def test_two_shelves_under_one_governor_pause_and_go_on_together() -> None:
    ours, theirs = FakeSandbox(unit_s=0.05), FakeSandbox(unit_s=0.05)
    async with children_of(ours) as (children, nursery):
        others = WorkerPool(theirs, 1, children.governor)
        nursery.start_soon(serve, children)
        await until(lambda: ours.started and ours.started[0].loaded)
        for shelf in (children, others):
            shelf.set_paused(True)
        nursery.start_soon(serve, others)
        await trio.testing.wait_all_tasks_blocked(0.02)
        assert ours.started[0].frozen
        assert theirs.started == []
        for shelf in (children, others):
            shelf.set_paused(False)
        await until(lambda: theirs.started and children.governor._children == {})
        others.close()


@guarded()
async def test_a_frozen_child_is_killed_when_its_unit_is_cancelled() -> None:
    sandbox = FakeSandbox(unit_s=FOREVER)
    async with children_of(sandbox) as (children, nursery):
        scope = trio.CancelScope()

        async def unit() -> None:
            with scope:
                await serve(children)

        nursery.start_soon(unit)
        await until(lambda: sandbox.started and sandbox.started[0].loaded)
        children.set_paused(True)
        scope.cancel()
        await until(lambda: sandbox.started[0].dead)
        assert children.governor._children == {}


@pytest.mark.parametrize(
    ("kind", "kept"), [("input", True), ("output", True), ("model", False), ("wall", False)]
)
@guarded()
async def test_a_child_outlives_only_faults_that_leave_it_whole(kind: str, kept: bool) -> None:
    sandbox = FakeSandbox()
    sandbox.unit_fault = ExecutionFault(kind, "so it is")
    async with children_of(sandbox) as (children, _):
        with pytest.raises(ExecutionFault, match="so it is"):
            await serve(children)
        (child,) = sandbox.started
        assert child.dead != kept
        assert children.governor._children == {}


@guarded()
async def test_a_model_that_does_not_load_leaves_nothing() -> None:
    sandbox = FakeSandbox()
    sandbox.load_fault = ExecutionFault("model", "refused")
    async with children_of(sandbox) as (children, _):
        for _ in range(3):
            with pytest.raises(ExecutionFault, match="refused"):
                await serve(children)
        assert all(child.dead for child in sandbox.started)
        assert children.governor._children == {}
        sandbox.load_fault = None
        await serve(children)


@guarded()
async def test_ending_a_job_kills_its_busy_and_its_shelved_children_only() -> None:
    sandbox = FakeSandbox()
    async with children_of(sandbox, slots=3) as (children, nursery):
        await serve(children, OTHER)
        await serve(children)
        sandbox.unit_s = FOREVER

        async def unit() -> None:
            with pytest.raises(ExecutionFault, match="killed"):
                await serve(children)

        nursery.start_soon(unit)
        await until(lambda: not sandbox.started[1].frozen)
        children.end(JOB)
        assert [child.dead for child in sandbox.started] == [False, True]
        await until(lambda: children.governor._children == {})


def test_a_unit_under_a_small_share_is_done_in_its_own_computing_time() -> None:
    async def main() -> None:
        sandbox = FakeSandbox(unit_s=0.1)
        async with children_of(sandbox, percent=10) as (children, _):
            began = trio.current_time()
            await serve(children)
            assert trio.current_time() - began > 0.4
            assert sandbox.started[0].measured() < 0.2

    run_jumping(main)


@pytest.mark.parametrize("resident", [True, False])
def test_an_offline_node_repeats_a_row_with_the_memory_of_all_slots(resident: bool) -> None:
    sandbox, limits = FakeSandbox(), replace(LIMITS, memory_bytes=2**29)
    sandbox.start_threaded_in = start = Mock(wraps=sandbox.start_threaded_in)
    children = WorkerPool(sandbox, 4, Governor(), memory_bytes=2**32, resident=resident)
    lend = partial(children.child, JOB, bytes, limits, options=RunOptions(decoding=Decoding(9)))

    async def main() -> None:
        with pytest.raises(ExecutionFault) as first:
            async with lend():
                raise ExecutionFault("memory", "")
        with pytest.raises(ExecutionFault) as second:
            async with lend(new=True):
                raise ExecutionFault("memory", "")
        assert [isinstance(one.value, WarmChildFault) for one in (first, second)] == [resident, 0]

    trio.run(main)
    given = [call.args[3].memory_bytes for call in start.call_args_list]
    assert given == [2**29, 2**32 if resident else 2**29]
