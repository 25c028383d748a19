"""Merge the segments of a window's passes, so that all its speech has a text or a flag."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from p2pfleet.tasks.transcribe import graph_format
from p2pfleet.tasks.transcribe.graph_format import SEGMENT_TICKS, TICK, TOKEN_TICKS

NO_SPEECH, REPETITION, SKIPPED, UNFINISHED = "no speech", "repetition", "skipped", "unfinished"
SLACK = 12_000
"""Whisper's times may be off by so many samples."""
LEAD = 3_200
"""What a segment keeps before and after its speech."""

Spans = Sequence[Sequence[int]]
"""Starts and ends in samples, in order."""


class Segment(NamedTuple):
    """Text of so many ``tokens`` between two samples of a window. A ``flag`` sets it aside."""

    start: int
    end: int
    language: str | None = None
    text: str = ""
    flag: str | None = None
    tokens: int = 0


def within(spans: Spans, start: int, end: int) -> list[tuple[int, int]]:
    """Return the parts of ``spans`` between two samples."""
    return [(max(a, start), min(b, end)) for a, b in spans if max(a, start) < min(b, end)]


def size(spans: Spans) -> int:
    """Count the samples of ``spans``."""
    return sum(end - start for start, end in spans)


def merged(passes: Sequence[Sequence[Segment]], heard: Spans, speech: Spans) -> list[Segment]:
    """Return segments that do not overlap, in order. Text beats a flag, and then a later pass wins.

    Args:
        passes: The segments of each pass.
        heard: Where there may be text.
        speech: Where there must be text or a flag.
    """
    ranked = [one for some in reversed(passes) for one in some]
    kept: list[Segment] = []
    for candidate in sorted(ranked, key=lambda one: one.flag is not None):
        if not any(_overlap(candidate, other) for other in kept):
            kept.append(candidate)
    order = {id(one): at for at, one in enumerate(one for some in passes for one in some)}
    kept.sort(key=lambda one: (one.start, one.end, order[id(one)]))
    found, reached = list[Segment](), 0
    texts = [one[:2] for one in kept]
    for one in (*(_plausible(_trimmed(one, heard), speech) for one in kept), None):
        gap = within(speech, reached, 2**62 if one is None else one.start)
        if size(gap) < graph_format.SKIPPED * TICK:  # only an utterance far from any segment
            gap = [(a, b) for a, b in gap if not within(texts, a - SLACK, b + SLACK)]
        if gap:
            lost = Segment(gap[0][0], gap[-1][1])
            flags = (other.flag for other in ranked if other.flag and _overlap(lost, other))
            found.append(lost._replace(flag=next(flags, SKIPPED)))
        if one is not None:
            found.append(one)
            reached = one.end
    return list(_joined(found))


def _overlap(one: Segment, other: Segment) -> bool:
    return one.start < other.end and other.start < one.end


def _trimmed(one: Segment, heard: Spans) -> Segment:
    """Move a segment's start and end to its speech. Whisper counts the pauses beside it too."""
    spans = within(heard, one.start, one.end)
    # The edge of an utterance that lies mostly in another segment does not count.
    wholes = [b - a for a, b in heard if within([(a, b)], one.start, one.end)]
    pairs = zip(spans, wholes, strict=True)
    if spans := [(a, b) for (a, b), whole in pairs if b - a >= min(SLACK, whole / 2)] or spans:
        start, end = max(one.start, spans[0][0] - LEAD), min(one.end, spans[-1][1] + LEAD)
        return one._replace(start=start, end=end)
    return one


def _plausible(one: Segment, speech: Spans) -> Segment:
    """Shorten a segment that has far too few words for its speech, so that the rest is flagged."""
    spans, left = within(speech, one.start, one.end), one.tokens * TOKEN_TICKS * TICK
    if not one.flag and size(spans) > left + SEGMENT_TICKS * TICK:
        for start, end in spans:
            if end - start >= left:
                return one._replace(end=start + left)
            left -= end - start
    return one


def _joined(segments: Iterable[Segment]) -> Iterator[Segment]:
    """Make one segment of neighbours with the same flag."""
    last = None
    for one in segments:
        if last and one.flag and one.flag == last.flag:
            text, language = f"{last.text} {one.text}".strip(), last.language or one.language
            last = last._replace(end=one.end, text=text, language=language)
        else:
            yield from [last] if last else ()
            last = one
    yield from [last] if last else ()


def in_recording(segment: Segment, pieces: Spans) -> tuple[int, int]:
    """Return a segment's start and end in the recording, given each piece's start and size."""
    spans, offset = [], 0
    for start, count in pieces:
        low, high = (min(count, max(0, time - offset)) for time in segment[:2])
        if high > low or offset <= segment.start == segment.end < offset + count:
            spans.append((start + low, start + high))
        offset += count
    return (spans[0][0], spans[-1][1]) if spans else (sum(pieces[-1]),) * 2
