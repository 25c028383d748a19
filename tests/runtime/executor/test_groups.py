"""A volunteer's pipeline with a child that advances a group of units."""

from __future__ import annotations

import numpy as np
import pytest
import trio

from p2pfleet.core.effects import CheckItems, Execute, Withdraw
from p2pfleet.core.errors import Malformed
from p2pfleet.core.events import ItemsChecked, UnitExecuted, UnitFaulted
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.core.wire.generation import decode_drafts, encode_drafts, with_draft
from p2pfleet.ports.sandbox import Execution, ExecutionFault
from p2pfleet.runtime.crypto.private_jobs import UnitCipher
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.run_units import WITHHELD
from p2pfleet.runtime.executor.worker_pool import WorkerPool
from tests.runtime.fake_sandbox import LIMITS, FakeChild, FakeSandbox
from tests.runtime.workbench import JOB, ME, bench, job_of
from tests.sandbox.guarded import guarded
from tests.support.runtime.batches import batched
from tests.support.runtime.groups import INPUTS, OTHER, PROMPTS, script
from tests.support.runtime.screening import answer
from tests.support.waiting import until

__all__ = ["script"]


async def start(there, count, gap_ppm=2000):
    options = RunOptions(decoding=Decoding(8, gap_ppm=gap_ppm))
    await there.open(batched(there.packs, options, *INPUTS, lease_ms=40))
    for unit in range(count):
        there.act(Execute(JOB, unit, ()))


@guarded()
async def test_waiting_units_replace_finished_and_withdrawn_ones_in_one_child(packs, script):
    async with bench(packs) as there:
        await start(there, 70)
        await script.until(range(64))
        script.finish(1)
        there.act(Withdraw(JOB, (0,), kill=True))
        await script.until(range(2, 66))
        assert (await there.next(UnitExecuted)).unit == 1
        assert [child.dead for child in there.sandbox.started] == [False]


@guarded()
async def test_slots_get_equal_groups(packs, script):
    async with bench(packs, slots=2) as there:
        await start(there, 6)
        await until(lambda: sorted(map(len, script.groups.values())) == [3, 3], 0.002)
        assert set().union(*script.groups.values()) == set(range(6))


@guarded()
async def test_a_group_takes_no_more_units_while_another_job_waits(packs, script):
    async with bench(packs) as there:
        await start(there, 2)
        await script.until([0, 1])
        await there.open(job_of(packs, b"other"), OTHER)
        there.act(Execute(OTHER, 0, ()))
        await until(lambda: there.executor._children.contended, 0.002)
        there.act(Execute(JOB, 2, ()))
        await trio.sleep(0.05)
        script.finish(0, 1)
        done = [await there.next(UnitExecuted) for _ in range(3)]
        assert {(one.job, one.unit) for one in done} == {(JOB, 0), (JOB, 1), (OTHER, 0)}


@pytest.mark.parametrize("whole", [False, True])
@guarded()
async def test_only_an_execution_alone_fails_a_unit(packs, script, whole):
    async with bench(packs) as there:
        await start(there, 1)
        await script.until([0])
        there.sandbox.unit_fault = ExecutionFault("model", "it fails alone")
        if whole:
            script.fault = ExecutionFault("cpu", "the group is too slow")
        else:
            script.ends[0] = None
        fault = await there.next(UnitFaulted)
        assert (fault.kind, fault.reason) == ("model", WITHHELD)


def draft_cipher(prompts):
    """Return the cipher of the drafts of unit 0, which has these prompts."""
    return UnitCipher.of_input(encode_batch(prompts), b"\3" * 16, 0)


async def start_batches(there, script, size, count, draft=b""):
    batches = [encode_batch(PROMPTS[at : at + size]) for at in range(0, size * count, size)]
    options = RunOptions(size, size * count, decoding=Decoding(8))
    await there.open(batched(there.packs, options, *batches, lease_ms=40))
    for unit in range(count):
        there.act(Execute(JOB, unit, (), draft))
    await script.until(range(min(64, size * count)))


def tokens(*values):
    return np.int32(values).tobytes()


