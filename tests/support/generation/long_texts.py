"""A tiny Phi model whose positions change for long texts."""

from __future__ import annotations

import json
from functools import cache

import numpy as np

from p2pfleet.core.model.decoding import Decoding
from tests.generation.tiny import VOCABULARY, Plain, decoder

SHORT_TOKENS, ANSWER = 300, Decoding(8)
FACTORS = [1, 1, 1, 1, 1.1, 1.2, 1.3, 1.4], [1, 1.5, 2, 3, 5, 8, 12, 16]
PHI = {
    "model_type": "phi3",
    "max_position_embeddings": 1024,
    "original_max_position_embeddings": SHORT_TOKENS,
    "rope_theta": 100.0,
    "rope_scaling": {"type": "longrope", "short_factor": FACTORS[0], "long_factor": FACTORS[1]},
}
TEXT = np.random.default_rng(5).integers(0, VOCABULARY, 600).tolist()
LENGTHS = (40, 600, 296, 280, 300, 301, 520, 293, 294, 50)
"""Prompts with a common beginning, whose answers end below, cross or begin beyond the limit."""


def write(folder, model, **files):
    for name, content in files.items():
        (folder / f"{name}.json").write_text(json.dumps(content))
    (folder / "model.onnx").write_bytes(model)
    return folder / "model.onnx"


def phi(layout):
    return decoder(layout, longrope=(SHORT_TOKENS, FACTORS))


def greedy(model_for, length):
    """Return the answer that reads the whole text again for each token."""
    text = TEXT[:length]
    for _ in range(ANSWER.max_tokens):
        text.append(int(model_for(len(text)).step(text)[0][-1].argmax()))
    return text[length:]


@cache
def answers():
    models = [Plain(decoder(longrope=(SHORT_TOKENS, (one, one)))) for one in FACTORS]
    return [greedy(lambda count: models[count > SHORT_TOKENS], length) for length in LENGTHS]
