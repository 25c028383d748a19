"""Generate the training and inference models, with an explicit backward pass.

    python make.py            write train-step.onnx and reader.onnx beside this file
    python make.py --check    compare the generated files with those on disk

Needs the onnx package, but no automatic differentiation.
"""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import onnx
from onnx import NodeProto, TensorProto, helper, numpy_helper

sys.path.append(str(Path(__file__).resolve().parents[1]))

from making import write_or_check

HERE = Path(__file__).resolve().parent
OPSET, IR_VERSION = 17, 8
FLOAT = TensorProto.FLOAT

NARROW, WIDE, SIDE, DIGITS = 8, 16, 8, 10
"""Channels of the first and the second convolution, pixels of a side, and what there is to tell
apart."""
SMALL = SIDE // 2

PARAMETERS = {
    "conv1.weight": (NARROW, 1, 3, 3), "conv1.bias": (NARROW,),
    "conv2.weight": (WIDE, NARROW, 3, 3), "conv2.bias": (WIDE,),
    "dense.weight": (WIDE * SMALL * SMALL, DIGITS), "dense.bias": (DIGITS,),
}  # fmt: skip

CONSTANTS = {
    "one": np.float32(1),
    "sixteenth": np.float32(1 / 16),
    "digits": np.int64(DIGITS),
    "off_on": np.array([0, 1], np.float32),
    "rows": np.array([0], np.int64),
    "pixels": np.array([0, 2, 3], np.int64),
    "small_maps": np.array([0, WIDE, SMALL, SMALL], np.int64),
    # A gradient of [n, c, 4, 1, 4, 1] times this is one of [n, c, 4, 2, 4, 2]: a quarter for each
    # of the four pixels that were averaged.
    "windows": np.array([0, NARROW, SMALL, 1, SMALL, 1], np.int64),
    "quarters": np.full((1, 1, 1, 2, 1, 2), 0.25, np.float32),
    "full_maps": np.array([0, NARROW, SIDE, SIDE], np.int64),
}


def node(operator: str, inputs: str, output: str, **attributes: object) -> NodeProto:
    """An operator; names are separated by spaces."""
    return helper.make_node(operator, inputs.split(), [output], **attributes)


def silu(x: str, y: str) -> list[NodeProto]:
    """y = x * sigmoid(x). Smooth, so that the last digits of x never decide about a gradient."""
    return [node("Sigmoid", x, f"{x}.gate"), node("Mul", f"{x} {x}.gate", y)]


def silu_back(x: str, y: str) -> list[NodeProto]:
    """d.x = d.y * (gate + y * (1 - gate))."""
    return [
        node("Sub", f"one {x}.gate", f"{x}.closed"),
        node("Mul", f"{y} {x}.closed", f"{x}.bent"),
        node("Add", f"{x}.gate {x}.bent", f"{x}.slope"),
        node("Mul", f"d.{y} {x}.slope", f"d.{x}"),
    ]


def convolution_back(x: str, y: str, layer: str) -> list[NodeProto]:
    """Gradients of a 3x3 convolution's weights and biases.

    That of the weights is a convolution as well: of x with d.y, where images and channels have
    changed places.
    """
    return [
        node("ReduceSum", f"d.{y} pixels", f"grad.{layer}.bias", keepdims=0),
        node("Transpose", x, f"{x}.turned", perm=[1, 0, 2, 3]),
        node("Transpose", f"d.{y}", f"d.{y}.turned", perm=[1, 0, 2, 3]),
        node("Conv", f"{x}.turned d.{y}.turned", f"{layer}.turned", pads=[1] * 4),
        node("Transpose", f"{layer}.turned", f"grad.{layer}.weight", perm=[1, 0, 2, 3]),
    ]


FORWARDS = [
    node("Cast", "image", "grey", to=FLOAT),
    node("Mul", "grey sixteenth", "x"),
    node("Conv", "x conv1.weight conv1.bias", "h1", pads=[1] * 4),
    *silu("h1", "a1"),
    node("AveragePool", "a1", "p1", kernel_shape=[2, 2], strides=[2, 2]),
    node("Conv", "p1 conv2.weight conv2.bias", "h2", pads=[1] * 4),
    *silu("h2", "a2"),
    node("Flatten", "a2", "flat"),
    node("Gemm", "flat dense.weight dense.bias", "scores"),
]

