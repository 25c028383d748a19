"""The task ``classify``: append softmax or sigmoid to a classifier's graph, and rank its labels.

Units return the probability of every class, and the publisher picks the best. Class indices from a
TopK node would be compared exactly, so two nearly equal scores would make honest volunteers with
different processors disagree. Probabilities change continuously and are compared with a tolerance.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.inputs.row_index import ResultColumns, TaskResults, printable
from p2pfleet.adapters.models import ModelSource
from p2pfleet.core.errors import option, usage_error
from p2pfleet.extras import require
from p2pfleet.jobs.tasks.builder import Encoder, JobBuilder
from p2pfleet.jobs.tasks.model_config import interpreting, read_json
from p2pfleet.jobs.tasks.task import Task, check_count, register
from p2pfleet.jobs.tasks.texts import TextEncoder

if TYPE_CHECKING:
    from p2pfleet.jobs.tasks.graph import Graph, Value

OUTPUT = "scores"


@register
@dataclass(frozen=True, slots=True)
class Classify(Task):
    """Find the most probable labels of each text or picture.

    Attributes:
        column: The table's column of texts or picture paths. ``None`` takes the only plausible one.
        top: Number of labels per row, at most all of the model's.
        max_tokens: Truncate texts to this many tokens. ``None`` takes the model's limit.
    """

    kind = "classify"
    models = ("text classifier", "picture classifier")

    column: str | None = None
    top: int = 1
    max_tokens: int | None = None

    def __post_init__(self) -> None:
        check_count("top", self.top)
        if self.max_tokens is not None:
            check_count("max_tokens", self.max_tokens)

    def prepare(self, job: JobBuilder) -> None:
        """Compute probabilities in the graph, store the labels, and write batches."""
        graph = job.graph()
        encoder: Encoder
        if pictures := len(graph.inputs[0].shape) == 4:
            require("PIL", "reading pictures")
            from p2pfleet.jobs.tasks.pictures import PictureEncoder

            if self.max_tokens is not None:
                raise usage_error(
                    f"{graph.name} takes pictures, not texts.", f"Omit {option('max_tokens')}."
                )
            encoder = PictureEncoder(graph, job.model)
        else:
            encoder = TextEncoder(graph, job.model, self.max_tokens)
        labels = _extend(graph, job.model, job.notes)
        if self.top > len(labels):
            job.notes.append(f"the model has only {len(labels)} labels")
        job.about.update(labels=labels, top=min(int(self.top), len(labels)))
        job.write_batches(graph, encoder, job.read({"column": self.column}, pictures=pictures))

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give the columns ``label`` and ``score``, then ``label_2``, ``score_2`` and so on."""
        labels = [printable(label) for label in about["labels"]]
        return TaskResults(OUTPUT, partial(_best, labels, about.get("top", 1)), len(labels))


def _best(labels: Sequence[str], top: int, scores: Array) -> ResultColumns:
    """Rank each row's classes. Equal scores keep the model's order, and NaN has no label."""
    order = np.argsort(-scores, axis=1, kind="stable")
    columns: ResultColumns = {}
    for place, classes in enumerate(order.T[:top], 1):
        suffix = f"_{place}" if place > 1 else ""
        best = scores[np.arange(len(scores)), classes]
        ranked = zip(classes.tolist(), np.isnan(best).tolist(), strict=True)
        columns[f"label{suffix}"] = [None if nan else labels[index] for index, nan in ranked]
        columns[f"score{suffix}"] = best
    return columns


def _extend(graph: Graph, source: ModelSource, notes: list[str]) -> list[str]:
    """Make ``scores`` [rows, classes] the graph's only output, and return the labels.

    Raises:
        P2pfleetError: The model is no classifier, or its labels do not fit its output.
    """
    config = read_json(source, "config.json")
    logits = _logits(graph)
    if config.get("problem_type") == "regression":
        raise usage_error(f"{graph.name} is a regression model.", "Run it with submit.")
    with interpreting(source, "config.json"):
        labels = _labels(config)
        width = (logits.shape[1] if logits.shape else None) or len(labels)
        width = width or int(config.get("num_labels") or config.get("num_classes") or 0)
    if not width or (labels and len(labels) != width):
        raise usage_error(
            f"config.json of {graph.name} has {len(labels)} labels, but the model's output is "
            f"{logits}.",
            "Put the config.json of this model beside it, with one entry per class in id2label.",
        )
    if not labels:
        labels = [str(number) for number in range(width)]
        notes.append("the model's config.json has no id2label; the labels are class numbers")
    scores = graph.cast(logits.name)
    if graph.producer(logits.name) not in ("Softmax", "Sigmoid"):
        if width == 1 or config.get("problem_type") == "multi_label_classification":
            scores = graph.add("Sigmoid", scores)
        else:
            scores = graph.add("Softmax", scores, axis=1)
    graph.finish(scores, OUTPUT, logits, width)
    return labels


def _logits(graph: Graph) -> Value:
    floats = [one for one in graph.outputs if one.dtype.kind == "f"]
    found = graph.output("logits") or next(iter(floats), None)
    if found is None or len(found.shape) not in (0, 2) or "embed" in found.name:
        raise usage_error(
            f"{graph.name} gives no score per class: its outputs are {graph.outputs}.",
            "Use a model for text or image classification, or embed for an encoder.",
        )
    return found


def _labels(config: Any) -> list[str]:
    names = config.get("id2label") or config.get("label_names") or []
    if isinstance(names, dict):
        names = [names[str(number)] for number in range(len(names))]
    return [str(name) for name in names]
