"""The executor runs a publisher's own share on the cores that it was given, behind its audits."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from p2pfleet.core.effects import Execute
from p2pfleet.core.events import UnitExecuted
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import RunOptions
from p2pfleet.ports.sandbox import Execution
from p2pfleet.runtime.executor.run_units import run_items
from tests.runtime.fake_sandbox import LIMITS, FakeChild, FakeSandbox
from tests.runtime.workbench import JOB, ME, bench, job_of
from tests.sandbox.guarded import guarded
from tests.support.runtime.batches import MEMORY, batched, lender
from tests.support.runtime.groups import INPUTS, script
from tests.support.waiting import until

__all__ = ["script"]
UNITS = [bytes([number]) for number in range(12)]
LONG_MS = 10**12


class Gate:
    """Holds each execution until the test lets it end."""

    def __init__(self):
        self.running = {}

    async def execute(self, inputs):
        self.running[inputs[0]] = ended = trio.Event()
        await ended.wait()
        return Execution(inputs, 10**6, 1_000)

    async def until(self, count):
        await until(lambda: len(self.running) >= count, 0.002)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert len(self.running) == count


@pytest.fixture
def gate(monkeypatch):
    found = Gate()
    monkeypatch.setattr(FakeChild, "execute", lambda child, inputs: found.execute(inputs))
    # Waiting calls alone would never get a second child.
    monkeypatch.setattr("p2pfleet.runtime.executor.slots.LEAST_LOAD_S", 1e6)
    return found


async def share(there, cores, left_ms=LONG_MS):
    await there.open(job_of(there.packs, *UNITS, publisher=ME))
    for unit in range(10):
        there.act(Execute(JOB, unit, (), cores=cores, left_ms=left_ms))


@pytest.mark.parametrize(
    ("cores", "left_ms", "used"), [(4, LONG_MS, 4), (2, LONG_MS, 2), (4, 9, 1)]
)
@guarded()
async def test_it_starts_on_all_its_cores_if_there_is_enough_work(
    packs, gate, cores, left_ms, used
):
    async with bench(packs, own_slots=4, own_memory_bytes=8 * MEMORY) as there:
        await share(there, cores, left_ms)
        await gate.until(used)


@guarded()
async def test_an_audit_runs_on_a_core_that_the_share_does_not_have(packs, gate):
    async with bench(packs, own_slots=4, own_memory_bytes=8 * MEMORY) as there:
        await share(there, 2)
        await gate.until(2)
        there.act(Execute(JOB, 11, ()))
        await gate.until(3)
        assert 11 in gate.running


@guarded()
async def test_an_audit_gets_the_next_free_core(packs, gate):
    async with bench(packs, own_slots=2, own_memory_bytes=8 * MEMORY) as there:
        await share(there, 2)
        await gate.until(2)
        there.act(Execute(JOB, 11, ()))
        await until(lambda: there.executor._pipelines[JOB].queue.ahead.get(11), 0.002)
        await gate.until(2)
        gate.running.popitem()[1].set()
        await gate.until(2)
        assert 11 in gate.running


@pytest.mark.parametrize(("own_slots", "lendings"), [(0, 1), (1, 4)])
@guarded()
async def test_an_own_batch_returns_its_child_between_slow_items(monkeypatch, own_slots, lendings):
    async def execute_some(child, bundles):
        await trio.lowlevel.checkpoint()
        return [Execution(bundles[0], 150_000, 150)]

    monkeypatch.setattr(FakeChild, "execute_some", execute_some)
    lend, lent = lender(FakeSandbox()), []
    await run_items(UNITS[:4], lambda new: lent.append(new) or lend(new), LIMITS, own_slots)
    assert len(lent) == lendings


@guarded()
async def test_own_prompts_are_decoded_in_groups_which_an_audit_joins(packs, script):
    options = RunOptions(decoding=Decoding(8, gap_ppm=2000))
    async with bench(packs) as there:
        await there.open(batched(packs, options, *INPUTS, publisher=ME, lease_ms=40))
        for unit in range(69):
            there.act(Execute(JOB, unit, (), cores=1))
        await script.until(range(64))
        there.act(Execute(JOB, 69, ()))
        await trio.sleep(0.2)
        script.finish(0)
        await script.until([*range(1, 64), 69])
        assert (await there.next(UnitExecuted)).unit == 0
