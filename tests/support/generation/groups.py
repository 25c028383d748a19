"""Decode several prompts together."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.publishing.node.submit.generation.trial import SKETCH_TOLERANCE
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.sandbox.inside.generation.caches import PaddedCache, SharedCache
from p2pfleet.sandbox.inside.generation.native import load
from tests.generation.tiny import VOCABULARY, decoder
from tests.support.generation.loop import CONFIG, GREEDY, Loop

RANDOM = np.random.default_rng(3)
PROMPTS = [[5, 6, 7, 8, *RANDOM.integers(0, VOCABULARY, n).tolist()] for n in (3, 40, 0, 9, 70, 1)]
INPUTS = [prompt_bundle(PROMPTS[n % 6], 3 + 5 * n % 22, n) for n in range(12)]


class Grouped:
    """The child's group in this process. It returns each unit's output, or None if set aside."""

    def __init__(self, model, decoding=GREEDY, memory=2**28, weights=None, cpu_ms=60_000):
        terms = CONFIG.terms(Limits(memory, cpu_ms, 2**20), 1, RunOptions(decoding=decoding))
        self.model = load(memoryview(model), terms, weights and memoryview(weights))

    def __call__(self, inputs, size=64):
        group, waiting, running, outputs = self.model.group, dict(enumerate(inputs)), [], {}
        while waiting or running:
            group.keep(running)
            for number in list(waiting)[: size - len(running)]:
                self.model.join(number, memoryview(waiting.pop(number)))
                running.append(number)
            while not group.finished:
                group.advance()
            for number, answer in group.finished.items():
                outputs[number] = answer and bytes(self.model.result(answer.outputs(), 2**20))
                running.remove(number)
        return [outputs[number] for number in range(len(inputs))]


@pytest.fixture
def steps(monkeypatch):
    """The kind of cache and the number of rows of every step."""
    seen = []
    for kind in (SharedCache, PaddedCache):

        def step(cache, tokens, shifts=(), real=kind.step):
            seen.append((type(cache), len(tokens)))
            return real(cache, tokens, shifts)

        monkeypatch.setattr(kind, "step", step)
    return seen


def as_alone(outputs, layout, decoding=GREEDY, inputs=INPUTS):
    alone = Loop(decoder(layout), decoding)
    pairs = zip(inputs, outputs, strict=True)
    return all(verdict(output, alone(one), SKETCH_TOLERANCE) == "same" for one, output in pairs)
