"""Generate the same answers on a local network, in a sandbox, and with ``generators.py``.

    python -m tests.bench.generation smollm2|tiny PROMPTS

All figures are processor time on one thread, and count only the tokens of the answers. Rates are
taken on half of the prompts, ``TOGETHER`` at a time; they include reading the prompts, but not
loading the model.

The jobs go through the public API and are counted whole. Before each, a small job with the same
decoding and limits leaves the model loaded in both volunteers' sandboxes, and the benchmark fails
if they start others. The publisher is not warm: reading, storing and loading the model count, with
its trial and audits. The plain loop runs between the two jobs, and its load counts too.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import trio
from huggingface_hub import snapshot_download

from p2pfleet import Client
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from tests.bench.accounting import SHARES, cpu_s, volunteers
from tests.bench.generators import Work
from tests.bench.sandboxed import MOST_TOKENS, in_sandbox, work_of
from tests.generation import tiny
from tests.generation.classes import TASKS, TOPICS
from tests.generation.exports import FOLDER, MODEL, exported, tools
from tests.generation.tiny_model import END, write_model

VOLUNTEERS = 2
TOGETHER = 32
LEAST_TOKENS = 16
PLAIN_TOGETHER = 128
LLAMA = {"ubatch": 512, "flash": True, "unified": True}
"""The fastest of nine combinations, with batches of 16 to 512 tokens."""
MORE_TASKS = (
    "What is the first thing to know about {}?",
    "I have to give a short talk about {} to my colleagues tomorrow, and none of them knows the "
    "subject. How should I begin, and what should I leave out?",
    "Suggest a title for a book about {}, and say in one sentence who should read it.",
)
ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
GENERATORS = ("-m", "tests.bench.generators")


def requests(count: int) -> list[tuple[str, int]]:
    """Return up to 128 distinct prompts, shuffled, each with the limit of its answer."""
    texts = [task.format(topic) for task in (*TASKS, *MORE_TASKS) for topic in TOPICS]
    random = np.random.default_rng(0)
    limits = random.integers(LEAST_TOKENS, MOST_TOKENS + 1, len(texts)).tolist()
    return list(zip(random.permutation(texts).tolist(), limits, strict=True))[:count]


def batch_file(folder: Path, asked: list[tuple[str, int]]) -> Path:
    """Write an OpenAI batch file, which gives each prompt its own limit."""
    path = folder / "batch.jsonl"
    with path.open("w") as file:
        for number, (text, limit) in enumerate(asked):
            body = {"messages": [{"role": "user", "content": text}], "max_tokens": limit}
            print(json.dumps({"custom_id": str(number), "body": body}), file=file)
    return path


def rival(python: Path | str, name: str, model: Path, work: Work, **settings: Any) -> Any:
    """Run a contestant of ``generators.py`` in a process of its own."""
    command = [python, *GENERATORS, name, model, json.dumps(settings)]
    given = json.dumps(work).encode()
    return json.loads(subprocess.check_output(command, input=given, env=os.environ | ONE_THREAD))


def gguf(published: str, weights: str = "f16") -> Path:
    """Return llama.cpp's file of a published model, writing it if necessary."""
    path = FOLDER / f"{Path(published).name}-{weights}.gguf"
    if not path.exists():
        if weights == "f16":
            files = ["config.json", "tokenizer.json", "model*.safetensors"]
            how = "gguf", snapshot_download(published, allow_patterns=files)
        else:
            how = "quantise", gguf(published), weights
        subprocess.run([tools("llama") / "python", *GENERATORS, *how, path], check=True)
    return path


def with_llama(work: Work) -> Any:
    python, model = tools("llama") / "python", gguf(MODEL)
    return rival(python, "llama", model, work, together=TOGETHER, **LLAMA)


def sandboxes() -> set[int]:
    """Return the process ids of the volunteers' children."""
    nodes = volunteers(os.getpid())
    found = {child.pid for node in nodes for child in node.children(recursive=True)}
    return found - {node.pid for node in nodes}


def job(
    client: Client, folder: Path, asked: list[tuple[str, int]], scratch: Path, **terms: Any
) -> dict[str, Any]:
    """Return the answers of a job on warm volunteers, and its CPU seconds by kind of process."""
    # A child serves only jobs with equal limits, which follow from the longest text and answer.
    longest = max((text for text, _ in asked), key=len), max(limit for _, limit in asked)
    client.generate(folder, batch_file(scratch, [longest]), resume=False)
    batch, loaded, before = batch_file(scratch, asked), sandboxes(), cpu_s(os.getpid())
    answers = client.generate(folder, batch, resume=False, **terms)
    spent = {SHARES[kind]: used - before[kind] for kind, used in cpu_s(os.getpid()).items()}
    return {
        "answers": [list(one.tokens) for one in answers],
        "s": sum(spent.values()),
        "details": {**spent, "cold": len(sandboxes() - loaded)},
    }


def builder_models(name: str, scratch: Path) -> tuple[Path, Path, dict[str, int]]:
    """Return the export for a job, the one for the plain loop, and that loop's settings."""
    if name != "tiny":
        return exported("genai"), exported("genai-pruned"), {}
    builder = write_model(scratch / "builder")
    (builder / "model.onnx").write_bytes(tiny.decoder("genai", vocabulary=END + 1))
    return builder, builder, {"head_size": tiny.HEAD}


def measure(name: str, count: int, scratch: Path) -> dict[str, float]:
    """Return by contestant the CPU seconds, the tokens, and the answers unlike the plain loop's."""
    optimum = write_model(scratch / "optimum") if name == "tiny" else exported("optimum")
    builder, pruned, settings = builder_models(name, scratch)
    asked = requests(count)
    work = work_of(prepare_task(Generate(), builder, batch_file(scratch, asked), scratch))
    half = Work(work.prompts[: count // 2], work.limits[: count // 2], work.ends)

    runs = {}
    with Client.local(VOLUNTEERS) as client:
        runs["default terms"] = job(client, builder, asked, scratch)
        together = min(count, PLAIN_TOGETHER)
        plain = rival(sys.executable, "plain", pruned, work, together=together, **settings)
        runs["plain"] = plain | {"s": plain["s"] + plain["load_s"]}
        runs["quorum 1"] = job(client, builder, asked, scratch, quorum=1)
    runs["builder"] = trio.run(in_sandbox, builder, half, TOGETHER)
    if name != "tiny":
        runs["genai"] = rival(tools("genai") / "python", "genai", builder, half, together=TOGETHER)
    runs["optimum"] = trio.run(in_sandbox, optimum, half, TOGETHER)
    if name != "tiny" and shutil.which("c++"):
        runs["llama"] = with_llama(half)

    figures = {}
    for who, run in runs.items():
        differ = sum(a != b for a, b in zip(run["answers"], plain["answers"], strict=False))
        tokens = sum(map(len, run["answers"]))
        found = {"s": run["s"], "tokens": tokens, "differ": differ, **run.get("details", {})}
        figures |= {f"{who}: {key}": value for key, value in found.items()}
    # llama.cpp computes in float16, and so may take other tokens.
    assert not any(figures[f"{who}: differ"] for who in runs if who != "llama"), figures
    assert not any(value for key, value in figures.items() if key.endswith("cold")), figures
    return figures


if __name__ == "__main__":
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        os.environ["P2PFLEET_LOCAL_DIR"] = temporary
        print(json.dumps(measure(sys.argv[1], int(sys.argv[2]), Path(temporary))))
