"""Measure ``Client.local()`` with MiniLM: a whole program, and a further call with one text.

``python -m tests.bench.local_client ROUNDS SENTENCES`` prints the seconds of each round as JSON.
A whole program counts with the processor time of all its processes, start included, and a further
call with its wall time. Each run has a new folder of kept rows, and every other round has the
opposite order. A first round of the programs, which also fetches the model, is not counted.
"""

from __future__ import annotations

import compileall
import json
import os
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from p2pfleet.local.fork_server import PROGRAM
from tests.archives import extract
from tests.bench.embedders import ORIGINAL, PEERS_PYTHON, sentences
from tests.bench.local_start import CHECKOUT

RELEASE = "bfcd60c"
MODEL = f"hf:{ORIGINAL}"
CLIENT = f"""
import sys
from p2pfleet import Client
texts = open(sys.argv[1], encoding="utf-8").read().splitlines()
with Client.local() as client:
    client.embed({MODEL!r}, texts, install_converter=True, resume=False)
"""
LIBRARY = """
import os, sys
from tests.bench.embedders import EMBEDDERS
os.environ["TOKENIZERS_PARALLELISM"] = "false"
EMBEDDERS["sentence-transformers"]()(open(sys.argv[1], encoding="utf-8").read().splitlines())
"""
CALLS = f"""
import json, sys, time
from p2pfleet import Client
with Client.local(**json.loads(sys.argv[1])) as client:
    for number in range(6):
        began = time.monotonic()
        client.embed({MODEL!r}, [f"This is new text number {{number}}."], install_converter=True)
        print(time.monotonic() - began)
"""


def _run(code: Path, *command: str | Path) -> str:
    """Run a command with the package in the folder ``code``, and return its output."""
    with TemporaryDirectory(prefix="p2pfleet-bench-") as folder:
        environment = {**os.environ, "PYTHONPATH": str(code), "P2PFLEET_LOCAL_DIR": folder}
        environment["ORT_DISABLE_TELEMETRY"] = "1"
        done = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, check=False
        )
    assert done.returncode == 0, done.stderr
    return done.stdout


def _processor_s(*command: str | Path) -> float:
    """A node waits for its fork server, and that for its children, so all of them count."""
    before = sum(os.times()[2:4])
    _run(CHECKOUT, *command)
    return sum(os.times()[2:4]) - before


def _further_s(code: Path, **arguments: int) -> float:
    printed = _run(code, sys.executable, "-c", CALLS, json.dumps(arguments))
    return median(map(float, printed.split()[1:]))


def measure(rounds: int, count: int, folder: Path) -> dict[str, list[float]]:
    """Return the seconds of each round, by contestant."""
    release, rows = folder / "release", folder / "rows.txt"
    extract(subprocess.check_output(["git", "archive", RELEASE], cwd=CHECKOUT), release)
    for code in (CHECKOUT, release):
        compileall.compile_dir(code / "p2pfleet", quiet=2)
    command = [*PROGRAM, "embed", MODEL, str(rows), "--local", "--anew", "--yes"]
    ways: dict[str, Callable[[], float]] = {
        "embed --local": partial(_processor_s, *command, "--output", "v.parquet"),
        "Client.local()": partial(_processor_s, sys.executable, "-c", CLIENT, rows),
    }
    if PEERS_PYTHON.exists():
        ways["sentence-transformers"] = partial(_processor_s, PEERS_PYTHON, "-c", LIBRARY, rows)
    rows.write_text("\n".join(sentences(2)), "utf-8")
    for way in ways.values():
        way()
    rows.write_text("\n".join(sentences(count)), "utf-8")
    ways["0.5.0"] = partial(_further_s, release)
    ways["now"] = partial(_further_s, CHECKOUT)
    ways["0.5.0 with own cores"] = partial(_further_s, release, nodes=1, own_cores=2)
    times: dict[str, list[float]] = {name: [] for name in ways}
    for turn in range(rounds):
        for name in reversed(ways) if turn % 2 else ways:
            times[name].append(ways[name]())
    return times


if __name__ == "__main__":
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        print(json.dumps(measure(int(sys.argv[1]), int(sys.argv[2]), Path(temporary))))
