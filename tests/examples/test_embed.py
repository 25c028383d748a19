"""The encoder of the job ``embed`` computes what BERT is defined to, here with small weights."""

from __future__ import annotations

import math
import sys
from pathlib import Path
from typing import Any

import numpy as np
import trio

sys.path.append(str(Path(__file__).parents[2] / "testnet" / "jobs" / "embed"))

from encoder import encoder

from p2pfleet.core.model.job import Limits
from p2pfleet.sandbox import SandboxConfig, open_sandbox
from tests.sandbox.models import arrays, bundle

WIDTH, HEADS, LAYERS, INNER, WORDS, PLACES = 8, 2, 2, 12, 30, 9
Array = np.ndarray[Any, Any]


def small_weights() -> dict[str, Array]:
    """Random weights under the names that BERT's have."""
    random = np.random.default_rng(3)
    shapes: dict[str, tuple[int, ...]] = {
        "embeddings.word_embeddings.weight": (WORDS, WIDTH),
        "embeddings.position_embeddings.weight": (PLACES, WIDTH),
        "embeddings.token_type_embeddings.weight": (2, WIDTH),
        "embeddings.LayerNorm.weight": (WIDTH,),
        "embeddings.LayerNorm.bias": (WIDTH,),
    }
    for layer in range(LAYERS):
        at = f"encoder.layer.{layer}"
        sizes = {
            "attention.self.query": (WIDTH, WIDTH), "attention.self.key": (WIDTH, WIDTH),
            "attention.self.value": (WIDTH, WIDTH), "attention.output.dense": (WIDTH, WIDTH),
            "attention.output.LayerNorm": (WIDTH,), "intermediate.dense": (INNER, WIDTH),
            "output.dense": (WIDTH, INNER), "output.LayerNorm": (WIDTH,),
        }  # fmt: skip
        for name, shape in sizes.items():
            shapes |= {f"{at}.{name}.weight": shape, f"{at}.{name}.bias": shape[:1]}
    return {name: random.normal(0, 0.7, shape).astype("f4") for name, shape in shapes.items()}


def plainly(weights: dict[str, Array], text: list[int]) -> Array:
    """The embedding of one text without padding, in double precision, a head at a time."""

    def linear(x: Array, name: str) -> Array:
        return x @ weights[f"{name}.weight"].astype("f8").T + weights[f"{name}.bias"]

    def normal(x: Array, name: str) -> Array:
        x = (x - x.mean(-1, keepdims=True)) / np.sqrt(x.var(-1, keepdims=True) + 1e-12)
        return x * weights[f"{name}.weight"] + weights[f"{name}.bias"]

    words = weights["embeddings.word_embeddings.weight"][text].astype("f8")
    places = weights["embeddings.position_embeddings.weight"][: len(text)]
    x = normal(
        words + places + weights["embeddings.token_type_embeddings.weight"][0],
        "embeddings.LayerNorm",
    )
    part = WIDTH // HEADS
    for layer in range(LAYERS):
        at = f"encoder.layer.{layer}"
        query, key, value = (
            linear(x, f"{at}.attention.self.{name}") for name in ("query", "key", "value")
        )
        heads = []
        for head in range(HEADS):
            own = slice(head * part, (head + 1) * part)
            scores = np.exp(query[:, own] @ key[:, own].T / math.sqrt(part))
            heads.append(scores / scores.sum(1, keepdims=True) @ value[:, own])
        seen = linear(np.concatenate(heads, 1), f"{at}.attention.output.dense")
        x = normal(x + seen, f"{at}.attention.output.LayerNorm")
        inner = linear(x, f"{at}.intermediate.dense")
        inner = inner * (1 + np.vectorize(math.erf)(inner / math.sqrt(2))) / 2
        x = normal(x + linear(inner, f"{at}.output.dense"), f"{at}.output.LayerNorm")
    mean = x.mean(0)
    return mean / np.linalg.norm(mean)


def test_volunteers_admit_it_and_padding_changes_nothing() -> None:
    weights = small_weights()
    texts = [[5, 9, 2], [7, 1, 29, 11, 3, 8, 4], [6], []]
    tokens = np.zeros((len(texts), 7), np.int32)
    for row, text in zip(tokens, texts, strict=True):
        row[: len(text)] = text

    async def main() -> Array:
        with trio.fail_after(60):
            async with open_sandbox(SandboxConfig(idle=False, nice=0)) as sandbox:
                limits = Limits(memory_bytes=2**28, cpu_ms=10_000, output_bytes=2**20)
                child = await sandbox.load(encoder(weights, HEADS, len(texts), 7), limits)
                done = await child.execute(bundle(tokens=tokens))
                return arrays(done.outputs)["embedding"]

    found = trio.run(main)
    for row, text in zip(found, texts[:-1], strict=False):
        np.testing.assert_allclose(row, plainly(weights, text), atol=2e-6)
    assert np.isfinite(found[-1]).all(), "a text of nothing is no trouble"
