"""The task ``embed``: append an encoder's own pooling and further modules to its graph."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.extras import require
from p2pfleet.models import ModelSource
from p2pfleet.tables.inputs.row_index import TaskResults
from p2pfleet.tasks.builder import JobBuilder
from p2pfleet.tasks.embedding_batch import read_texts, with_responses
from p2pfleet.tasks.medium import PICTURES, SOUNDS
from p2pfleet.tasks.model_config import ADVICE, read_json
from p2pfleet.tasks.options import EmbedOptions
from p2pfleet.tasks.pages.media import picture_medium
from p2pfleet.tasks.pictures.pixel_range import parse_range
from p2pfleet.tasks.pooling import pool, read_pooling, with_original_settings
from p2pfleet.tasks.sentence_modules import (
    AFTER_POOLING,
    MODEL_CONFIG,
    WEIGHTS,
    Module,
    append_modules,
    normalized,
    read_modules,
)
from p2pfleet.tasks.sound.detections import NOT_FINITE_SOUND, vectors
from p2pfleet.tasks.sound.waveforms import WaveformEncoder
from p2pfleet.tasks.task import Task, register
from p2pfleet.tasks.text.chunking import split_documents
from p2pfleet.tasks.text.config import named_prompt, transformer_config
from p2pfleet.tasks.text.encoder import TextEncoder

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph, Value

OUTPUT = "embedding"

_POOLERS = ("vit", "deit")
"""The poolers of these models have weights, which their classifiers do not train."""


@register
class Embed(EmbedOptions, Task):
    """Compute one vector per text, picture or window of sound."""

    kind = "embed"
    models = ("text encoder", "picture encoder", "sound encoder")

    def __post_init__(self) -> None:
        super().__post_init__()
        parse_range(self.pixel_range)
        if self.prefix and self.prompt_name is not None:
            raise usage_error(
                f"{option('prefix')} and {option('prompt_name')} both set what precedes each text.",
                "Give one of them.",
            )

    def prepare(self, job: JobBuilder) -> None:
        """Pool and normalise in the graph, and write batches."""
        graph = job.graph()
        medium = graph.medium()
        medium.check_options(graph.name, self)
        if medium is SOUNDS:
            sound = WaveformEncoder(graph, job, self)
            _embed_sound(graph, job, self)
            sound.write(graph)
            return
        if medium is PICTURES:
            require("PIL", "reading pictures")
            from p2pfleet.tasks.pictures.encoder import PictureEncoder

            pictures = PictureEncoder(graph, job, self)
            embed_pictures(graph, job, self)
            pictures.write(graph, picture_medium(self.pages))
            return
        texts, _, width = self.of_texts(graph, job)
        rows = read_texts(job, self, texts, width)
        if self.chunk:
            rows = split_documents(rows, texts, self.chunk_overlap or 0)
        job.write_batches(graph, texts, rows)

    def of_texts(self, graph: Graph, job: JobBuilder) -> tuple[TextEncoder, str, int | None]:
        """Finish the graph of a model for texts. Return its encoder, prefix and width."""
        if self.pooling is None and graph.output("sentence_embedding", "text_embeds") is None:
            job.model = with_original_settings(job.model, job.notes)
        prefix = self.prefix or named_prompt(job.model, self.prompt_name, job.notes)
        texts = TextEncoder(graph, job.model, self.max_tokens, prefix)
        return texts, prefix, _embed_texts(graph, job, self, texts, bool(prefix))

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give the column ``embedding``."""
        results = partial(TaskResults, OUTPUT, table_format="parquet")
        if "rate" in about:
            columns = partial(vectors, about, OUTPUT)
            return results(columns, about["width"], splits=True, not_finite=NOT_FINITE_SOUND)
        return with_responses(results(lambda rows: {OUTPUT: rows.values}), about)


def _embed_sound(graph: Graph, job: JobBuilder, task: Embed) -> None:
    """Make the vector that the model gives for a window the graph's only output."""
    sized = [one for one in graph.outputs if one.dtype.kind == "f" and _width(one)]
    named = [one for one in sized if "embed" in one.name or one.name == "last_hidden_state"]
    if len(graph.outputs) == 1 and not re.search(
        "logit|pred|prob|score|label", graph.outputs[0].name
    ):
        named = sized
    ranks = (3,) if task.pooling else (2, 3)
    found = next((one for rank in ranks for one in named if len(one.shape) == rank), None)
    if found is None:
        raise usage_error(
            f"{graph.name} gives no embedding{' to pool' if task.pooling else ''}: its outputs are "
            f"{graph.outputs}.",
            f"Omit {option('pooling')}." if task.pooling else "Use classify for a classifier.",
        )
    vector = graph.cast(found.name)
    if len(found.shape) == 3:
        vector = pool(graph, vector, None, [_mode(task.pooling or "mean")])
    width = job.about["width"] = _width(found)
    graph.finish(normalized(graph, vector) if task.normalize else vector, OUTPUT, found, width)


