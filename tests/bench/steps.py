"""Profile the steps of a group on one core, with and without sampling.

    python -m tests.bench.steps FOLDER [ROWS]

FOLDER is a converted language model. Each row has 64 tokens before the steps. It prints the time
of a step, the shares of onnxruntime's operators, and the time that choosing one token takes.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from unittest.mock import patch

os.environ["ORT_DISABLE_TELEMETRY"] = "1"

import numpy as np

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.sandbox.inside import model
from p2pfleet.sandbox.inside.generation.answer import Answer
from p2pfleet.sandbox.inside.generation.native import load
from p2pfleet.sandbox.inside.generation.sampling import Sampling
from tests.native_gpu.models import CONFIG, LIMITS, Published

SAMPLINGS = {"greedy": (0, 1), "temperature": (0.7, 1), "top-p": (0.7, 0.9)}
STEPS, TEXT = 6, 64


def profiled(folder, scratch):
    def options(*given, real=model.session_options):
        found = real(*given)
        found.enable_profiling, found.profile_file_prefix = True, f"{scratch}/profile"
        return found

    published = Published.of(folder, Decoding(256))
    terms = CONFIG.terms(LIMITS, len(published.model), published.options)
    with patch.object(model, "session_options", options):
        return load(memoryview(published.model), terms, memoryview(published.weights))


def main(folder, rows, scratch):
    decoder, spent = profiled(folder, scratch), []
    group, shared = decoder.group, np.random.default_rng(0).integers(1000, 9000, TEXT).tolist()
    answers = [Answer([*shared, n], 256, Sampling(0, 1, 0, n), (), [], 0) for n in range(rows)]
    for number, answer in enumerate(answers):
        group.add(number, answer)
    while not all(one.tokens for one in answers):
        group.advance()

    def extend(*given, real=Answer.extend):
        began = time.thread_time()
        real(*given)
        spent.append(time.thread_time() - began)

    for name, (temperature, top_p) in SAMPLINGS.items():
        for answer in answers:
            answer.sampling = answer.sampling._replace(temperature=temperature, top_p=top_p)
        spent.clear()
        began = time.thread_time()
        with patch.object(Answer, "extend", extend):
            for _ in range(STEPS):
                group.advance()
        step_s = (time.thread_time() - began) / STEPS
        print(
            f"{name}: {rows / step_s:.1f} tokens a second; a token is chosen in "
            f"{sum(spent) / len(spent) * 1e3:.2f} ms (median {median(spent) * 1e3:.2f}), "
            f"{sum(spent) / STEPS / step_s:.1%} of a step"
        )
    events = json.loads(Path(decoder._engine._model.session.end_profiling()).read_text())
    since = [one["ts"] for one in events if one["name"] == "model_run"][-STEPS]
    shares = Counter()
    for one in events:
        if one["cat"] == "Node" and one["ts"] >= since:
            shares[one["args"]["op_name"]] += one["dur"]
    print(", ".join(f"{op} {us / shares.total():.1%}" for op, us in shares.most_common(7)))


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        main(Path(sys.argv[1]), int(sys.argv[2]) if sys.argv[2:] else 48, temporary)
