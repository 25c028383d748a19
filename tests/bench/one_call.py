"""Time calls of a model in a volunteer's sandbox and in plain onnxruntime, in turns.

    python -m tests.bench.one_call LOAD CALLS

No public function makes a single call, so this uses the sandbox as a volunteer does. The time is
the caller's wall time, with the way to the child and back.
"""

from __future__ import annotations

import json
import statistics
import sys
import time

import trio

from p2pfleet.adapters.inputs import bundle_from_arrays
from p2pfleet.adapters.sandbox import open_sandbox
from p2pfleet.core.model.job import Limits, RunOptions
from tests.bench.loads import LOADS, Load
from tests.bench.working import compute

LIMITS = Limits(2**30, 60_000, 2**26)


async def measure(load: Load, calls: int) -> dict[str, float]:
    times: dict[str, list[float]] = {"sandbox_ms": [], "plain_ms": []}
    async with open_sandbox() as sandbox:
        options = RunOptions(full_optimization=True)
        child = await sandbox.load(load.model.read_bytes(), LIMITS, options)
        for item in load.items(calls, 0):
            bundle = bundle_from_arrays(item, child.signature)
            began = time.perf_counter()
            await child.execute(bundle)
            between = time.perf_counter()
            compute((str(load.model), item))
            times["sandbox_ms"].append(1000 * (between - began))
            times["plain_ms"].append(1000 * (time.perf_counter() - between))
    return {name: statistics.median(each) for name, each in times.items()}


if __name__ == "__main__":
    print(json.dumps(trio.run(measure, LOADS[sys.argv[1]], int(sys.argv[2]))))
