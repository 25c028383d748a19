"""Models with separate weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import onnx
from onnx import TensorProto

from p2pfleet.core.model.job import Limits
from p2pfleet.models import read_model
from p2pfleet.models.local_model import LocalModel
from p2pfleet.sandbox import SandboxConfig
from p2pfleet.tables.inputs import arrays_from_bundle, bundle_from_arrays
from tests.tasks.tiny import text_model

WEIGHTS = np.array([1, 2, 3, 4], np.float32)
ONES = np.ones(4, np.float32)


def external(location: str, name: str = "w", **entries: object) -> TensorProto:
    tensor = TensorProto(name=name, data_type=TensorProto.FLOAT, dims=[4])
    tensor.data_location = TensorProto.EXTERNAL
    for key, entry in {"location": location, **entries}.items():
        tensor.external_data.add(key=key, value=str(entry))
    return tensor


def computed(path: Path, **more: Any) -> list[float]:
    return list(LocalModel(read_model(path)[0]).run({"x": ONES, **more})["y"])


def large_text_model(folder):
    """The tiny model with 6 MB of unused rows in its table, which do not compress."""
    (path,) = text_model(folder).rglob("*.onnx")
    model = onnx.load(path)
    (tensor,) = (one for one in model.graph.initializer if len(one.dims) == 2)
    unused = np.random.default_rng(0).random((375_000, 4), np.float32)
    table = np.concatenate([onnx.numpy_helper.to_array(tensor), unused])
    tensor.CopyFrom(onnx.numpy_helper.from_array(table, tensor.name))
    onnx.save(model, path)
    return folder


MIB = 2**20
CONFIG = SandboxConfig(nice=0, idle=False)
LIMITS = Limits(256 * MIB, 30_000, MIB)


async def run(child, **arrays):
    done = await child.execute(bundle_from_arrays(arrays, child.signature))
    return next(iter(arrays_from_bundle(done.outputs, MIB).values()))
