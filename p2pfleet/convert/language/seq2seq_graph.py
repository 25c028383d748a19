"""Write an encoder-decoder model of transformers as one graph (``protocol/generation.md``).

``seq2seq_exporter.py`` imports this module in the converter's environment. One branch is the
encoder, which returns the cache of a source. The other is a step of the decoder. Both of its
attentions are GroupQueryAttention, which works in place and skips each row's padding. That operator
always appends keys, so cross-attention appends some after the source, and its bias hides them.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from onnx import TensorProto, helper

if TYPE_CHECKING:
    from p2pfleet.convert import exporter
    from p2pfleet.convert.whisper_graph.builder import FLOAT, INT, Array, Builder
else:
    import exporter
    from whisper_graph.builder import FLOAT, INT, Array, Builder

SOURCE = "p2pfleet.source"
CACHES = ("decoder.key", "decoder.value", "encoder.key", "encoder.value")
_CONTRIB, _IR_VERSION, _HIDDEN = "com.microsoft", 10, -1e30
_GELUS = {"gelu": "none", "gelu_pytorch_tanh": "tanh", "gelu_new": "tanh"}


class _Attention(NamedTuple):
    norm: Any
    query: Any
    key: Any
    value: Any
    output: Any


class _Layer(NamedTuple):
    """A layer's modules. ``up`` has a second one if the feed-forward block has a gate."""

    own: _Attention
    cross: _Attention | None
    norm: Any
    up: list[Any]
    down: Any


def _t5_layer(block: Any) -> _Layer:
    *attentions, last = block.layer
    found = [
        _Attention(one.layer_norm, parts.q, parts.k, parts.v, parts.o)
        for one, name in zip(attentions, ("SelfAttention", "EncDecAttention"), strict=False)
        for parts in [getattr(one, name)]
    ]
    dense = last.DenseReluDense
    up = [dense.wi] if hasattr(dense, "wi") else [dense.wi_0, dense.wi_1]
    return _Layer(found[0], found[1] if found[1:] else None, last.layer_norm, up, dense.wo)


def _bart_layer(layer: Any) -> _Layer:
    def attention(name: str) -> _Attention:
        parts, norm = getattr(layer, name), getattr(layer, f"{name}_layer_norm")
        return _Attention(norm, parts.q_proj, parts.k_proj, parts.v_proj, parts.out_proj)

    cross = attention("encoder_attn") if hasattr(layer, "encoder_attn") else None
    return _Layer(attention("self_attn"), cross, layer.final_layer_norm, [layer.fc1], layer.fc2)


def _array(weight: Any) -> Array:
    return weight.detach().numpy()  # type: ignore[no-any-return]


