"""Each item of a batch has its own result or failure, and a model stays loaded between jobs."""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import partial

import numpy as np
import pytest
import trio
from onnx import TensorProto, helper, numpy_helper
from trio.testing import MockClock, wait_all_tasks_blocked

from p2pfleet.core.effects import Execute, OpenJob, ShutJob
from p2pfleet.core.errors import Malformed
from p2pfleet.core.events import JobUnavailable, UnitExecuted, UnitFaulted
from p2pfleet.core.model.ids import JobId, PeerId, cid_from_sha256
from p2pfleet.core.model.job import Limits, OptionsTable, RunOptions
from p2pfleet.core.wire.batches import (
    decode_batch,
    decode_inputs,
    encode_batch,
    failure,
    is_uniform,
)
from p2pfleet.core.wire.tensors import Tensor, decode_bundle, encode_bundle
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.executor.run_units import OVERFLOW, run_batch, run_items, run_units
from p2pfleet.runtime.executor.worker_pool import KEEP_WARM_S
from p2pfleet.sandbox import SandboxConfig, open_sandbox
from tests.runtime.fake_sandbox import LIMITS, FakeSandbox
from tests.runtime.workbench import JOB, bench, job_of
from tests.sandbox.guarded import guarded
from tests.support.runtime.batches import batched, lender, with_table

OTHER_JOB = JobId(b"\10" * 32)
ITEMS = [b"item %d" % number for number in range(10)]


@pytest.mark.parametrize(
    "data",
    [b"", b"\0\0\0", b"\0\0\0\2a", b"\x80\0\0\0", b"\x80\0\0\1\n", b"\x80\0\0\1\xff",
     b"\x80\0\1\1" + b"a" * 257, b"\0\0\0\0" * 65_537],
    ids=range(8),
)  # fmt: skip
def test_a_malformed_batch_is_refused(data):
    with pytest.raises(Malformed):
        decode_batch(data)


@pytest.mark.parametrize(
    "items", [[b"abc"] * 4, [b""] * 2, [b"abc", "abc", b"abc"], [b"abc", b"ab", b"abcd"]]
)
def test_records_that_only_look_alike_are_decoded_one_by_one(items):
    batch = encode_batch(items)
    assert is_uniform(batch, len(items)) == (len(set(items)) == 1)
    assert decode_batch(batch, len(items)) == decode_batch(batch) == items


def test_a_batch_has_exactly_its_items_and_an_input_no_failure():
    items = [b"one", failure("model", "caf\u00e9\n" + "x" * 300), b""]
    assert items[1] == "model: caf??" + "x" * 244
    assert decode_batch(encode_batch(items), 3) == items
    for count in (2, 4):
        with pytest.raises(Malformed):
            decode_batch(encode_batch(items), count)
    with pytest.raises(Malformed, match="marked as failed"):
        decode_inputs(encode_batch(items))


@guarded()
async def test_an_item_that_runs_out_of_memory_fails_alone_and_in_a_new_child():
    sandbox = FakeSandbox()
    sandbox.poison = ITEMS[4]
    found, _ = await run_items(ITEMS, lender(sandbox), LIMITS)
    assert found[:4] + found[5:] == ITEMS[:4] + ITEMS[5:]
    assert found[4].startswith("memory: ")
    assert "--memory-mb" in found[4]
    assert sandbox.calls.count([ITEMS[4]]) == 2


@pytest.mark.parametrize(("load", "unit"), [("model", None), (None, "wall"), (None, "killed")])
@guarded()
async def test_a_fault_of_the_model_or_the_machine_fails_no_item(load, unit):
    sandbox = FakeSandbox()
    sandbox.load_fault = load and ExecutionFault(load, "no")
    sandbox.unit_fault = unit and ExecutionFault(unit, "no")
    with pytest.raises(ExecutionFault) as raised:
        await run_items(ITEMS, lender(sandbox), LIMITS)
    assert raised.value.kind == (load or unit)


@guarded()
async def test_items_beyond_the_output_limit_fail_and_the_batch_fits():
    items, limits = [bytes([n]) * 200 for n in range(10)], Limits(2**26, 1000, 1_000)
    done = await run_batch(encode_batch(items), 10, lender(FakeSandbox()), limits)
    assert decode_batch(done.outputs) == items[:2] + [OVERFLOW] * 8
    assert len(done.outputs) <= 1_000


@guarded()
async def test_a_long_batch_gives_up_its_slot_after_the_cpu_limit_of_one_item():
    sandbox, turns = FakeSandbox(), []
    sandbox.units_a_call = 250  # each takes a microsecond
    lend = lender(sandbox)

    @asynccontextmanager
    async def counted(new):
        turns.append(new)
        async with lend(new) as child:
            yield child

    found = await run_items([b"x"] * 3_000, counted, Limits(2**26, 1, 2**20))
    assert found == ([b"x"] * 3_000, 3_000)
    assert (turns, len(sandbox.started)) == ([False] * 3, 1)


