"""The owner's tabs are further slots, and nothing that happens to one fails a unit."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Execute, SetPaused, ShutJob, Withdraw
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.ports.sandbox import Execution, ExecutionFault
from p2pfleet.ports.tabs import TabWork, Unsuited
from p2pfleet.ports.traffic import OverBudget, TrafficLimit
from p2pfleet.runtime.executor import inputs
from p2pfleet.runtime.executor.gpus import checks
from p2pfleet.runtime.executor.tab_slots import BrowserDemand, TabSlot
from p2pfleet.runtime.executor.tabs import tab_calls, tab_runner
from tests.runtime.fake_sandbox import FOREVER, FakeChild
from tests.runtime.workbench import JOB, Meter, job_of
from tests.sandbox.guarded import guarded
from tests.support.runtime.tabs import (
    INPUTS,
    OTHER,
    RIGHT,
    FakeTab,
    Rig,
    _short_waits,
    admit_all,
    rig,
)
from tests.support.waiting import until

__all__ = ["_short_waits"]


async def run_with(there: Rig, tab: FakeTab, **how: Any) -> TabSlot:
    """Open the job with this tab, and order all units."""
    slot = there.add(tab, **how)
    await there.open(comparison=Tolerance())
    await until(lambda: len(there.slots()) == 2)
    await there.order()
    return slot


@guarded()
async def test_a_tab_computes_beside_the_native_slot_and_the_core_learns_of_it(packs) -> None:
    async with rig(packs) as there:
        slot = await run_with(there, FakeTab())
        await there.completes()
        assert 0 < slot.executed < len(INPUTS)
        there.tabs.present.clear()
        there.tabs.notify()
        await until(lambda: there.slots() == [1, 3, 1])


@pytest.mark.parametrize("kind", ["killed", "wall", "unsuited"])
@pytest.mark.parametrize("when", ["load_fault", "unit_fault"])
@guarded()
async def test_the_units_of_a_failing_tab_run_natively(packs, kind: str, when: str) -> None:
    async with rig(packs) as there:
        setattr(tab := FakeTab(), when, ExecutionFault(kind, "no"))
        slot = await run_with(there, tab)
        await there.completes()
        assert tab.started
        assert slot.executed == 0


@guarded()
async def test_a_tab_that_keeps_failing_gets_no_more_of_the_job(packs) -> None:
    async with rig(packs) as there:
        there.native.unit_s, tab = FOREVER, FakeTab()
        tab.unit_fault = ExecutionFault("unsuited", "out of memory")
        slot = await run_with(there, tab)
        await until(lambda: there.slots() == [1, 3, 1])
        assert "out of memory" in slot.declined[JOB]
        assert len({call[0] for call in tab.calls}) == tab_runner.FAULTS_MAX
        there.there.act(ShutJob(JOB, keep=False))
        await until(lambda: not slot.declined and not there.tabs.watchers)


@pytest.mark.parametrize("large", [False, True])
@guarded()
async def test_a_fault_in_a_tab_fails_no_item_of_a_batch(packs, monkeypatch, large: bool) -> None:
    monkeypatch.setattr(checks.SpotChecks, "sample", AsyncMock())
    monkeypatch.setattr(inputs, "options_of", lambda table: RunOptions(batch=3, items=24))
    batches = [encode_batch(INPUTS[at : at + 3]) for at in range(0, 24, 3)]
    async with rig(packs) as there:
        slot = there.add(tab := FakeTab())
        execute = FakeChild.execute

        async def fails_once(child: FakeChild, data: bytes) -> Execution:
            if child.sandbox is tab and len(tab.started) == 1:
                if large:
                    return Execution(bytes(2**21), 1, 1)
                raise ExecutionFault("unsuited", "no")
            return await execute(child, data)

        monkeypatch.setattr(FakeChild, "execute", fails_once)
        await there.open(*batches)
        await until(lambda: len(there.slots()) == 2)
        await there.order(8)
        await until(lambda: len(there.digests()) == 8)
        assert there.digests() == {unit: sha256(data) for unit, data in enumerate(batches)}
        assert tab.calls
        assert slot.executed % 3 == 0


@guarded()
async def test_an_idle_slot_takes_over_from_a_slow_tab(packs, monkeypatch) -> None:
    monkeypatch.setattr(tab_calls, "MOVE_ON_S", 0.01)
    monkeypatch.setattr(tab_calls, "SLOW_S", FOREVER)
    async with rig(packs) as there:
        await run_with(there, tab := FakeTab(unit_s=FOREVER))
        await there.completes()
        assert tab.calls


@guarded()
async def test_a_tab_whose_result_differs_from_the_native_one_never_votes(packs, monkeypatch):
    async with rig(packs) as there:
        tab, execute = FakeTab(), FakeChild.execute

        async def errs(child: FakeChild, data: bytes) -> Execution:
            other = INPUTS[INPUTS.index(data) - 1]
            return await execute(child, other if child.sandbox is tab else data)

        monkeypatch.setattr(FakeChild, "execute", errs)
        slot = await run_with(there, tab)
        await there.completes()
        assert "differs" in slot.declined[JOB]


@guarded()
async def test_a_pause_ends_a_tabs_unit_at_once_and_it_runs_again_later(packs) -> None:
    async with rig(packs, only=True) as there:
        await run_with(there, tab := FakeTab(unit_s=FOREVER))
        await until(lambda: tab.calls)
        there.there.act(SetPaused(True, kill=False))
        assert tab.started[0].dead
        tab.unit_s = 0
        await trio.sleep(0.1)
        assert len(tab.started) == 1
        there.there.act(SetPaused(False, kill=False))
        await there.completes()
        assert not there.native.started


@guarded()
async def test_a_tab_rests_for_the_owners_processor_share(packs) -> None:
    async with rig(packs, only=True) as there:
        there.pool.governor.set_share(10)
        tab, times = FakeTab(unit_s=0.02), []
        tab.on_call = lambda: times.append(trio.current_time())
        await run_with(there, tab)
        await until(lambda: len(times) > 1)
        assert times[1] - times[0] >= 0.2


@guarded()
async def test_without_its_last_tab_a_node_of_tabs_releases_its_units(packs) -> None:
    async with rig(packs, only=True) as there:
        await run_with(there, tab := FakeTab(unit_s=FOREVER))
        await until(lambda: tab.calls)
        there.tabs.present.clear()
        there.tabs.notify()
        await until(lambda: len(there.of(ev.UnitUnavailable)) == len(INPUTS))
        assert there.slots() == [0, 2, 0]
        assert not there.native.started


@guarded()
async def test_a_node_of_tabs_releases_a_unit_that_fails_and_does_the_others(packs) -> None:
    async with rig(packs, only=True) as there:
        (tab := FakeTab()).poison = INPUTS[5]
        await run_with(there, tab)
        await until(lambda: len(there.digests()) == len(INPUTS) - 1 and there.of(ev.UnitFaulted))
        assert [(one.unit, one.kind) for one in there.of(ev.UnitFaulted)] == [(5, "wall")]


async def admit_none(*job: Any) -> TabWork:
    raise Unsuited("it is odd")


@pytest.mark.parametrize(
    ("admit", "terms", "limit", "why"),
    [
        (admit_none, {}, {}, "it is odd"),
        (admit_all, {"chosen": ()}, {}, "it is private"),
        (admit_all, {}, {"memory_bytes": 2**25}, "64 MiB of memory; the limit is 32 MiB"),
        (admit_all, {}, {"download_bytes": 1}, "for its model"),
    ],
)
@guarded()
async def test_a_tab_never_gets_a_job_that_does_not_suit_it(packs, admit, terms, limit, why):
    async with rig(packs, admit) as there:
        vars(tab := FakeTab()).update(limit)
        slot = there.add(tab)
        await there.open(**terms)
        await until(lambda: slot.declined)
        assert why in slot.declined[JOB]
        if not terms:
            await there.order()
            await there.completes()
        assert (there.slots(), tab.started) == ([1], [])


@guarded()
async def test_a_node_of_tabs_refuses_a_job_that_suits_none(packs) -> None:
    async with rig(packs, admit_none, only=True) as there:
        await there.open()
        await until(lambda: there.of(ev.JobUnavailable))
        assert there.of(ev.JobUnavailable)[0].final


@guarded()
async def test_two_jobs_take_turns_in_one_tab(packs) -> None:
    async with rig(packs, only=True) as there:
        await run_with(there, tab := FakeTab(unit_s=0.001))
        await there.open(job=OTHER)
        await until(lambda: len(there.slots()) == 4)
        await there.order(job=OTHER)
        await until(lambda: there.digests() == there.digests(OTHER) == RIGHT)
        assert sum(not child.dead for child in tab.started) == 1


@pytest.mark.parametrize("local", [False, True])
@guarded()
async def test_only_a_browser_on_this_machine_is_metered(packs, local: bool) -> None:
    async with rig(packs, only=True, metering=(meter := Meter())) as there:
        await run_with(there, FakeTab(), memory_bytes=(lambda: 2**30) if local else None)
        await there.completes()
        assert bool(meter.runs) == local


class Spent(TrafficLimit):
    def check(self, length: int) -> None:
        raise OverBudget("no traffic is left", length)


@guarded()
async def test_a_tab_that_counts_as_traffic_gets_nothing_beyond_the_daily_limit(packs) -> None:
    async with rig(packs) as there:
        slot = await run_with(there, tab := FakeTab(), traffic=Spent())
        await there.completes()
        assert (tab.started, slot.declined) == ([], {JOB: "no traffic is left"})


@guarded()
async def test_tabs_on_this_machine_load_no_more_jobs_than_fit_and_take_turns(packs) -> None:
    manifest = job_of(packs, *INPUTS)
    one_job = manifest.limits.memory_bytes + 2 * manifest.model_bytes
    loaded = []

    class Noting(FakeTab):
        def start(self, work: TabWork) -> FakeChild:
            loaded.append(sum(bool(slot.held_bytes) for slot in there.tabs.present))
            return super().start(work)

    async with rig(packs, only=True, budget=lambda: 2 * one_job) as there:
        for _ in range(4):
            there.add(Noting(unit_s=0.01), memory_bytes=lambda: 2 * one_job, tries_gpu=False)
        for job in (JOB, OTHER):
            await there.open(job=job, comparison=Tolerance())
        await until(lambda: len(there.of(ev.SlotsChanged)) == 2)
        assert set(there.slots()) == {0, 2 * tab_runner.CLAIMS_A_TAB}
        for job in (JOB, OTHER):
            await there.order(job=job)
        await until(lambda: there.digests() == there.digests(OTHER) == RIGHT)
        assert max(loaded) == 2
        there.tabs.native_bytes = lambda: one_job + 1
        there.tabs.shed()
        assert not any(slot.held_bytes for slot in there.tabs.present)


@pytest.mark.parametrize("case", ["suits", "exact", "no GPU", "too large"])
@guarded()
async def test_a_native_job_starts_the_browser_only_for_units_that_it_may_take(packs, case) -> None:
    async with rig(packs) as there:
        demand = there.tabs.browser = BrowserDemand(tries_gpu=case != "no GPU")
        await there.open(**({} if case == "exact" else {"comparison": Tolerance()}))
        await trio.testing.wait_all_tasks_blocked()
        if case == "too large":
            slot = there.add(FakeTab(), memory_bytes=lambda: 1)
            await until(lambda: slot.declined)
            there.tabs.present.clear()
            there.tabs.notify()
        assert not demand.changed.is_set()
        await there.order()
        await there.completes()
        assert (demand.changed.is_set(), demand.waiting) == (case == "suits", set())
        assert there.slots() == [1]


@guarded()
async def test_a_tab_gets_nothing_if_the_network_requires_a_newer_engine(packs) -> None:
    async with rig(packs, outdated=lambda: "too old") as there:
        slot = there.add(tab := FakeTab())
        await there.open()
        await until(lambda: slot.declined)
        await there.order()
        await there.completes()
        assert (slot.declined, tab.started) == ({JOB: "too old"}, [])


@guarded()
async def test_a_requirement_ends_a_tabs_running_unit_and_the_tab_returns_when_it_is_lifted(packs):
    why = [""]
    async with rig(packs, only=True, outdated=lambda: why[0]) as there:
        await run_with(there, tab := FakeTab(unit_s=FOREVER))
        await until(lambda: tab.calls)
        why[0] = "too old"
        there.tabs.notify()
        await until(lambda: len(there.of(ev.UnitUnavailable)) == len(INPUTS))
        assert (tab.started[0].dead, there.slots()[-1], there.of(ev.UnitFaulted)) == (True, 0, [])
        why[0], tab.unit_s = "", 0.001
        there.tabs.notify()
        await until(lambda: there.slots()[-1])
        there.events.clear()
        await there.order()
        await there.completes()


@pytest.mark.parametrize("kill", [False, True])
@guarded()
async def test_a_unit_that_loses_its_claim_in_a_tab_is_answered_unless_it_is_stopped(
    packs, monkeypatch, kill
) -> None:
    run_units = tab_calls.run_units

    async def overtaken(*given, **named):
        there.there.act(Withdraw(JOB, (0,), kill=kill))
        return await run_units(*given, **named)

    monkeypatch.setattr(tab_calls, "run_units", overtaken)
    async with rig(packs, only=True) as there:
        there.add(tab := FakeTab())
        await there.open(comparison=Tolerance())
        await until(lambda: len(there.slots()) == 2)
        await there.order(1)
        await until(lambda: tab.started)
        there.there.act(Execute(JOB, 1, ()))
        await until(lambda: 1 in there.digests())
        assert (0 in there.digests()) != kill
