"""Tiny models in the hub's layout, and a way to run a prepared task in this process."""

from __future__ import annotations

import json
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from onnx import TensorProto, helper, numpy_helper

from p2pfleet.models.local_model import LocalModel
from p2pfleet.tables.inputs import Array, arrays_from_bundle
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tables.inputs.row_index import read_row_index
from p2pfleet.tasks.builder import PreparedTask
from p2pfleet.tasks.task import Task, prepare_task

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "red", "green", "blue", "cat", "dog", "é"]
TABLE = np.random.default_rng(1).normal(size=(len(WORDS), 4)).astype(np.float32)
COLOURS = {"id2label": {"0": "red", "1": "green", "2": "blue"}}
STEPS = {"size": 8, "image_mean": [0.1, 0.2, 0.3], "image_std": [0.5, 0.25, 0.2], "resample": 2}
info, node = helper.make_tensor_value_info, helper.make_node


def write(folder: Path, files: dict[str, Any]) -> Path:
    """Write JSON files into ``folder``."""
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(json.dumps(content))
    return folder


def _save(folder: Path, opset: int, *parts: Any, **weights: Array) -> None:
    tensors = [numpy_helper.from_array(array, name) for name, array in weights.items()]
    graph = helper.make_graph(parts[0], "tiny", parts[1], parts[2], tensors)
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", opset)], ir_version=8)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "model.onnx").write_bytes(model.SerializeToString())


def text_model(
    folder: Path,
    *,
    opset: int = 17,
    shape: tuple[int | str, int | str] = ("batch", "tokens"),
    mask: bool = True,
    pooled: str = "",
    last: str = "Identity",
) -> Path:
    """Look each token up in ``TABLE``. The output ``pooled`` is ``last`` of the first word's row.

    The tokenizer is saved with a truncation and a padding that tasks must ignore.
    """
    names = ["input_ids", "attention_mask"][: 1 + mask]
    nodes = [
        node("Gather", ["table", "input_ids"], ["embedding"]),
        node("Identity", ["embedding"], ["last_hidden_state"]),
    ]
    outputs = [info("last_hidden_state", TensorProto.FLOAT, [*shape, 4])]
    if pooled:
        nodes += [
            node("Gather", ["embedding", "one"], ["scores"], axis=1),
            node(last, ["scores"], [pooled]),
        ]
        outputs = [*outputs[: pooled != "logits"], info(pooled, TensorProto.FLOAT, [shape[0], 4])]
    inputs = [info(name, TensorProto.INT64, shape) for name in names]
    _save(folder, opset, nodes, inputs, outputs, table=TABLE, one=np.array(1))
    tokenizer = {
        "version": "1.0",
        "truncation": {"max_length": 3, "strategy": "LongestFirst", "stride": 0},
        "padding": {
            "strategy": {"Fixed": 9}, "direction": "Left", "pad_to_multiple_of": None,
            "pad_id": 0, "pad_type_id": 0, "pad_token": "[PAD]",
        },
        "added_tokens": [],
        "normalizer": None,
        "pre_tokenizer": {"type": "Whitespace"},
        "post_processor": {"type": "BertProcessing", "cls": ["[CLS]", 2], "sep": ["[SEP]", 3]},
        "decoder": None,
        "model": {
            "type": "WordLevel", "unk_token": "[UNK]",
            "vocab": {word: number for number, word in enumerate(WORDS)},
        },
    }  # fmt: skip
    config = {"max_position_embeddings": 12, "id2label": dict(enumerate("abcd"))}
    pooling = {} if pooled else {"1_Pooling/config.json": {"pooling_mode": "mean"}}
    return write(folder, {"tokenizer.json": tokenizer, "config.json": config, **pooling})


def pair_model(folder: Path, labels: list[str], batch: int | str = "batch", **config: Any) -> Path:
    """Write a classifier that computes ``pair_logits``."""
    text_model(folder)
    nodes = [
        node("Gather", ["table", "input_ids"], ["vectors"]),
        node("Add", ["attention_mask", "token_type_ids"], ["counts"]),
        node("Cast", ["counts"], ["weights"], to=TensorProto.FLOAT),
        node("Einsum", ["weights", "vectors"], ["logits"], equation="bt,btc->bc"),
    ]
    names = "input_ids", "attention_mask", "token_type_ids"
    inputs = [info(name, TensorProto.INT64, [batch, "tokens"]) for name in names]
    outputs = [info("logits", TensorProto.FLOAT, [batch, len(labels)])]
    _save(folder, 17, nodes, inputs, outputs, table=TABLE[:, : len(labels)] / 8)
    stated = {"max_position_embeddings": 12, "id2label": dict(enumerate(labels))}
    return write(folder, {"config.json": stated | config})


def pair_logits(first: str, second: str) -> Array:
    """Sum the vectors of a pair's tokens, counting those of the second text twice."""
    return (tokens_of(first).sum(0) + 2 * tokens_of(second)[1:].sum(0)) / 8


def picture_model(
    folder: Path,
    *,
    batch: int | str = "batch",
    opset: int = 17,
    side: int = 8,
    output: str = "logits",
) -> Path:
    """The logits are the means of the three normalised channels of ``side`` x ``side`` pixels."""
    nodes = [
        node("GlobalAveragePool", ["pixel_values"], ["pictures"]),
        node("Flatten", ["pictures"], [output]),
    ]
    inputs = [info("pixel_values", TensorProto.FLOAT, [batch, 3, side, side])]
    _save(folder, opset, nodes, inputs, [info(output, TensorProto.FLOAT, [batch, 3])])
    steps = STEPS if side == 8 else {**STEPS, "size": side, "crop_size": side}
    return write(folder, {"config.json": COLOURS, "preprocessor_config.json": steps})


def tokens_of(text: str) -> Array:
    """Return the vectors of the tokens of ``text``."""
    return TABLE[[WORDS.index(word) for word in ("[CLS]", *text.split(), "[SEP]")]]


def unit(vector: Array) -> Array:
    """Scale ``vector`` to length 1."""
    return vector / np.linalg.norm(vector)


def sigmoid(logits: Array) -> Array:
    """Turn each logit into a probability."""
    return 1 / (1 + np.exp(-logits))


def softmax(logits: Array) -> Array:
    """Turn one row of logits into probabilities."""
    return np.exp(logits) / np.exp(logits).sum()


@dataclass
class Outcome:
    """A task's files and, in input order, each row's output or error and its carried columns."""

    files: PreparedTask
    units: list[dict[str, Array]]
    rows: list[Any]
    columns: list[dict[str, Any]]


def run(task: Task, model: Path, source: object) -> Outcome:
    """Prepare ``task`` and compute its units under the volunteers' admission rules."""
    files = prepare_task(task, model, source, Path(tempfile.mkdtemp(dir=model.parent)))
    local = LocalModel(files.model.read_bytes())
    units = [arrays_from_bundle(one, len(one)) for _, one in read_bundles(files.inputs)]
    (output,) = local.signature.outputs
    outputs = [local.run(arrays)[output.name] for arrays in units]
    outcome = Outcome(files, units, [], [])
    for rows in read_row_index(files.rows):
        places = (one.to_pylist() for one in (rows.units, rows.offsets, rows.errors))
        outcome.rows += [error or outputs[at][row] for at, row, error in zip(*places, strict=True)]
        outcome.columns += rows.columns.to_pylist()
    return outcome
