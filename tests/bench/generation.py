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
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import trio

from p2pfleet import Client
from p2pfleet.adapters.inputs import arrays_from_bundle
from p2pfleet.adapters.inputs.bundle_file import read_bundles
from p2pfleet.adapters.models.editor import metadata
from p2pfleet.adapters.sandbox import open_sandbox
from p2pfleet.adapters.sandbox.config import SandboxConfig
from p2pfleet.adapters.sandbox.inside.generation.mask_format import MASKS_KEY
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import Cid, cid_of
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.jobs.submit.generation.decoder import store_decoder
from p2pfleet.jobs.tasks import prepare_task
from p2pfleet.jobs.tasks.builder import PreparedTask
from p2pfleet.jobs.tasks.generate import Generate
from tests.bench.accounting import SHARES, cpu_s, volunteers
from tests.bench.generators import Answers, Work
from tests.generation import tiny
from tests.generation.classes import TASKS, TOPICS
from tests.generation.exports import FOLDER, MODEL, exported, tools
from tests.generation.tiny_model import END, write_model

VOLUNTEERS = 2
TOGETHER = 32
LEAST_TOKENS, MOST_TOKENS = 16, 112
PLAIN_TOGETHER = 128
LLAMA = {"ubatch": 512, "flash": True, "unified": True}
"""The fastest of nine combinations, with batches of 16 to 512 tokens."""
MORE_TASKS = (
    "What is the first thing to know about {}?",
    "I have to give a short talk about {} to my colleagues tomorrow, and none of them knows the "
    "subject. How should I begin, and what should I leave out?",
    "Suggest a title for a book about {}, and say in one sentence who should read it.",
)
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
    environment = os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    given = json.dumps(work).encode()
    return json.loads(subprocess.check_output(command, input=given, env=environment))


def gguf(name: str, published: str, weights: str = "f16") -> Path:
    """Return llama.cpp's file of a published model, writing it if necessary."""
    path = FOLDER / f"{name}-{weights}.gguf"
    if not path.exists():
        how = (
            ("gguf", published)
            if weights == "f16"
            else ("quantise", gguf(name, published), weights)
        )
        subprocess.run([tools("llama") / "python", *GENERATORS, *how, path], check=True)
    return path


def with_llama(work: Work) -> Any:
    python, model = tools("llama") / "python", gguf("smollm2", MODEL)
    return rival(python, "llama", model, work, together=TOGETHER, **LLAMA)


def work_of(task: PreparedTask) -> Work:
    units = [arrays_from_bundle(one, len(one)) for _, one in read_bundles(task.inputs)]
    limits = [min(int(unit["max_tokens"]), task.decoding.max_tokens) for unit in units]
    return Work([unit["prompt"].tolist() for unit in units], limits, list(task.decoding.end_tokens))


async def in_sandbox(
    folder: Path,
    work: Work,
    together: int = TOGETHER,
    bundles: Sequence[bytes] = (),
    masks: str = "",
) -> dict[str, Any]:
    """Return the answers and their CPU seconds, with the model as a publisher prepares it.

    ``bundles`` are the units' inputs, if they name ``masks``.
    """
    stored: dict[Cid, bytes] = {}

    def keep(data: bytes) -> Cid:
        stored[cid := cid_of(data)] = data
        return cid

    model, weights, _ = store_decoder(folder / "model.onnx", keep)
    model += metadata(MASKS_KEY, masks) if masks else b""
    limits = Limits(2**31 + 2 * sum(blob.length for blob in weights), 600_000, 2**26)
    options = RunOptions(decoding=Decoding(MOST_TOKENS, tuple(work.ends)), weights=weights)
    waiting = {n: prompt_bundle(prompt, work.limits[n], n) for n, prompt in enumerate(work.prompts)}
    waiting |= dict(enumerate(bundles))
    answers: Answers = [[] for _ in waiting]
    spent_us = 0
    # At the rivals' priority, so that a busy machine cannot starve it.
    async with open_sandbox(SandboxConfig(idle=False, nice=0), stored.__getitem__) as sandbox:
        child = await sandbox.load(model, limits, options)
        while waiting:
            ended = await child.advance(dict(islice(waiting.items(), together)))
            for number, execution in ended.items():
                assert execution is not None, f"prompt {number} was set aside"
                answers[number] = tiny.tokens_of(execution.outputs)
                spent_us += execution.cpu_us
                del waiting[number]
    return {"answers": answers, "s": spent_us / 1e6}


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


def measure(name: str, count: int, scratch: Path) -> dict[str, float]:
    """Return by contestant the CPU seconds, the tokens, and the answers unlike the plain loop's."""
    if name == "tiny":
        optimum, builder = write_model(scratch / "optimum"), write_model(scratch / "builder")
        (builder / "model.onnx").write_bytes(tiny.decoder("genai", vocabulary=END + 1))
        pruned, settings = builder, {"head_size": tiny.HEAD}
    else:
        optimum, builder, pruned = map(exported, ("optimum", "genai", "genai-pruned"))
        settings = {}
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
    runs["builder"] = trio.run(in_sandbox, builder, half)
    if name != "tiny":
        runs["genai"] = rival(tools("genai") / "python", "genai", builder, half, together=TOGETHER)
    runs["optimum"] = trio.run(in_sandbox, optimum, half)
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
