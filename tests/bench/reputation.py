"""Run a task twice with ``--quorum trusted``: on three new volunteers, and when they are known.

    python -m tests.bench.reputation minilm|smollm2|tiny ROWS

The publisher has no own share, and the second job reuses nothing. Executions are the volunteers'
commitments, and the rows that the publisher executes again; to check a generated answer counts as
one. Processor time covers all nodes and sandboxes, with tokenising, trials and audits. The plain
loop runs between the jobs, on one thread.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from p2pfleet import Client
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from tests.bench import embedders, generation
from tests.bench.accounting import SHARES, cpu_s
from tests.bench.sandboxed import work_of

VOLUNTEERS = 3
TERMS: dict[str, Any] = {"quorum": "trusted", "own_cores": 0}

Run = Callable[[Client], Any]
Plain = Callable[[], tuple[float, Any]]


def embedding(count: int) -> tuple[Run, Plain]:
    texts, model = embedders.sentences(count), f"hf:{embedders.MODEL}"

    def plain() -> tuple[float, Any]:
        embed, began = embedders.EMBEDDERS["plain onnxruntime"](), time.thread_time()
        vectors = embed(texts)
        return time.thread_time() - began, vectors

    return lambda client: client.embed(model, texts, resume=False, **TERMS), plain


def generating(name: str, count: int, scratch: Path) -> tuple[Run, Plain]:
    model, pruned, settings = generation.builder_models(name, scratch)
    some = generation.requests(count)
    turns = ((row // len(some), *some[row % len(some)]) for row in range(count))
    asked = [(f"{turn}. {text}" if turn else text, limit) for turn, text, limit in turns]
    batch = generation.batch_file(scratch, asked)
    work = work_of(prepare_task(Generate(), model, batch, scratch))

    def run(client: Client) -> Any:
        return [
            one.tokens for one in client.generate(model, batch, audit=0.1, resume=False, **TERMS)
        ]

    def plain() -> tuple[float, Any]:
        together = min(count, generation.PLAIN_TOGETHER)
        done = generation.rival(
            sys.executable, "plain", pruned, work, together=together, **settings
        )
        return done["s"] + done["load_s"], done["answers"]

    return run, plain


def job(run: Callable[[], Any], node: ControlClient) -> tuple[dict[str, float], Any]:
    before = cpu_s(os.getpid())
    results = run()
    spent = {f"{SHARES[kind]}, s": used - before[kind] for kind, used in cpu_s(os.getpid()).items()}
    view = node.call("jobs")[-1]
    rows, account = view["basis"]["rows"], node.call("account", job=view["id"])
    assert rows["settled"] == len(results), view
    assert not view.get("reused"), view
    theirs, here = account["course"]["executions"] / view["units"], rows["executed"] / len(results)
    assert theirs >= 0.9, f"volunteers executed only {theirs:.0%} of the units"
    assert here < 1, "the publisher executed every row"
    figures = {
        "executions a row": theirs + here, "by volunteers": theirs, "by the publisher": here,
        "volunteers": len(account["executed"]), "rows on one signature": view["one_signature"],
    }  # fmt: skip
    return {**figures, **spent, "s": sum(spent.values())}, results


def measure(name: str, count: int, scratch: Path) -> dict[str, float]:
    run, plain = embedding(count) if name == "minilm" else generating(name, count, scratch)
    with Client.local(VOLUNTEERS) as client:
        home = Path(client.status()["data_dir"])
        timed = partial(job, partial(run, client), ControlClient(home, timeout_s=600))
        first, (plain_s, expected), second = timed(), plain(), timed()
    figures = {"plain loop: s": plain_s, "second over plain": second[0]["s"] / plain_s}
    for which, (found, results) in {"first": first, "second": second}.items():
        found["rows unlike the plain loop's"] = unlike = sum(
            len(a) != len(b) or not np.allclose(a, b, rtol=0, atol=1e-4)
            for a, b in zip(results, expected, strict=True)
        )
        assert unlike <= (0 if name == "minilm" else count // 50), found  # tokens can be tied
        figures |= {f"{which}: {key}": value for key, value in found.items()}
    return {key: round(value, 3) for key, value in figures.items()}


if __name__ == "__main__":
    os.environ |= {"ORT_DISABLE_TELEMETRY": "1", "TOKENIZERS_PARALLELISM": "false"}
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        os.environ["P2PFLEET_LOCAL_DIR"] = temporary
        print(json.dumps(measure(sys.argv[1], int(sys.argv[2]), Path(temporary)), indent=1))
