"""Work to measure with: a tiny unit, and two of real models that look at pictures.

==========  ===========================  ==============  ==================================
load        a unit                       in, out         limited by
==========  ===========================  ==============  ==================================
tiny        a MatMul of 16 x 16          1 KB, 1 KB      everything but the model
classifier  140 to 240 ms of one core    93 KB, 12 B     the model
features    35 to 65 ms of one core      860 KB, 295 KB  the model, and moving the tensors
==========  ===========================  ==============  ==================================

The real ones are ResNet-50 and the first three stages of ResNet-18, with published weights that are
fetched by name from the model hub: twice the work of, and as many bytes as, the recogniser and the
detector of PP-OCRv4, which the hub that this was written with does not serve. Who has those
measures with them instead (``ocr.py``).
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import ocr
import onnx
from numpy.typing import NDArray
from onnx import TensorProto, helper, numpy_helper

_IR_VERSION = 8


@dataclass(frozen=True)
class Load:
    """A model, and the one input of a unit: its name, and random values of a shape."""

    name: str
    model: Callable[[], onnx.ModelProto]
    input: str
    shape: tuple[int, ...]
    dtype: str
    output_bytes: int
    title: str

    def __str__(self) -> str:
        return f"{self.title}, {self.input_bytes:,} B in, {self.output_bytes:,} B out"

    @property
    def input_bytes(self) -> int:
        return self.values(1, 0).nbytes

    def write(self, folder: Path, units: int, seed: int = 1) -> tuple[Path, Path]:
        """The files of the model and of inputs for so many units, to be split along axis 0."""
        folder.mkdir(parents=True, exist_ok=True)
        model = folder / f"{self.name}.onnx"
        if not model.exists():
            onnx.save(self.model(), model)
        inputs = folder / f"{self.name}-{units}-{seed}.npz"
        arrays: dict[str, Any] = {self.input: self.values(units, seed)}
        with inputs.open("wb") as file:
            np.savez(file, **arrays)
            os.fsync(file)  # not while somebody is being timed
        return model, inputs

    def values(self, units: int, seed: int) -> NDArray[np.generic]:
        """Inputs of so many units, one after the other along axis 0; of no two units the same."""
        random = np.random.default_rng(seed)
        shape = (units * self.shape[0], *self.shape[1:])
        if self.dtype == "uint8":
            return random.integers(0, 256, shape, dtype=np.uint8)
        return random.standard_normal(shape, dtype=np.float32)


def _tiny() -> onnx.ModelProto:
    weights = np.random.default_rng(7).standard_normal((16, 16)).astype(np.float32)
    value = helper.make_tensor_value_info
    graph = helper.make_graph(
        [helper.make_node("MatMul", ["x", "w"], ["y"])],
        "tiny",
        [value("x", TensorProto.FLOAT, [16, 16])],
        [value("y", TensorProto.FLOAT, [16, 16])],
        [numpy_helper.from_array(weights, "w")],
    )
    opset = helper.make_opsetid("", 17)
    return helper.make_model(graph, opset_imports=[opset], ir_version=_IR_VERSION)


def _classifier() -> onnx.ModelProto:
    from resnet import classifier

    return classifier("timm/resnet50.a1_in1k", 176, 288)


def _features() -> onnx.ModelProto:
    from resnet import features

    return features("timm/resnet18.a1_in1k", 256, 280, 3)


_RESNETS = (
    Load("classifier", _classifier, "picture", (1, 176, 176, 3), "uint8", 12, "ResNet-50"),
    Load("features", _features, "x", (1, 3, 256, 280), "float32", 294_912, "ResNet-18"),
)
_OCR = (
    Load("classifier", ocr.recogniser, "lines", ocr.LINES, "uint8", 640, "the OCR recogniser"),
    Load("features", ocr.detector, "x", ocr.PAGE, "float32", 286_720, "the OCR detector"),
)
LOADS = {
    load.name: load
    for load in (
        Load("tiny", _tiny, "x", (16, 16), "float32", 1024, "a MatMul"),
        *(_OCR if ocr.FOLDER else _RESNETS),
    )
}
