"""Choose what a window's next pass decodes: the speech that has no usable text yet.

Times are in ticks of 20 ms, as Whisper's timestamps are. All arithmetic is on integers, so equal
tokens give the same passes on every processor.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from .builder import Builder

TICKS = 1500
TRIES = 2
"""How often a tick of speech is decoded at most."""
REST = 10
"""An unfinished segment is continued if more than this remains."""
SKIPPED = 60
"""Less speech without text is taken for an error in the timestamps."""
MARGIN = 15
"""What a second try hears before and after its speech."""
SEGMENT_TICKS, TOKEN_TICKS = 150, 25
"""The most speech that a segment, and each of its tokens, can stand for."""
SECOND, COUNTED_SEGMENTS = 50, 4
"""Whisper may give each sentence exactly a second, and so seem to end long before its speech."""
LOOP, LOOP_TOKENS, LONGEST_PERIOD = 4, 16, 110
"""A loop has the same tokens four times in a row, and at least so many repeated ones."""


class Window(NamedTuple):
    """The columns of the input ``windows``; see ``protocol/transcription.md``."""

    first_frame: str
    end_frame: str
    floor: str
    language: str
    task: str
    length: str
    spoken: str
    middle: str
    context: str


def _sums(g: Builder, flags: str, start: str, end: str) -> Any:
    """Count the ``flags`` [rows, n] of each row between the places ``start`` and ``end``."""
    sums, shape = g.CumSum(g.Pad(g.ones(flags), [0, 1, 0, 0]), 1), g.Shape(flags)
    places = (g.Expand(g.Min(g.Max(one, 0), g.Gather(shape, 1)), shape) for one in (end, start))
    return g.Sub(*(g.GatherElements(sums, one, axis=1) for one in places))


def _repeated(g: Builder, words: str) -> Any:
    """Tell which of the tokens ``words`` repeat earlier ones in a loop."""
    periods, places = np.arange(1, LONGEST_PERIOD + 1)[:, None], g.Range(0, g.Size(words), 1)
    least, earlier = np.maximum((LOOP - 1) * periods, LOOP_TOKENS), g.Sub(places, periods)
    same = g.And(g.Equal(words, g.Gather(words, g.Max(earlier, 0))), g.GreaterOrEqual(earlier, 0))
    begins = g.Equal(_sums(g, same, places, g.Add(places, least)), least)
    begun = _sums(g, begins, g.Sub(places, least - 1), g.Add(places, 1))
    return g.Greater(g.ReduceMax(begun, [0], keepdims=0), 0)


def _selected(g: Builder, values: str, flags: str) -> Any:
    return g.Gather(values, g.Squeeze(g.NonZero(flags), [0]))


def _bounds(g: Builder, ticks: str, flags: str) -> tuple[str, str]:
    """Return the start and the end of the ticks with ``flags``; ``TICKS`` and 0 without any."""
    return (
        g.ReduceMin(g.Where(flags, ticks, TICKS), keepdims=0),
        g.Add(g.ReduceMax(g.Where(flags, ticks, -1), keepdims=0), 1),
    )


def _first_stretch(g: Builder, ticks: str, speech: str, tries: str, middle: str) -> str:
    """Return the span of the first speech that is worth another try; an empty one if none is."""
    is_left = g.Greater(tries, 0)
    wanted, stretches = g.And(speech, is_left), g.CumSum(g.ones(g.Not(is_left)), 0)
    numbers = g.Pad(_selected(g, stretches, wanted), [0, SKIPPED], TICKS + 1)
    starts, ends = (
        g.Slice(numbers, [0], [1 - SKIPPED]),
        g.Slice(numbers, [SKIPPED - 1], [2 * TICKS]),
    )
    first = g.ReduceMin(g.Where(g.Equal(starts, ends), starts, TICKS + 1), keepdims=0)
    inside = g.And(g.Equal(stretches, first), is_left)
    # The whole window would fail in the same way again, so its halves are tried.
    is_part = g.some(g.And(speech, g.Not(inside)))
    inside = g.And(inside, g.Or(is_part, g.Less(ticks, middle)))
    (low, high), (start, end) = _bounds(g, ticks, inside), _bounds(g, ticks, g.And(inside, speech))
    return g.stack(g.Max(low, g.Sub(start, MARGIN)), g.Min(high, g.Add(end, MARGIN)), end)


def next_span(
    g: Builder,
    rules: Mapping[str, Any],
    window: Window,
    speech: str,
    span: str,
    tries: str,
    tokens: str,
    resume: str,
) -> tuple[str, str]:
    """Return the ``span`` and the ``tries`` for the pass after one of a single ``window``.

    Args:
        speech: Whether the detector heard speech in each tick.
        span: The start and the end of the pass, and the end of its speech.
        tries: How often each tick may still be decoded.
        tokens: What the pass wrote, from its language on.
        resume: When it began a segment that it did not finish, or 0.
    """
    last, first_stamp = rules["eos_token_id"], rules["no_timestamps_token_id"] + 1
    (start, end, spoken), ticks = g.unstack(span, 3), g.Range(0, TICKS, 1)
    is_stamp, is_word = g.GreaterOrEqual(tokens, first_stamp), g.within(tokens, 0, last)
    times = g.Min(g.Add(_selected(g, tokens, is_stamp), g.Sub(start, first_stamp)), end)
    # A segment lies between two times. The padding keeps a pass without words from being empty.
    edges = (g.column(start), times), (times, g.column(end))
    starts, ends = (g.Concat(*one, axis=0) for one in edges)
    covers = g.within(ticks, g.column(starts), g.column(ends))
    words, owners = (
        g.Pad(_selected(g, one, is_word), [0, 1], -1)
        for one in (tokens, g.CumSum(g.ones(is_stamp), 0))
    )
    numbers, repeated = g.Range(0, g.Add(g.Size(times), 1), 1), _repeated(g, words)
    owns, rest = g.Equal(g.column(numbers), owners), g.Add(start, resume)
    counts, loops = g.total(owns), g.some(repeated)
    is_text = g.And(g.Greater(counts, 0), g.Equal(g.total(g.And(owns, repeated)), 0))
    counted = g.total(g.And(is_text, g.Equal(g.Sub(ends, starts), SECOND)))
    left = g.total(g.And(speech, g.within(ticks, g.Gather(starts, -1), end)))
    drifts = g.GreaterOrEqual(counted, g.Max(g.Div(g.total(is_text), 2), COUNTED_SEGMENTS))
    drifts = g.And(drifts, g.Or(loops, g.GreaterOrEqual(left, SKIPPED)))
    goes_on = g.And(g.Greater(resume, 0), g.Less(g.Add(rest, REST), spoken))
    goes_on = g.And(goes_on, g.Not(g.Or(loops, drifts)))
    is_cut = g.Or(goes_on, g.Not(g.some(g.Equal(tokens, last))))
    faults = g.stack(
        g.ones(g.Or(drifts, g.Not(is_text))),
        g.ones(g.And(is_cut, g.Equal(numbers, g.Size(times)))),
        g.Sub(g.total(g.And(covers, speech)), g.Add(g.Mul(counts, TOKEN_TICKS), SEGMENT_TICKS)),
    )
    is_done = g.Greater(g.total(g.And(covers, g.Less(g.ReduceMax(faults, [1]), 1)), 0), 0)
    tried = g.ones(g.within(ticks, start, g.Where(goes_on, rest, end)))
    tries = g.Where(is_done, 0, g.Sub(tries, tried))
    again = _first_stretch(g, ticks, speech, tries, window.middle)
    span = g.Where(goes_on, g.stack(rest, end, spoken), again)
    whole = g.stack(0, window.length, window.spoken)
    return g.Where(g.Less(start, window.length), span, whole), g.Identity(tries)
