"""Turn the tokens of each window into timed segments, and set aside text that is no speech."""

from __future__ import annotations

import base64
import zlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from p2pfleet.adapters.inputs.row_index import ROW_ERROR, OutputRows, ResultColumns
from p2pfleet.extras import require
from p2pfleet.jobs.tasks.sound.windows import WindowSpan, placed

# The format of protocol/transcription.md.
FRAMES, HOP, PASSES = 3000, 160, 3
LEVELS, QUIETEST = 8191, -10
REST_FRAMES = 20

NO_SPEECH, REPETITION = "no speech", "repetition"
SILENT, UNSURE, COMPRESSION = np.log(0.6), -1.0, 2.4
"""OpenAI's thresholds: log probabilities of no speech and of the mean token, and a zlib ratio."""
LOOP = 4
"""A text that comes so often in a window which compresses that well is a loop."""
SLACK = 12_000
"""Whisper's times may be off by so many samples."""

_STAMP = 2 * HOP


class Segment(NamedTuple):
    """Text between two samples of a window. With a ``flag`` it is not taken for speech."""

    start: int
    end: int
    text: str
    flag: str | None = None


class SegmentDecoder:
    """Makes the columns of a job with the description ``about``."""

    def __init__(self, about: Mapping[str, Any]) -> None:
        self._about, self._end, self._first_stamp = about, about["end"], about["first_stamp"]

    @cached_property
    def _tokenizer(self) -> Any:
        require("tokenizers", "reading transcripts")
        from tokenizers import Tokenizer

        return Tokenizer.from_buffer(zlib.decompress(base64.b64decode(self._about["tokenizer"])))

    def columns(self, windows: OutputRows) -> ResultColumns:
        """Give a row for each segment, and one for each window that has none."""
        places = [WindowSpan.of(one.data) for one in windows]
        rows: list[tuple[int, int, int | None]] = []
        cells: list[tuple[str | None, ...]] = []
        for at, ((tokens, _, scores), place) in enumerate(zip(windows, places, strict=True)):
            if scores is None:
                rows.append((at, place.start, place.end))
                cells.append((None,) * 5)
                continue
            language = self._about["languages"].get(str(int(tokens[0])), "en")
            passes = tokens.astype(np.int64).reshape(PASSES, -1).tolist()
            for one in self._segments(passes, scores.reshape(PASSES, 2).tolist(), place):
                rows.append((at, *_in_recording(one, place.more["pieces"])))
                said, flagged = (None, one.text or None) if one.flag else (one.text, None)
                cells.append((language, said, one.flag, flagged, _ERRORS.get(one.flag)))
        names = "language", "text", "flag", "flagged_text", ROW_ERROR
        columns = {name: [row[at] for row in cells] for at, name in enumerate(names)}
        return {**placed(places, rows, self._about), **columns}

    def _segments(self, passes: list[Any], scores: list[Any], place: WindowSpan) -> list[Segment]:
        length, speech = sum(size for _, size in place.more["pieces"]), place.more["speech"]
        found: list[Segment] = []
        seek = 0
        for number, (tokens, (silent, mean)) in enumerate(zip(passes, scores, strict=True)):
            own, resume = list(self._spans(tokens, seek, length)), self._resume(tokens)
            goes_on = resume and (seek + resume) // HOP + REST_FRAMES < speech[-1][1] // HOP
            if goes_on:  # the next pass has the unfinished segment
                own = [one for one in own if one.start < seek + resume]
            for one in _without_loops(own, ended=self._end in tokens):
                heard = any(a - SLACK < one.end and one.start < b + SLACK for a, b in speech)
                is_invented = not heard or (silent > SILENT and mean < UNSURE)
                found.append(one._replace(flag=NO_SPEECH) if is_invented else one)
            seek += resume
            if not goes_on:
                break
            if number == PASSES - 1:
                found.append(Segment(seek, length, "", UNFINISHED))
        return found or [Segment(0, length, "", NO_SPEECH)]

    def _spans(self, tokens: Sequence[int], seek: int, length: int) -> Iterator[Segment]:
        start, words = seek, list[int]()
        for token in (*tokens, None):
            if token is None or token >= self._first_stamp:
                time = length if token is None else seek + (token - self._first_stamp) * _STAMP
                if text := self._tokenizer.decode(words).strip():
                    yield Segment(start, time, text)
                start, words = time, []
            elif 0 <= token < self._end:
                words.append(token)

    def _resume(self, tokens: Sequence[int]) -> int:
        """Return the sample at which a pass began a segment that it did not finish, or 0."""
        times = [one - self._first_stamp for one in tokens if one != self._end]
        pairs = [a for a, b in pairwise(times) if min(a, b) >= 0]
        return pairs[-1] * _STAMP if pairs and not times[-2] < 0 <= times[-1] else 0


UNFINISHED = "unfinished"
_ERRORS: Mapping[str | None, str] = {
    REPETITION: "the model repeats itself here, so speech may be missing",
    UNFINISHED: "the model did not get to this part",
}


def _is_repetitive(text: str) -> bool:
    return len(data := text.encode()) > COMPRESSION * len(zlib.compress(data))


def _without_loops(segments: list[Segment], ended: bool) -> Iterator[Segment]:
    """Flag the segments that repeat words or earlier segments endlessly."""
    counts, seen = Counter(one.text for one in segments), set[str]()
    is_suspect = not ended or _is_repetitive(" ".join(one.text for one in segments))
    for one in segments:
        again = is_suspect and one.text in seen and counts[one.text] >= LOOP
        yield one._replace(flag=REPETITION) if again or _is_repetitive(one.text) else one
        seen.add(one.text)


def _in_recording(segment: Segment, pieces: Sequence[Sequence[int]]) -> tuple[int, int]:
    """Return a segment's start and end in the recording, of which its window has ``pieces``."""
    spans, offset = [], 0
    for start, size in pieces:
        low, high = (min(size, max(0, time - offset)) for time in segment[:2])
        if high > low:
            spans.append((start + low, start + high))
        offset += size
    # A segment that only touches the margin of another piece is not stretched over the gap.
    spans = [(low, high) for low, high in spans if high - low > SLACK] or spans
    return (spans[0][0], spans[-1][1]) if spans else (sum(pieces[-1]),) * 2
