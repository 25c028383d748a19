"""Embed the same sentences on a local network, in a sandbox, and with ``embedders.py``.

    python -m tests.bench.embedding SENTENCES

The jobs go through the public API and are counted whole, with tokenising, trial and audits, after a
small job has brought the model to the volunteers. fastembed runs between the two. Rates are taken
on a fifth of the sentences; the sandbox's leaves out tokenising, which the publisher does.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

import numpy as np
import trio

from p2pfleet import Client
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.sandbox import open_sandbox
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.task import prepare_task
from tests.bench.accounting import SHARES, cpu_s
from tests.bench.embedders import EMBEDDERS, MODEL, PEERS_PYTHON, sentences

LIMITS = Limits(2**30, 600_000, 2**26)
VOLUNTEERS = 2

Ask = Callable[[str, list[str]], tuple[float, Any]]


def ask(peers: subprocess.Popen[str], name: str, texts: list[str]) -> tuple[float, Any]:
    """Return the CPU seconds and the vectors of one of ``EMBEDDERS``."""
    assert peers.stdout is not None
    print(json.dumps([name, texts]), file=peers.stdin, flush=True)
    seconds, vectors = json.loads(peers.stdout.readline())
    return seconds, np.array(vectors)


async def rates(peer: Ask, texts: list[str], scratch: Path) -> dict[str, float]:
    """Take turns on two halves of ``texts``, the second time in the opposite order."""
    halves = texts[::2], texts[1::2]
    tasks = [
        prepare_task(Embed(), f"hf:{MODEL}", half, Path(mkdtemp(dir=scratch))) for half in halves
    ]
    names, seconds = ["sandbox", *EMBEDDERS], Counter[str]()
    async with open_sandbox() as sandbox:
        options = RunOptions(full_optimization=True)
        child = await sandbox.load(tasks[0].model.read_bytes(), LIMITS, options)
        for half, task in zip(halves, tasks, strict=True):
            units, answers = [bundle for _, bundle in read_bundles(task.inputs)], []
            for name in names:
                if name == "sandbox":
                    await child.execute(units[0])
                    spent = sum([(await child.execute(unit)).cpu_us for unit in units]) / 1e6
                else:
                    spent, vectors = peer(name, half)
                    answers.append(vectors)
                seconds[name] += spent
            assert np.ptp(answers, axis=0).max() < 1e-4
            names.reverse()
    return {name: len(texts) / spent for name, spent in seconds.items()}


def jobs(peer: Ask, texts: list[str]) -> dict[str, float]:
    """Return the CPU seconds of two jobs, in all and by kind of process, and of fastembed."""
    figures: dict[str, float] = {}
    with Client.local(VOLUNTEERS) as client:

        def job(name: str, **terms: Any) -> Any:
            before = cpu_s(os.getpid())
            vectors = client.embed(f"hf:{MODEL}", texts, resume=False, **terms)
            spent = {kind: used - before[kind] for kind, used in cpu_s(os.getpid()).items()}
            figures.update({f"{name}: {SHARES[kind]}": used for kind, used in spent.items()})
            figures[name] = sum(spent.values())
            return vectors

        client.embed(f"hf:{MODEL}", texts[:8], resume=False)
        twice = job("default terms")
        figures["fastembed_s"], expected = peer("fastembed", texts)
        assert np.ptp([twice, job("quorum 1", quorum=1), expected], axis=0).max() < 1e-4
    return figures


def measure(count: int, scratch: Path) -> dict[str, float]:
    texts, pipe = sentences(count), subprocess.PIPE
    command = [PEERS_PYTHON, "-m", "tests.bench.embedders", "serve"]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as peers:
        peer = partial(ask, peers)
        return trio.run(rates, peer, texts[: count // 5], scratch) | jobs(peer, texts)


if __name__ == "__main__":
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        os.environ["P2PFLEET_LOCAL_DIR"] = temporary
        print(json.dumps(measure(int(sys.argv[1]), Path(temporary))))
