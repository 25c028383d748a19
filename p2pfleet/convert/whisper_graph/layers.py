"""Whisper's encoder and decoder."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from .builder import Array, Builder

FRAMES = 3000
"""The model's window: 30 s, in frames of 10 ms."""
MASKED = -1e9


class Whisper:
    """The layers, by the names of transformers' weights."""

    def __init__(self, g: Builder, weights: Mapping[str, Array], config: Mapping[str, Any]):
        self._g, self._weights, self._config = g, weights, config
        self._width, self._heads = config["d_model"], config["decoder_attention_heads"]
        self._layers = [f"model.decoder.layers.{at}" for at in range(config["decoder_layers"])]

    def _norm(self, x: str, name: str) -> Any:
        scale, bias = self._weights[f"{name}.weight"], self._weights[f"{name}.bias"]
        return self._g.LayerNormalization(x, scale, bias)

    def _linear(self, x: str, name: str, factor: float = 1) -> Any:
        bias = [self._weights[key] * factor for key in (f"{name}.bias",) if key in self._weights]
        weight = self._weights[f"{name}.weight"] * factor
        if name.startswith("model.encoder"):
            return self._g.Gemm(x, weight, *bias, transB=1)
        return self._g.Transpose(self._columns(x, weight, *bias))

    def _columns(self, x: str, weight: Array | str, *bias: Array) -> Any:
        """Return the transpose of a linear layer's result.

        With the weights first, ONNX Runtime reads them in place. As the second operand within
        nested loops they would be packed anew in every step, which doubles the time for few rows.
        """
        product = self._g.Gemm(weight, x, *(one[:, None] for one in bias), transB=1)
        return self._g.Flatten(product)  # or a Transpose after it would swap the operands back

    def _feed_forward(self, x: str, layer: str) -> Any:
        inner = self._linear(self._norm(x, f"{layer}.final_layer_norm"), f"{layer}.fc1")
        return self._g.Add(x, self._linear(self._g.Gelu(inner), f"{layer}.fc2"))

    def encode(self, features: str) -> str:
        """Turn [1, mels, FRAMES] into [FRAMES / 2, width]."""
        g, x, heads = self._g, features, self._config["encoder_attention_heads"]
        for stride in (1, 2):
            both = (
                self._weights[f"model.encoder.conv{stride}.{one}"] for one in ("weight", "bias")
            )
            x = g.Gelu(g.Conv(x, *both, pads=[1, 1], strides=[stride]))
        positions = self._weights["model.encoder.embed_positions.weight"]
        x = g.Add(g.Transpose(g.Squeeze(x, [0])), positions)
        for at in range(self._config["encoder_layers"]):
            layer = f"model.encoder.layers.{at}"
            normed = self._norm(x, f"{layer}.self_attn_layer_norm")
            parts = (
                self._linear(normed, f"{layer}.self_attn.{name}_proj", factor)
                for name, factor in (("q", (self._width / heads) ** -0.5), ("k", 1), ("v", 1))
            )
            # One head at a time, so that its scores stay in the processor's cache.
            split = (g.Split(one, axis=1, num_outputs=heads, outputs=heads) for one in parts)
            mixed = [
                g.MatMul(g.Softmax(g.Gemm(q, k, transB=1)), v)
                for q, k, v in zip(*split, strict=True)
            ]
            x = g.Add(x, self._linear(g.Concat(*mixed, axis=1), f"{layer}.self_attn.out_proj"))
            x = self._feed_forward(x, layer)
        return str(self._norm(x, "model.encoder.layer_norm"))

    def cross_cache(self, encoded: str) -> list[str]:
        """Return each layer's keys and values, both [heads, head size, FRAMES / 2]."""
        found = []
        for name in (f"{layer}.encoder_attn.{n}_proj" for layer in self._layers for n in "kv"):
            weights = (self._weights.get(f"{name}.{one}") for one in ("weight", "bias"))
            columns = self._columns(encoded, *(one for one in weights if one is not None))
            found.append(self._g.Reshape(columns, [self._heads, -1, FRAMES // 2]))
        return found

    def empty_cache(self, rows: str) -> list[str]:
        shape = self._g.Concat(rows, [self._heads, 0, self._width // self._heads], axis=0)
        return [self._g.ConstantOfShape(shape)] * 2 * len(self._layers)

    def decode(
        self, given: str, past: Sequence[str], cross: Sequence[str]
    ) -> tuple[str, list[str]]:
        """Return the log probabilities after the tokens ``given`` [rows, n], and the longer cache.

        The cache's first token only serves to detect the language, which must not see a prompt.
        The later ones do not attend to it, and count their positions from 0 again.
        """
        g, size, present = self._g, self._width // self._heads, list[str]()
        table = self._weights["model.decoder.embed_tokens.weight"]
        tokens, head = g.constant(table), self._weights.get("proj_out.weight", table)
        shape, cached = g.Shape(given), g.Gather(g.Shape(past[0]), 2)
        length = g.Add(cached, g.Gather(shape, 1))
        own = g.Range(cached, length, 1)
        seen = g.within(g.Range(0, length, 1), g.Min(cached, 1), g.column(g.Add(own, 1)))
        mask, by_head = g.Where(seen, 0.0, MASKED), g.Concat(shape, [self._heads, size], axis=0)
        positions = self._weights["model.decoder.embed_positions.weight"]
        x = g.Add(g.Gather(tokens, given), g.Gather(positions, g.Max(g.Sub(own, 1), 0)))
        x = g.Flatten(x, axis=2)

        def moved(x: str, *axes: int) -> Any:
            # The Reshape keeps ONNX Runtime from fusing this into a product that packs the cache.
            return g.Reshape(g.Transpose(x, perm=[0, *axes]), [0, 0, 0, -1])

        def project(x: str, name: str, factor: float = 1) -> Any:
            return g.Reshape(self._linear(x, f"{name}_proj", factor), by_head)

        def add(x: str, mixed: str, name: str) -> Any:
            return g.Add(x, self._linear(g.Flatten(mixed, axis=2), f"{name}.out_proj"))

        for at, layer in enumerate(self._layers):
            name = f"{layer}.self_attn"
            normed = self._norm(x, f"{name}_layer_norm")
            for part, old in zip("kv", past[2 * at :], strict=False):
                new = moved(project(normed, f"{name}.{part}"), 2, 1, 3)
                present.append(g.Concat(old, new, axis=2))
            query = moved(project(normed, f"{name}.q", size**-0.5), 2, 3, 1)
            scores = g.Softmax(g.Add(moved(g.MatMul(present[-2], query), 1, 3, 2), mask))
            x = add(x, moved(g.MatMul(scores, present[-1]), 2, 1, 3), name)
            name = f"{layer}.encoder_attn"
            query = project(self._norm(x, f"{name}_layer_norm"), f"{name}.q", size**-0.5)
            scores = g.Softmax(g.MatMul(moved(query, 2, 1, 3), cross[2 * at]))
            x = add(x, moved(g.MatMul(cross[2 * at + 1], moved(scores, 1, 3, 2)), 3, 1, 2), name)
            x = self._feed_forward(x, layer)
        x = g.Flatten(g.Gather(g.Reshape(x, by_head), -1, axis=1))
        x = self._norm(x, "model.decoder.layer_norm")
        logits = self._columns(x, tokens if np.array_equal(head, table) else head)
        return g.LogSoftmax(g.Transpose(logits)), present
