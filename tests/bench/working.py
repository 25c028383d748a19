"""Compute an item for the workers of other systems, with one onnxruntime call on one thread."""

from __future__ import annotations

import os
from functools import cache
from typing import Any

from numpy.typing import NDArray

Item = dict[str, NDArray[Any]]
Arrays = list[NDArray[Any]]


@cache
def session(model: str) -> Any:
    """Load the model in the file ``model``, once in each process."""
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"])


def compute(task: tuple[str, Item]) -> Arrays:
    """Return the outputs of a model for an item."""
    model, item = task
    outputs: Arrays = session(model).run(None, item)
    return outputs