def embed_pictures(graph: Graph, job: JobBuilder, task: Embed) -> None:
    """Make the vector that the model gives for a picture the graph's only output."""
    if further := read_modules(job.model)[1:]:
        raise usage_error(
            f"{graph.name} needs the module {further[0].kind:.80} (modules.json), which is not "
            "supported for pictures.",
            "Use the picture encoder that it is built on.",
        )
    found = graph.output("image_embeds", "pooler_output")
    tokens = graph.output("last_hidden_state")
    has_tokens = tokens is not None and len(tokens.shape) == 3
    if task.pooling is not None:
        if tokens is None or not has_tokens:
            raise usage_error(f"{graph.name} does its own pooling.", f"Omit {option('pooling')}.")
        found, width = tokens, _width(tokens)
        vector = pool(graph, graph.cast(tokens.name), None, [_mode(task.pooling)])
    elif found is None or any(axis not in (1, None) for axis in found.shape[2:]):
        raise usage_error(
            f"{graph.name} gives no vector per picture (image_embeds or pooler_output): its "
            f"outputs are {graph.outputs}.",
            "Give the original model's hub name, which is converted automatically"
            + (f", or choose {option('pooling', 'cls')} or mean." if has_tokens else "."),
        )
    else:
        vector = graph.add("Flatten", graph.cast(found.name), axis=1)
        width = found.shape[1] if len(found.shape) == 2 else None
        config = read_json(job.model, "config.json")
        is_classifier = "Classification" in str(config.get("architectures"))
        if found.name == "pooler_output" and is_classifier and config.get("model_type") in _POOLERS:
            job.assumptions.append(
                f"{graph.name} was exported from a classifier, which has no trained pooler, so "
                f"its pooler_output may come from random weights. Use {option('pooling', 'cls')}."
            )
    graph.finish(normalized(graph, vector) if task.normalize else vector, OUTPUT, found, width)


def _embed_texts(
    graph: Graph, job: JobBuilder, task: Embed, texts: TextEncoder, has_prompt: bool
) -> int | None:
    """Make ``embedding`` [rows, dimensions] the graph's only output, and return its width.

    Raises:
        P2pfleetError: The model is no encoder, or needs a module that is not supported.
    """
    source = job.model
    modules, size = read_modules(source), _truncate_dim(source)
    tokens, pooled = _outputs(graph, job)
    folder = next((one.path for one in modules if one.kind == "Pooling"), "1_Pooling")
    modes, with_prompt = read_pooling(source, f"{folder}/config.json")
    skip = texts.prefix_length() if has_prompt and not with_prompt else 0
    after = [one for one in modules if one.kind in AFTER_POOLING]
    normalize = _normalizes(after)
    # The pooled output may be normalised already, which only pooling again can avoid.
    again = task.normalize is False and _can_pool_again(source, modules, tokens, modes)
    assumed: dict[str, str] = {}
    if pooled is not None and task.pooling is None and not again and not skip:
        like, vector, width = pooled, graph.cast(pooled.name), _width(pooled)
        after = after[-1:] if normalize else []
        if task.normalize is False:
            job.notes.append(f"the model's output {pooled.name!r} may already be normalised")
    else:
        tokens = _poolable(graph, task, tokens, modules, folder)
        modes = _pooling_modes(source, task, modes)
        like, width = tokens, (_width(tokens) or 0) * len(modes) or None
        vector = pool(graph, graph.cast(tokens.name), texts.mask, modes, skip)
        if not modules and task.normalize is None:
            normalize, after = True, [Module("Normalize", "")]
            assumed["normalize"] = "vectors of unit length"
    if normalize and task.normalize is not None:
        after = after[:-1]
    vector, width = append_modules(graph, source, after, vector, width)
    if size and size < (width or size + 1):
        vector = graph.add("Gather", vector, graph.constant(range(size), np.int64), axis=1)
        width = size
    graph.finish(normalized(graph, vector) if task.normalize else vector, OUTPUT, like, width)
    _state_assumptions(job, task, graph.name, modules, modes, texts.limit, assumed)
    return width


def _normalizes(after: list[Module]) -> bool:
    return bool(after) and after[-1].kind == "Normalize"


def _can_pool_again(
    source: ModelSource, modules: list[Module], tokens: Value | None, modes: list[str]
) -> bool:
    """Whether the graph's own pooling and the modules after it can be rebuilt from its tokens."""
    after = [one for one in modules if one.kind in AFTER_POOLING]
    dense = [one for one in after if one.kind == "Dense"]
    if dense and not (_normalizes(after) and all(source.file(one.file(WEIGHTS)) for one in dense)):
        return False
    return bool(tokens and modes and not _unsupported(modules))


