"""Attention without copies of the cache computes the same, and other graphs are left alone."""

from __future__ import annotations

import numpy as np
import onnx
import onnxruntime as ort
import pytest
from onnx import TensorProto, helper, numpy_helper

from tests.generation.tiny import _Graph, prepared

HEADS, REPEATS, SIZE = 2, 3, 4


def repeated(g, cache, change):
    """Write ``repeat_kv`` as torch exports it."""

    def number(*values):
        return g.op("Constant", value=numpy_helper.from_array(np.array(*values)))

    def shape(*sizes):
        return g.op("Concat", *(g.op("Unsqueeze", one, number([0])) for one in sizes), axis=0)

    batch, heads, length, size = (g.op("Gather", g.op("Shape", cache), number(n)) for n in range(4))
    wide = g.op("Reshape", shape(batch, heads, number(REPEATS), length, size), number([-1]))
    wide = g.op("Where", g.op("Equal", wide, number(-1)), number(1), wide)
    copies = g.op("Expand", g.op("Unsqueeze", cache, number([1 if change == "axis" else 2])), wide)
    sizes = [batch, g.op("Mul", heads, number(REPEATS)), length, size]
    if change == "longer":
        sizes[1:3] = heads, g.op("Mul", length, number(REPEATS))
    return g.op("Reshape", copies, shape(*sizes))


def attention(change=""):
    g = _Graph(0, 0)
    caches = [g.op("Neg", name, to_names=[f"present.{name}"]) for name in "kv"]
    keys, values = repeated(g, caches[0], change), repeated(g, caches[1], change)
    length = g.op("Gather", g.op("Shape", keys), g.constant(1 if change == "heads" else 2))
    perm = [0, 3, 1, 2] if change == "perm" else [0, 1, 3, 2]
    factor = np.ones((HEADS * REPEATS, 1, 1)) if change == "scale" else 0.5
    turned = g.op("Mul", g.op("Transpose", keys, perm=perm), g.constant(factor, np.float32))
    scores = g.op("Div", g.op("MatMul", "q", turned), g.op("Cast", length, to=TensorProto.FLOAT))
    g.op("MatMul", g.op("Softmax", scores), values, to_names=["y"])
    if change == "reader":
        g.op("Neg", keys)
    if change == "subgraph":
        branch = helper.make_graph([helper.make_node("Neg", [keys], ["n"])], "b", [], [])
        g.op("If", g.constant(True, bool), then_branch=branch, else_branch=branch)

    def tensors(heads, *names):
        shape = [None, heads, None, SIZE]
        return [helper.make_tensor_value_info(one, TensorProto.FLOAT, shape) for one in names]

    inputs = tensors(HEADS * REPEATS, "q") + tensors(HEADS, "k", "v")
    outputs = tensors(HEADS * REPEATS, "y", *[keys] * (change == "output"))
    graph = helper.make_graph(g.nodes, "g", inputs, outputs + tensors(HEADS, *caches), g.constants)
    graph.value_info.extend(tensors(HEADS * REPEATS, keys, values))
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    return model.SerializeToString()


def count(model, op):
    return sum(node.op_type == op for node in onnx.load_from_string(model).graph.node)


@pytest.mark.parametrize(("batch", "new", "length"), [(1, 1, 1), (3, 1, 7), (2, 6, 9)])
def test_stacked_queries_give_the_same_attention(batch, new, length):
    before, random = attention(), np.random.default_rng(0)
    after = prepared(before)
    assert [count(after, op) for op in ("Expand", "Where", "Concat")] == [0, 0, 0]
    onnx.shape_inference.infer_shapes(after, strict_mode=True)
    feeds = {name: random.standard_normal((batch, HEADS, length, SIZE), "f4") for name in "kv"}
    feeds["q"] = 9 * random.standard_normal((batch, HEADS * REPEATS, new, SIZE), "f4")
    expected, found = (ort.InferenceSession(one).run(None, feeds) for one in (before, after))
    for one, other in zip(expected, found, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-5, strict=True)


@pytest.mark.parametrize(
    ("change", "left"),
    [("axis", 2), ("longer", 2), ("subgraph", 2), *((one, 1) for one in
     ("heads", "perm", "scale", "reader", "output"))],
)  # fmt: skip
def test_a_repetition_with_another_meaning_or_use_stays(change, left):
    assert count(prepared(attention(change)), "Expand") == left
