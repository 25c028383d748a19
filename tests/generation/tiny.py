"""A tiny decoder with random weights, real attention and a KV cache, in both exporters' layouts.

The layouts compute the same function: ``optimum`` with standard operators and ``position_ids``,
``genai`` with GroupQueryAttention and rotary embeddings of com.microsoft.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from pathlib import Path
from tempfile import NamedTemporaryFile

import numpy as np
import onnxruntime as ort
from onnx import TensorProto, helper, numpy_helper

from p2pfleet.core.wire.generation import draft_of
from p2pfleet.models.generation.decoder import store_decoder
from p2pfleet.sandbox.inside.model import session_options

VOCABULARY, LAYERS, HEADS, HEAD, POSITIONS = 320, 2, 2, 16, 1024
WIDTH = HEADS * HEAD
LAYOUTS = ("optimum", "genai")
STATES = {
    "builder": {"past.{}.conv": [WIDTH, 3], "past.{}.recurrent": [HEADS, HEAD, HEAD]},
    "transformers.js": {"past_conv.{}": [WIDTH, 3]},
}


class _Graph:
    def __init__(self, seed, bits):
        self.nodes, self.constants = [], []
        self.window = {}
        self.random, self.bits = np.random.default_rng(seed), bits

    def constant(self, value, dtype=np.int64):
        name = f"c{len(self.constants)}"
        self.constants.append(numpy_helper.from_array(np.asarray(value, dtype), name))
        return name

    def weights(self, rows, columns, scale):
        values = self.random.normal(0, scale, (rows, columns))
        if self.bits:
            step = np.abs(values).max() / (2 ** (self.bits - 1) - 1)
            values = np.round(values / step) * step
        return self.constant(values, np.float32)

    def op(self, kind, *inputs, to_names=None, **attributes):
        outputs = to_names or [f"v{len(self.nodes)}"]
        self.nodes.append(helper.make_node(kind, inputs, outputs, **attributes))
        return outputs[0]

    def linear(self, x, columns=WIDTH, gain=1.0, dynamic=False, rows=WIDTH):
        weights = self.weights(rows, columns, gain / rows**0.5)
        if dynamic:  # one scale for all tokens of a pass, as dynamic quantisation has
            parts = [f"q{len(self.nodes)}.{part}" for part in range(3)]
            self.op("DynamicQuantizeLinear", x, to_names=parts)
            x = self.op("DequantizeLinear", *parts)
        return self.op("MatMul", x, weights)

    def norm(self, x):
        return self.op("LayerNormalization", x, self.constant(np.ones(WIDTH), np.float32))


def _standard_attention(g, q, k, v, past, present, cos, sin):
    positions = g.op("Unsqueeze", "position_ids", g.constant([1]))

    def heads(x):
        return g.op(
            "Transpose", g.op("Reshape", x, g.constant([0, 0, HEADS, HEAD])), perm=[0, 2, 1, 3]
        )

    def rotated(x):
        turn = np.kron([[0, 1], [-1, 0]], np.eye(HEAD // 2))
        c, s = (
            g.op("Unsqueeze", table, g.constant([1]))
            if isinstance(table, str)
            else g.op("Gather", g.constant(np.tile(table, 2), np.float32), positions)
            for table in (cos, sin)
        )
        turned = g.op("MatMul", x, g.constant(turn, np.float32))
        return g.op("Add", g.op("Mul", x, c), g.op("Mul", turned, s))

    keys = g.op("Concat", past[0], rotated(heads(k)), axis=2, to_names=present[:1])
    values = g.op("Concat", past[1], heads(v), axis=2, to_names=present[1:])
    scores = g.op("MatMul", rotated(heads(q)), g.op("Transpose", keys, perm=[0, 1, 3, 2]))
    scores = g.op("Mul", scores, g.constant(HEAD**-0.5, np.float32))
    mask = g.op("Unsqueeze", "attention_mask", g.constant([1, 2]))
    places = g.op("Sub", g.op("CumSum", mask, g.constant(3)), g.constant(1))
    future = g.op("Greater", places, g.op("Unsqueeze", positions, g.constant([3])))
    hidden = g.op("Or", future, g.op("Equal", mask, g.constant(0)))
    scores = g.op("Where", hidden, g.constant(-1e30, np.float32), scores)
    mixed = g.op("Transpose", g.op("MatMul", g.op("Softmax", scores), values), perm=[0, 2, 1, 3])
    return g.op("Reshape", mixed, g.constant([0, 0, WIDTH]))


def _fused_attention(g, q, k, v, past, present, cos, sin):
    total = g.op("ReduceSum", "attention_mask", g.constant([1]), keepdims=0)
    total = g.op("Cast", total, to=TensorProto.INT32)
    return g.op(
        "GroupQueryAttention", q, k, v, *past,
        g.op("Sub", total, g.constant(1, np.int32)), g.op("ReduceMax", total, keepdims=0),
        *(one if isinstance(one, str) else g.constant(one, np.float32) for one in (cos, sin)),
        to_names=[f"attended{len(g.nodes)}", *present],
        domain="com.microsoft", num_heads=HEADS, kv_num_heads=HEADS, do_rotary=1, **g.window,
    )  # fmt: skip


def _state_layer(g, x, past, present):
    """A convolution and a gated delta rule, as in Qwen3.5; or LFM2's as transformers.js has it."""
    given = g.op("Transpose", g.linear(x), perm=[0, 2, 1])
    kernel = g.constant(g.random.normal(0, 0.6, (WIDTH, 1, 4)), np.float32)
    if len(past) == 1:
        whole = g.op("Concat", past[0], given, axis=2)
        g.op("Slice", whole, *(g.constant([n]) for n in (-3, 2**62, 2)), to_names=present)
        return g.op("Transpose", g.op("Conv", whole, kernel, group=WIDTH), perm=[0, 2, 1])
    mixed = g.op(
        "CausalConvWithState", given, kernel, "", past[0], domain="com.microsoft",
        to_names=[f"mixed{len(g.nodes)}", present[0]], activation="silu",
    )  # fmt: skip
    mixed = g.op("Transpose", mixed, perm=[0, 2, 1])
    q, k, v = (g.op("Tanh", g.linear(mixed)) for _ in range(3))
    beta, decay = (g.op("Sigmoid", g.linear(x, HEADS)) for _ in range(2))
    k, decay = (g.op("Mul", a, g.constant(b, np.float32)) for a, b in ((k, 0.25), (decay, -0.05)))
    return g.op(
        "LinearAttention", q, k, v, past[1], decay, beta, domain="com.microsoft", scale=1.0,
        to_names=[f"read{len(g.nodes)}", present[1]], q_num_heads=HEADS, kv_num_heads=HEADS,
    )  # fmt: skip


