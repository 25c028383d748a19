"""Join the labels of words to entities, and the entities of a text's windows to one list.

Both follow transformers' pipeline, except at the edges between windows, where that cuts names.
"""

import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.row_index import (
    ROW_ERROR,
    ROW_SOURCE,
    OutputRows,
    ResultColumns,
    printable,
)
from p2pfleet.tables.outputs.misfits import MALFORMED
from p2pfleet.tasks.entities.label_codes import WIDTH, read_codes
from p2pfleet.tasks.entities.windows import Document

OUTSIDE = "O"
COLUMNS = "text", "label", "score", "start", "end"


class _Tag(NamedTuple):
    """The ``label`` of an entity, and whether a word with this tag ``begins`` or ``ends`` one."""

    label: str
    begins: bool = False
    ends: bool = False


class _Span(NamedTuple):
    """The words of an entity from ``first`` up to ``stop``, with their mean score."""

    first: int
    stop: int
    label: str
    score: float
    begins: bool


class _Window(NamedTuple):
    words: range
    spans: list[_Span]


class _Row(NamedTuple):
    source: int
    text: str | None = None
    label: str | None = None
    score: float = np.nan
    start: int = -1
    end: int = -1
    error: str | None = None


def entity_columns(about: Mapping[str, Any], windows: OutputRows) -> ResultColumns:
    """Give a row for each entity. A text without any, or with a failed window, gets one row."""
    tags = _tags(about["labels"])
    # A row without data is a further window, or a text that was not sent.
    firsts = [at for at, data in enumerate(windows.data) if data]
    rows, covered = list[_Row](), set[int]()
    for first in firsts:
        document = Document.of(windows.data[first] or "")
        tokens = dict(enumerate(document.windows(about["room"], about["overlap"]), first))
        covered.update(tokens)
        rows += list(_rows(document, tokens, windows, tags)) or [_Row(first)]
    rows += [_Row(at) for at in range(len(windows.data)) if at not in covered]
    rows.sort(key=lambda row: row.source)
    return {
        ROW_SOURCE: np.array([row.source for row in rows], np.int64),
        "text": [row.text for row in rows],
        "label": [row.label for row in rows],
        "score": np.ma.masked_invalid(np.array([row.score for row in rows], np.float32)),
        "start": np.ma.masked_less(np.array([row.start for row in rows], np.int64), 0),
        "end": np.ma.masked_less(np.array([row.end for row in rows], np.int64), 0),
        ROW_ERROR: [row.error for row in rows],
    }


def _tags(names: Sequence[str]) -> list[_Tag]:
    """Read BIO, BIOES and BILOU labels. In a label like "E-MAIL", the letter is no prefix."""
    matches = [re.fullmatch(r"([BIESLU])[-_](.+)", name) for name in names]
    counts = Counter(match[2] for match in matches if match)
    return [
        _Tag(printable(match[2]), match[1] in "BSU", match[1] in "ESLU")
        if match and (name.startswith(("B-", "I-")) or counts[match[2]] > 1)
        else _Tag(printable(name))
        for name, match in zip(names, matches, strict=True)
    ]


def _rows(
    document: Document, tokens: Mapping[int, range], outputs: OutputRows, tags: Sequence[_Tag]
) -> Iterator[_Row]:
    """Yield the entities of a text. ``tokens`` has its windows, by their row in ``outputs``."""
    for at, own in tokens.items():
        size = len(outputs.values[at])
        if not outputs.answered[at]:
            yield _Row(at)  # the join knows its error
            return
        if size % WIDTH or size < WIDTH * (document.lead + len(own)):
            yield _Row(at, error=f"{MALFORMED}: it has {size} numbers for {len(own)} tokens")
            return
    windows = [_window(document, own, outputs.values[at], tags) for at, own in tokens.items()]
    for before, after in pairwise(windows):
        _mend_edges(before, after)
    source = min(tokens)
    for span in _without_overlaps(document, [span for one in windows for span in one.spans]):
        start, end = document.starts[span.first], document.ends[span.stop - 1]
        yield _Row(source, document.text[start:end], span.label, span.score, start, end)


def _window(document: Document, tokens: range, output: Array, tags: Sequence[_Tag]) -> _Window:
    """Group the words whose first token is in a window, by the label of that token."""
    words = range(*(bisect_left(document.heads, edge) for edge in (tokens.start, tokens.stop)))
    places = np.array(document.heads[words.start : words.stop], int) + document.lead - tokens.start
    numbers, scores = read_codes(output.reshape(-1, WIDTH)[places], len(tags))
    own = [tags[number] for number in numbers]
    cuts = [
        at
        for at, tag in enumerate(own)
        if not at or tag.begins or own[at - 1].ends or tag.label != own[at - 1].label
    ]
    spans = [
        _Span(
            words.start + low, words.start + high, own[low].label,
            sum(scores[low:high]) / (high - low), own[low].begins,
        )
        for low, high in pairwise([*cuts, len(own)])
        if own[low].label != OUTSIDE
    ]  # fmt: skip
    return _Window(words, spans)


def _mend_edges(before: _Window, after: _Window) -> None:
    """Remove or complete the entities that touch the edges between two windows.

    Such an entity may be a part of a name. It stays only if the other window, which sees past the
    edge, has a boundary there too. A name that touches both edges is joined from its parts.
    """
    left = next((one for one in before.spans[-1:] if one.stop == before.words.stop), None)
    right = next((one for one in after.spans[:1] if one.first == after.words.start), None)
    if left and right and left.label == right.label and _meet(left, right):
        if left[:2] != right[:2]:
            sizes = left.stop - left.first, right.stop - right.first
            score = float(np.average([left.score, right.score], weights=sizes))
            after.spans[0] = before.spans.pop()._replace(stop=right.stop, score=score)
        return
    stops, firsts = {one.stop for one in after.spans}, {one.first for one in before.spans}
    if left and left.first > after.words.start and left.stop not in stops:
        before.spans.pop()
    if right and right.stop < before.words.stop and right.first not in firsts:
        after.spans.pop(0)


def _meet(left: _Span, right: _Span) -> bool:
    """Whether they share a word or, if the windows share none, ``right`` continues ``left``."""
    return left.first < right.stop and (right.first < left.stop or not right.begins)


def _without_overlaps(document: Document, spans: Sequence[_Span]) -> list[_Span]:
    """Of two entities that overlap, keep the longer one, or else that with the higher score."""

    def rank(span: _Span) -> tuple[int, float]:
        return document.ends[span.stop - 1] - document.starts[span.first], span.score

    kept: list[_Span] = []
    for span in sorted(spans, key=lambda span: span.first):
        if not kept or span.first >= kept[-1].stop:
            kept.append(span)
        elif rank(span) > rank(kept[-1]):
            kept[-1] = span
    return kept