class _Stack:
    """Writes the ``module`` that encodes or decodes. Values are ``[rows, tokens, width]``."""

    def __init__(self, g: Builder, module: Any, stored: Callable[[Any], str]) -> None:
        self._g, self._module, self._stored = g, module, stored
        config = self._config = module.config
        self.is_t5 = config.model_type in ("t5", "mt5")
        self._norms_first = self.is_t5 or config.model_type == "m2m_100"
        if self.is_t5:
            self.layers = list(map(_t5_layer, module.block))
            self.heads, self.size, self.scale = config.num_heads, config.d_kv, 1.0
        else:
            self.layers, first = list(map(_bart_layer, module.layers)), module.layers[0].self_attn
            self.heads, self.size, self.scale = first.num_heads, first.head_dim, first.scaling

    def embedded(self, tokens: str, positions: str) -> Any:
        g, module = self._g, self._module
        x = g.Gather(self._stored(module.embed_tokens.weight), tokens)
        if self.is_t5:
            return x
        if self._config.scale_embedding:
            x = g.Mul(x, self._config.d_model**0.5)
        places = module.embed_positions
        table = places.weights if hasattr(places, "weights") else places.weight
        x = g.Add(x, g.Gather(_array(table)[getattr(places, "offset", 0) :], positions))
        return self.norm(x, getattr(module, "layernorm_embedding", None))

    def bias(self, queries: str, keys: str) -> Any:
        """Return T5's bias ``[rows, heads, queries, keys]`` for these positions."""
        if not self.is_t5:
            return ""
        g, first = self._g, self._module.block[0].layer[0].SelfAttention
        far = first.relative_attention_max_distance
        buckets = first._relative_position_bucket(
            torch.arange(-far, far + 1), not first.is_decoder,
            first.relative_attention_num_buckets, far,
        )  # fmt: skip
        distances = g.Clip(g.Sub(g.Add(keys, far), g.column(queries)), 0, 2 * far)
        found = g.Gather(_array(first.relative_attention_bias(buckets)), distances)
        return g.Transpose(found, perm=[0, 3, 1, 2])

    def linear(self, x: str, *layers: Any) -> Any:
        """Apply the ``layers`` side by side."""
        product = self._g.MatMul(x, np.concatenate([_array(one.weight) for one in layers]).T)
        if layers[0].bias is None:
            return product
        return self._g.Add(product, np.concatenate([_array(one.bias) for one in layers]))

    def norm(self, x: str, layer: Any) -> Any:
        if layer is None:
            return x
        scale = _array(layer.weight)
        if self.is_t5:
            return self._g.SimplifiedLayerNormalization(x, scale, epsilon=layer.variance_epsilon)
        return self._g.LayerNormalization(x, scale, _array(layer.bias), epsilon=layer.eps)

    def entering(self, x: str, norm: Any) -> Any:
        """Return the input of a residual block."""
        return self.norm(x, norm if self._norms_first else None)

    def leaving(self, x: str, norm: Any, inner: str, output: Any) -> Any:
        """Return the result of a residual block, whose last layer is ``output``."""
        x = self._g.Add(x, self.linear(inner, output))
        return self.norm(x, None if self._norms_first else norm)

    def feed_forward(self, x: str, layer: _Layer) -> Any:
        given = self.entering(x, layer.norm)
        inner, *gates = (self.linear(given, one) for one in layer.up)
        inner = self._activation(inner)
        inner = self._g.Mul(inner, *gates) if gates else inner
        return self.leaving(x, layer.norm, inner, layer.down)

    def finished(self, x: str) -> Any:
        name = "final_layer_norm" if self.is_t5 else "layer_norm"
        return self.norm(x, getattr(self._module, name, None))

    def _activation(self, x: str) -> Any:
        g = self._g
        name = self._config.dense_act_fn if self.is_t5 else self._config.activation_function
        if name in _GELUS:
            return g.Gelu(x, approximate=_GELUS[name])
        if name in ("silu", "swish"):
            return g.Mul(x, g.Sigmoid(x))
        if name != "relu":
            raise exporter.Refusal(f"it has the activation {name!r:.40}")
        return g.Relu(x)


def _encode(g: Builder, encoder: _Stack, decoder: _Stack) -> list[str]:
    """Return blank logits, and the cache of the sources, which see only themselves."""
    tokens, positions = g.unstack(g.Unsqueeze(SOURCE, [0]), 2)
    starts = g.Sub(g.Range(0, g.Size(tokens), 1), positions)
    bias = g.Unsqueeze(g.Where(g.Equal(g.column(starts), starts), 0.0, _HIDDEN), [0])
    bias = g.Add(encoder.bias(positions, positions), bias) if encoder.is_t5 else bias
    x = encoder.embedded(tokens, positions)
    how = {"num_heads": encoder.heads, "scale": encoder.scale, "domain": _CONTRIB}
    for layer in encoder.layers:
        given = encoder.entering(x, layer.own.norm)
        parts = [encoder.linear(given, one) for one in layer.own[1:4]]
        mixed = g.MultiHeadAttention(*parts, "", "", bias, **how)
        x = encoder.feed_forward(encoder.leaving(x, layer.own.norm, mixed, layer.own.output), layer)
    x, found = encoder.finished(x), [g.Identity(np.zeros((1, 1, 1)))]
    for cross in (one.cross for one in decoder.layers if one.cross):
        flat = (decoder.linear(x, one) for one in (cross.key, cross.value))
        split = (g.Reshape(one, [1, -1, decoder.heads, decoder.size]) for one in flat)
        pair = [g.Transpose(one, perm=[0, 2, 1, 3]) for one in split]
        found += [g.Identity(np.zeros((1, decoder.heads, 0, decoder.size))) for _ in pair] + pair
    return found


