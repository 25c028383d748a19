"""Run one job of many tiny items, and print what its first and last tenth cost.

    python -m tests.bench.large_job ITEMS

The client and the publisher's node are this process, so its peak memory is the publisher's.
"""

from __future__ import annotations

import json
import os
import resource
import sys
import time

from p2pfleet import Client, Job
from tests.bench.accounting import cpu_s
from tests.bench.loads import TINY


def measure(items: int) -> dict[str, float]:
    tenth, marks, count = items // 10, [], 0
    with Client.local(4) as client:
        began = time.monotonic()
        job = client.publish(Job(TINY.model, TINY.items(items, 0)))
        marks.append(sum(cpu_s(os.getpid()).values()))
        for count, result in enumerate(job.results(final=True), 1):
            result.answer()
            if count % tenth == 0:
                marks.append(sum(cpu_s(os.getpid()).values()))
        seconds = time.monotonic() - began
    if count != items:
        raise SystemExit(f"Only {count:,} of {items:,} results came.")
    return {
        "first_ms": 1000 * (marks[1] - marks[0]) / tenth,
        "fifth_ms": 1000 * (marks[5] - marks[4]) / tenth,
        "last_ms": 1000 * (marks[10] - marks[9]) / tenth,
        "peak_mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6,
        "seconds": seconds,
    }


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]))))