LOSS = [
    node("LogSoftmax", "scores", "log_odds", axis=1),
    node("OneHot", "label digits off_on", "right", axis=1),
    node("Mul", "log_odds right", "log_right"),
    node("ReduceSum", "log_right", "sum", keepdims=0),
    node("Shape", "label", "count"),
    node("Squeeze", "count", "count.one"),
    node("Cast", "count.one", "n", to=FLOAT),
    node("Div", "sum n", "mean"),
    node("Neg", "mean", "loss"),
]

BACKWARDS = [
    node("Exp", "log_odds", "odds"),
    node("Sub", "odds right", "error"),
    node("Div", "error n", "d.scores"),
    node("Gemm", "flat d.scores", "grad.dense.weight", transA=1),
    node("ReduceSum", "d.scores rows", "grad.dense.bias", keepdims=0),
    node("Gemm", "d.scores dense.weight", "d.flat", transB=1),
    node("Reshape", "d.flat small_maps", "d.a2"),
    *silu_back("h2", "a2"),
    *convolution_back("p1", "h2", "conv2"),
    node("ConvTranspose", "d.h2 conv2.weight", "d.p1", pads=[1] * 4),
    node("Reshape", "d.p1 windows", "d.p1.apart"),
    node("Mul", "d.p1.apart quarters", "d.a1.apart"),
    node("Reshape", "d.a1.apart full_maps", "d.a1"),
    *silu_back("h1", "a1"),
    *convolution_back("x", "h1", "conv1"),
]

GRADIENTS = {f"grad.{name}": shape for name, shape in PARAMETERS.items()}


def model(name: str, nodes: list[NodeProto], data: dict[str, int], about: str) -> onnx.ModelProto:
    """A model that takes parameters and ``data`` (element types by name), and gives ``loss`` and
    gradients, or ``read``."""
    used = {given for one in nodes for given in one.input}
    made = {given for one in nodes for given in one.output}
    shapes: dict[str, tuple[int | str, ...]] = {"image": ("n", 1, SIDE, SIDE), "label": ("n",)}
    inputs = [helper.make_tensor_value_info(one, data[one], shapes[one]) for one in data]
    inputs += [helper.make_tensor_value_info(*one) for one in _typed(PARAMETERS)]
    outputs = [("read", TensorProto.INT64, ("n",)), ("loss", FLOAT, ()), *_typed(GRADIENTS)]
    made_model = helper.make_model(
        helper.make_graph(
            nodes,
            name,
            inputs,
            [helper.make_tensor_value_info(*one) for one in outputs if one[0] in made],
            [numpy_helper.from_array(v, k) for k, v in CONSTANTS.items() if k in used],
            doc_string=about,
        ),
        producer_name="testnet/jobs/train-digits/make.py",
        opset_imports=[helper.make_opsetid("", OPSET)],
        ir_version=IR_VERSION,
    )
    onnx.checker.check_model(made_model, full_check=True)
    return made_model


def _typed(shapes: dict[str, tuple[int, ...]]) -> list[tuple[str, int, tuple[int, ...]]]:
    return [(name, FLOAT, shape) for name, shape in shapes.items()]


def make() -> dict[str, bytes]:
    """Both models, by the names of their files."""
    image, label = {"image": TensorProto.UINT8}, {"label": TensorProto.INT64}
    reading = [*FORWARDS, node("ArgMax", "scores", "read", axis=1, keepdims=0)]
    models = {
        "train-step.onnx": model(
            "train-step", [*FORWARDS, *LOSS, *BACKWARDS], image | label,
            "The mean cross entropy over a batch of digits, and its gradients.",
        ),
        "reader.onnx": model("reader", reading, image, "Which digit each image shows."),
    }  # fmt: skip
    return {name: one.SerializeToString(deterministic=True) for name, one in models.items()}


if __name__ == "__main__":
    raise SystemExit(write_or_check(HERE, make()))
