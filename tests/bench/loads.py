"""The benchmark's models and items. Published models are fetched by name from the model hub."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

from tests.bench import resnet
from tests.bench.working import Item

CACHE = Path(__file__).parents[2] / ".cache" / "bench"
_IR_VERSION = 8


@dataclass(frozen=True)
class Load:
    """A model, and how to draw one item for it."""

    name: str
    title: str
    make: Callable[[], bytes]
    draw: Callable[[np.random.Generator], Item]

    @property
    def model(self) -> Path:
        """The model's file, which is made on first use."""
        path = CACHE / f"{self.name}.onnx"
        if not path.exists():
            CACHE.mkdir(parents=True, exist_ok=True)
            path.with_suffix(".part").write_bytes(self.make())
            path.with_suffix(".part").rename(path)
        return path

    def items(self, count: int, seed: int) -> Iterator[Item]:
        """Yield ``count`` different items."""
        random = np.random.default_rng(seed)
        return (self.draw(random) for _ in range(count))

    def write(self, folder: Path, count: int, seed: int) -> Path:
        """Write the model's path and the items into a file for a contestant."""
        path = folder / f"{self.name}-{count}-{seed}.pickle"
        if not path.exists():
            path.write_bytes(pickle.dumps((str(self.model), list(self.items(count, seed)))))
        return path


def _matmul(name: str) -> bytes:
    weights = np.random.default_rng(7).standard_normal((16, 16)).astype(np.float32)
    value = helper.make_tensor_value_info
    graph = helper.make_graph(
        [helper.make_node("MatMul", ["x", "w"], ["y"])],
        name,
        [value("x", TensorProto.FLOAT, [16, 16])],
        [value("y", TensorProto.FLOAT, [16, 16])],
        [numpy_helper.from_array(weights, "w")],
    )
    opset = helper.make_opsetid("", 17)
    return _bytes(helper.make_model(graph, opset_imports=[opset], ir_version=_IR_VERSION))


def _bytes(model: onnx.ModelProto) -> bytes:
    return model.SerializeToString()


def _minilm() -> bytes:
    return Path(resnet.fetch_from_hub("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx")).read_bytes()


def _floats(*shape: int) -> Callable[[np.random.Generator], Item]:
    return lambda random: {"x": random.standard_normal(shape, dtype=np.float32)}


def _tokens(random: np.random.Generator) -> Item:
    ids = random.integers(1_000, 30_000, (8, 64))
    return {
        "input_ids": ids,
        "attention_mask": np.ones_like(ids),
        "token_type_ids": np.zeros_like(ids),
    }


TINY = Load("tiny", "a 16 x 16 MatMul", lambda: _matmul("tiny"), _floats(16, 16))
WARM_UP = Load("warm-up", "another MatMul", lambda: _matmul("warm-up"), _floats(16, 16))
MINILM = Load("minilm", "MiniLM, 8 x 64 tokens", _minilm, _tokens)
RESNET = Load(
    "resnet",
    "ResNet-50",
    lambda: _bytes(resnet.classifier("timm/resnet50.a1_in1k", 176, 224)),
    lambda random: {"picture": random.integers(0, 256, (1, 176, 176, 3), dtype=np.uint8)},
)
FEATURES = Load(
    "features",
    "three stages of ResNet-18, 860 KB in and 295 KB out",
    lambda: _bytes(resnet.features("timm/resnet18.a1_in1k", 256, 280, 3)),
    _floats(1, 3, 256, 280),
)
LOADS = {load.name: load for load in (TINY, MINILM, RESNET, FEATURES)}