def _decode(g: Builder, decoder: _Stack, model: Any, stored: Callable[[Any], str]) -> list[str]:
    """Return the logits, and the longer cache."""

    def extent(lengths: str) -> tuple[list[str], str]:
        """Return the operator's two inputs for rows of these lengths, and all their positions."""
        most = g.ReduceMax(lengths, keepdims=0)
        given = [g.Cast(one, to=TensorProto.INT32) for one in (g.Sub(lengths, 1), most)]
        return given, g.Range(0, most, 1)

    written = g.Add(g.ReduceMax("position_ids", [1], keepdims=0), 1)
    sources = g.Sub(g.ReduceSum("attention_mask", [1], keepdims=0), written)
    new = g.Gather(g.Shape("input_ids"), 1)
    (own, keys), (across, places) = extent(written), extent(g.Add(sources, new))
    ends = g.Expand(g.Reshape(sources, [-1, 1, 1, 1]), g.stack(1, 1, new, 1))
    hiding, bias = g.Where(g.Less(places, ends), 0.0, _HIDDEN), decoder.bias("position_ids", keys)
    x, found = decoder.embedded("input_ids", "position_ids"), list[str]()
    how = {"num_heads": decoder.heads, "kv_num_heads": decoder.heads, "scale": decoder.scale}

    def attend(*given: str) -> Any:
        mixed, *present = g.GroupQueryAttention(*given, outputs=3, domain=_CONTRIB, **how)
        found.extend(present)
        return mixed

    for number, layer in enumerate(decoder.layers):
        past, cross = [f"past_key_values.{number}.{name}" for name in CACHES], layer.cross
        joined = decoder.linear(decoder.entering(x, layer.own.norm), *layer.own[1:4])
        mixed = attend(joined, "", "", *past[:2], *own, "", "", "", bias)
        x = decoder.leaving(x, layer.own.norm, mixed, layer.own.output)
        assert cross is not None
        query = decoder.linear(decoder.entering(x, cross.norm), cross.query)
        mixed = attend(query, query, query, *past[2:], *across, "", "", "", hiding)
        x = decoder.feed_forward(decoder.leaving(x, cross.norm, mixed, cross.output), layer)
    x = g.Flatten(decoder.finished(x), axis=2)
    if getattr(model.config, "scale_decoder_outputs", False):
        x = g.Mul(x, model.config.d_model**-0.5)
    added = _array(getattr(model, "final_logits_bias", torch.zeros(1)))
    logits = g.Gemm(x, stored(model.lm_head.weight), added if added.any() else "", transB=1)
    return [g.Reshape(logits, g.Concat(g.Shape("input_ids"), [-1], axis=0)), *found]


def write(model: Any, target: Path) -> None:
    """Write ``model`` as model.onnx, with its weights beside it."""
    declare, tables = helper.make_tensor_value_info, dict[int, str]()

    def stored(weight: Any) -> str:
        """Write a table once, however many layers are tied to it."""
        if weight.data_ptr() not in tables:
            tables[weight.data_ptr()] = g.constant(_array(weight))
        return tables[weight.data_ptr()]

    def branch(results: list[str]) -> Any:
        nodes, g.nodes = g.nodes, []
        return helper.make_graph(nodes, results[0], [], [declare(n, FLOAT, None) for n in results])

    with (target / "model.onnx.data").open("wb") as data:
        g = Builder(data)
        modules = model.get_encoder(), model.get_decoder()
        encoder, decoder = (_Stack(g, one, stored) for one in modules)
        branches = {"then_branch": branch(_encode(g, encoder, decoder))}
        branches["else_branch"] = branch(_decode(g, decoder, model, stored))
        has_source = g.Greater(g.Size(SOURCE), 0)
    names = [f"{number}.{name}" for number in range(len(decoder.layers)) for name in CACHES]
    shape = None, decoder.heads, None, decoder.size
    inputs = [declare(n, INT, [None] * 2) for n in ("input_ids", "attention_mask", "position_ids")]
    inputs += [declare(f"past_key_values.{name}", FLOAT, shape) for name in names]
    outputs = [declare("logits", FLOAT, [None] * 3)]
    outputs += [declare(f"present.{name}", FLOAT, shape) for name in names]
    nodes = [*g.nodes, helper.make_node("If", [has_source], [n.name for n in outputs], **branches)]
    constants = [*g.constants, helper.make_tensor(SOURCE, INT, [0, 2], [])]
    inputs.append(declare(SOURCE, INT, [None, 2]))
    opsets = [helper.make_opsetid("", exporter.OPSET), helper.make_opsetid(_CONTRIB, 1)]
    graph = helper.make_graph(nodes, "encoder and decoder", inputs, outputs, constants)
    written = helper.make_model(graph, opset_imports=opsets, ir_version=_IR_VERSION)
    helper.set_model_props(written, {"p2pfleet.grouping": "shared"})
    (target / "model.onnx").write_bytes(written.SerializeToString())
