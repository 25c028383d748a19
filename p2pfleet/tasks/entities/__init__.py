"""The task ``entities``: label each token with a token classifier, and join the labels to names.

``windows`` cuts texts into the model's inputs and records where their words are, ``label_codes``
defines what volunteers return for a token, and ``spans`` turns both into entities.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.core.errors import usage_error
from p2pfleet.tables.inputs.formats.table import listed
from p2pfleet.tables.inputs.row_index import TaskResults
from p2pfleet.tasks.builder import JobBuilder
from p2pfleet.tasks.class_scores import class_labels
from p2pfleet.tasks.entities.label_codes import append_codes
from p2pfleet.tasks.entities.spans import OUTSIDE, entity_columns
from p2pfleet.tasks.entities.windows import WindowEncoder
from p2pfleet.tasks.model_config import read_json
from p2pfleet.tasks.options import EntityOptions
from p2pfleet.tasks.pages.media import text_medium
from p2pfleet.tasks.task import Task, register

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph, Value

OUTPUT = "labels"


@register
class FindEntities(EntityOptions, Task):
    """Find the names in each text, with their labels and offsets."""

    kind = "entities"
    models = ("token classifier",)

    def prepare(self, job: JobBuilder) -> None:
        """Encode each token's best label in the graph, and write batches of windows."""
        graph = job.graph()
        logits, labels = _token_logits(graph, job)
        encoder = WindowEncoder(graph, job.model, self)
        values, dtype = self.token_values(graph, logits, len(labels))
        if encoder.mask is not None:  # the padding becomes zeros, on which all processors agree
            mask = graph.along("Unsqueeze", graph.cast(encoder.mask.name), 2)
            values = graph.add("Mul", values, mask)
        graph.finish(graph.add("Flatten", values), OUTPUT, replace(logits, dtype=dtype), None)
        job.about.update(labels=labels, room=encoder.room, overlap=encoder.overlap, ragged=True)
        medium = text_medium(job.source, bool(self.column), self.pages)
        rows = job.read({"column": self.column}, medium)
        job.write_batches(graph, encoder, encoder.split(rows))

    def token_values(self, graph: Graph, logits: Value, labels: int) -> tuple[str, np.dtype[Any]]:
        """Append what volunteers return, as [rows, tokens, any], and name the type to send."""
        scores = graph.cast(logits.name)
        if not graph.is_probability(logits.name):
            scores = graph.add("Softmax", scores, axis=2)
        return append_codes(graph, scores, labels), np.dtype(np.float16)

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give a row for each entity, and one for a text that has none."""
        return TaskResults(OUTPUT, partial(entity_columns, about), splits=True, ragged=True)


def _token_logits(graph: Graph, job: JobBuilder) -> tuple[Value, list[str]]:
    """Return the output [rows, tokens, labels] and its labels, or raise :class:`P2pfleetError`."""
    logits, config = graph.output("logits") or graph.outputs[0], read_json(job.model, "config.json")
    is_other = "hidden" in logits.name or "embed" in logits.name
    if is_other or logits.dtype.kind != "f" or len(logits.shape) not in (0, 3):
        raise usage_error(
            f"{graph.name} gives no label per token: its outputs are {graph.outputs}.",
            "Use a token classifier, such as hf:dslim/bert-base-NER.",
        )
    if not config.get("id2label"):
        raise usage_error(
            f"{graph.name} does not name the labels of its tokens.",
            "If it is a token classifier, put its config.json with id2label beside it.",
        )
    labels = class_labels(graph, job.model, logits, job.notes)
    if OUTSIDE not in labels:
        job.assumptions.append(
            f"{graph.name} has no label {OUTSIDE!r} for words outside entities, so every word "
            f"gets one of {listed(labels)}. To change that, edit id2label in its config.json."
        )
    return logits, labels
