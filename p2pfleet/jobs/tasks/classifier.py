"""Append softmax or sigmoid to a classifier's graph, and read its labels.

Units return the probability of every class, and the publisher picks the best. Class indices from a
TopK node would be compared exactly, so two nearly equal scores would make honest volunteers with
different processors disagree. Probabilities change continuously and are compared with a tolerance.
"""

from __future__ import annotations

from typing import Any

from p2pfleet.adapters.models import ModelSource
from p2pfleet.jobs.tasks.graph import Graph, Value, listed
from p2pfleet.jobs.tasks.model_config import interpreting, read_json
from p2pfleet.jobs.tasks.options import refusal

OUTPUT = "scores"


def classifier_model(
    graph: Graph, source: ModelSource, notes: list[str]
) -> tuple[bytes, list[str]]:
    """Return the ONNX file whose only output is ``scores`` [rows, classes], and the labels.

    Raises:
        P2pfleetError: The model is no classifier, or its labels do not fit its output.
    """
    config = read_json(source, "config.json")
    logits = _logits(graph)
    if config.get("problem_type") == "regression":
        raise refusal(f"{graph.name} is a regression model.", "Run it with submit.")
    with interpreting(source, "config.json"):
        labels = _labels(config)
        width = (logits.shape[1] if logits.shape else None) or len(labels)
        width = width or int(config.get("num_labels") or config.get("num_classes") or 0)
    if not width or (labels and len(labels) != width):
        raise refusal(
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
    return graph.finish(scores, OUTPUT, logits, width), labels


def _logits(graph: Graph) -> Value:
    floats = [one for one in graph.outputs if one.dtype.kind == "f"]
    found = graph.output("logits") or next(iter(floats), None)
    if found is None or len(found.shape) not in (0, 2) or "embed" in found.name:
        raise refusal(
            f"{graph.name} gives no score per class: its outputs are {listed(graph.outputs)}.",
            "Use a model for text or image classification, or embed for an encoder.",
        )
    return found


def _labels(config: Any) -> list[str]:
    names = config.get("id2label") or config.get("label_names") or []
    if isinstance(names, dict):
        names = [names[str(number)] for number in range(len(names))]
    return [str(name) for name in names]
