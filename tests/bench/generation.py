"""Generate the same answers on a local network, in a sandbox, and with plain onnxruntime.

    python -m tests.bench.generation smollm2|tiny PROMPTS

The job goes through the public API with the default terms and is counted whole, with its trial and
audits. A job of one token comes first and is counted apart, because it brings the model to the
volunteers. Everything runs on one thread, and rates include reading the prompt.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from p2pfleet import Client
from p2pfleet.adapters.inputs import arrays_from_bundle
from p2pfleet.adapters.inputs.bundle_file import read_bundles
from p2pfleet.adapters.models import read_model
from p2pfleet.adapters.sandbox import open_sandbox
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.wire.generation import prompt_bundle, tokens_of
from p2pfleet.jobs.tasks import prepare_task
from p2pfleet.jobs.tasks.generate import Generate
from tests.bench.accounting import cpu_s
from tests.generation import reference
from tests.generation.exports import exported, tools
from tests.generation.test_published import PROMPTS, TOKENS
from tests.generation.tiny import HEAD, Plain
from tests.generation.tiny_model import write_model

LIMITS = Limits(2**32, 600_000, 2**26)
VOLUNTEERS = 2
TIMED_PROMPTS = 3


def on_volunteers(folder: Path, texts: list[str]) -> tuple[list[list[int]], dict[str, float]]:
    with Client.local(VOLUNTEERS) as client:
        client.start()
        started = cpu_s(os.getpid())
        client.generate(folder, texts[:1], max_tokens=1)
        before = cpu_s(os.getpid())
        answers = client.generate(folder, texts, max_tokens=TOKENS)
        spent = {f"{name}_s": used - before[name] for name, used in cpu_s(os.getpid()).items()}
    first_s = sum(before.values()) - sum(started.values())
    figures = {**spent, "job_s": sum(spent.values()), "first_s": first_s}
    return [list(one.tokens) for one in answers], figures


async def in_turns(
    model: Path, head_size: int, prompts: list[list[int]], decoding: Decoding
) -> tuple[list[list[int]], dict[str, float]]:
    """Generate every answer plainly, and the first few also in a sandbox."""
    began = time.process_time()
    plain = Plain(model, head_size=head_size)
    plain_s, answers = time.process_time() - began, []
    seconds = {"plain_rate": 0.0, "sandbox_rate": 0.0}
    async with open_sandbox() as sandbox:
        child = await sandbox.load(read_model(model)[0], LIMITS, RunOptions(decoding=decoding))
        for number, prompt in enumerate(prompts):
            began, wall = time.process_time(), time.perf_counter()
            answers.append(plain.greedy(prompt, TOKENS, decoding.end_tokens))
            plain_s += time.process_time() - began
            if number < TIMED_PROMPTS:
                between = time.perf_counter()
                done = await child.execute(prompt_bundle(prompt))
                seconds["sandbox_rate"] += time.perf_counter() - between
                seconds["plain_rate"] += between - wall
                assert tokens_of(done.outputs) == answers[-1]
    timed = sum(map(len, answers[:TIMED_PROMPTS]))
    return answers, {"plain_s": plain_s, **{name: timed / took for name, took in seconds.items()}}


def measure(name: str, count: int, scratch: Path) -> dict[str, float]:
    folder = write_model(scratch / "tiny") if name == "tiny" else exported("genai")
    texts = PROMPTS[:count]
    task = prepare_task(Generate(max_tokens=TOKENS), folder, texts, scratch)
    bundles = dict(read_bundles(task.inputs)).values()
    prompts = [arrays_from_bundle(one, len(one))["prompt"].tolist() for one in bundles]
    certified, figures = on_volunteers(folder, texts)
    head_size = HEAD if name == "tiny" else 64
    answers, rates = trio.run(in_turns, task.model, head_size, prompts, task.decoding)
    assert certified == answers
    if name != "tiny":
        command = [tools("genai") / "python", reference.__file__, "genai", folder, str(TOKENS)]
        given = json.dumps(prompts[:TIMED_PROMPTS]).encode()
        rates["genai_rate"] = json.loads(subprocess.check_output(command, input=given))
    return {**figures, **rates, "tokens": sum(map(len, answers))}


if __name__ == "__main__":
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        print(json.dumps(measure(sys.argv[1], int(sys.argv[2]), Path(temporary))))
