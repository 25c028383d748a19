"""Append the pooling of sentence-transformers to a graph."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.models import ModelSource
from p2pfleet.models.resolving import LIKE_A_REPOSITORY
from p2pfleet.tasks.model_config import check_fields, read_json

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph, Value

CUMSUM_OPSET = 11

# In the order in which sentence-transformers concatenates them.
_FLAGS = {
    "cls_token": "cls", "max_tokens": "max", "mean_tokens": "mean",
    "mean_sqrt_len_tokens": "mean_sqrt_len_tokens", "weightedmean_tokens": "weightedmean",
    "lasttoken": "lasttoken",
}  # fmt: skip
_FIELDS = ("embedding_dimension", "word_embedding_dimension", "pooling_mode", "include_prompt")


def read_pooling(source: ModelSource, name: str) -> tuple[list[str], bool]:
    """Return the modes in the file ``name``, none if it is absent, and if the prompt is pooled."""
    config = read_json(source, name)
    flags = {f"pooling_mode_{flag}": mode for flag, mode in _FLAGS.items()}
    check_fields(source, name, config, dict.fromkeys((*_FIELDS, *flags)))
    stated: Any = config.get("pooling_mode") or [m for key, m in flags.items() if config.get(key)]
    modes = [str(mode) for mode in (stated if isinstance(stated, list) else [stated])]
    return modes or (["mean"] if config else []), bool(config.get("include_prompt", True))


def with_original_settings(source: ModelSource, notes: list[str]) -> ModelSource:
    """Give an export that has lost its settings those of the hub's model that it names."""
    name = str(read_json(source, "config.json").get("_name_or_path"))
    has_own = source.file("modules.json") or source.file("1_Pooling/config.json")
    if has_own or not LIKE_A_REPOSITORY.fullmatch(name):
        return source
    from p2pfleet.models.hub import sentence_settings

    with suppress(P2pfleetError):  # the task then refuses, and names the options
        source = replace(source, settings=sentence_settings(name))
        notes.append(f"using the pooling and the other settings of its original, {name}")
    return source


def pool(graph: Graph, tokens: str, given: Value | None, modes: list[str], skip: int = 0) -> str:
    """Append one pooling per mode, concatenated, of all but the first ``skip`` tokens.

    ``given`` is the attention mask. Texts are padded on the right, and none is empty.
    """
    add, one = graph.add, graph.constant(1)
    if given is None:
        zeros = add("Mul", graph.along("ReduceMax", tokens, 2, keepdims=1), graph.constant(0))
        mask = add("Add", zeros, one)
    else:
        mask = graph.along("Unsqueeze", graph.cast(given.name), 2)

    def rank(reverse: bool = False) -> str:
        if graph.opset < CUMSUM_OPSET:
            raise usage_error(
                f"the pooling of {graph.name} is not supported in opset {graph.opset}.",
                f"Export the model with opset {CUMSUM_OPSET} or later.",
            )
        return add("CumSum", whole, graph.constant(1, np.int64), reverse=int(reverse))

    whole = mask
    if skip:
        beyond = add("Relu", add("Sub", rank(), graph.constant(skip)))
        mask = add("Min", beyond, mask)

    def total(values: str) -> str:
        return graph.along("ReduceSum", values, 1, keepdims=0)

    def mean(weights: str) -> str:
        sums, count = total(add("Mul", tokens, weights)), total(weights)
        # The prompt may have taken every token.
        return add("Div", sums, add("Max", count, graph.constant(1e-9)) if skip else count)

    def pooled(mode: str) -> str:
        if mode == "cls" and skip:
            return mean(add("Mul", add("Relu", add("Sub", graph.constant(2), beyond)), mask))
        if mode == "cls":
            return add("Gather", tokens, graph.constant(0, np.int64), axis=1)
        if mode == "mean":
            return mean(mask)
        if mode == "mean_sqrt_len_tokens":
            return add("Mul", mean(mask), add("Sqrt", total(mask)))
        if mode == "max":
            penalty = add("Mul", add("Sub", mask, one), graph.constant(1e9))
            return graph.along("ReduceMax", add("Add", tokens, penalty), 1, keepdims=0)
        if mode in ("weightedmean", "lasttoken"):
            last = mode == "lasttoken"
            ranks = rank(reverse=last)
            # Counted from the end, only the last token has a rank below 2.
            weights = add("Relu", add("Sub", graph.constant(2), ranks)) if last else ranks
            return mean(add("Mul", weights, mask))
        raise usage_error(
            f"the pooling {mode!r:.80} of {graph.name} is not supported.",
            f"Choose another with {option('pooling')}.",
        )

    return add("Concat", *[pooled(mode) for mode in modes], axis=1)