def _poolable(
    graph: Graph, task: Embed, tokens: Value | None, modules: list[Module], folder: str
) -> Value:
    """Return the output to pool. Raises :class:`P2pfleetError` if that would be wrong."""
    if tokens is None and task.pooling is not None:
        raise usage_error(f"{graph.name} does its own pooling.", f"Omit {option('pooling')}.")
    if tokens is None:
        raise usage_error(
            f"{graph.name} must leave its prompt out of the pooling (include_prompt in "
            f"{folder}/config.json), but its ONNX file pools every token.",
            "Use an export with the output last_hidden_state or token_embeddings.",
        )
    if unsupported := _unsupported(modules):
        raise usage_error(
            f"{graph.name} needs the module {unsupported:.80} (modules.json), which is not "
            "supported in that place.",
            "Use an export of the whole pipeline, which has the output sentence_embedding.",
        )
    return tokens


def _pooling_modes(source: ModelSource, task: Embed, stated: list[str]) -> list[str]:
    """Return the user's pooling, or else the model's. A wrong one would give plausible vectors."""
    if task.pooling is None and not stated:
        raise usage_error(
            f"{source.name} does not state its pooling, and names no original that can be asked.",
            "Give the original model's hub name, which is converted automatically. Or set "
            f"{option('pooling')} to mean, cls, max or last, as its model card says.",
        )
    return stated if task.pooling is None else [_mode(task.pooling)]


def _state_assumptions(
    job: JobBuilder, task: Embed, name: str, modules: list[Module],
    modes: list[str], limit: int, assumed: dict[str, str],
) -> None:  # fmt: skip
    """Tell the user what was guessed because the model's files do not say it."""
    if not modules and task.max_tokens is None and not transformer_config(job.model):
        assumed["max_tokens"] = f"a limit of {limit:,} tokens"
    if task.pooling is None and read_json(job.model, "conversion.json").get("assumes_pooling"):
        job.assumptions.append(
            f"{name} does not state its pooling, so this job assumes {modes[0]} pooling, as "
            f"sentence-transformers does. Set {option('pooling')} by its model card, or choose a "
            "model that was trained for embeddings."
        )
    if assumed:
        job.assumptions.append(
            f"{name} has no modules.json, so this job assumes {', '.join(assumed.values())}. "
            "If it is an export of a sentence-transformers model, give the original's hub "
            f"name, which is converted automatically. Otherwise set "
            f"{', '.join(map(option, assumed))} by its model card."
        )


def _truncate_dim(source: ModelSource) -> int | None:
    """Return the length to which the model cuts its vectors, and refuse other kinds of model."""
    config = read_json(source, MODEL_CONFIG)
    kind, size = config.get("model_type", "SentenceTransformer"), config.get("truncate_dim")
    if kind != "SentenceTransformer":
        raise usage_error(
            f"{source.name} is a {kind!s:.80} (model_type in {MODEL_CONFIG}), which gives no "
            "dense vector per text.",
            "Use rerank." if kind == "CrossEncoder" else "Use a SentenceTransformer model.",
        )
    if size is not None and (not isinstance(size, int) or not 0 < size < 2**20):
        raise usage_error(f"{MODEL_CONFIG} of {source.name} has truncate_dim {size!r:.80}.", ADVICE)
    return size


def _unsupported(modules: list[Module]) -> str:
    """Name the first module that does not fit: Transformer, Pooling, then ``AFTER_POOLING``."""
    expected = chain([("Transformer",), ("Pooling",)], repeat(AFTER_POOLING))
    return next((m.kind for m, ok in zip(modules, expected, strict=False) if m.kind not in ok), "")


def _mode(pooling: str) -> str:
    return "lasttoken" if pooling == "last" else pooling


def _width(value: Value) -> int | None:
    return value.shape[-1] if value.shape else None


def _outputs(graph: Graph, job: JobBuilder) -> tuple[Value | None, Value | None]:
    """Return the output with a vector per token, and the one with a vector per text."""
    floats = [one for one in graph.outputs if one.dtype.kind == "f" and "logits" not in one.name]
    tokens = graph.output("token_embeddings", "last_hidden_state")
    pooled = graph.output("sentence_embedding", "text_embeds")
    guesses: list[Value] = []
    if tokens is None:
        guesses = [one for one in floats if len(one.shape) == 3]
        tokens = next(iter(guesses), None)
    config = read_json(job.model, "config.json")
    is_classifier = "Classification" in str(config.get("architectures"))
    if tokens is None and pooled is None and not is_classifier:
        guesses = [one for one in floats if len(one.shape) == 2]
        pooled = next(iter(guesses), None)
    if tokens is None and pooled is None:
        raise usage_error(
            f"{graph.name} gives no embeddings: its outputs are {graph.outputs}.",
            "Use classify for a classifier, entities for a model that labels each token, or "
            "export the model for feature extraction.",
        )
    if guesses and pooled in (None, guesses[0]) and (len(floats) > 1 or "pooler" in floats[0].name):
        job.assumptions.append(
            f"{graph.name} has no output sentence_embedding or last_hidden_state, so this job "
            f"uses {guesses[0].name!r}. If that is not the embedding, give the original model's "
            "hub name, which is converted automatically."
        )
    return tokens, pooled
