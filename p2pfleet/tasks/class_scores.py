"""Find a classifier's output and the labels of its classes."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.core.errors import usage_error
from p2pfleet.models import ModelSource
from p2pfleet.tables.inputs.formats import open_table
from p2pfleet.tasks.model_config import interpreting, read_json

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph, Value

TRAINING_RECORD = "training.json"
"""Marks a model whose head p2pfleet has fitted."""
SPREAD = "label_spread"
"""In a regression model's config.json: about how much its values vary."""
_PERCH = "inat2024_fsd50k", "ebird2021"
_LABEL_COLUMNS = (
    ("label",), ("sci_name", "com_name"), ("scientific_name", "common_name"), ("display_name",),
    ("name",), ("species",), _PERCH,
)  # fmt: skip
"""The columns that make a label, in order of preference. BirdNET joins its two names with "_"."""
_INDEX_COLUMNS = "idx", "index"
_COLUMNS = [name for group in (*_LABEL_COLUMNS, _INDEX_COLUMNS) for name in group]
_LABELS_ADVICE = (
    "Name this model's file of labels: UTF-8 text with one label per line, or a .csv file with "
    "a row for each class and a column 'label'."
)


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
            "Use a model for text, image or audio classification, embed for an encoder, or "
            "entities for a model that labels each token.",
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
        width = (logits.shape[-1] if logits.shape else None) or len(labels)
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
    """Return the labels ``given``, or those in the file that they name.

    Raises:
        P2pfleetError: The file cannot be read, or there is not one label for each class.
    """
    labels, width = list(given), logits.shape[1] if logits.shape else None
    found = "is no file, and gives"
    if os.path.isfile(path := os.path.expanduser(",".join(given))):
        labels, found = _file_labels(Path(path), width), "gives"
    if width not in (None, len(labels)):
        raise usage_error(
            f"{graph.name} has {width:,} classes, but {path!r:.200} {found} {len(labels):,} "
            "labels.",
            _LABELS_ADVICE,
        )
    return labels


def _file_labels(path: Path, width: int | None) -> list[str]:
    """Read whole lines if there is one for each class, since labels may contain commas."""
    lines: list[str] = []
    with suppress(OSError, UnicodeError):  # the reader of tables decodes or reports these
        lines = [one.strip() for one in path.read_text("utf-8-sig").strip().split("\n")]
        names = set(map(_column_key, re.split(r"[,;\t]", lines[0]))).intersection(_COLUMNS)
        # One word such as "name" may be a label.
        has_header = len(names) > 1 or names.intersection(_PERCH)
        if width in (None, len(lines)) and not has_header:
            return lines
    if labels := _table_labels(path):
        return labels
    fault = f"has {len(lines):,} lines" if lines else "is not UTF-8"
    classes = f" for the model's {width:,} classes" if width and lines else ""
    raise usage_error(f"{path} {fault}{classes}, and is no table of labels.", _LABELS_ADVICE)


def _table_labels(path: Path) -> list[str]:
    """Return a table's labels in the order of their classes; none if it has no such column."""
    with open_table(path, names=_COLUMNS) as table:
        columns = {_column_key(name): name for name in table.schema.names}
        group = next((one for one in _LABEL_COLUMNS if columns.keys() & one), None)
        if group is None:
            return []
        index = next((name for name in _INDEX_COLUMNS if name in columns), None)
        labels: dict[int, str] = {}
        for batch in table.batches():
            for at, row in enumerate(batch.rows.to_pylist()):
                cells = {k: str(row[n]).strip() for k, n in columns.items() if row[n] is not None}
                label = "_".join(filter(None, map(cells.get, group)))
                number = cells.get(index, "").removesuffix(".0") if index else str(len(labels))
                fault = batch.fault(at, row) or ("" if label else "it has no label")
                if not fault and (not re.fullmatch(r"\d{1,9}", number) or int(number) in labels):
                    fault = f"its {index} {number!r:.40} is repeated or not a whole number"
                if fault:
                    place = f"line {batch.lines[at]}" if batch.lines else f"row {len(labels) + 1}"
                    raise usage_error(f"{place} of {path} cannot be used: {fault}.", _LABELS_ADVICE)
                labels[int(number)] = label
    return [labels[number] for number in sorted(labels)]


def _column_key(name: str) -> str:
    return re.sub(r"\W+", "_", name.casefold()).strip("_")