def _longrope(g, layout, short_tokens, factors):
    """Return the names of the cosines and sines, as each exporter writes those of Phi-3."""
    frequencies = [100.0 ** -np.linspace(0, 1, HEAD // 2, endpoint=False) / one for one in factors]
    if layout == "optimum":  # traced on a short text
        traced = g.constant(frequencies[0][None, :, None], np.float32)
        traced = g.op("Transpose", g.op("Expand", traced, g.constant([1, 1, 1])), perm=[0, 2, 1])
        positions = g.op("Cast", g.op("Unsqueeze", "position_ids", g.constant([2])), to=1)
        angles = g.op("Concat", *[g.op("Mul", positions, traced)] * 2, axis=2)
        return g.op("Cos", angles, name="cos"), g.op("Sin", angles, name="sin")
    branches = {}
    for name, length, each in zip(("else", "then"), (short_tokens, POSITIONS), frequencies):  # noqa: B905
        angles, names = np.outer(np.arange(length), each), [f"cos_{name}", f"sin_{name}"]
        nodes = [
            helper.make_node("Constant", [], [n], value=numpy_helper.from_array(t.astype("f4")))
            for n, t in zip(names, (np.cos(angles), np.sin(angles)), strict=True)
        ]
        outputs = [helper.make_tensor_value_info(n, TensorProto.FLOAT, angles.shape) for n in names]
        branches[f"{name}_branch"] = helper.make_graph(nodes, name, [], outputs)
    total = g.op("Gather", g.op("Shape", "attention_mask"), g.constant(1))
    beyond = g.op("Greater", total, g.constant(short_tokens))
    g.op("If", beyond, to_names=["cos_cache", "sin_cache"], **branches)
    return "cos_cache", "sin_cache"


def decoder(
    layout="optimum", *, seed=0, bits=0, dynamic=False, vocabulary=VOCABULARY, twins=0.0,
    longrope=None, window=None, states=None, hidden=WIDTH, tied=False,
):  # fmt: skip
    """Return the ONNX file.

    Args:
        bits: Round the weights to this many bits: a quantised copy of the same model.
        dynamic: Quantise activations as dynamic 8-bit models do, which fail their own check.
        twins: If not 0, each odd token's logit is this far below that of the token before it.
        longrope: The longest short text, and the short and the long rotary factors.
        window: Further attributes of GroupQueryAttention.
        states: One of ``STATES``: each layer also has states, in that exporter's form.
        hidden: The width of the feed-forward layers.
        tied: The output layer has the weights of the embeddings.
    """
    g = _Graph(seed, bits)
    angles = np.outer(np.arange(POSITIONS), 100.0 ** -np.linspace(0, 1, HEAD // 2))
    tables = _longrope(g, layout, *longrope) if longrope else (np.cos(angles), np.sin(angles))
    g.window = window or {}
    attention = _standard_attention if layout == "optimum" else _fused_attention
    head = HEAD if layout == "optimum" else "kv_cache_dim"
    tensor = helper.make_tensor_value_info
    inputs = [
        tensor("input_ids", TensorProto.INT64, ["batch", "new"]),
        tensor("attention_mask", TensorProto.INT64, ["batch", "total"]),
    ]
    if layout == "optimum":
        inputs.append(tensor("position_ids", TensorProto.INT64, ["batch", "new"]))
    outputs = [tensor("logits", TensorProto.FLOAT, ["batch", "new", vocabulary])]
    x = g.op("Gather", table := g.weights(vocabulary, WIDTH, 1), "input_ids")
    for layer in range(LAYERS):
        if states:
            past = [name.format(layer) for name in STATES[states]]
            present = [name.replace("past", "present") for name in past]
            for old, new, shape in zip(past, present, STATES[states].values(), strict=True):
                inputs.append(tensor(old, TensorProto.FLOAT, ["batch", *shape]))
                outputs.append(tensor(new, TensorProto.FLOAT, ["batch", *shape]))
            x = g.op("Add", x, _state_layer(g, g.norm(x), past, present))
        past = [f"past_key_values.{layer}.{kind}" for kind in ("key", "value")]
        present = [f"present.{layer}.{kind}" for kind in ("key", "value")]
        inputs += [tensor(n, TensorProto.FLOAT, ["batch", HEADS, "past", head]) for n in past]
        outputs += [tensor(n, TensorProto.FLOAT, ["batch", HEADS, "total", head]) for n in present]
        normed = g.norm(x)
        q, k, v = (g.linear(normed, gain=1.5, dynamic=dynamic) for _ in range(3))
        attended = attention(g, q, k, v, past, present, *tables)
        x = g.op("Add", x, g.linear(attended))
        x = g.op("Add", x, g.linear(g.op("Tanh", g.linear(g.norm(x), hidden)), rows=hidden))
    if states == "transformers.js":
        inputs.append(tensor("num_logits_to_keep", TensorProto.INT64, []))
        start = g.op("Unsqueeze", g.op("Neg", "num_logits_to_keep"), g.constant([0]))
        x = g.op("Slice", x, start, g.constant([2**62]), g.constant([1]))
    if tied:
        logits = g.op("MatMul", g.norm(x), g.op("Transpose", table))
    else:
        logits = g.linear(g.norm(x), vocabulary, gain=3)
    if twins:
        tokens = np.arange(vocabulary)
        logits = g.op("Gather", logits, g.constant(tokens & ~1), axis=2)
        logits = g.op("Sub", logits, g.constant(tokens % 2 * twins, np.float32))
    g.op("Identity", logits, to_names=["logits"])
    opsets = [helper.make_opsetid("", 17)]
    if layout == "genai" or states:
        opsets.append(helper.make_opsetid("com.microsoft", 1))
    graph = helper.make_graph(g.nodes, "tiny", inputs, outputs, g.constants)
    return helper.make_model(graph, opset_imports=opsets, ir_version=8).SerializeToString()


def prepared(model):
    """Return a decoder as a publisher sends it for a job with drafts."""
    with NamedTemporaryFile(suffix=".onnx") as file:
        Path(file.name).write_bytes(model)
        return store_decoder(Path(file.name), None)[0]


@lru_cache(maxsize=4)
def _session(model):
    return ort.InferenceSession(model, session_options())


class Plain:
    """Plain onnxruntime on any decoder, written independently of the child's loop.

    ``head_size`` is for models that leave it open: 64 for SmolLM2 from the builder.
    """

    def __init__(self, model, options=None, head_size=HEAD):
        if options is None and isinstance(model, bytes) and len(model) < 2**20:
            self.session = _session(model)  # opening takes longer than a short answer
        else:
            self.session = ort.InferenceSession(model, options or session_options())
        self.inputs = self.session.get_inputs()
        self.head_size = head_size
        self.past = [one for one in self.inputs if one.name.startswith("past")]
        self.outputs = [
            "logits",
            *(p.name.replace("_key_values", "").replace("past", "present") for p in self.past),
        ]

    def step(self, tokens, past=None):
        """Return the logits after each of ``tokens``, and the cache."""
        _, heads, _, size = self.past[-1].shape
        empty = np.zeros((1, heads, 0, size if isinstance(size, int) else self.head_size), "f4")
        past = past or [
            empty if "key_values" in one.name else np.zeros((1, *one.shape[1:]), "f4")
            for one in self.past
        ]
        before = past[-1].shape[2]
        feeds = {
            "num_logits_to_keep": np.array(0),
            "input_ids": np.array([tokens]),
            "attention_mask": np.ones((1, before + len(tokens)), np.int64),
            "position_ids": np.arange(before, before + len(tokens))[None],
            **{one.name: value for one, value in zip(self.past, past, strict=True)},
        }
        logits, *past = self.session.run(self.outputs, {i.name: feeds[i.name] for i in self.inputs})
        return logits[0], past

    def greedy(self, prompt, max_tokens, ends=()):
        """Return the tokens of the greedy answer."""
        tokens, past = [], None
        while len(tokens) < max_tokens and not set(tokens[-1:]) & set(ends):
            logits, past = self.step(tokens[-1:] or list(prompt), past)
            tokens.append(int(logits[-1].argmax()))
        return tokens


def prompt_files(folder, prompts, max_tokens=32_768):
    """Write each prompt as the input file of a unit, and return the paths."""
    paths = [folder / f"prompt-{number}.npz" for number in range(len(prompts))]
    for number, (path, prompt) in enumerate(zip(paths, prompts, strict=True)):
        tokens = np.array(prompt, np.int32)
        np.savez(path, prompt=tokens, max_tokens=np.int32(max_tokens), stream=np.int64(number))
    return tuple(map(str, paths))


def tokens_of(output: bytes) -> list[int]:
    """Return the tokens of an output, with the end token if it has one."""
    return [token for (token,) in struct.iter_unpack("<i", draft_of(output))]
