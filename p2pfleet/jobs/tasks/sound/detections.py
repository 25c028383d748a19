"""Turn the scores or the vector of each window into rows of results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from p2pfleet.adapters.inputs.row_index import ROW_ERROR, ResultColumns, WithData, printable
from p2pfleet.jobs.tasks.sound.windows import WindowSpan, placed

NOT_FINITE = "the model's output is not a finite number; digital silence can cause that"


def detections(about: Mapping[str, Any], windows: Sequence[WithData]) -> ResultColumns:
    """Give a row for each of a window's ``top`` labels that has at least ``min_score``."""
    places = [WindowSpan.of(one.data) for one in windows]
    found: list[tuple[int, str | None, float, str | None]] = []
    for at, (scores, _, _) in enumerate(windows):
        if not len(scores) or not np.isfinite(scores).all():
            found.append((at, None, np.nan, NOT_FINITE if len(scores) else None))
            continue
        classes = np.flatnonzero(scores >= about["min_score"])
        best = classes[np.argsort(-scores[classes], kind="stable")][: about["top"]]
        found += [(at, printable(about["labels"][one]), scores[one], None) for one in best]
    return {
        **placed(places, [(at, places[at].start, places[at].end) for at, *_ in found], about),
        "label": [label for _, label, _, _ in found],
        "score": np.ma.masked_invalid(np.array([one[2] for one in found], np.float32)),
        ROW_ERROR: [error for *_, error in found],
    }


def vectors(about: Mapping[str, Any], name: str, windows: Sequence[WithData]) -> ResultColumns:
    """Give a row for each window, with its vector in the column ``name``."""
    places = [WindowSpan.of(one.data) for one in windows]
    found = np.full((len(windows), about["width"]), np.nan, np.float32)
    errors: list[str | None] = [None] * len(windows)
    for at, (vector, _, _) in enumerate(windows):
        if not np.isfinite(vector).all():
            errors[at] = NOT_FINITE
        elif len(vector):
            found[at] = vector
    rows = [(at, one.start, one.end) for at, one in enumerate(places)]
    return {**placed(places, rows, about), name: np.ma.masked_invalid(found), ROW_ERROR: errors}
