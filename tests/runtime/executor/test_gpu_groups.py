"""A GPU decodes groups of prompts as one more slot, and none of its faults fails a unit."""

from __future__ import annotations

import struct
from unittest.mock import AsyncMock

import pytest

from p2pfleet.core import events as ev
from p2pfleet.core.effects import SetPaused
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.rules.tabs import GENERATES, NEEDS_GPU
from p2pfleet.core.wire.tensors import Tensor, encode_bundle
from p2pfleet.ports.tabs import Unsuited
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.tab_slots import BrowserDemand
from tests.runtime.fake_sandbox import FOREVER
from tests.runtime.workbench import JOB
from tests.sandbox.guarded import guarded
from tests.support.runtime.batches import batched
from tests.support.runtime.gpu import LOST, OPTIONS, FakeGpu, generate, plug
from tests.support.runtime.tabs import INPUTS, OTHER, RIGHT, FakeTab, _short_waits, rig  # noqa: F401
from tests.support.waiting import until


@guarded()
async def test_only_the_tab_with_the_gpu_generates_and_keeps_its_model_for_the_next_part(packs):
    async with rig(packs, only=True) as there:
        there.add(plain := FakeTab(), memory_bytes=lambda: 2**30, tries_gpu=False)
        phone, slot = there.add(FakeTab()), plug(there, gpu := FakeGpu())
        await generate(there)
        await there.completes()
        assert (there.slots(), max(gpu.groups), slot.executed) == ([0, 1], 24, 24)
        assert (plain.started, phone.tab.started, phone.declined) == ([], [], {JOB: GENERATES})
        await generate(there, OTHER)
        await until(lambda: there.digests(OTHER) == RIGHT)
        assert [one.adapter for one in gpu.works] == ["G"]


@guarded()
async def test_a_browser_without_the_gpu_refuses_the_job(packs):
    async with rig(packs, only=True) as there:
        there.tabs.browser = BrowserDemand(tries_gpu=False)
        await generate(there)
        assert NEEDS_GPU in there.of(ev.JobUnavailable)[0].reason


@guarded()
async def test_a_gpu_with_little_memory_is_probed_again_and_goes_on_in_smaller_groups(packs):
    async with rig(packs, only=True) as there:
        slot = plug(there, gpu := FakeGpu(room=10))
        await generate(there)
        await there.completes()
        assert (gpu.groups[:2], slot.probe.await_count, slot.declined) == ([24, 8], 2, {})


@pytest.mark.parametrize("why", ["the GPU was lost", "it is wrong"])
@guarded()
async def test_a_gpu_that_keeps_failing_or_is_refused_gives_all_units_back(packs, why):
    async with rig(packs, only=True) as there:
        refusal = AsyncMock(side_effect=Unsuited(why)) if "wrong" in why else None
        slot = plug(there, gpu := FakeGpu(room=0), refusal)
        await generate(there)
        await until(lambda: len(there.of(ev.UnitUnavailable)) == len(INPUTS))
        assert not there.of(ev.UnitFaulted, ev.UnitExecuted)
        assert why in slot.declined[JOB]
        assert (len(gpu.started), slot.held_bytes) == (0 if refusal else 3, 0)


@pytest.mark.parametrize(("passes", "memory"), [(True, 2**30), (False, 2**30), (True, None)])
@guarded()
async def test_another_job_gets_the_gpu_only_with_a_pass_and_spare_memory(packs, passes, memory):
    async with rig(packs, only=True) as there:
        manifest = batched(packs, RunOptions(), *INPUTS)
        needed = manifest.limits.memory_bytes + 2 * manifest.model_bytes
        probe = None if passes else AsyncMock(side_effect=Unsuited("it is wrong"))
        slot = plug(there, gpu := FakeGpu(), probe, memory or needed)
        await there.open(comparison=Tolerance())
        await until(lambda: there.of(ev.SlotsChanged))
        await there.order()
        await there.completes()
        second = needed if passes and memory else 0
        assert (gpu.works[0].gpu_bytes, slot.held_bytes) == (second, needed + second)


@guarded()
async def test_a_native_slot_finds_a_wrong_answer_of_the_gpu_before_it_is_sent(packs):
    wrong = encode_bundle((Tensor("tokens", "int32", (1,), struct.pack("<i", 7)),))
    async with rig(packs) as there:
        slot = plug(there, FakeGpu(output=wrong))
        await generate(there)
        await there.completes()
        assert "differs" in slot.declined[JOB]


@guarded()
async def test_a_pause_ends_the_model_at_once_and_loses_no_unit(packs):
    async with rig(packs, only=True) as there:
        plug(there, gpu := FakeGpu(unit_s=FOREVER))
        await generate(there)
        await until(lambda: gpu.groups)
        there.there.act(SetPaused(paused=True, kill=False))
        assert gpu.started[0].dead
        gpu.unit_s = 0
        there.there.act(SetPaused(paused=False, kill=False))
        await there.completes()


@guarded()
async def test_the_gpu_rests_after_each_call_for_the_owners_share(packs, monkeypatch):
    monkeypatch.setattr(Governor, "rest", rest := AsyncMock())
    async with rig(packs, only=True) as there:
        plug(there, gpu := FakeGpu())
        await generate(there)
        await there.completes()
        assert rest.await_count == len(gpu.groups)


@guarded()
async def test_a_decoder_displaces_a_busy_tab_whose_memory_it_needs(packs):
    memory = 3 * 2**25  # for one job and a half
    async with rig(packs, only=True, budget=lambda: memory) as there:
        there.add(busy := FakeTab(unit_s=FOREVER), memory_bytes=lambda: memory, tries_gpu=False)
        await there.open(job=OTHER, comparison=Tolerance())
        await until(lambda: there.of(ev.SlotsChanged))
        await there.order(1, job=OTHER)
        await until(lambda: busy.calls)
        plug(there, FakeGpu(), memory=memory)
        await generate(there)
        await until(lambda: there.digests() == RIGHT)
        assert busy.started[0].dead
        assert not there.of(ev.UnitFaulted)


@guarded()
async def test_large_weights_that_fail_in_one_tab_are_not_tried_in_every_other(packs):
    memory = 3 * 2**25  # for one tab at a time
    async with rig(packs, only=True, budget=lambda: memory) as there:
        there.tabs.browser, tab = BrowserDemand(tries_gpu=False), FakeTab()
        tab.load_fault = LOST
        for _ in range(7):
            there.add(tab, memory_bytes=lambda: memory, tries_gpu=False)
        await generate(there, options=RunOptions(weights=OPTIONS.weights))
        await until(lambda: there.of(ev.SlotsChanged)[-1].skipped)
        assert len(tab.started) == 3
