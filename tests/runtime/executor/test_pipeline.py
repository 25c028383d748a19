"""Units go through the executor in company, and each has its own fate all the same."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import trio.testing

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.effects import Execute, OpenJob, ShutJob, Withdraw
from p2pfleet.core.events import InputsKnown, JobOpened, UnitExecuted, UnitFaulted, UnitUnavailable
from p2pfleet.core.model.ids import cid_of, sha256
from p2pfleet.runtime.executor import pipeline
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.pipeline import buffer, calls, queue
from p2pfleet.runtime.executor.worker_pool import WorkerPool
from tests.runtime.fake_sandbox import FOREVER, LIMITS, FakeSandbox
from tests.runtime.workbench import JOB, PUBLISHER, Bench, Peers, bench, job_of
from tests.sandbox.guarded import guarded
from tests.support.waiting import until

INPUTS = tuple(f"input {number:03}".encode() for number in range(101))
LARGE = tuple(bytes([number]) * 100_000 for number in range(20))


async def warm(there: Bench) -> None:
    """The job is open, and its last unit has shown that they are short."""
    await there.open(job_of(there.packs, *INPUTS))
    there.act(Execute(JOB, 100, ()))
    await there.next(UnitExecuted)
    there.sandbox.calls.clear()


def order(there: Bench, count: int) -> None:
    for unit in range(count):
        there.act(Execute(JOB, unit, (PUBLISHER,)))


async def answers(there: Bench, count: int) -> dict[int, object]:
    found = {(event := await there.answers.receive()).unit: event for _ in range(count)}
    await trio.testing.wait_all_tasks_blocked(0.02)
    assert there.quiet()
    return found


async def open_elsewhere(there: Bench) -> None:
    """A job of ``LARGE`` inputs, whose pack only others have."""
    await there.open(job_of(there.packs, *LARGE))
    there.packs.locate(cid_of(b"".join(LARGE)))[0].unlink()


def test_the_pipeline_names_no_tab() -> None:
    """Tabs are a consumer of its queue like any other."""
    modules = sorted(Path(pipeline.__file__).parent.glob("*.py"))
    assert Path(queue.__file__) in modules
    for module in modules:
        words = re.findall(r"[A-Z]?[a-z]+|[A-Z]+", module.read_text(encoding="utf-8"))
        named = {word.lower().removesuffix("s") for word in words} & {"tab", "browser", "visitor"}
        assert not named, module.name


@pytest.mark.parametrize("units_a_call", [7, 1_000])
@guarded()
async def test_short_units_share_calls_and_files(packs: FilePacks, units_a_call: int) -> None:
    async with bench(packs) as there:
        there.sandbox.units_a_call = units_a_call
        await warm(there)
        order(there, 100)
        found = await answers(there, 100)
    assert [found[unit].digest for unit in range(100)] == [sha256(each) for each in INPUTS[:100]]
    assert len(there.sandbox.calls) <= 20
    assert len({packs.locate(cid_of(each))[0] for each in INPUTS}) <= 8


@guarded()
async def test_a_fault_in_a_shared_call_is_that_of_one_unit(packs: FilePacks) -> None:
    async with bench(packs) as there:
        await warm(there)
        there.sandbox.poison = INPUTS[5]
        order(there, 100)
        found = await answers(there, 100)
    reason = "the unit exceeds the job's limit of 64 MiB of memory; retry with a higher --memory-mb"
    assert found.pop(5) == UnitFaulted(JOB, 5, "memory", reason)
    assert [type(event) for event in found.values()] == [UnitExecuted] * 99


@guarded()
async def test_a_unit_that_finds_a_used_child_full_runs_in_a_new_one(packs: FilePacks) -> None:
    async with bench(packs) as there:
        await warm(there)
        there.sandbox.poison = INPUTS[0]
        there.sandbox.on_start = lambda: setattr(there.sandbox, "poison", None)
        order(there, 1)
        assert isinstance((await answers(there, 1))[0], UnitExecuted)
        assert [child.dead for child in there.sandbox.started] == [True, False]


@guarded()
async def test_killing_one_unit_of_a_call_ends_the_child_and_the_others_run_again(
    packs: FilePacks,
) -> None:
    async with bench(packs) as there:
        await warm(there)
        there.sandbox.unit_s = FOREVER
        order(there, 5)
        await until(lambda: there.sandbox.calls)
        there.sandbox.unit_s = 0
        there.act(Withdraw(JOB, (2,), kill=True))
        assert sorted(await answers(there, 4)) == [0, 1, 3, 4]
        assert there.sandbox.started[0].dead


@guarded()
async def test_a_unit_that_is_not_wanted_and_that_its_call_did_not_reach_is_not_run(
    packs: FilePacks,
) -> None:
    async with bench(packs) as there:
        await warm(there)
        there.sandbox.unit_s, there.sandbox.units_a_call = 0.01, 1
        there.sandbox.on_call = lambda: there.act(Withdraw(JOB, (0, 1), kill=False))
        order(there, 3)
        assert sorted(await answers(there, 2)) == [0, 2]


@guarded()
async def test_inputs_come_ahead_within_a_bound_and_a_shut_job_leaves_no_task(
    packs: FilePacks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue, "AHEAD_BYTES", 500_000)
    async with bench(packs, peers=Peers(LARGE)) as there:
        there.sandbox.unit_s = FOREVER
        await open_elsewhere(there)
        order(there, 20)
        await until(lambda: there.sandbox.calls and len(there.peers.asked) >= 5)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert len(there.peers.asked) == 5
        there.act(ShutJob(JOB, keep=False))
        await until(lambda: not packs.owners() and not there.executor._scopes)


@guarded()
async def test_inputs_that_do_not_come_hold_up_no_other_unit(
    packs: FilePacks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffer, "LINGER_MS", 50)
    async with bench(packs, peers=Peers(LARGE[:4])) as there:
        there.peers.silent = {sha256(each) for each in LARGE[:3]}
        await open_elsewhere(there)
        order(there, 5)
        found = await answers(there, 2)
    assert {unit: type(event) for unit, event in found.items()} == {
        3: UnitExecuted,
        4: UnitUnavailable,
    }


@pytest.mark.parametrize(("size", "slots"), [(10, 4), (2**20, 3)])
@guarded()
async def test_large_inputs_count_against_the_memory_of_all_units(
    packs: FilePacks, monkeypatch: pytest.MonkeyPatch, size: int, slots: int
) -> None:
    monkeypatch.setattr(calls, "AHEAD_BYTES", 1000)
    workers = WorkerPool(FakeSandbox(), 4, Governor(), memory_bytes=4 * LIMITS.memory_bytes)
    async with bench(packs, workers=workers) as there:
        there.act(OpenJob(JOB, job_of(packs, bytes(size)), ()))
        await there.next(InputsKnown)
        assert (await there.next(JobOpened)).slots == slots
