"""Time ``embed --local`` on a few rows, in this checkout and in release 0.2.0.

``python -m tests.bench.local_start ROUNDS`` prints the seconds of each round as JSON. Both run in
this interpreter with compiled bytecode, and take turns to go first. A first run of each, which
also downloads the model, is not counted.
"""

from __future__ import annotations

import compileall
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from pydoc_data.topics import topics
from tempfile import TemporaryDirectory

from p2pfleet.local.fork_server import PROGRAM
from tests.archives import extract

CHECKOUT = Path(__file__).parents[2]
RELEASE = "14400b0"
MODEL = "hf:Xenova/all-MiniLM-L6-v2"
ROWS = 20


def _seconds(code: Path, rows: Path) -> float:
    """Run the command with the package in the folder ``code``."""
    command = [*PROGRAM, "embed", MODEL, str(rows), "--local", "--anew", "--output", "v.parquet"]
    with TemporaryDirectory(prefix="p2pfleet-bench-") as folder:
        environment = {**os.environ, "PYTHONPATH": str(code), "P2PFLEET_LOCAL_DIR": folder}
        began = time.monotonic()
        done = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return time.monotonic() - began


def measure(rounds: int) -> dict[str, list[float]]:
    """Return the wall times of this checkout (``ours_s``) and of the release (``release_s``)."""
    with TemporaryDirectory(prefix="p2pfleet-bench-") as folder:
        release, rows = Path(folder, "release"), Path(folder, "rows.txt")
        archive = ["git", "archive", RELEASE]
        extract(subprocess.check_output(archive, cwd=CHECKOUT), release)
        sentences = dict.fromkeys(
            re.split(r"(?<=\.) ", " ".join(" ".join(topics.values()).split()))
        )
        rows.write_text("\n".join([one for one in sentences if 40 < len(one) < 300][:ROWS]))
        codes = {"ours_s": CHECKOUT, "release_s": release}
        for code in codes.values():
            compileall.compile_dir(code / "p2pfleet", quiet=2)
        times: dict[str, list[float]] = {name: [] for name in codes}
        for turn in range(rounds + 1):
            for name in sorted(codes, reverse=turn % 2 == 1):
                times[name].append(_seconds(codes[name], rows))
    return {name: seconds[1:] for name, seconds in times.items()}


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]))))
