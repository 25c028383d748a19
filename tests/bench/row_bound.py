"""The error bound and the processor time of ``embed --local``, here and in release 0.3.0.

``python -m tests.bench.row_bound ROUNDS [ROWS]`` prints each run and the ratio of the medians. The
time is that of the whole machine, which must be quiet. The two take turns to go first, and a first
run of each, which also downloads the model, is not counted.
"""

from __future__ import annotations

import compileall
import json
import os
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import psutil

from p2pfleet.local.fork_server import PROGRAM
from tests.archives import extract
from tests.bench.embedders import sentences
from tests.bench.local_start import CHECKOUT, MODEL

RELEASE = "645a7a3"


def _busy_s() -> float:
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system + times.softirq)


def _run(code: Path, rows: Path) -> tuple[float, str]:
    """Return the processor time and the bound's sentence, with the package in ``code``."""
    command = [*PROGRAM, "embed", MODEL, str(rows), "--local", "--anew", "--json"]
    command += ["--output", "out.parquet"]
    command += ["--quorum", "2"]  # or there would be no volunteers
    before = _busy_s()
    with TemporaryDirectory(prefix="p2pfleet-bench-") as folder:
        environment = {**os.environ, "PYTHONPATH": str(code), "P2PFLEET_LOCAL_DIR": folder}
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, check=True)
    job = json.loads(done.stdout)["job"]
    assert job["basis"]["executed"] < job["units"] / 2, "volunteers must have computed it"
    return _busy_s() - before, job["basis"]["sentence"]


def main(rounds: int, count: int = 1_000) -> None:
    with TemporaryDirectory(prefix="p2pfleet-bench-") as folder:
        release, rows = Path(folder, "release"), Path(folder, "rows.txt")
        extract(subprocess.check_output(["git", "archive", RELEASE], cwd=CHECKOUT), release)
        rows.write_text("\n".join(sentences(count)))
        codes = {"checkout": CHECKOUT, "0.3.0": release}
        for code in codes.values():
            compileall.compile_dir(code / "p2pfleet", quiet=2)
        times: dict[str, list[float]] = {name: [] for name in codes}
        for turn in range(rounds + 1):
            for name in sorted(codes, reverse=turn % 2 == 1):
                seconds, sentence = _run(codes[name], rows)
                times[name].append(seconds)
                print(f"{name:9}{seconds:6.1f} s  {sentence}", flush=True)
    print(f"ratio {median(times['checkout'][1:]) / median(times['0.3.0'][1:]):.3f}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
