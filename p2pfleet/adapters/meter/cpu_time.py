"""CPU time used by this node and its descendants, and by the whole machine."""

from __future__ import annotations

import os
from typing import NamedTuple

import psutil

from p2pfleet.system.cpu_time import own_cpu_s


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


def threads() -> int:
    """How many threads the processor has."""
    return os.cpu_count() or 1
