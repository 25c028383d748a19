"""The task ``embed``: append a sentence encoder's own pooling and normalisation to its graph."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.adapters.inputs.row_index import TaskResults
from p2pfleet.adapters.models import ModelSource
from p2pfleet.core.errors import option, usage_error
from p2pfleet.jobs.tasks.builder import JobBuilder
from p2pfleet.jobs.tasks.model_config import interpreting, read_json
from p2pfleet.jobs.tasks.task import Task, check_count, register
from p2pfleet.jobs.tasks.texts import TextEncoder

if TYPE_CHECKING:
    from p2pfleet.jobs.tasks.graph import Graph, Value

POOLINGS = ("mean", "cls", "max", "last")
OUTPUT = "embedding"
CUMSUM_OPSET = 11

# In the order in which sentence-transformers concatenates them.
_FLAGS = {
    "cls_token": "cls", "max_tokens": "max", "mean_tokens": "mean",
    "mean_sqrt_len_tokens": "mean_sqrt_len_tokens", "weightedmean_tokens": "weightedmean",
    "lasttoken": "lasttoken",
}  # fmt: skip
_SUPPORTED = ("Transformer", "Pooling", "Normalize")


@register
@dataclass(frozen=True, slots=True)
class Embed(Task):
    """Compute one vector per text.

    Attributes:
        column: The table's column of texts. ``None`` takes the only plausible one.
        normalize: Scale each vector to unit length. ``None`` follows the model.
        max_tokens: Truncate texts to this many tokens. ``None`` takes the model's limit.
        pooling: One of ``POOLINGS``. ``None`` follows the model.
        prefix: Text to put before each text, such as ``"query: "``.
    """

    kind = "embed"
    models = ("text encoder", "picture encoder", "picture classifier")

    column: str | None = None
    normalize: bool | None = None
    max_tokens: int | None = None
    pooling: str | None = None
    prefix: str = ""

    def __post_init__(self) -> None:
        if self.max_tokens is not None:
            check_count("max_tokens", self.max_tokens)
        if self.pooling is not None and self.pooling not in POOLINGS:
            raise usage_error(
                f"{option('pooling')} cannot be {self.pooling!r}.",
                f"Choose one of {', '.join(POOLINGS)}.",
            )
        if not isinstance(self.prefix, str):
            raise usage_error(f"{option('prefix')} cannot be {self.prefix!r}.", "Give a string.")

    def prepare(self, job: JobBuilder) -> None:
        """Pool and normalise in the graph, and write batches of tokens."""
        graph = job.graph()
        texts = TextEncoder(graph, job.model, self.max_tokens, _prefix(self, job.model))
        _extend(graph, job.model, self, texts.mask, job.notes)
        job.write_batches(graph, texts, job.read({"column": self.column}))

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give the column ``embedding``."""
        return TaskResults(OUTPUT, lambda vectors: {OUTPUT: vectors})


def _prefix(task: Embed, source: ModelSource) -> str:
    """Return the task's prefix, or else the prompt that the model applies by default."""
    name = "config_sentence_transformers.json"
    config = read_json(source, name)
    with interpreting(source, name):
        default = config.get("default_prompt_name")
        return task.prefix or (str(config["prompts"][default]) if default else "")


def _extend(
    graph: Graph, source: ModelSource, task: Embed, mask: Value | None, notes: list[str]
) -> None:
    """Make ``embedding`` [rows, dimensions] the graph's only output.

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
            raise usage_error(f"{graph.name} does its own pooling.", f"Omit {option('pooling')}.")
        if unsupported:
            raise usage_error(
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
    graph.finish(vector, OUTPUT, like, width)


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
        raise usage_error(
            f"{graph.name} gives no embeddings: its outputs are {graph.outputs}.",
            "Use classify for a classifier, or export the model for feature extraction.",
        )
    return tokens, pooled


def _modes(task: Embed, source: ModelSource, pooling: Any, notes: list[str]) -> list[str]:
    if pooling.get("include_prompt") is False and _prefix(task, source):
        raise usage_error(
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
            f"(BGE models, for example, need {option('pooling', 'cls')})"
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
        raise usage_error(
            f"the pooling {mode!r:.80} is not supported for {graph.name} (opset {graph.opset}).",
            f"Choose another with {option('pooling')}, or export the model with opset "
            f"{CUMSUM_OPSET} or later.",
        )

    return [pooled(mode) for mode in modes]
