"""Small models with quantised weights, in the forms that ONNX allows."""

from __future__ import annotations

import numpy as np
import onnxruntime as ort
from onnx import TensorProto, helper, numpy_helper
from onnx.helper import make_node as node

WIDTH, BLOCK = 64, 32
RANGES = {"int4": (-8, 8), "uint4": (0, 16), "int8": (-127, 128), "uint8": (0, 256)}
X = np.random.default_rng(1).standard_normal((5, WIDTH), np.float32)


def value(name, shape=("rows", WIDTH), dtype=TensorProto.FLOAT):
    return helper.make_tensor_value_info(name, dtype, shape)


def tensors(**arrays):
    return [numpy_helper.from_array(np.asarray(one), name) for name, one in arrays.items()]


def model(nodes, stored, functions=(), width=WIDTH) -> bytes:
    x, y = (value(name, ("rows", width)) for name in "xy")
    domains = sorted({one.domain for one in nodes} - {""})
    opsets = [helper.make_opsetid("", 21), *(helper.make_opsetid(one, 1) for one in domains)]
    graph = helper.make_graph(nodes, "g", [x], [y], stored)
    made = helper.make_model(graph, opset_imports=opsets, ir_version=10, functions=functions)
    return made.SerializeToString()


def weights(dtype="int8", scales="columns", zero=True, name="w", tail=(), width=WIDTH):
    """Return a DequantizeLinear that gives ``name``, and its constants."""
    random = np.random.default_rng(list(name.encode()))
    kind = helper.tensor_dtype_to_np_dtype(getattr(TensorProto, dtype.upper()))
    shape, attributes = {
        "tensor": ((), {}),
        "rows": ((width,), {"axis": 0}),
        "columns": ((width,), {"axis": 1}),
        "blocks": ((width // BLOCK, width, *tail), {"axis": 0, "block_size": BLOCK}),
    }[scales]
    parts = {
        f"{name}_codes": random.integers(*RANGES[dtype], (width, width, *tail)).astype(kind),
        f"{name}_scales": random.uniform(0.001, 0.002, shape).astype(np.float32),
    }
    if zero:
        parts[f"{name}_zeros"] = random.integers(0, 4, shape).astype(kind)
    return node("DequantizeLinear", list(parts), [name], **attributes), tensors(**parts)


def branch(nodes, stored=()):
    """Compute ``y`` in a subgraph, under a condition that is no constant."""
    taken = helper.make_graph(nodes, "then", [], [value("inner")], stored)
    other = helper.make_graph([node("Neg", ["x"], ["other"])], "else", [], [value("other")])
    return [
        node("Size", ["x"], ["size"]),
        node("Cast", ["size"], ["any"], to=TensorProto.BOOL),
        node("If", ["any"], ["y"], then_branch=taken, else_branch=other),
    ]


def _rounded(name, to, zero="middle"):
    return [
        node("QuantizeLinear", [name, "step", zero], [f"{to}_bytes"]),
        node("DequantizeLinear", [f"{to}_bytes", "step", zero], [to]),
    ]


def forms(*how) -> dict[str, bytes]:
    """Return models that use ``weights(*how)``, by the name of their form."""
    (unpack, stored), (kernel, kernels) = weights(*how), weights(*how, tail=(1,))
    (second, more), (codes, scales, *zeros) = weights(*how, name="v"), unpack.input
    product, inner = (node("MatMul", ["x", "w"], [name]) for name in ("y", "inner"))
    after = node("MatMul", ["a", "w"], ["y"])
    steps = tensors(step=np.float32(2**-5), middle=np.uint8(128), signed=np.int8(0))
    bias, last = tensors(bias=X[0]), tensors(last=[2])
    constants = [node("Constant", [], [one.name], value=one) for one in stored]
    opset = [helper.make_opsetid("", 21)]
    layer = helper.make_function("own", "F", ["x", *unpack.input], ["y"], [unpack, product], opset)

    def reading(*inputs, output="w"):
        changed = node("DequantizeLinear", inputs, [output])
        changed.attribute.extend(unpack.attribute)
        return changed

    def through(op, **attributes):
        between = node(op, ["w"], ["t"], **attributes)
        return model([unpack, between, node("MatMul", ["x", "t"], ["y"])], stored)

    def convolution(*before):
        return [
            kernel, node("Unsqueeze", ["x", "last"], ["wide"]), *before,
            node("Conv", ["a" if before else "wide", "w"], ["c"]),
            *(_rounded("c", "d") if before else ()),
            node("Squeeze", ["d" if before else "c", "last"], ["y"]),
        ]  # fmt: skip

    def both(source, other):
        first = node("MatMul", [source, "w"], ["p"])
        return [first, node("MatMul", [other, "v"], ["q"]), node("Sub", ["p", "q"], ["y"])]

    as_bytes = [
        node("Abs", ["x"], ["positive"]), node("Div", ["positive", "fine"], ["large"]),
        node("Cast", ["large"], ["bytes"], to=TensorProto.UINT8),
        node("DequantizeLinear", ["bytes", "fine"], ["a"]),
    ]  # fmt: skip
    rounded, sharing = _rounded("x", "a"), reading("v_codes", scales, *zeros, output="v")
    twice = [node("MatMul", ["x", "w"], ["a"]), after]
    folded = [node("Abs", [scales], ["s"]), reading(codes, "s", *zeros), product]
    return {
        "MatMul": model([unpack, product], stored),
        "Gemm": model([unpack, node("Gemm", ["x", "w", "bias"], ["y"])], stored + bias),
        "transB": model([unpack, node("Gemm", ["x", "w"], ["y"], transB=1)], stored),
        "Conv": model(convolution(), kernels + last),
        "Transpose": through("Transpose"),
        "Identity": through("Identity"),
        "Cast": through("Cast", to=TensorProto.FLOAT),
        "Constant": model([*constants, unpack, product], []),
        "folded scale": model(folded, stored),
        "used twice": model([unpack, *twice], stored),
        "shared zeros": model([unpack, sharing, *both("x", "x")], stored + more[:1]),
        "subgraph": model(branch([unpack, inner], stored), []),
        "outer constants": model(branch([unpack, inner]), stored),
        "outer weights": model([unpack, *branch([inner])], stored),
        "function": model([node("F", layer.input, ["y"], domain="own")], stored, [layer]),
        "bytes": model([*as_bytes, unpack, after], stored + tensors(fine=np.float32(2**-6))),
        "rounded": model([*rounded, unpack, after], stored + steps),
        "rounded to int8": model([*_rounded("x", "a", "signed"), unpack, after], stored + steps),
        "rounded twice": model(
            [*rounded, unpack, node("MatMul", ["a", "w"], ["p"]), *_rounded("p", "y")],
            stored + steps,
        ),
        "rounded Gemm": model([*rounded, unpack, node("Gemm", ["a", "w"], ["y"])], stored + steps),
        "rounded Conv": model(convolution(*_rounded("wide", "a")), kernels + last + steps),
        "rounded, shared zeros": model(
            [*rounded, unpack, sharing, *both("a", "a")], stored + more[:1] + steps
        ),
        "partly rounded": model([*rounded, unpack, second, *both("a", "x")], stored + more + steps),
    }


def integer_forms(dtype="int8", activations="middle") -> dict[str, bytes]:
    """Return models with operators on integers. Both dtypes give the same weights.

    ``activations`` names their zero point: ``middle`` is uint8, and ``signed`` int8.
    """
    shift = 128 * (dtype == "uint8")
    codes = (np.random.default_rng(2).integers(-127, 128, (WIDTH, WIDTH)) + shift).astype(dtype)
    stored = tensors(
        w=codes, v=codes.T, kernel=codes[..., None], zero=np.array(shift, dtype), last=[2],
        step=np.float32(2**-5), middle=np.uint8(128), signed=np.int8(0), scale=np.float32(0.001),
        scales=np.linspace(0.001, 0.002, WIDTH, dtype=np.float32),
    )  # fmt: skip
    grid, zero = ["step", activations], ["zero"] if shift else []

    def build(*nodes):
        nodes = node("QuantizeLinear", ["x", *grid], ["a"]), *nodes
        read = {name for one in nodes for name in one.input}
        return model(nodes, [one for one in stored if one.name in read])

    def product(to, matrix, *zero):
        return node("MatMulInteger", ["a", matrix, activations, *zero], [to])

    floats = node("Cast", ["c"], ["y"], to=TensorProto.FLOAT)
    added, contrib = (node("Add", ["p", "q"], ["c"]), floats), {"domain": "com.microsoft"}
    return {
        "MatMulInteger": build(product("c", "w", *zero), floats),
        "shared zero": build(product("p", "w", "zero"), product("q", "v", "zero"), *added),
        "shared weights": build(
            product("p", "w", *zero), node("MatMulInteger", ["a", "w", "", *zero], ["q"]), *added
        ),
        "dynamic": build(
            node("DynamicQuantizeMatMul", ["x", "w", "scales", *zero], ["y"], **contrib)
        ),
        "QGemm": build(node("QGemm", ["a", *grid, "w", "scale", "zero"], ["y"], **contrib)),
        "QLinearMatMul": build(
            node("QLinearMatMul", ["a", *grid, "w", "scale", "zero", *grid], ["c"]), floats
        ),
        "QLinearConv": build(
            node("Unsqueeze", ["a", "last"], ["wide"]),
            node("QLinearConv", ["wide", *grid, "kernel", "scale", "zero", *grid], ["d"]),
            node("Squeeze", ["d", "last"], ["c"]),
            floats,
        ),
    }


def float_weights() -> bytes:
    """Return a model that rounds the input and output of a Gemm, but not its weights."""
    matrix = np.random.default_rng(3).standard_normal((WIDTH, WIDTH), np.float32) / 8
    nodes = [*_rounded("x", "a"), node("Gemm", ["a", "w"], ["p"]), *_rounded("p", "y")]
    return model(nodes, tensors(w=matrix, step=np.float32(2**-5), middle=np.uint8(128)))


def unoptimised(model: bytes, **feeds):
    """Return the first output when each operator runs as it stands, by default on ``X``."""
    options = ort.SessionOptions()
    options.graph_optimization_level = ort.GraphOptimizationLevel.ORT_DISABLE_ALL
    options.intra_op_num_threads, options.log_severity_level = 1, 3
    return ort.InferenceSession(model, options).run(None, feeds or {"x": X})[0]
