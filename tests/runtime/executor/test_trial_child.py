"""Audits run in the child of the job's trial, if that has exactly the job's limits and options."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from p2pfleet.core.effects import Execute
from p2pfleet.core.events import UnitExecuted
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.core.wire.tables import decode_table
from p2pfleet.runtime.executor.worker_pool import WarmChild
from tests.runtime.fake_sandbox import LIMITS
from tests.runtime.workbench import JOB, ME, bench, job_of
from tests.sandbox.guarded import guarded


@pytest.mark.parametrize(
    ("limits", "options", "kept"),
    [
        (LIMITS, PLAIN, True),
        (replace(LIMITS, output_bytes=2 * LIMITS.output_bytes), PLAIN, False),
        (LIMITS, RunOptions(full_optimization=True), False),
    ],
)
@guarded()
async def test_only_a_child_like_a_volunteers_is_kept(packs, limits, options, kept):
    async with bench(packs, own_slots=2, own_memory_bytes=8 * LIMITS.memory_bytes) as there:
        manifest = job_of(packs, b"x", publisher=ME, limits=LIMITS)
        table = decode_table(packs.read(manifest.table))
        children = [await there.own.load(b"model", limits, options) for _ in range(2)]
        for child in children:
            there.executor.adopt(manifest, table, b"model", WarmChild(child, limits, options, 1.0))
        await there.open(manifest)
        there.act(Execute(JOB, 0, ()))
        await there.next(UnitExecuted)
        assert [child.dead for child in children] == [not kept, True]
        assert len(there.own.started) == (2 if kept else 3)
