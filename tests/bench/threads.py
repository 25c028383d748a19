"""Compare an unconfined child with several threads to one with a single thread.

    python -m tests.bench.threads FOLDER [ROUNDS [THREADS [PROMPTS [PROMPT_TOKENS]]]]

FOLDER holds a converted language model. The children take turns, and in each round both decode the
same new group of prompts. Rates are by the wall clock, so the machine must be quiet. Memory is
resident memory, as Linux reports it. By default a group is full, as in a long job.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from statistics import median

import numpy as np
import psutil
import trio

from p2pfleet.core.model.decoding import GROUP_UNITS, Decoding
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.wire.generation import draft_of, prompt_bundle
from p2pfleet.models.generation.decoder import store_decoder
from p2pfleet.ports.sandbox import Execution, SandboxJob
from p2pfleet.sandbox.unconfined import open_unconfined
from tests.bench.slots import CONFIG, LIMITS, MB, figures
from tests.weights.conftest import Store

TOKENS = 16


async def decode(child: SandboxJob, prompts: list[list[int]]) -> tuple[float, list[Execution]]:
    """Return the seconds that a group takes, and its answers."""
    waiting = {number: prompt_bundle(one, TOKENS) for number, one in enumerate(prompts)}
    began, done = time.perf_counter(), {}
    while waiting:
        for number, execution in (await child.advance(waiting)).items():
            assert execution is not None
            done[number] = execution
            del waiting[number]
    return time.perf_counter() - began, [done[number] for number in sorted(done)]


async def measure(
    folder: Path, rounds: int = 3, threads: int = 2, size: int = GROUP_UNITS, length: int = 40
) -> dict[str, object]:
    store, random = Store(), np.random.default_rng(0)
    model, weights, _ = store_decoder(folder / "model.onnx", store.keep)
    options = RunOptions(decoding=Decoding(TOKENS, gap_ppm=2000), weights=weights)
    async with open_unconfined(CONFIG, store.__getitem__) as sandbox:
        assert threads <= sandbox.most_threads(model, options), "a node would use fewer threads"
        children, pids = [], []
        for count in (1, threads):
            children.append(await sandbox.start_threaded(count, model, LIMITS, options))
            await children[-1].load()
            await decode(children[-1], [[5, 6, 7]])
            pids += {one.pid for one in psutil.Process().children()} - set(pids)
        seconds, answers = ([], []), ([], [])
        for turn in range(rounds):
            prompts = random.integers(100, 20_000, (size, length)).tolist()
            for at in (turn % 2, 1 - turn % 2):
                took, done = await decode(children[at], prompts)
                seconds[at].append(took)
                answers[at].extend(done)
        memory = [figures(f"/proc/{pid}/status") for pid in pids]
    ratios = [round(one / several, 2) for one, several in zip(*seconds, strict=True)]
    tokens = [[draft_of(one.outputs) for one in each] for each in answers]
    return {
        "rate_ratio": median(ratios),
        "memory_ratio": round(memory[1]["VmHWM"] / memory[0]["VmHWM"], 3),
        "rate_ratios": ratios,
        "tokens_a_second": [round(size * TOKENS / median(each), 1) for each in seconds],
        "cpu_s": [round(sum(one.cpu_us for one in each) / 1e6, 1) for each in answers],
        "peak_mb": [one["VmHWM"] // MB for one in memory],
        "weights_mb": options.weights_bytes // MB,
        "same_tokens": tokens[0] == tokens[1],
    }


if __name__ == "__main__":
    print(json.dumps(trio.run(measure, Path(sys.argv[1]), *map(int, sys.argv[2:]))))
