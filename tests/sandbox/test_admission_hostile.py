"""Every hostile model, in the real sandbox: it ends as it should, and an honest one runs next.

P2PFLEET_HOSTILE_MODELS names a folder of further ones (see ``tests.hostile.from_folder``).
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from p2pfleet.core.model.job import PLAIN, Limits
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox import SandboxPool
from tests.hostile import FAMILIES, HARMLESS_SAMPLES, HOSTILE, RUNS, Hostile, from_folder
from tests.support.tiers import long_except

from . import models
from .guarded import guarded
from .models import bundle
from .warm import eager, warm_sandbox

pytestmark = pytest.mark.usefixtures("warm_pool")

MB = 2**20
LIMITS = Limits(memory_bytes=512 * MB, cpu_ms=1_000, output_bytes=64 * MB)
# Less than the four seconds for which the catalogue is written: what ends there at a limit ends
# here at the same or at an earlier one, and the rest takes milliseconds.
CONFIG = eager(load_cpu_ms=2_000, load_wall_ms=120_000, wall_factor=100)


async def end_of(sandbox: SandboxPool, hostile: Hostile, threads: int) -> tuple[str, str]:
    """How it ends: the kind of the fault and its reason, or ("runs", "")."""
    try:
        job = await sandbox.start_threaded(threads, hostile.model(), LIMITS, PLAIN)
        await job.load()
    except ExecutionFault as fault:
        return fault.kind, fault.reason
    try:
        await job.execute(bundle(**hostile.feeds))
    except ExecutionFault as fault:
        return fault.kind, fault.reason
    finally:
        job.kill()  # too large an output leaves it alive
    return RUNS, ""


async def check_that_it_still_serves(sandbox: SandboxPool) -> None:
    assert sandbox.children == 0
    job = await sandbox.load(models.doubling(), LIMITS)
    outputs = (await job.execute(bundle(x=np.ones(1, np.float32)))).outputs
    assert outputs == bundle(y=np.full(1, 2, np.float32))
    job.kill()


async def wrong_ends(sandbox: SandboxPool, hostiles: Sequence[Hostile], threads: int) -> list[str]:
    wrong = []
    for hostile in hostiles:
        kind, reason = await end_of(sandbox, hostile, threads)
        if not hostile.ended_well(kind, reason):
            wrong.append(f"{hostile.name} ended as {kind} ({reason}), not as {hostile.ends}")
        await check_that_it_still_serves(sandbox)
    return wrong


# In CI, e2e/jobs/test_hostile_models.py runs the same models with one thread.
@pytest.mark.parametrize("threads", long_except([1, 2], 2))
@pytest.mark.parametrize("family", FAMILIES)
@guarded(300)
async def test_a_class_of_hostile_models_ends_as_it_should_and_honest_work_goes_on(
    family: str, threads: int
) -> None:
    async with warm_sandbox(CONFIG) as sandbox:
        server = sandbox.server_pid
        wrong = await wrong_ends(sandbox, [one for one in HOSTILE if one.family == family], threads)
        assert sandbox.server_pid == server

    assert wrong == []


if "P2PFLEET_HOSTILE_MODELS" in os.environ:

    @pytest.mark.parametrize("threads", [1, 2])
    @guarded(300)
    async def test_a_folder_of_hostile_models_ends_in_refusals_and_limits(threads) -> None:
        hostiles = from_folder(Path(os.environ["P2PFLEET_HOSTILE_MODELS"]), HARMLESS_SAMPLES)
        assert hostiles
        async with warm_sandbox(CONFIG) as sandbox:
            assert await wrong_ends(sandbox, hostiles, threads) == []
