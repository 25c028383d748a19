"""Generate with quantised weights in a sandbox and in llama.cpp, and under a schema.

    python -m tests.bench.quantised smollm2|smollm3|tiny PROMPTS [--tune]

Rates are tokens of the answers for a second of processor time on one thread. They include reading
the prompts, but not loading the model. Both sides decode ``TOGETHER`` prompts at a time, and read
their common beginning once. ``--tune`` tries llama.cpp's settings instead.

The cost of a schema is the time of its answers over that of as many free tokens for the same
prompts. Both run at once, so that a change in the machine's speed affects both.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import trio
from huggingface_hub.constants import HF_HOME

from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from tests.bench.generation import batch_file, gguf, requests, rival
from tests.bench.generators import Work
from tests.bench.sandboxed import in_sandbox, under_schema, work_of
from tests.generation.exports import FOLDER, MODEL, tools
from tests.generation.tiny_model import write_model

MODELS = {"smollm2": MODEL, "smollm3": "HuggingFaceTB/SmolLM3-3B"}
TOGETHER = 64
LLAMA = {"ubatch": 64, "flash": True, "unified": True}
LLAMA_WEIGHTS = "Q4_0"
"""The fastest weights and settings that ``--tune`` finds."""
SCHEMA = {"type": "string", "minLength": 100, "maxLength": 200}
"""It leaves nearly every token to the model. Forced tokens would hide the cost of the mask."""


def converted(name: str, precision: str, release: Path | None = None) -> Path:
    """Return the folder that ``p2pfleet convert`` writes, converting the model if necessary.

    The package in the folder ``release`` converts it with a cache of its own.
    """
    folder, environment = FOLDER / f"{name}-{precision}", dict(os.environ)
    if release is not None:
        folder = folder.with_name(f"{folder.name}-{release.name}")
        environment |= {"XDG_CACHE_HOME": str(FOLDER / release.name), "HF_HOME": HF_HOME}
    if not folder.exists():
        words = "convert", f"hf:{MODELS[name]}", folder, "--precision", precision, "--yes"
        command = [sys.executable, "-m", "p2pfleet", *words]
        subprocess.run(command, stdout=sys.stderr, cwd=release, env=environment, check=True)
    return folder


def rate(run: dict[str, Any]) -> float:
    return sum(map(len, run["answers"])) / run["s"]


def llama_rate(name: str, work: Work, weights: str = LLAMA_WEIGHTS, **settings: Any) -> float:
    model, settings = gguf(MODELS[name], weights), {"together": TOGETHER, **LLAMA, **settings}
    return rate(rival(tools("llama") / "python", "llama", model, work, **settings))


def schema_cost(folder: Path, texts: list[str]) -> float:
    """Return the time under ``SCHEMA`` over the time without it."""
    work, bundles, masks = under_schema(folder, SCHEMA, texts, hint=False)
    masked = {"bundles": bundles, "masks": masks}
    runs = {}

    async def run(key: str, work: Work, **more: Any) -> None:
        runs[key] = await in_sandbox(folder, work, TOGETHER, **more)

    async def both() -> None:
        await run("masked", work, **masked)
        free = Work(work.prompts, list(map(len, runs["masked"]["answers"])), [])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: run("masked", work, **masked))
            nursery.start_soon(run, "free", free)

    trio.run(both)
    assert runs["masked"]["answers"] != runs["free"]["answers"], "the mask had no effect"
    return rate(runs["free"]) / rate(runs["masked"])


def measure(name: str, count: int, scratch: Path, tune: bool) -> dict[str, float]:
    """Return each contestant's tokens a second, and the cost of a schema."""
    folder = write_model(scratch / "tiny") if name == "tiny" else converted(name, "int4")
    asked = requests(count)
    work = work_of(prepare_task(Generate(think=False), folder, batch_file(scratch, asked), scratch))
    if tune:
        tried = [{"weights": "Q4_K_M"}, {"together": 16}, {"together": 32}, {"ubatch": 512}]
        tried += ({"flash": a, "unified": b} for a, b in product((True, False), repeat=2))
        return {json.dumps(settings): llama_rate(name, work, **settings) for settings in tried}
    figures = {"int4": rate(trio.run(in_sandbox, folder, work, TOGETHER))}
    if name != "tiny" and shutil.which("c++"):
        figures["llama"] = llama_rate(name, work)
    if name == "smollm2":
        figures["int8"] = rate(trio.run(in_sandbox, converted(name, "int8"), work, TOGETHER))
    if name != "smollm3":  # the smallest model shows the mask's time best
        figures["schema"] = schema_cost(folder, [text for text, _ in asked[::2]])
    return figures


if __name__ == "__main__":
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        found = measure(sys.argv[1], int(sys.argv[2]), Path(temporary), "--tune" in sys.argv)
        print(json.dumps(found))
