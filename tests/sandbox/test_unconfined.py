"""The executor without a sandbox says what it is, distrusts its children and leaves none behind."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import aclosing
from pathlib import Path

import numpy as np
import onnxruntime
import psutil
import pytest
import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.job import Limits
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox.inside import boot
from p2pfleet.sandbox.inside.numeric import numeric_class
from p2pfleet.sandbox.unconfined import UnconfinedSandbox, open_unconfined
from tests.runtime.fake_sandbox import REPORT
from tests.support.unconfined import LIAR, LIMITS
from tests.support.waiting import until

from . import models
from .guarded import ended, guarded
from .models import bundle
from .warm import EAGER

ONE = bundle(x=np.ones(1, np.float32))
# For hours, but within what admission takes for bounded.
ENDLESS = models.counting_loop(2**37)


def children() -> list[psutil.Process]:
    return psutil.Process().children()


async def fault_of(sandbox: UnconfinedSandbox, model: bytes, inputs: bytes, limits: Limits) -> str:
    """The kind of fault that loading or running ends in; the child is gone afterwards."""

    async def use() -> None:
        job = await sandbox.load(model, limits)
        await job.execute(inputs)

    with pytest.raises(ExecutionFault) as caught:
        await use()
    await until(lambda: sandbox.children == 0)
    assert len(caught.value.reason) > 10
    return caught.value.kind


@guarded()
async def test_its_report_says_what_it_does_not_keep() -> None:
    async with open_unconfined(EAGER) as sandbox:
        report = sandbox.report

        assert report.capability.grade == "none"
        assert report.capability.numeric_class == numeric_class()
        assert report.capability.onnxruntime == onnxruntime.__version__
        held = {item.name: item.held for item in report.properties}
        assert not held["no files"]
        assert not held["no network"]
        assert held["memory limit"]
        assert report.reason
        assert report.advice


@guarded()
async def test_a_child_that_is_killed_idle_is_collected_at_once() -> None:
    async with open_unconfined(EAGER) as sandbox:
        job = await sandbox.load(models.doubling(), LIMITS)
        (child,) = children()
        child.kill()
        await until(lambda: sandbox.children == 0)
        with pytest.raises(ExecutionFault):
            await job.execute(ONE)
        assert children() == []


NODE = """
import sys, trio
from p2pfleet.sandbox import SandboxConfig
from p2pfleet.sandbox.unconfined import open_unconfined
from p2pfleet.core.model.job import Limits
model, inputs = (open(path, "rb").read() for path in sys.argv[1:])
async def main():
    async with open_unconfined(SandboxConfig(nice=0)) as sandbox:
        job = await sandbox.load(model, Limits(2**28, 600_000, 2**20))
        print("loaded", flush=True)
        await job.execute(inputs)
trio.run(main)
"""


@guarded()
async def test_no_child_outlives_a_node_that_is_killed_in_the_middle_of_a_unit(
    tmp_path: Path,
) -> None:
    (tmp_path / "model").write_bytes(ENDLESS)
    (tmp_path / "inputs").write_bytes(ONE)
    with subprocess.Popen(  # noqa: ASYNC220
        [sys.executable, "-c", NODE, str(tmp_path / "model"), str(tmp_path / "inputs")],
        stdout=subprocess.PIPE,
    ) as node:
        try:
            assert node.stdout is not None
            assert await trio.to_thread.run_sync(node.stdout.readline) == b"loaded\n"
            (child,) = psutil.Process(node.pid).children()
            used = child.cpu_times().user
            await until(lambda: child.cpu_times().user > used + 0.05)
        finally:
            os.kill(node.pid, signal.SIGKILL)
    await until(lambda: ended(child))


LIARS = {
    "a message too long": "say(b'', length=2**31)",
    "no reply": "say(b'\\x93\\x01\\x02')",
    "ready twice": "ok(); take(); say(pack(['ready', 1, [], []]))",
    "another number": "ok(); take(); say(pack(['done', 7, [[b'', 0]]]))",
    "too large an output": "ok(); take(); say(pack(['done', 1, [[2**40, 0]]]))",
    "no bundle": "ok(); take(); say(pack(['done', 1, [[b'junk', 0]]]))",
    "silence": "take(); sys.exit(3)",
    "half an output": "ok(); take(); say(pack(['done', 1, [[70000, 0]]]) + b'x' * 10)",
}


@pytest.mark.parametrize("lie", LIARS)
def test_a_child_that_breaks_the_rules_is_ended(
    lie: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = tmp_path / "alone.py"
    script.write_text(LIAR + LIARS[lie] + "\n")

    @guarded()
    async def meet() -> None:
        async with aclosing(UnconfinedSandbox(EAGER, REPORT)) as sandbox:
            monkeypatch.setattr(boot, "__file__", str(script))
            assert await fault_of(sandbox, models.doubling(), bundle(), LIMITS) == "crash"

    meet()


@guarded()
async def test_a_unit_that_reports_too_much_cpu_time_is_held_to_its_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = tmp_path / "alone.py"
    script.write_text(
        LIAR + f"ok(); take(); say(pack(['done', 1, [[{bundle()!r}, 10_000_001]]]))\n"
    )
    monkeypatch.setattr(boot, "__file__", str(script))
    async with aclosing(UnconfinedSandbox(EAGER, REPORT)) as sandbox:
        assert await fault_of(sandbox, models.doubling(), bundle(), LIMITS) == "cpu"


def test_a_machine_that_cannot_run_onnxruntime_is_told_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = tmp_path / "alone.py"
    script.write_text("raise ImportError('no such library')\n")
    monkeypatch.setattr(boot, "__file__", str(script))

    @guarded()
    async def meet() -> None:
        async with open_unconfined():
            raise AssertionError("it opened")

    with pytest.raises(P2pfleetError, match="no such library"):
        meet()
    monkeypatch.setattr(sys, "executable", str(tmp_path / "missing"))
    with pytest.raises(P2pfleetError, match="does not run"):
        meet()
