"""A text model that returns its tokens."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from onnx import TensorProto

from tests.tasks.tiny import WORDS, _save, info, node, text_model, write

INPUTS = "input_ids", "attention_mask", "token_type_ids", "position_ids"
TEXTS = ["red [PAD] cat last", "[PAD]", "last", "dog [MASK] [PAD]", "é [MASK]"] * 7


def echo_model(
    folder: Path, opset: int, shape: tuple[Any, Any], pad: int = 0, last: int = len(WORDS)
) -> Path:
    """Write a model that returns all its inputs. The word "last" has the id ``last``."""
    text_model(folder)
    nodes = [node("Cast", [name], [f"{name}_"], to=TensorProto.FLOAT) for name in INPUTS]
    nodes.append(node("Concat", [f"{name}_" for name in INPUTS], ["sentence_embedding"], axis=1))
    kinds = TensorProto.INT64, TensorProto.BOOL, TensorProto.INT32, TensorProto.INT64
    inputs = [info(name, kind, shape) for name, kind in zip(INPUTS, kinds, strict=True)]
    _save(folder, opset, nodes, inputs, [info("sentence_embedding", 1, [shape[0], "width"])])
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    tokenizer["model"]["vocab"]["last"] = last
    tokenizer["pre_tokenizer"] = {"type": "WhitespaceSplit"}
    config = {"max_position_embeddings": 12, "pad_token_id": pad, "model_type": "roberta"}
    return write(folder, {"tokenizer.json": tokenizer, "config.json": config})
