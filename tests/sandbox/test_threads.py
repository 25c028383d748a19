"""Test that every thread of a sandboxed child is confined, and that the limits count them all."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import psutil
import pytest
import trio
from onnx import TensorProto, helper

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.core.model.memory import CacheSize
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox import SandboxConfig, open_sandbox
from p2pfleet.sandbox.inside.threads import STACK_BYTES
from p2pfleet.sandbox.unconfined import open_unconfined
from p2pfleet.system.descriptors import pid_of
from tests.generation import masked, tiny
from tests.support.waiting import until

from . import models
from .guarded import guarded
from .warm import EAGER

LIMITS = Limits(memory_bytes=256 * 2**20, cpu_ms=60_000, output_bytes=8 * 2**20)
X = np.ones((512, 512), np.float32) / 512


def products(count):
    """Return a model that multiplies a matrix of 512 rows with itself so many times."""
    nodes = [helper.make_node("MatMul", [f"x{n}", "x0"], [f"x{n + 1}"]) for n in range(count)]
    ends = [helper.make_tensor_value_info(f"x{n}", TensorProto.FLOAT, X.shape) for n in (0, count)]
    graph = helper.make_graph(nodes, "g", ends[:1], ends[1:])
    opsets = [helper.make_opsetid("", 17)]
    return helper.make_model(graph, opset_imports=opsets, ir_version=8).SerializeToString()


def statuses(job):
    """Return the kernel's status of each thread of a child, by its id."""
    found = {}
    for task in Path(f"/proc/{pid_of(job._child._pidfd)}/task").iterdir():
        lines = (line.partition(":") for line in (task / "status").read_text().splitlines())
        found[int(task.name)] = {name: value.strip() for name, _, value in lines}
    return found


@pytest.mark.parametrize("namespaces", [True, False])
@guarded()
async def test_every_thread_has_the_filter_no_privilege_and_the_lowest_priority(namespaces):
    async with open_sandbox(SandboxConfig(user_namespaces=namespaces)) as sandbox:
        job = await sandbox.start_threaded(4, models.doubling(), LIMITS, PLAIN)
        await job.load()
        threads = statuses(job)
        assert len(threads) == 4
        for number, status in threads.items():
            assert (status["Seccomp"], status["NoNewPrivs"]) == ("2", "1")
            assert int(status["CapEff"], 16) == int(status["CapPrm"], 16) == 0
            assert os.sched_getscheduler(number) == os.SCHED_IDLE
            assert os.getpriority(os.PRIO_PROCESS, number) == 19
        assert len({status["Seccomp_filters"] for status in threads.values()}) == 1


@guarded()
async def test_the_threads_compute_and_their_time_is_the_units():
    async with open_sandbox(EAGER) as sandbox:
        job = await sandbox.start_threaded(2, products(400), LIMITS, PLAIN)
        await job.load()
        process = psutil.Process(pid_of(job._child._pidfd))
        before = {one.id: one.user_time + one.system_time for one in process.threads()}
        done = await job.execute(models.bundle(x0=X))
        used = [one.user_time + one.system_time - before[one.id] for one in process.threads()]
    assert done.outputs == models.bundle(x400=X)
    assert min(used) > 0
    assert done.cpu_us / 1e6 > max(used) + min(used) / 2 - 0.02


@guarded()
async def test_freezing_stops_every_thread():
    async with open_sandbox(EAGER) as sandbox, trio.open_nursery() as nursery:
        job = await sandbox.start_threaded(3, products(5_000), LIMITS, PLAIN)
        await job.load()
        nursery.start_soon(job.execute, models.bundle(x0=X))
        await trio.sleep(0.05)
        job.freeze()
        await until(lambda: [one["State"][0] for one in statuses(job).values()] == ["T"] * 3)
        nursery.cancel_scope.cancel()


@guarded()
async def test_the_processor_limit_ends_a_child_with_threads():
    async with open_sandbox(EAGER) as sandbox:
        job = await sandbox.start_threaded(2, products(5_000), Limits(2**28, 100, 2**23), PLAIN)
        await job.load()
        with pytest.raises(ExecutionFault) as raised:
            await job.execute(models.bundle(x0=X))
    assert raised.value.kind == "cpu"


@guarded()
async def test_the_stacks_count_as_memory():
    async def runs(threads):
        job = await sandbox.start_threaded(threads, products(1), limits, PLAIN)
        try:
            await job.load()
            return (await job.execute(models.bundle(x0=X))).outputs == models.bundle(x1=X)
        except ExecutionFault:
            return False

    limits = Limits(6 * STACK_BYTES, 60_000, 2**23)  # eight threads need seven further stacks
    async with open_sandbox(EAGER) as sandbox:
        assert (await runs(4), await runs(8)) == (True, False)


@pytest.mark.parametrize("opened", [open_sandbox, open_unconfined])
@guarded()
async def test_the_cache_of_free_text_is_read_from_the_graph(opened):
    options, position = RunOptions(decoding=Decoding(8)), 2 * tiny.LAYERS * tiny.WIDTH * 4
    states = tiny.LAYERS * 4 * (3 * tiny.WIDTH + tiny.WIDTH * tiny.HEAD)
    expected = {
        tiny.prepared(tiny.decoder("genai")): CacheSize(position),
        tiny.decoder("optimum"): CacheSize(position),
        tiny.decoder("genai", states="builder"): CacheSize(position, states),
        masked.with_masks(tiny.decoder("genai")): None,
        models.doubling(): CacheSize(0),
        b"no model": CacheSize(0),
    }
    async with opened(EAGER) as sandbox:
        found = [await sandbox.free_text_cache(model, LIMITS, options) for model in expected]
    assert found == list(expected.values())
