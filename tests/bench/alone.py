"""Whole commands with no volunteer, with one, and with ``--local``, beside plain onnxruntime.

    python -m tests.bench.alone sentences|photos [--quick]

Prints the seconds of one round as JSON. Each command starts its own node in a new data folder, and
its results must match the plain ones. With one volunteer, that has half of this machine's cores and
a home line, and has yet to download the model; the publisher and the plain loop get the other half.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import psutil
from pyarrow import parquet

from p2pfleet.local.fork_server import PROGRAM
from tests.bench import line_loads as loads
from tests.bench.embedders import MODEL, PEERS_PYTHON
from tests.bench.line_network import home_line, offline, on_cores
from tests.e2e.local import document

CORES = sorted(os.sched_getaffinity(0))
OWN, OTHERS = CORES[: len(CORES) // 2], CORES[len(CORES) // 2 :]


def timed(command: Sequence[object], cores: Sequence[int]) -> tuple[float, float]:
    """Return a command's wall time, and the machine's busy processor time meanwhile.

    The processes' own counters would miss the sandboxes of nodes that the command kills.
    """

    def busy_s() -> float:
        times = psutil.cpu_times()
        return times.user + times.nice + times.system + times.irq + times.softirq

    began, before = time.monotonic(), busy_s()
    done = subprocess.run(on_cores(cores, command), env=offline(), capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return time.monotonic() - began, busy_s() - before


def check(output: Path, expected: Path) -> None:
    """Compare a task's table with the plain loop's array."""
    table, plain = parquet.read_table(output), np.load(expected)
    if plain.ndim == 2:
        assert np.abs(np.stack(table["embedding"].to_numpy()) - plain).max() < 1e-4
    else:
        # A task scales only the crop, so some pixels round the other way and can tip a near tie.
        same = np.array(table["label"].to_pylist()) == [f"class {best}" for best in plain]
        assert same.mean() >= 0.995


def measure(folder: Path, kind: str, quick: bool) -> dict[str, float]:
    expected, figures = folder / "plain.npy", {}
    if kind == "sentences":
        rows = loads.write_sentences(folder / "rows.txt", 50 if quick else 5_000, 0)
        task, plain = ["embed", f"hf:{MODEL}", rows, "--anew"], ["embed", rows, expected]
        document(*task, "--local", "--dry-run")  # downloads the model
    else:
        rows, model = (
            loads.write_photos(folder / "rows", 10 if quick else 1_000, 0),
            loads.resnet_50(),
        )
        task, plain = ["classify", model, rows, "--anew"], ["classify", rows, expected, model]
    script = ["-m", "tests.bench.plain_job"]
    for name, volunteers, cores in (("none", [], CORES), ("one", [()], OWN)):
        figures[f"plain_{name}"], figures[f"plain_{name}_cpu"] = timed(
            [sys.executable, *script, *plain], cores
        )
        output = folder / f"{name}.parquet"
        with home_line(folder / name, volunteers, OTHERS) as line:
            terms = "--own-cores", len(cores), "--output", output
            took = line.run(*task, *terms, data_dir=folder / f"{name}-data", cores=cores)
        figures[name], figures[f"{name}_executed"] = took["seconds"], took["executed"]
        check(output, expected)
    if kind == "sentences":
        output = folder / "local.parquet"
        figures["local_cpu"] = timed([*PROGRAM, *task, "--local", "--output", output], CORES)[1]
        check(output, expected)
        figures["fastembed_cpu"] = timed([PEERS_PYTHON, *script, "fastembed", rows, expected], OWN)[
            1
        ]
        check(output, expected)
    return figures


if __name__ == "__main__":
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        os.environ["P2PFLEET_LOCAL_DIR"] = temporary
        print(json.dumps(measure(Path(temporary), sys.argv[1], "--quick" in sys.argv)))
