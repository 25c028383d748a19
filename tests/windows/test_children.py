"""The limits of unconfined children, in a Windows Python."""

from __future__ import annotations

import numpy as np
import pytest

from tests.sandbox import models
from tests.windows import wine

pytestmark = pytest.mark.usefixtures("windows")

NODE = """
import sys, trio
from contextlib import aclosing
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.unconfined import UnconfinedSandbox
from p2pfleet.core.model.job import PLAIN, Limits
from p2pfleet.ports.sandbox import ExecutionFault

async def run(cpu_ms, model, *units):
    config = SandboxConfig(nice=0, wall_grace_ms=60_000)
    async with aclosing(UnconfinedSandbox(config, None)) as sandbox:
        job = await sandbox.start_threaded(2, model, Limits(2**26, cpu_ms, 2**20), PLAIN)
        await job.load()
        try:
            for unit in units:
                await job.execute(unit)
                print("done")
            with trio.fail_after(60):  # it keeps its memory, so the next reading ends it
                while True:
                    await job.execute(units[0])
        except ExecutionFault as fault:
            print(fault.kind)
"""


def test_the_node_enforces_memory_and_cpu_time() -> None:
    x, node, real = np.ones(1, np.float32), models.helper.make_node, models.TensorProto.FLOAT
    summing = models.model(
        [node("Expand", ["x", "n"], ["all"]), node("ReduceSum", ["all"], ["y"])],
        [("x", real, [1]), ("n", models.TensorProto.INT64, [1])],
        [("y", real, [1])],
    )
    small, large = (models.bundle(x=x, n=np.array([count])) for count in (2**22, 2**26))
    runs = (60_000, summing, small, large), (100, models.counting_loop(2**37), models.bundle(x=x))

    calls = "".join(f"trio.run(run, *{each})\n" for each in runs)
    done = wine.run("-c", wine.OTHERS_CPU_TIMES + NODE + calls)

    said = done.stdout.split()
    assert (said[:1], said[-2:]) == (["done"], ["memory", "cpu"]), done.stderr
