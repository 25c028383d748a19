"""Find a classifier's output and the labels of its classes."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.adapters.models import ModelSource
from p2pfleet.core.errors import usage_error
from p2pfleet.jobs.tasks.model_config import interpreting, read_json

if TYPE_CHECKING:
    from p2pfleet.jobs.tasks.graph import Graph, Value


def class_logits(graph: Graph, sound: bool = False) -> Value:
    """Return the output [rows, classes]. Raises :class:`P2pfleetError` if there is none."""
    floats = [one for one in graph.outputs if one.dtype.kind == "f"]
    if sound:  # BirdNET and Perch also give embeddings and spectrograms
        floats = [one for one in floats if len(one.shape) in (0, 2) and "embed" not in one.name]
    found = graph.output("logits") or next(iter(floats), None)
    if (
        found is None
        or len(found.shape) not in (0, 2)
        or "embed" in found.name
        or found.name in ("pooler_output", "last_hidden_state")
    ):
        raise usage_error(
            f"{graph.name} gives no score per class: its outputs are {graph.outputs}.",
            "Use a model for text, image or audio classification, or embed for an encoder.",
        )
    return found


def class_labels(graph: Graph, source: ModelSource, logits: Value, notes: list[str]) -> list[str]:
    """Return the label of each class. Raises :class:`P2pfleetError` if they do not fit."""
    config = read_json(source, "config.json")
    with interpreting(source, "config.json"):
        names = config.get("id2label") or config.get("label_names") or []
        if isinstance(names, dict):
            names = [names[str(number)] for number in range(len(names))]
        labels = [str(name) for name in names]
        width = (logits.shape[1] if logits.shape else None) or len(labels)
        width = width or int(config.get("num_labels") or config.get("num_classes") or 0)
    if not width or (labels and len(labels) != width):
        raise usage_error(
            f"config.json of {graph.name} has {len(labels)} labels, but the model's output is "
            f"{logits}.",
            "Put the config.json of this model beside it, with one entry per class in id2label.",
        )
    if not labels:
        notes.append("the model's config.json has no id2label; the labels are class numbers")
    return labels or [str(number) for number in range(width)]


def listed_labels(graph: Graph, logits: Value, given: Sequence[str]) -> list[str]:
    """Return the labels ``given``, or the lines of the file that they name.

    Raises:
        P2pfleetError: The file cannot be read, or there is not one label for each class.
    """
    labels, width = list(given), logits.shape[1] if logits.shape else None
    if os.path.isfile(path := os.path.expanduser(",".join(given))):
        try:
            labels = [one.strip() for one in Path(path).read_text("utf-8-sig").strip().split("\n")]
        except (OSError, UnicodeError) as error:
            raise usage_error(f"{path} cannot be read: {error}.", "Save it as UTF-8.") from error
    if width not in (None, len(labels)):
        raise usage_error(
            f"{graph.name} has {width:,} classes, but {path!r:.200} gives {len(labels):,} labels.",
            "Name a text file with one label per line, in the model's order and without a header.",
        )
    return labels
