"""This machine's GPU beside native slots: its units, its checks, its speed and its memory."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from p2pfleet.adapters.browser.child import divided_memory
from p2pfleet.config.machine_share import share_of
from p2pfleet.core import events as ev
from p2pfleet.core.effects import Execute, ShutJob, Withdraw
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import cid_of
from p2pfleet.core.model.job import Limits, RunOptions, WeightBlob
from p2pfleet.core.model.memory import Sharing
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.node.tabs.own_browser import jobs_bytes
from p2pfleet.ports.sandbox import Execution
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.gpus import checks
from p2pfleet.runtime.executor.pipeline.queue import Pace
from p2pfleet.runtime.executor.tab_slots import TabSlot, TabSlots
from p2pfleet.runtime.executor.tabs import tab_calls, tab_runner
from p2pfleet.runtime.executor.tabs.gpu_terms import memory_within, too_slow
from p2pfleet.runtime.executor.worker_pool import WorkerPool
from tests.adapters.browser.gateway import work_of
from tests.jumping_clock import run_jumping
from tests.runtime.fake_sandbox import FOREVER, FakeChild, FakeSandbox
from tests.runtime.workbench import JOB
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.support.node.devices import loaded
from tests.support.runtime.gpu import FakeGpu, generate, plug
from tests.support.runtime.tabs import INPUTS, OTHER, FakeTab, _short_waits, rig  # noqa: F401
from tests.support.waiting import until

MIB = 2**20


@pytest.fixture(autouse=True)
def _one_unit_a_call(monkeypatch):
    monkeypatch.setattr(tab_calls, "CALL_UNITS", 1)
    for name in ("SLOW_S", "MOVE_ON_S"):
        monkeypatch.setattr(tab_calls, name, FOREVER)


async def opened(there, gpu, **how):
    slot = plug(there, gpu, **how)
    await there.open(comparison=Tolerance())
    await until(lambda: there.of(ev.SlotsChanged) or slot.declined)
    return slot


@guarded()
async def test_it_gets_a_unit_while_every_slot_is_busy_and_sends_nothing_unchecked(packs):
    async with rig(packs) as there:
        there.native.unit_s = FOREVER
        slot = await opened(there, gpu := FakeGpu())
        await there.order(there.slots()[-1])
        await until(lambda: gpu.calls)
        await trio.sleep(0.05)
        assert (there.slots(), len(gpu.calls), slot.executed) == ([1, 4], 1, 0)
        assert slot.held_bytes == gpu.works[0].gpu_only_bytes > 0


@guarded()
async def test_it_goes_on_during_a_later_check_and_stops_if_that_fails(packs, monkeypatch):
    checked, verdict = [], trio.Event()

    async def check(*sample):
        checked.append(sample)
        if len(checked) == checks.AWAITED_CHECKS + 1:
            await verdict.wait()
            raise checks.Unsuited("it differs")

    monkeypatch.setattr(checks, "spot_check", check)
    async with rig(packs) as there:
        there.native.unit_s = FOREVER
        slot = await opened(there, gpu := FakeGpu())
        await there.order()
        await until(lambda: len(gpu.calls) >= 9)  # the next check is due, and has no slot
        verdict.set()
        await until(lambda: slot.declined and not slot.working_on)
        assert (slot.executed, slot.held_bytes, gpu.started[0].dead) == (8, 0, True)
        there.there.act(ShutJob(JOB, keep=False))
        await until(lambda: there.tabs.browser.gpu_note == "it differs")


@pytest.mark.parametrize("gpu_ms", [9_000, 11_000])
@guarded()
async def test_with_long_units_it_is_kept_only_if_it_outruns_a_slot(packs, monkeypatch, gpu_ms):
    async def execute(child, data, real=FakeChild.execute):
        await real(child, data)
        first = 1 if len(gpu.calls) > 1 else 100
        return Execution(data, 1, first * gpu_ms if child.sandbox is gpu else 10_000)

    monkeypatch.setattr(FakeChild, "execute", execute)
    monkeypatch.setattr(checks, "spot_check", AsyncMock())
    async with rig(packs) as there:
        gpu = FakeGpu()
        await there.open(comparison=Tolerance())
        await there.order(3)
        await until(lambda: len(there.digests()) == 3)
        slot, there.native.unit_s = plug(there, gpu), FOREVER
        await until(lambda: there.of(ev.SlotsChanged))
        for unit in range(3, len(INPUTS)):
            there.there.act(Execute(JOB, unit, ()))
        await until(lambda: slot.declined or slot.executed == 19)
        units = 4 if (slow := gpu_ms > 10_000) else 19
        assert ("slower than one native slot" in str(slot.declined)) == slow
        assert (there.tabs.browser.gpu_units, there.tabs.all_units) == (units, units + 3)


@pytest.mark.parametrize(
    ("times_a_slot", "displaced", "generates", "kept"),
    [(3, 4, False, False), (3, 4, True, False), (5, 4, True, True), (0.5, 0, True, True)],
)
def test_it_has_to_outrun_the_slots_whose_memory_it_takes(times_a_slot, displaced, generates, kept):
    why = too_slow(Pace(100, 60_000), Pace(100, 60_000 * times_a_slot), displaced, generates)
    assert (not why) == kept


@pytest.mark.parametrize(
    ("model_mb", "weights_mb", "packed_mb", "own_mb", "generates"),
    [(416, 0, 0, 1536, False), (1, 920, 0, 1200, False), (1, 2000, 1700, 1200, True)],
    ids=["mpnet-base", "whisper-small", "3B at int4"],
)
def test_busy_slots_of_a_16_gb_machine_make_room_and_get_it_back(
    tmp_path, model_mb, weights_mb, packed_mb, own_mb, generates
):
    total_mb = share_of(8, 15_600).total_memory_mb  # the kernel and the firmware keep the rest
    keys = f"memory_mb = {total_mb}\ntotal_memory_mb = {total_mb}"
    config = loaded(tmp_path, f"gpu = true\nbrowser = false\nslots = 7\n{keys}")
    limits = Limits((weights_mb + packed_mb + own_mb) * MIB, 1000, MIB)
    sharing, work = Sharing(weights_mb * MIB, packed_mb * MIB), work_of(models.doubling())
    options = RunOptions(
        weights=(WeightBlob(cid_of(b""), MIB),) * weights_mb,
        decoding=Decoding(8) if generates else None,
    )
    manifest = replace(work.manifest, model_bytes=model_mb * MIB, limits=limits)
    work = replace(work, manifest=manifest, options=options)

    async def main():
        native, gpu = FakeSandbox(unit_s=10), FakeGpu(load_s=30)
        tabs = TabSlots(None, budget=lambda: jobs_bytes(config))
        pool = WorkerPool(native, 7, Governor(), None, config.units_memory_mb * MIB, tabs)
        tabs.present.append(slot := TabSlot(gpu, FairShare(), tabs.budget, probe=AsyncMock()))

        def alive():
            return sum(not one.dead for one in native.started)

        async def compute():
            while True:
                async with pool.child(JOB, bytes, limits, sharing=sharing) as child:
                    native_mb = weights_mb + own_mb * alive()
                    assert 512 + slot.held_bytes / MIB + native_mb <= total_mb
                    await child.execute(b"")

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(compute)
            await trio.sleep(25)
            before = alive()
            memory = memory_within(work, tabs.room_beside(slot, (weights_mb + own_mb) * MIB))
            given = replace(work, gpu_only_bytes=memory)
            with trio.fail_after(11):
                await until(lambda: tabs.make_room(slot, JOB, given), 1)
            child = await slot.child(JOB, given)
            await trio.sleep(100)
            assert not child.dead
            assert sum(divided_memory(given)) + 2 * model_mb * MIB == slot.held_bytes
            assert alive() == pool.slots_beside_gpu(limits, sharing) >= 1
            slot.end(JOB)
            await trio.sleep(25)
            assert alive() == before
            nursery.cancel_scope.cancel()

    run_jumping(main)


@guarded()
async def test_native_groups_end_for_a_decoder_and_fewer_begin(packs):
    async with rig(packs, budget=lambda: 256 * MIB) as there:
        there.pool.resize(4, 256 * MIB, 64 * MIB)
        there.native.load_s, gpu = FOREVER, FakeGpu(unit_s=FOREVER)
        gpu.ready, slot = False, plug(there, gpu, memory=256 * MIB)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(generate, there)
            await until(lambda: there.tabs.child_bytes)
            await trio.testing.wait_all_tasks_blocked()
            await there.order()
            await until(lambda: len(there.native.started) == 4)
            gpu.ready = True
            there.tabs.notify()
        await until(lambda: slot.wanted_bytes)
        assert (there.pool.contended, gpu.started) == (True, [])
        there.there.act(Withdraw(JOB, tuple(range(4)), kill=True))
        await until(lambda: gpu.groups)
        await there.order(4)  # its group may have taken all the others
        await until(lambda: sum(not one.dead for one in there.native.started) == 2)
        assert not there.pool.contended


@guarded()
async def test_it_skips_a_job_that_leaves_no_memory_for_the_check(packs):
    async with rig(packs, budget=lambda: 100 * MIB) as there:
        slot = await opened(there, FakeGpu(), memory=100 * MIB)
        assert "need 29 MiB more" in slot.declined[JOB]


@guarded()
async def test_it_waits_while_another_jobs_child_needs_the_memory(packs):
    async with rig(packs, budget=lambda: 1024 * MIB) as there:
        there.native.unit_s = FOREVER
        await there.open(job=OTHER, limits=Limits(1000 * MIB, 1000, MIB))
        slot = await opened(there, gpu := FakeGpu())
        await there.order(1, job=OTHER)
        await until(lambda: there.native.calls)
        await there.order()
        await until(lambda: there.tabs.browser.gpu_note == tab_runner.WAITS)
        assert (gpu.started, slot.wanted_bytes) == ([], 0)
        there.there.act(ShutJob(OTHER, keep=False))
        await until(lambda: gpu.calls)


@guarded()
async def test_without_native_slots_other_tabs_make_room_until_the_gpu_is_dropped(packs):
    memory = 130 * MIB  # for two copies
    async with rig(packs, only=True, budget=lambda: memory) as there:
        busy = FakeTab(unit_s=FOREVER)
        for _ in range(2):
            there.add(busy, memory_bytes=lambda: memory, tries_gpu=False)
        await there.open(comparison=Tolerance())
        await until(lambda: there.of(ev.SlotsChanged))
        await there.order()
        await until(lambda: len(busy.calls) == 2)
        (gpu := FakeGpu()).gpu_refusal = "it is slower"
        slot = plug(there, gpu, memory=memory)
        await until(lambda: slot.executed)
        assert gpu.works[0].gpu_bytes == slot.held_bytes == gpu.works[0].footprint
        assert (there.tabs.browser.gpu_units, there.tabs.browser.gpu_note) == (0, "it is slower")
