"""A train step that can be checked by hand: least squares."""

from __future__ import annotations

from typing import Any

import numpy as np
from onnx import TensorProto, helper

from tests.sandbox import models

F32 = np.float32
FLOAT = TensorProto.FLOAT
Arrays = dict[str, np.ndarray[Any, Any]]

NODES = [
    helper.make_node("MatMul", ["x", "w"], ["xw"]),
    helper.make_node("Add", ["xw", "b"], ["guess"]),
    helper.make_node("Sub", ["guess", "y"], ["error"]),
    helper.make_node("Mul", ["error", "error"], ["squares"]),
    helper.make_node("ReduceMean", ["squares"], ["loss"], keepdims=0),
    helper.make_node("Mul", ["error", "two"], ["twice"]),
    helper.make_node("ReduceMean", ["twice"], ["grad.b"], keepdims=0),
    helper.make_node("Unsqueeze", ["twice", "last"], ["column"]),
    helper.make_node("Mul", ["x", "column"], ["each"]),
    helper.make_node("ReduceMean", ["each"], ["grad.w"], axes=[0], keepdims=0),
]
INPUTS: list[models.Value] = [
    ("w", FLOAT, [3]), ("x", FLOAT, ["n", 3]), ("b", FLOAT, []), ("y", FLOAT, ["n"]),
]  # fmt: skip
OUTPUTS: list[models.Value] = [("loss", FLOAT, []), ("grad.w", FLOAT, [3]), ("grad.b", FLOAT, [])]
CONSTANTS = {"two": F32(2), "last": np.array([1])}

LEAST_SQUARES = models.model(NODES, INPUTS, OUTPUTS, CONSTANTS)
"""loss = mean((x @ w + b - y) ** 2), and its gradients."""


def zeros() -> Arrays:
    """Parameters to begin with."""
    return {"w": np.zeros(3, F32), "b": np.zeros((), F32)}


def line(rows: int = 40) -> Arrays:
    """Data that lie on y = x @ (1, -2, 3) + 0.5."""
    x = np.random.default_rng(1).standard_normal((rows, 3)).astype(F32)
    return {"x": x, "y": (x @ np.array([1, -2, 3], F32) + F32(0.5)).astype(F32)}