@guarded()
async def test_bad_items_among_good_ones_fail_alone_in_a_real_sandbox():
    value = helper.make_tensor_value_info
    graph = helper.make_graph(
        [helper.make_node("Gather", ["table", "x"], ["y"])],
        "lookup",
        [value("x", TensorProto.INT64, [1])],
        [value("y", TensorProto.INT64, [1])],
        [numpy_helper.from_array(np.arange(0, 100, 10), "table")],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    items = [
        encode_bundle((Tensor("x", "int64", (1,), index.to_bytes(8, "little")),))
        for index in (1, 2, 99, 3, 4)
    ]
    items.insert(4, b"no bundle")
    async with open_sandbox(SandboxConfig(idle=False, nice=0)) as sandbox:
        found, _ = await run_items(items, lender(sandbox, model.SerializeToString()), LIMITS)
    assert [
        item.partition(":")[0] if isinstance(item, str) else decode_bundle(item, 99)[0].data[0]
        for item in found
    ] == [10, 20, "model", 30, "input", 40]


@guarded()
async def test_a_unit_of_a_batched_job_is_answered_with_one_output(packs):
    options = RunOptions(6, 10, full_optimization=True)
    async with bench(packs) as there:
        await there.open(batched(packs, options, encode_batch(ITEMS[:6]), encode_batch(ITEMS[7:])))
        there.act(Execute(JOB, 0, ()))
        done = await there.next(UnitExecuted)
        assert decode_batch(packs.read(cid_from_sha256(done.digest))) == ITEMS[:6]
        assert there.sandbox.started[0].options.full_optimization
        there.act(Execute(JOB, 1, ()))
        assert (await there.next(UnitFaulted)).kind == "input"


@pytest.mark.parametrize(
    ("needs", "options"),
    [(("batches",), RunOptions(5, 6)), (("batches",), RunOptions(0, 1)),
     (("many_tensors",), RunOptions(5, 5))],
)  # fmt: skip
@guarded()
async def test_options_that_contradict_the_job_are_refused(packs, needs, options):
    manifest = with_table(
        packs, job_of(packs, b"x"), lambda t: OptionsTable(t.packs, t.units, needs, options)
    )
    async with bench(packs) as there:
        there.act(OpenJob(JOB, manifest, ()))
        assert (await there.next(JobUnavailable)).final


async def run_one(there, job, manifest):
    await there.open(manifest, job)
    there.act(Execute(job, 0, ()))
    await there.next(UnitExecuted)
    there.act(ShutJob(job, keep=False))


@pytest.mark.parametrize(
    ("change", "children"),
    [({}, 1), ({"publisher": PeerId(b"\11" * 32)}, 2), ({"limits": Limits(2**27, 1000, 2**20)}, 2)],
)
@guarded()
async def test_the_next_job_of_the_same_publisher_finds_the_model_loaded(packs, change, children):
    async with bench(packs) as there:
        await run_one(there, JOB, job_of(packs, b"one"))
        await run_one(there, OTHER_JOB, job_of(packs, b"two", **change))
        assert len(there.sandbox.started) == children


def test_a_model_that_no_job_needs_is_frozen_and_then_unloaded(packs):
    clock = MockClock()

    async def main():
        async with bench(packs) as there:
            await run_one(there, JOB, job_of(packs, b"one"))
            await wait_all_tasks_blocked()
            (child,) = there.sandbox.started
            assert (child.frozen, child.dead) == (True, False)
            clock.jump(KEEP_WARM_S + 1)
            await wait_all_tasks_blocked()
            assert child.dead

    trio.run(main, clock=clock)


@pytest.mark.parametrize("strict", [False, True])
@guarded()
async def test_a_child_that_is_not_trusted_fails_no_item(strict):
    items, limits = [bytes([n]) * 200 for n in range(10)], Limits(2**26, 1000, 1_000)
    options, sandbox = RunOptions(batch=10, items=10), FakeSandbox()
    run = partial(run_units, {0: encode_batch(items)}, lender(sandbox), options, strict=strict)
    assert decode_batch((await run(LIMITS))[0].outputs) == items
    if strict:
        with pytest.raises(ExecutionFault, match=r"^unsuited: .*limit"):
            await run(limits)
    else:
        assert OVERFLOW in decode_batch((await run(limits))[0].outputs)
    sandbox.unit_fault = ExecutionFault("unsuited", "no")
    with pytest.raises(ExecutionFault, match=r"^unsuited: no"):
        await run(LIMITS)
