"""Test that the sandbox's results equal those of plain onnxruntime, bit for bit."""

from __future__ import annotations

from typing import Any

import numpy as np
import onnxruntime as ort
import pytest
import trio

from p2pfleet.core.model.job import Limits
from p2pfleet.sandbox.inside.model import session_options

from . import models
from .guarded import guarded
from .models import bundle
from .warm import warm_sandbox

pytestmark = pytest.mark.usefixtures("warm_pool")

LIMITS = Limits(memory_bytes=512 * 2**20, cpu_ms=20_000, output_bytes=256 * 2**20)


def in_process(model: bytes, **inputs: Any) -> bytes:
    session = ort.InferenceSession(model, session_options(), providers=["CPUExecutionProvider"])
    names = [output.name for output in session.get_outputs()]
    outputs = session.run(names, {name: np.asarray(value) for name, value in inputs.items()})
    return bundle(**dict(zip(names, outputs, strict=True)))


@guarded()
async def test_sums_are_those_of_the_same_session_in_process() -> None:
    x = np.random.default_rng(2).standard_normal(5000) * 50
    async with warm_sandbox() as sandbox:
        for dtype in ("float16", "float32", "float64", "int32", "int64"):
            model = models.doubling(dtype)
            job = await sandbox.load(model, LIMITS)
            outputs = (await job.execute(bundle(x=x.astype(dtype)))).outputs
            assert outputs == in_process(model, x=x.astype(dtype))


@guarded()
async def test_products_and_softmax_are_those_of_the_same_session_in_process() -> None:
    model = models.matmul(64)
    async with warm_sandbox() as sandbox:
        job = await sandbox.load(model, LIMITS)
        for rows in (0, 1, 7, 300):
            x = np.random.default_rng(rows).standard_normal((rows, 64)).astype(np.float32)
            assert (await job.execute(bundle(x=x))).outputs == in_process(model, x=x)


@guarded()
async def test_a_thousand_units_run_on_one_child() -> None:
    async with warm_sandbox() as sandbox:
        job = await sandbox.load(models.doubling(), LIMITS)
        for i in range(1000):
            x = np.full(i % 50, i, np.float32)
            execution = await job.execute(bundle(x=x))
            assert execution.outputs == bundle(y=x + x)
            # Also of those that are over long before the kernel's clock ticks.
            assert 0 < execution.cpu_us <= execution.wall_ms * 1000


@guarded()
async def test_large_bundles_travel_through_the_arena_and_small_ones_beside_it() -> None:
    async with warm_sandbox() as sandbox:
        job = await sandbox.load(models.doubling("uint8"), LIMITS)
        for size in (64 * 1024 - 64, 3, 64 * 1024, 5 * 2**20, 3, 64 * 2**20, 5 * 2**20, 3):
            x = np.resize(np.arange(251, dtype=np.uint8), size)
            assert (await job.execute(bundle(x=x))).outputs == bundle(y=x + x)


@guarded()
async def test_a_model_of_32_mb_runs_within_a_memory_limit_of_256_mb() -> None:
    weights = np.random.default_rng(3).standard_normal((16, 2**19)).astype(np.float32)
    model = models.matmul(16, weights)
    x = np.ones((2, 16), np.float32)
    limits = Limits(memory_bytes=256 * 2**20, cpu_ms=20_000, output_bytes=16 * 2**20)
    async with warm_sandbox() as sandbox:
        job = await sandbox.load(model, limits)

        assert (await job.execute(bundle(x=x))).outputs == in_process(model, x=x)


@guarded()
async def test_children_work_side_by_side_without_mixing_their_answers() -> None:
    async with warm_sandbox() as sandbox:
        jobs = [await sandbox.load(models.doubling(), LIMITS) for _ in range(4)]
        answers: dict[int, list[bytes]] = {i: [] for i in range(4)}

        async def work(number: int) -> None:
            for size in (10, 40_000, 10):
                x = np.full(size, number, np.float32)
                answers[number].append((await jobs[number].execute(bundle(x=x))).outputs)

        async with trio.open_nursery() as nursery:
            for number in range(4):
                nursery.start_soon(work, number)
        assert sandbox.children == 4

    assert answers == {
        number: [bundle(y=np.full(size, 2 * number, np.float32)) for size in (10, 40_000, 10)]
        for number in range(4)
    }


@guarded()
async def test_small_units_share_a_call() -> None:
    sizes = [3, 3, 0, 5, 40_000, *[1_000] * 40, *[1] * 300]
    inputs, calls = [bundle(x=np.ones(size, np.float32)) for size in sizes], 0
    async with warm_sandbox() as sandbox:
        job = await sandbox.load(models.doubling(), LIMITS)
        while inputs:
            del inputs[: len(await job.execute_some(inputs))]
            calls += 1
        assert calls < 30

        job = await sandbox.load(models.doubling(), Limits(2**28, 20_000, 1_024))
        small = bundle(x=np.ones(200, np.float32))
        await job.execute(small)
        assert len(await job.execute_some([small, small])) == 2, "the output limit is per unit"