@guarded()
async def test_prompts_of_the_next_batch_replace_those_that_end(packs, script):
    async with bench(packs) as there:
        await start_batches(there, script, 30, 4)
        script.ends.update({item: Execution(answer([item]), 1, 2) for item in range(1, 31)})
        await script.until([0, *range(31, 94)])
        there.act(Withdraw(JOB, (1,), kill=True))
        await script.until([0, *range(60, 120)])
        script.ends[0] = Execution(answer([0]), 1, 2)
        done = await there.next(UnitExecuted)
        assert (done.unit, done.wall_ms) == (0, 60)
        assert done.digest == sha256(encode_batch([answer([item]) for item in range(30)]))
        draft = draft_cipher(PROMPTS[:30]).decrypt("draft", done.draft)
        assert decode_drafts(draft, 30) == [tokens(item) for item in range(30)]
        with pytest.raises(Malformed):
            draft_cipher(PROMPTS[1:31]).decrypt("draft", done.draft)


@pytest.mark.parametrize("readable", [True, False])
@guarded()
async def test_each_prompt_gets_its_part_of_a_draft(packs, script, readable):
    draft = encode_drafts([tokens(300, 4), b"", tokens(5)])
    draft = draft_cipher(PROMPTS[:3]).encrypt("draft", draft)
    async with bench(packs) as there:
        await start_batches(there, script, 3, 1, draft if readable else draft[:-1])
        drafted = [with_draft(PROMPTS[0], tokens(300, 4), 2000), PROMPTS[1]]
        drafted.append(with_draft(PROMPTS[2], tokens(5), 2000))
        assert list(script.inputs.values()) == (drafted if readable else PROMPTS[:3])


@guarded()
async def test_a_prompt_that_fails_alone_leaves_the_other_answers(packs, script, monkeypatch):
    async def alone(child, inputs):
        for item in (0, 2):
            if inputs[0] == with_draft(PROMPTS[item], tokens(item), 2000):
                return [Execution(answer([item]), 1, 1)]
        raise ExecutionFault("input", "it fails alone")

    monkeypatch.setattr(FakeChild, "execute_some", alone)
    async with bench(packs) as there:
        await start_batches(there, script, 3, 1)
        script.ends.update({item: Execution(answer([item]), 1, 1) for item in (0, 2)} | {1: None})
        output = encode_batch([answer([0]), "input: it fails alone", answer([2])])
        assert (await there.next(UnitExecuted)).digest == sha256(output)


@guarded()
async def test_an_audit_runs_in_the_child_of_the_publishers_group(packs, script, monkeypatch):
    async def slow(child, inputs):
        script.finish(*range(3, 6))  # the group must wait for its turn to hear of that
        await trio.sleep(0.05)
        assert not child.frozen
        assert script.ends
        return Execution(answer([7]), 1, 1)

    monkeypatch.setattr(FakeChild, "execute", slow)
    options = RunOptions(3, 6, decoding=Decoding(8))
    batches = encode_batch(PROMPTS[:3]), encode_batch(PROMPTS[3:6])
    packs.add(claimed := encode_batch([answer([7])] * 3))
    async with bench(packs) as there:
        await there.open(batched(packs, options, *batches, publisher=ME, lease_ms=40))
        there.act(Execute(JOB, 1, (), cores=1))
        await script.until(range(3, 6))
        there.act(CheckItems(JOB, 0, sha256(claimed), (1,), False))
        # The group goes on while the audit's output is compared, so either may end first.
        ended = {type(one): one for one in [await there.answers.receive() for _ in range(2)]}
        assert (ended[ItemsChecked].verdict, ended[UnitExecuted].unit) == ("same", 1)
        assert len(there.own.started) == 1


@guarded()
async def test_a_job_that_regenerates_has_no_groups(packs, script):
    async with bench(packs) as there:
        await start(there, 3, gap_ppm=0)
        assert {(await there.next(UnitExecuted)).unit for _ in range(3)} == {0, 1, 2}
        assert script.groups == {}


@pytest.mark.parametrize(("total", "each"), [(12, 3), (4, 1), (3, 1), (0, 1)])
def test_a_group_gets_spare_memory_only_without_idling_a_slot(total, each):
    pool = WorkerPool(FakeSandbox(), 4, Governor(), None, total * LIMITS.memory_bytes)
    raised = pool.with_spare_memory(LIMITS)
    assert raised.memory_bytes == each * LIMITS.memory_bytes
    assert pool.slots_for(raised) == pool.slots_for(LIMITS)
