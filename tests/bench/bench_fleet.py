"""Measure the time and memory needed to simulate 7.2 million parked cars.

    python tests/bench/bench_fleet.py [--vehicles 7200000] [--seed 0] [--output FILE.json]

The command runs in its own process, so the figures include its imports, uncertainty analysis and
report. They are wall time, CPU time on one thread, and peak memory. The lower bound for any model
of this kind is the time of one pass per step over the cars' charge, at four bytes per car.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import resource
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

from p2pfleet.sim.fleet.cars import DAYS, STEPS
from p2pfleet.sim.fleet.whole import CHUNK

RESULTS = Path(__file__).parent / "results" / "fleet.json"
TARGET_S, TARGET_GIB = 120.0, 4.0
ROUNDS = 2_000


def limit_s(vehicles: int) -> float:
    """Seconds to add one number to every car's charge in every step, a chunk at a time."""
    charge = np.zeros(CHUNK, np.int32)
    began = time.process_time()
    for _ in range(ROUNDS):
        charge += 1
    return (time.process_time() - began) / ROUNDS * vehicles / CHUNK * DAYS * STEPS


def main(arguments: argparse.Namespace) -> int:
    command = [
        sys.executable, "-m", "p2pfleet.cli.main", "sim", "fleet", "--json",
        "--vehicles", str(arguments.vehicles), "--seed", str(arguments.seed),
    ]  # fmt: skip
    load = os.getloadavg()[0]
    began = time.monotonic()
    threads = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    done = subprocess.run(command, env=os.environ | threads, check=True, capture_output=True)
    took_s = time.monotonic() - began
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s, gib = used.ru_utime + used.ru_stime, used.ru_maxrss / 1024**2
    told = json.loads(done.stdout)
    least_s = limit_s(arguments.vehicles)
    print(
        f"{arguments.vehicles:,} vehicles, a week: {took_s:.1f} s, {cpu_s:.1f} s of one processor"
        f"   target {TARGET_S:.0f}   limit (pass over the charge once a step) {least_s:.1f}"
    )
    print(f"memory at most: {gib:.2f} GiB   target {TARGET_GIB:g}")
    document: dict[str, Any] = {
        "what": "a fleet of parked cars on paper, a week, the whole command",
        "machine": f"{os.cpu_count()} cores, {platform.machine()}, {platform.system()}",
        "python": platform.python_version(),
        "numpy": np.__version__,
        "date": time.strftime("%Y-%m-%d", time.gmtime()),
        "load_before": round(load, 2),
        "vehicles": arguments.vehicles,
        "seed": arguments.seed,
        "seconds": {
            "measured": round(took_s, 1),
            "processor": round(cpu_s, 1),
            "target": TARGET_S,
            "limit": round(least_s, 1),
        },
        "gib": {"measured": round(gib, 3), "target": TARGET_GIB},
        "ok": took_s < TARGET_S and gib < TARGET_GIB,
        "headlines": told["headlines"],
    }
    Path(arguments.output).write_text(json.dumps(document, indent=1) + "\n", "utf-8")
    return 0 if document["ok"] else 1


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--vehicles", type=int, default=7_200_000)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--output", default=str(RESULTS))
    sys.exit(main(parser.parse_args()))
