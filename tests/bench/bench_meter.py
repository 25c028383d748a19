"""Measure the CPU time needed to meter a unit and to sample the energy meter.

    python tests/bench/bench_meter.py [--rounds 15] [--units 1000] [--json FILE]

A unit costs two calls while it runs. At the next sample, it also costs its bill and its rows in the
store on disk. While any units run, the meter takes a sample (a "look") every 5 s by walking the
node's processes. The lower bound for a unit is inserting one row into an identical table, in
batches of the same size. The lower bound for a sample is reading the CPU times once. Time spent
waiting for the disk is not counted.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import sqlite3
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import psutil

from p2pfleet.adapters.meter import open_meter
from p2pfleet.adapters.store import SqliteStore
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.metering import UNKNOWN, Interval, MeterConfig
from p2pfleet.core.state.energy.metering import Accounts
from tests.adapters.store.stored_values import JOB, save_job

TARGET_UNIT_US = 100.0
CONFIG = MeterConfig()
INTERVAL = Interval(
    method="rapl",
    span_s=5.0,
    machine_uj=100_000_000,
    own_cpu_s=5.0,
    busy_cpu_s=6.0,
    threads=2,
    on_battery=False,
)


def spent_us(act: Callable[[], None], times: int) -> float:
    began = time.process_time_ns()
    act()
    return (time.process_time_ns() - began) / times / 1000


class Bench:
    def __init__(self, folder: Path, units: int) -> None:
        self.units = units
        self.store = SqliteStore.open(folder / "store.sqlite")
        self.store.apply([save_job(own=True)])
        self.plain = sqlite3.connect(folder / "plain.sqlite", isolation_level=None)
        self.plain.execute("PRAGMA journal_mode = WAL")
        self.plain.execute("CREATE TABLE rows (a INTEGER, b INTEGER, c INTEGER, d TEXT)")
        self.accounts, self.first = Accounts(), 0
        self.meter = open_meter()

    def metered(self) -> None:
        """So many units from their start to their rows."""
        for unit in range(self.first, self.first + self.units):
            run = self.accounts.began(JOB, unit, Millis(unit))
            self.accounts.ended(run, 5_000, Millis(unit + 5))
        self.first += self.units
        now = Millis(self.first + 5)
        entries = self.accounts.settle(INTERVAL, UNKNOWN, CONFIG, now)
        self.store.energy.add(20_000, entries)

    def inserted(self) -> None:
        """As many rows, and nothing else."""
        self.plain.execute("BEGIN")
        self.plain.executemany(
            "INSERT INTO rows VALUES (?, ?, ?, ?)",
            [(unit, 5, 20_000, "rapl") for unit in range(self.units)],
        )
        self.plain.execute("COMMIT")

    def looked(self) -> None:
        self.meter.take()


def main(arguments: argparse.Namespace) -> int:
    with tempfile.TemporaryDirectory() as folder:
        bench = Bench(Path(folder), arguments.units)
        with closing(bench.plain), closing(bench.store):
            rounds = range(arguments.rounds)
            unit = [spent_us(bench.metered, bench.units) for _ in rounds]
            row = [spent_us(bench.inserted, bench.units) for _ in rounds]
            look = [spent_us(bench.looked, 1) for _ in rounds]
            times = [spent_us(lambda: str(psutil.cpu_times()) and None, 1) for _ in rounds]
    found = {"unit": unit, "row": row, "look": look, "times": times}
    median = {name: statistics.median(values) for name, values in found.items()}
    share = median["look"] / 1e6 / CONFIG.tick_s
    print(
        f"{'a unit metered':<16}{median['unit']:9.1f} us   target {TARGET_UNIT_US:.0f}"
        f"   limit (a row inserted) {median['row']:.1f}"
        f"   {min(unit):.1f} to {max(unit):.1f} over {arguments.rounds} rounds"
    )
    print(
        f"{'a look':<16}{median['look']:9.1f} us   limit (processor times read)"
        f" {median['times']:.1f}   {share:.3%} of a core, with {len(psutil.pids())} processes"
    )
    if arguments.json:
        document = {
            "what": "metering a unit, and a look at the meter, us of processor time",
            "machine": f"{platform.machine()}, {os.cpu_count()} CPUs",
            "python": platform.python_version(),
            "load_before": os.getloadavg()[0],
            "target_unit_us": TARGET_UNIT_US,
            "units_a_look": arguments.units,
            "results": {name: round(value, 1) for name, value in median.items()},
            "look_share_of_a_core": round(share, 6),
        }
        Path(arguments.json).write_text(json.dumps(document, indent=1) + "\n", "utf-8")
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--units", type=int, default=1000)
    parser.add_argument("--json")
    sys.exit(main(parser.parse_args()))
