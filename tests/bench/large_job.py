"""Run one job of many tiny items, and print what its first and last tenth cost.

    python -m tests.bench.large_job ITEMS

A tenth costs the processor time of all processes while that tenth is certified, and then that of
reading its results. The client and the publisher's node are this process, so its peak memory is the
publisher's.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import numpy as np

from p2pfleet import Client, Job
from tests.bench.accounting import cpu_s
from tests.bench.loads import TINY

LOOK_S = 0.25


def spent_s() -> float:
    return sum(cpu_s(os.getpid()).values())


def peak_mb() -> float:
    """Not ``ru_maxrss``, which starts at the peak of the process that started this one."""
    status = Path("/proc/self/status").read_text("ascii")
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


def measure(items: int) -> dict[str, float]:
    tenth, count = items // 10, 0
    with Client.local(4) as client:
        began = time.monotonic()
        job = client.publish(Job(TINY.model, TINY.items(items, 0)))
        done, spent, over = [0], [spent_s()], False
        while not over:
            time.sleep(LOOK_S)
            progress = job.progress()
            over = progress.over
            # The last audits belong to the last tenth.
            if (now := min(items - progress.open, items - (not over))) > done[-1]:
                done.append(now)
                spent.append(spent_s())
        marks = [spent_s()]
        for count, result in enumerate(job.results(final=True), 1):
            result.answer()
            if count % tenth == 0:
                marks.append(spent_s())
        seconds = time.monotonic() - began
    if count != items:
        raise SystemExit(f"Only {count:,} of {items:,} results came.")
    computing = np.diff(np.interp(range(0, items + 1, tenth), done, spent))
    tenths_ms = 1000 * (computing + np.diff(marks)) / tenth
    return {
        "first_ms": tenths_ms[0],
        "early_ms": tenths_ms[1:5].mean(),
        "late_ms": tenths_ms[5:9].mean(),
        "last_ms": tenths_ms[9],
        "peak_mb": peak_mb(),
        "seconds": seconds,
    }


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]))))
