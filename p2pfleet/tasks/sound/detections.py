"""Turn the scores or the vector of each window into rows of results."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from p2pfleet.tables.inputs.row_index import NOT_FINITE, OutputRows, ResultColumns, printable
from p2pfleet.tasks.sound.windows import WindowSpan, placed

NOT_FINITE_SOUND = f"{NOT_FINITE}; digital silence can cause that"


def detections(about: Mapping[str, Any], windows: OutputRows) -> ResultColumns:
    """Give a row for each of a window's ``top`` labels that has at least ``min_score``."""
    places = [WindowSpan.of(one.data) for one in windows]
    found: list[tuple[int, str | None, float]] = []
    for at, (scores, _, _) in enumerate(windows):
        if not len(scores):
            found.append((at, None, np.nan))
            continue
        classes = np.flatnonzero(scores >= about["min_score"])
        best = classes[np.argsort(-scores[classes], kind="stable")][: about["top"]]
        found += [(at, printable(about["labels"][one]), scores[one]) for one in best]
    return {
        **placed(places, [(at, places[at].start, places[at].end) for at, *_ in found], about),
        "label": [label for _, label, _ in found],
        "score": np.ma.masked_invalid(np.array([one[2] for one in found], np.float32)),
    }


def vectors(about: Mapping[str, Any], name: str, windows: OutputRows) -> ResultColumns:
    """Give a row for each window, with its vector in the column ``name``."""
    places = [WindowSpan.of(one.data) for one in windows]
    rows = [(at, one.start, one.end) for at, one in enumerate(places)]
    return {**placed(places, rows, about), name: np.ma.masked_invalid(windows.values)}
