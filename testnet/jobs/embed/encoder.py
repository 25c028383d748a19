"""Build the ONNX graph of a sentence encoder (BERT with mean pooling) from its weights."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray
from onnx import NodeProto, TensorProto, helper, numpy_helper

Array = NDArray[Any]
OPSET, IR_VERSION = 20, 9
EPSILON = 1e-12
HIDDEN = np.float32(-1e9)
"""Added to the attention scores of padding tokens."""


class _Graph:
    """Nodes, each named by its number, and constants."""

    def __init__(self) -> None:
        self.nodes: list[NodeProto] = []
        self.constants: dict[str, Array] = {}

    def keep(self, value: Any, kind: Any = np.float32) -> str:
        name = f"c{len(self.constants)}"
        self.constants[name] = np.array(value, kind, order="C")
        return name

    def add(self, operator: str, *inputs: str, output: str = "", **attributes: Any) -> str:
        name = output or f"n{len(self.nodes)}"
        self.nodes.append(helper.make_node(operator, inputs, [name], **attributes))
        return name


def encoder(weights: Mapping[str, Array], heads: int, texts: int, length: int) -> bytes:
    """The model: ``tokens`` int32 [texts, length] (0 is padding) to ``embedding`` float32 [texts,
    width], each of length 1.

    ``weights`` have the names of Hugging Face's ``BertModel``, and matrices are [out, in].
    """
    graph = _Graph()
    keep, add = graph.keep, graph.add
    width = weights["embeddings.word_embeddings.weight"].shape[1]

    def linear(x: str, *names: str) -> str:
        """``x`` times the matrices of these layers side by side, and their biases."""
        matrix = np.concatenate([weights[f"{name}.weight"] for name in names]).T
        bias = np.concatenate([weights[f"{name}.bias"] for name in names])
        return add("Add", add("MatMul", x, keep(matrix)), keep(bias))

    def normal(x: str, name: str) -> str:
        scale, bias = (keep(weights[f"{name}.{part}"]) for part in ("weight", "bias"))
        return add("LayerNormalization", x, scale, bias, axis=-1, epsilon=EPSILON)

    def shaped(x: str, *shape: int) -> str:
        return add("Reshape", x, keep(shape, np.int64))

    is_token = add("Cast", add("Greater", "tokens", keep(0, np.int32)), to=1)
    absent = add("Sub", keep(1), shaped(is_token, texts, 1, 1, length))
    hidden = add("Mul", absent, keep(HIDDEN))
    positions = weights["embeddings.position_embeddings.weight"][:length]
    x = add("Gather", keep(weights["embeddings.word_embeddings.weight"]), "tokens")
    x = add("Add", x, keep(positions + weights["embeddings.token_type_embeddings.weight"][0]))
    x = normal(x, "embeddings.LayerNorm")
    layer = 0
    while f"encoder.layer.{layer}.output.dense.weight" in weights:
        at = f"encoder.layer.{layer}"
        qkv = linear(x, *(f"{at}.attention.self.{part}" for part in ("query", "key", "value")))
        split = shaped(qkv, texts, length, 3, heads, width // heads)
        split = add("Transpose", split, perm=(2, 0, 3, 1, 4))
        query, key, value = (add("Gather", split, keep(i, np.int64)) for i in range(3))
        scores = add("MatMul", query, add("Transpose", key, perm=(0, 1, 3, 2)))
        scores = add("Div", scores, keep(np.sqrt(width // heads)))
        attention = add("Softmax", add("Add", scores, hidden), axis=-1)
        context = add("Transpose", add("MatMul", attention, value), perm=(0, 2, 1, 3))
        context = linear(shaped(context, texts, length, width), f"{at}.attention.output.dense")
        x = normal(add("Add", x, context), f"{at}.attention.output.LayerNorm")
        inner = add("Gelu", linear(x, f"{at}.intermediate.dense"))
        inner = linear(inner, f"{at}.output.dense")
        x = normal(add("Add", x, inner), f"{at}.output.LayerNorm")
        layer += 1

    axis = keep([1], np.int64)
    column = shaped(is_token, texts, length, 1)
    total = add("ReduceSum", add("Mul", x, column), axis, keepdims=0)
    count = add("Max", add("ReduceSum", column, axis, keepdims=0), keep(1))
    mean = add("Div", total, count)
    size = add("Max", add("ReduceL2", mean, axis, keepdims=1), keep(EPSILON))
    add("Div", mean, size, output="embedding")
    info = helper.make_tensor_value_info
    body = helper.make_graph(
        graph.nodes,
        "encoder",
        [info("tokens", TensorProto.INT32, [texts, length])],
        [info("embedding", TensorProto.FLOAT, [texts, width])],
        [numpy_helper.from_array(array, name) for name, array in graph.constants.items()],
    )
    opsets = [helper.make_opsetid("", OPSET)]
    return helper.make_model(body, opset_imports=opsets, ir_version=IR_VERSION).SerializeToString()
