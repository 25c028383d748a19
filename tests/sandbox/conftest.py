"""Every test of the sandbox also shows that it left nothing behind."""

from __future__ import annotations

import os
from collections.abc import Iterator

import psutil
import pytest
import trio

from p2pfleet.sandbox import SandboxPool

from .warm import EAGER, POOLS


@pytest.fixture(scope="module")
def warm_pool() -> Iterator[None]:
    POOLS.append(SandboxPool(EAGER))
    try:
        trio.run(POOLS[0].open)
        yield
    finally:
        trio.run(POOLS.pop().aclose)


def _descendants() -> list[psutil.Process]:
    try:  # a thousand times quicker than reading the process table
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return []
    return psutil.Process().children(recursive=True)


@pytest.fixture(autouse=True)
def nothing_left_behind() -> Iterator[None]:
    fds = set(os.listdir("/proc/self/fd"))
    warm = _descendants() if POOLS else []
    yield
    left = [one for one in _descendants() if one not in warm]
    assert left == [], f"processes left behind: {left}"
    opened = {
        fd for fd in set(os.listdir("/proc/self/fd")) - fds if os.path.exists(f"/proc/self/fd/{fd}")
    }
    names = sorted(os.readlink(f"/proc/self/fd/{fd}") for fd in opened)
    assert names == [], f"descriptors left open: {names}"
