"""The decoding loop on a tiny model."""

from __future__ import annotations

import numpy as np

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.wire.generation import with_draft
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.inside.generation.native import load

LIMITS = Limits(2**28, 60_000, 2**20)
CONFIG = SandboxConfig(idle=False, nice=0)
GREEDY = Decoding(24)
SAMPLED = Decoding(24, temperature_ppm=900_000, top_p_ppm=900_000, seed=11)


class Loop:
    """The child's code in this process. ``calls`` are the lengths that the model was given."""

    def __init__(self, model, decoding=GREEDY):
        self.model = load(memoryview(model), CONFIG.terms(LIMITS, 1, RunOptions(decoding=decoding)))
        self.calls = []
        run = self.model._texts._run

        def counting(names, feeds):
            self.calls.append(feeds["input_ids"].shape[1])
            return run(names, feeds)

        self.model._texts._run = counting

    def __call__(self, inputs, draft=None):
        self.calls.clear()
        if draft is not None:
            inputs = with_draft(inputs, np.array(draft, "<i4").tobytes(), GREEDY.gap_ppm)
        result = self.model.run(memoryview(inputs), 2**20)
        output = bytearray(result.size)
        result.write(memoryview(output))
        return bytes(output)
