"""CPU time used by this node and its descendants, and by the whole machine."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from p2pfleet.system import OTHER_NODES

_PROCESSES_MAX = 512


class CpuSeconds(NamedTuple):
    """Since the machine and the node started: ``own`` of this process, its descendants, and those
    of them that have ended; ``busy`` of everybody, over all threads of the processor."""

    own: float
    busy: float


def cpu_seconds() -> CpuSeconds:
    """Both, now."""
    every = psutil.cpu_times()
    # The time of guests stands in user and nice already; what a host took was not ours.
    busy = sum(getattr(every, name, 0.0) for name in ("user", "nice", "system", "irq", "softirq"))
    return CpuSeconds(own_cpu_s(), busy)


def own_cpu_s() -> float:
    """This node's alone, with all that it started."""
    return sum(map(_used_s, _family(os.getpid())))


def _family(first: int) -> Iterable[int]:
    """A process and its descendants, without ``OTHER_NODES`` and theirs."""
    listed = Path(f"/proc/{first}/task/{first}/children")
    if not listed.exists():  # not every kernel keeps it
        everybody = psutil.Process(first).children(recursive=True)
        others = [each for each in everybody if each.pid in OTHER_NODES]
        others += [child for each in others for child in each.children(recursive=True)]
        return [first, *(each.pid for each in everybody if each not in others)]
    waiting, found = [first], {first}
    while waiting and len(found) < _PROCESSES_MAX:
        children: set[int] = set()
        with suppress(OSError):  # the process may end while its threads are listed
            for thread in Path(f"/proc/{waiting.pop()}/task").glob("*/children"):
                with suppress(OSError):
                    children.update(map(int, thread.read_text("ascii").split()))
        children -= OTHER_NODES
        waiting += children - found
        found |= children
    return found


def _used_s(process: int) -> float:
    """What a process has used, with those that it has waited for; 0 if it has ended."""
    with suppress(psutil.Error):
        times = psutil.Process(process).cpu_times()
        return float(times.user + times.system + times.children_user + times.children_system)
    # Where /proc hides what one may not examine (hidepid, systemd's ProtectProc), it hides children
    # that locked themselves in. Their clock can be read all the same: clock_getcpuclockid(3).
    with suppress(OSError, OverflowError):
        return time.clock_gettime(~process << 3 | 2)
    return 0.0


def threads() -> int:
    """How many threads the processor has."""
    return os.cpu_count() or 1
