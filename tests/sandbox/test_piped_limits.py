"""Piped children keep their limits without the kernel's help, and count all their threads."""

from __future__ import annotations

import time
from contextlib import aclosing

import msgspec
import numpy as np
import psutil
import pytest

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions, WeightBlob
from p2pfleet.ports.sandbox import ExecutionFault, RemoteModel
from p2pfleet.sandbox import watched_job
from p2pfleet.sandbox.inside import boot
from p2pfleet.sandbox.inside.model import Model
from p2pfleet.sandbox.job import Stopwatch
from p2pfleet.sandbox.reader import ModelReader
from p2pfleet.sandbox.unconfined import UnconfinedSandbox
from tests.runtime.fake_sandbox import REPORT
from tests.support.unconfined import LIAR, LIMITS, MB

from . import models
from .guarded import guarded
from .warm import EAGER

EMPTY = models.bundle()
DONE = f"say(pack(['done', 1, [[{EMPTY!r}, 0]]])); take()"
TIGHT = Limits(16 * MB, 100, MB)


@pytest.fixture
def script(tmp_path, monkeypatch):
    """Replace the child by code that runs as its first unit, and sets no limit of its own."""
    monkeypatch.setattr(boot, "__file__", str(path := tmp_path / "child.py"))
    monkeypatch.setattr(watched_job, "CALL_SLACK_MS", 0)
    monkeypatch.setattr(watched_job, "RUNTIME_BYTES", 32 * MB)
    monkeypatch.setattr(type(EAGER), "wall_ms", lambda *_: 30_000)
    return lambda code: path.write_text(f"{LIAR}import time\nok(); take()\n{code}\n")


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize(
    ("code", "outcome"),
    [
        ("held = b'x' * 2**27; take()", "memory"),
        ("while True: pass", "cpu"),
        (f"held = b'x' * 2**22; time.sleep(0.3); {DONE}", EMPTY),
    ],
    ids=["memory", "cpu", "waiting"],
)
@guarded()
async def test_the_node_ends_only_a_child_that_exceeds_a_limit(script, remote, code, outcome):
    script(code)
    # Filling the memory takes processor time too.
    limits = msgspec.structs.replace(TIGHT, cpu_ms=60_000) if outcome == "memory" else TIGHT
    if remote:
        job = await ModelReader(EAGER, REPORT).start_remote(b"m", limits, PLAIN, RemoteModel(id, 1))
    else:
        job = await UnconfinedSandbox(EAGER, REPORT).start(b"m", limits)
    try:
        await job.load()
        job.freeze()
        job.thaw()
        found = (await job.execute(EMPTY)).outputs
    except ExecutionFault as fault:
        found = fault.kind
    finally:
        job.kill()
        await job._child.end(0)
    assert found == outcome


@pytest.mark.parametrize("group", [False, True])
@guarded()
async def test_cpu_time_may_be_the_wall_time_of_every_thread(script, monkeypatch, group):
    units = [[EMPTY, 5_000_000]]
    script(f"say(pack({['advanced', 1, units, [0], []] if group else ['done', 1, units]})); take()")
    monkeypatch.setattr(Stopwatch, "elapsed", lambda _: 1)
    async with aclosing(UnconfinedSandbox(EAGER, REPORT)) as sandbox:
        job = await sandbox.start_threaded(3, b"m", LIMITS, PLAIN)
        await job.load()
        done = await (job.advance({0: EMPTY}) if group else job.execute_some([EMPTY]))
    assert (done[0].cpu_ms, done[0].wall_ms) == (3000, 1000)


def test_the_clock_of_several_threads_is_that_of_the_process(monkeypatch):
    monkeypatch.setattr(time, "process_time_ns", lambda: -1)
    assert Model(models.doubling, threads=2).clock_ns() == -1 < Model(models.doubling).clock_ns()


@guarded()
async def test_a_child_gets_its_threads_and_room_for_their_stacks():
    counts, x = [], np.ones(1, np.float32)
    async with aclosing(UnconfinedSandbox(EAGER, REPORT)) as sandbox:
        for threads in (1, 8):
            job = await sandbox.start_threaded(threads, models.doubling(), TIGHT, PLAIN)
            await job.load()
            assert (await job.execute(models.bundle(x=x))).outputs == models.bundle(y=2 * x)
            counts.append(psutil.Process(job._child.process.pid).num_threads())
    assert counts[1] - counts[0] == 7


@pytest.mark.parametrize(
    ("model", "decoding", "blobs", "most"),
    [
        (b"", Decoding(8), 32, 16),
        (b"", Decoding(8), 2, 2),
        (b"", None, 32, 1),
        (b"", Decoding(8, gap_ppm=0), 32, 1),
        (b"", Decoding(8, numeric_class=bytes(32)), 32, 1),
        (b'"\tScatterND', Decoding(8), 32, 1),
    ],
)
def test_only_jobs_that_tolerate_other_rounding_get_threads(model, decoding, blobs, most):
    options = RunOptions(decoding=decoding, weights=(WeightBlob(bytes(32), 64 * MB),) * blobs)
    assert UnconfinedSandbox(EAGER, REPORT).most_threads(model, options) == most
