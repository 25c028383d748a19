"""Append a sentence encoder's own pooling and normalisation to its graph."""

from __future__ import annotations

from typing import Any

import numpy as np

from p2pfleet.adapters.models import ModelSource
from p2pfleet.jobs.tasks.graph import Graph, Value, listed
from p2pfleet.jobs.tasks.model_config import interpreting, read_json
from p2pfleet.jobs.tasks.options import Embed, refusal

OUTPUT = "embedding"
CUMSUM_OPSET = 11

# In the order in which sentence-transformers concatenates them.
_FLAGS = {
    "cls_token": "cls", "max_tokens": "max", "mean_tokens": "mean",
    "mean_sqrt_len_tokens": "mean_sqrt_len_tokens", "weightedmean_tokens": "weightedmean",
    "lasttoken": "lasttoken",
}  # fmt: skip
_SUPPORTED = ("Transformer", "Pooling", "Normalize")


def prefix_of(task: Embed, source: ModelSource) -> str:
    """Return the task's prefix, or else the prompt that the model applies by default."""
    name = "config_sentence_transformers.json"
    config = read_json(source, name)
    with interpreting(source, name):
        default = config.get("default_prompt_name")
        return task.prefix or (str(config["prompts"][default]) if default else "")


def embedding_model(
    graph: Graph, source: ModelSource, task: Embed, mask: Value | None, notes: list[str]
) -> bytes:
    """Return the ONNX file whose only output is ``embedding`` [rows, dimensions].

    Raises:
        P2pfleetError: The model is no encoder, or needs a module that is not in its graph.
    """
    with interpreting(source, "modules.json"):
        modules = {
            one["type"].rpartition(".")[2]: str(one.get("path", ""))
            for one in read_json(source, "modules.json", list)
        }
    unsupported = [name for name in modules if name not in _SUPPORTED]
    pooling = read_json(source, f"{modules.get('Pooling', '1_Pooling')}/config.json")
    tokens, pooled = _outputs(graph, source)
    # The pooled output may be normalised already, which only pooling again can avoid.
    again = task.normalize is False and tokens and pooling and not unsupported
    if pooled is not None and task.pooling is None and not again:
        like, vector, width = pooled, graph.cast(pooled.name), _width(pooled)
        normalize = "Normalize" in modules
        if task.normalize is False:
            notes.append(f"the model's output {pooled.name!r} may already be normalised")
    else:
        if tokens is None:
            raise refusal(f"{graph.name} does its own pooling.", "Omit --pooling.")
        if unsupported:
            raise refusal(
                f"{graph.name} needs the module {unsupported[0]} (modules.json), which is not in "
                "its ONNX file.",
                "Export the whole pipeline, so that it has the output sentence_embedding: "
                "optimum-cli export onnx --library-name sentence_transformers",
            )
        modes = _modes(task, source, pooling, notes)
        parts = _pool(graph, graph.cast(tokens.name), mask, modes)
        like, vector = tokens, graph.add("Concat", *parts, axis=1)
        width = (_width(tokens) or 0) * len(parts) or None
        normalize = "Normalize" in modules or not modules
        if not modules and task.normalize is None:
            notes.append("the model has no modules.json; vectors are scaled to unit length")
    if normalize if task.normalize is None else task.normalize:
        length = graph.along("ReduceL2", vector, 1, keepdims=1)
        vector = graph.add("Div", vector, graph.add("Add", length, graph.constant(1e-12)))
    return graph.finish(vector, OUTPUT, like, width)


def _width(value: Value) -> int | None:
    return value.shape[-1] if value.shape else None


def _outputs(graph: Graph, source: ModelSource) -> tuple[Value | None, Value | None]:
    """Return the output with a vector per token, and the one with a vector per text."""
    floats = [one for one in graph.outputs if one.dtype.kind == "f" and "logits" not in one.name]
    tokens = graph.output("token_embeddings", "last_hidden_state") or next(
        (one for one in floats if len(one.shape) == 3), None
    )
    pooled = graph.output("sentence_embedding", "text_embeds")
    is_classifier = "Classification" in str(read_json(source, "config.json").get("architectures"))
    if tokens is None and pooled is None and not is_classifier:
        pooled = next((one for one in floats if len(one.shape) == 2), None)
    if tokens is None and pooled is None:
        raise refusal(
            f"{graph.name} gives no embeddings: its outputs are {listed(graph.outputs)}.",
            "Use classify for a classifier, or export the model for feature extraction.",
        )
    return tokens, pooled


def _modes(task: Embed, source: ModelSource, pooling: Any, notes: list[str]) -> list[str]:
    if pooling.get("include_prompt") is False and prefix_of(task, source):
        raise refusal(
            f"{source.name} leaves its prompt out of the pooling, which is not supported.",
            "Embed the texts without a prefix.",
        )
    if task.pooling is not None:
        return ["lasttoken" if task.pooling == "last" else task.pooling]
    stated = pooling.get("pooling_mode") or [
        mode for flag, mode in _FLAGS.items() if pooling.get(f"pooling_mode_{flag}")
    ]
    if not stated:
        notes.append(
            "the model does not state its pooling; using the mean of the tokens "
            "(BGE models, for example, need --pooling cls)"
        )
        return ["mean"]
    return [str(mode) for mode in (stated if isinstance(stated, list) else [stated])]


def _pool(graph: Graph, tokens: str, given: Value | None, modes: list[str]) -> list[str]:
    """Append one pooling per mode. Texts are padded on the right, and none is empty."""
    add, one = graph.add, graph.constant(1)
    if given is None:
        zeros = add("Mul", graph.along("ReduceMax", tokens, 2, keepdims=1), graph.constant(0))
        mask = add("Add", zeros, one)
    else:
        mask = graph.along("Unsqueeze", graph.cast(given.name), 2)

    def total(values: str) -> str:
        return graph.along("ReduceSum", values, 1, keepdims=0)

    def mean(weights: str) -> str:
        return add("Div", total(add("Mul", tokens, weights)), total(weights))

    def pooled(mode: str) -> str:
        if mode == "cls":
            return add("Gather", tokens, graph.constant(0, np.int64), axis=1)
        if mode == "mean":
            return mean(mask)
        if mode == "mean_sqrt_len_tokens":
            return add("Mul", mean(mask), add("Sqrt", total(mask)))
        if mode == "max":
            penalty = add("Mul", add("Sub", mask, one), graph.constant(1e9))
            return graph.along("ReduceMax", add("Add", tokens, penalty), 1, keepdims=0)
        if mode in ("weightedmean", "lasttoken") and graph.opset >= CUMSUM_OPSET:
            last = mode == "lasttoken"
            rank = add("CumSum", mask, graph.constant(1, np.int64), reverse=int(last))
            # Counted from the end, only the last token has a rank below 2.
            weights = add("Relu", add("Sub", graph.constant(2), rank)) if last else rank
            return mean(add("Mul", weights, mask))
        raise refusal(
            f"the pooling {mode!r:.80} is not supported for {graph.name} (opset {graph.opset}).",
            f"Choose another with --pooling, or export the model with opset {CUMSUM_OPSET} or "
            "later.",
        )

    return [pooled(mode) for mode in modes]
