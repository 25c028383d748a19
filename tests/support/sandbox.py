"""The report of a sandbox in another process, and small units."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import psutil

from p2pfleet.core.model.job import Limits
from tests.sandbox import ordinary_user
from tests.sandbox.models import bundle
from tests.support.waiting import until

REPORTING = str(Path(__file__).parents[1] / "sandbox/reporting.py")
PREVENTED = (
    "files", "network", "processes", "descriptors", "memory", "kernel", "privileges",
)  # fmt: skip
SHOWN = {*PREVENTED, "second lock"}


def report(
    *circumstances: str, user: bool = False, config: dict[str, Any] | None = None
) -> dict[str, Any]:
    """What ``reporting.py`` says, as this user or as an ordinary one."""
    arguments = [REPORTING, json.dumps(config or {}), *circumstances]
    command = ordinary_user.command(*arguments) if user else [sys.executable, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    assert done.returncode == 0, done.stderr
    said: dict[str, Any] = json.loads(done.stdout)
    return said


def held(said: dict[str, Any]) -> set[str]:
    return {name for name, (is_held, _) in said["properties"].items() if is_held}


LIMITS = Limits(memory_bytes=256 * 2**20, cpu_ms=600_000, output_bytes=8 * 2**20)
ONE = bundle(x=np.ones(1, np.float32))
TWO = bundle(y=np.full(1, 2, np.float32))


async def wait_until_it_computes(process: psutil.Process) -> None:
    """Until the child has used CPU time, so that the unit is certainly in flight."""
    before = sum(process.cpu_times()[:2])
    await until(lambda: sum(process.cpu_times()[:2]) > before + 0.02)
