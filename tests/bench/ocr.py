"""The two models for which the targets were set: recogniser and detector of PP-OCRv4 (Apache 2.0).

They are read from the folder that ``P2PFLEET_BENCH_OCR`` names, as ONNX files with their usual
names; nothing is fetched.
"""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

from p2pfleet.core.errors import P2pfleetError

FOLDER = os.environ.get("P2PFLEET_BENCH_OCR", "")
LINES = (2, 3, 48, 320)
PAGE = (1, 3, 224, 320)
_COLUMNS_A_SIGN = 8


def _read(kind: str) -> onnx.ModelProto:
    file = Path(FOLDER, f"ch_PP-OCRv4_{kind}_infer.onnx")
    if not file.is_file():
        raise P2pfleetError(
            f"There is no {file}.",
            "Put the model there, or unset P2PFLEET_BENCH_OCR to measure with the hub's models.",
        )
    return onnx.load(file)


def detector() -> onnx.ModelProto:
    """float32 ``x`` of the shape ``PAGE`` in; for each pixel how likely it is text, out."""
    return _read("det")


def recogniser() -> onnx.ModelProto:
    """uint8 ``lines`` of the shape ``LINES`` in; for every eight columns the likeliest of 6,625
    signs, and how likely it is, out."""
    model = _read("rec")
    graph, node, value = model.graph, helper.make_node, helper.make_tensor_value_info
    given, likelihoods = graph.input.pop().name, graph.output.pop().name
    nodes = [
        node("Cast", ["lines"], ["greys"], to=TensorProto.FLOAT),
        node("Sub", ["greys", "middle"], ["centred"]),
        node("Div", ["centred", "middle"], [given]),
        *graph.node,
        node("ArgMax", [likelihoods], ["likeliest"], axis=2, keepdims=0),
        node("Cast", ["likeliest"], ["sign"], to=TensorProto.INT32),
        node("ReduceMax", [likelihoods], ["likelihood"], axes=[2], keepdims=0),
    ]
    graph.ClearField("node")
    graph.node.extend(nodes)
    graph.initializer.append(numpy_helper.from_array(np.array(127.5, np.float32), "middle"))
    signs = LINES[0], LINES[3] // _COLUMNS_A_SIGN
    graph.input.append(value("lines", TensorProto.UINT8, LINES))
    graph.output.append(value("sign", TensorProto.INT32, signs))
    graph.output.append(value("likelihood", TensorProto.FLOAT, signs))
    return model
