"""Read a window's output as passes, and each pass as segments of tokens."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from typing import Any, NamedTuple

import numpy as np

from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.transcribe.graph_format import (
    HEADER,
    HOP,
    LEAD,
    LONGEST_PERIOD,
    LOOP,
    LOOP_TOKENS,
    REST,
    TICK,
    TICKS,
)


class Words(NamedTuple):
    """The tokens between two samples of a window, and whether they repeat or were cut off."""

    start: int
    end: int
    tokens: list[int]
    loops: bool
    is_cut: bool


class Pass(NamedTuple):
    """What the model wrote for the samples ``start`` to ``end`` of a window.

    Attributes:
        language: Its token.
        reached: Where it began a segment that it did not finish, or else ``end``.
        silent: The log probability of no speech.
        mean: That of the mean token.
    """

    start: int
    end: int
    language: int
    segments: list[Words]
    reached: int
    silent: float
    mean: float


def read_passes(
    about: Mapping[str, Any], choices: Array, scores: Array, length: int, spoken: int
) -> Iterator[Pass]:
    """Yield the passes over a window of ``length`` samples, whose speech ends at ``spoken``."""
    pairs, start = scores.reshape(-1, 2).tolist(), 0
    rows = choices.astype(np.int64).reshape(len(pairs), -1).tolist()
    for row, (silent, mean) in zip(rows, pairs, strict=True):
        if "format" in about:
            start, end = max(0, row[0] * TICK), min(length, row[1] * TICK)
            language, tokens = row[HEADER - 1], row[HEADER:]
        else:  # in format 1, each pass continues the one before
            end, language, tokens = length, rows[0][0], row
        if start < end:
            rest = start + _resume(about, tokens)
            goes_on = start < rest and rest // HOP + 2 * REST < min(spoken, end) // HOP
            segments, reached = list(_segments(about, tokens, start, end)), rest if goes_on else end
            yield Pass(start, end, language, segments, reached, silent, mean)
            start = reached


def _resume(about: Mapping[str, Any], tokens: Sequence[int]) -> int:
    """Return the sample at which a pass began a segment that it did not finish, or 0."""
    times: list[int] = [
        one - about["first_stamp"] for one in tokens if one not in (about["end"], -1)
    ]
    lead = LEAD if "format" in about else TICKS
    pairs = [max(a, b - lead) for a, b in pairwise(times) if min(a, b) >= 0]
    return pairs[-1] * TICK if pairs and not times[-2] < 0 <= times[-1] else 0


def _segments(about: Mapping[str, Any], tokens: list[int], start: int, end: int) -> Iterator[Words]:
    times, words, owners = [start], list[int](), list[int]()
    for token in tokens:
        if token >= about["first_stamp"]:
            times.append(max(times[-1], start + (token - about["first_stamp"]) * TICK))
        elif 0 <= token < about["end"]:
            words.append(token)
            owners.append(len(times))
    times.append(max(times[-1], end))
    loops = repeated(words)
    for number, group in groupby(range(len(words)), owners.__getitem__):
        own, is_cut = list(group), number == len(times) - 1 and about["end"] not in tokens
        span = times[number - 1], times[number]
        yield Words(*span, [words[at] for at in own], bool(loops[own].any()), is_cut)


def repeated(tokens: Sequence[int]) -> Array:
    """Tell which tokens repeat earlier ones in a loop.

    Unlike a compression ratio, a period does not depend on the bytes that a script needs.
    """
    values, found = np.array(tokens), np.zeros(len(tokens), bool)
    for period in range(1, min(LONGEST_PERIOD, len(tokens) // LOOP) + 1):
        same, least = values[period:] == values[:-period], max((LOOP - 1) * period, LOOP_TOKENS)
        for start, end in runs(same) if np.count_nonzero(same) >= least else ():
            found[start + period : end + period] |= end - start >= least
    return found


def runs(flags: Array) -> list[list[int]]:
    """Return the start and the end of each run of true values."""
    return list(np.flatnonzero(np.diff(flags, prepend=False, append=False)).reshape(-1, 2).tolist())
