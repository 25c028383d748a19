"""A node's own models run at normal priority, and strangers' models at the lowest."""

from __future__ import annotations

import os
from pathlib import Path

import psutil
import pytest

from p2pfleet.core.model.job import Limits
from p2pfleet.sandbox import SandboxPool, open_executors
from tests.sandbox import models
from tests.sandbox.guarded import children_of, guarded

LIMITS = Limits(2**26, 1000, 2**20)


def session_nice(pid: int) -> int:
    """Return the niceness of a process's session; 0 on kernels that do not schedule by session."""
    path = Path(f"/proc/{pid}/autogroup")
    return int((path.read_text().split() or [0])[-1]) if path.exists() else 0


@pytest.mark.parametrize("volunteer", [True, False])
@guarded()
async def test_only_work_for_others_stands_back(volunteer: bool) -> None:
    async with open_executors(volunteer=volunteer) as executors:
        own, strangers = executors.own, executors.strangers
        assert isinstance(own, SandboxPool)
        assert isinstance(strangers, SandboxPool)
        assert (own if volunteer else strangers).server_pid is None, "not started until needed"
        assert own.report == strangers.report
        await own.load(models.doubling(), LIMITS)
        (mine,) = children_of(own.server_pid)
        assert os.sched_getscheduler(mine.pid) == os.sched_getscheduler(0)
        assert (mine.nice(), session_nice(mine.pid)) == (psutil.Process().nice(), 0)
        await strangers.load(models.doubling(), LIMITS)
        (theirs,) = children_of(strangers.server_pid)
        assert (os.sched_getscheduler(theirs.pid), theirs.nice()) == (os.SCHED_IDLE, 19)
    assert (own.server_pid, strangers.server_pid) == (None, None)
