"""Models and inputs of the benchmarks on a home line. A light model has a real one's shapes."""

from __future__ import annotations

import json
import random
import shutil
from pathlib import Path

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper
from PIL import Image
from sklearn.datasets import load_sample_images

from tests.bench import resnet
from tests.bench.embedders import MODEL, sentences
from tests.bench.loads import CACHE

_CLASSES = 1_000
_STEPS = {
    "size": {"shortest_edge": 256}, "crop_size": 224, "do_center_crop": True, "resample": 2,
    "image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225],
}  # fmt: skip
_info, _node = helper.make_tensor_value_info, helper.make_node


def write_sentences(path: Path, count: int, seed: int) -> Path:
    """Write a line for each sentence."""
    luck, lines = random.Random(seed), sentences(count)
    luck.shuffle(lines)
    path.write_text("\n".join(lines) + "\n", "utf-8")
    return path


def write_prompts(path: Path, count: int, seed: int) -> Path:
    """Write short prompts that differ from each other."""
    lines = (f"{seed} {at} {line[:16]}" for at, line in enumerate(sentences(count)))
    path.write_text("\n".join(lines) + "\n", "utf-8")
    return path


def write_photos(folder: Path, count: int, seed: int) -> Path:
    """Write JPEG files of 500 x 375, cut at random from scikit-learn's two photographs."""
    folder.mkdir(parents=True)
    luck, photos = random.Random(seed), list(map(Image.fromarray, load_sample_images().images))
    for at in range(count):
        photo, width = photos[at % len(photos)], luck.uniform(500, 560)
        left = luck.uniform(0, photo.width - width)
        top = luck.uniform(0, photo.height - 0.75 * width)
        box = left, top, left + width, top + 0.75 * width
        photo.resize((500, 375), Image.Resampling.LANCZOS, box).save(
            folder / f"{at:05}.jpg", quality=90
        )
    return folder


def _save(path: Path, nodes: list, inputs: list, output: onnx.ValueInfoProto, **weights) -> None:
    tensors = [numpy_helper.from_array(array, name) for name, array in weights.items()]
    graph = helper.make_graph(nodes, "light", inputs, [output], tensors)
    path.parent.mkdir(parents=True, exist_ok=True)
    opsets = [helper.make_opsetid("", 17)]
    onnx.save(helper.make_model(graph, opset_imports=opsets, ir_version=8), path)


def _noise(*shape: int) -> np.ndarray:
    return np.random.default_rng(0).standard_normal(shape, np.float32)


def light_minilm(folder: Path) -> Path:
    """MiniLM's tokenizer, inputs and 384 dimensions, with a look-up for its layers."""
    names = "input_ids", "attention_mask", "token_type_ids"
    nodes = [
        _node("Add", names[::2], ["ids"]),
        _node("Mul", ["ids", names[1]], ["masked"]),
        _node("Gather", ["table", "masked"], ["narrow"]),
        _node("MatMul", ["narrow", "widen"], ["last_hidden_state"]),
    ]
    inputs = [_info(name, TensorProto.INT64, ["batch", "tokens"]) for name in names]
    output = _info("last_hidden_state", TensorProto.FLOAT, ["batch", "tokens", 384])
    _save(
        folder / "model.onnx", nodes, inputs, output, table=_noise(30_522, 8), widen=_noise(8, 384)
    )
    for name in ("config.json", "tokenizer.json", "tokenizer_config.json"):
        shutil.copy(resnet.fetch_from_hub(MODEL, name), folder)
    return folder


def _describe_classifier(folder: Path) -> Path:
    labels = {str(number): f"class {number}" for number in range(_CLASSES)}
    (folder / "config.json").write_text(json.dumps({"id2label": labels}))
    (folder / "preprocessor_config.json").write_text(json.dumps(_STEPS))
    return folder


def light_resnet(folder: Path, weights_mb: int = 0) -> Path:
    """ResNet-50's input and output, with one small layer and so many unused megabytes."""
    nodes = [
        _node("GlobalAveragePool", ["pixel_values"], ["pooled"]),
        _node("Flatten", ["pooled"], ["colours"]),
        _node("Slice", ["weights", "zero", "three"], ["layer"]),
        _node("MatMul", ["colours", "layer"], ["logits"]),
    ]
    given = _info("pixel_values", TensorProto.FLOAT, ["batch", 3, 224, 224])
    output = _info("logits", TensorProto.FLOAT, ["batch", _CLASSES])
    weights = _noise(max(3, 250 * weights_mb), _CLASSES)
    ends = {"zero": np.array([0]), "three": np.array([3])}
    _save(folder / "model.onnx", nodes, [given], output, weights=weights, **ends)
    return _describe_classifier(folder)


def resnet_50() -> Path:
    """Return a model folder with the published weights, which is made on first use."""
    folder = CACHE / "resnet-50"
    if not (folder / "preprocessor_config.json").exists():
        folder.mkdir(parents=True, exist_ok=True)
        onnx.save(resnet.logits("timm/resnet50.a1_in1k"), folder / "model.onnx")
        _describe_classifier(folder)
    return folder


def largest(path: Path, width: int) -> Path:
    """Write a model that returns the largest of ``width`` integers."""
    given, output = _info("x", TensorProto.INT32, [1, width]), _info("y", TensorProto.INT32, [1, 1])
    _save(path, [_node("ReduceMax", ["x"], ["y"])], [given], output)
    return path
