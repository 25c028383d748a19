"""Turn the output for each window into rows, and set aside text that is no speech."""

import base64
import zlib
from collections.abc import Iterator, Mapping
from difflib import SequenceMatcher
from functools import cached_property
from typing import Any

import numpy as np

from p2pfleet.extras import require
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.row_index import ROW_ERROR, OutputRows, ResultColumns
from p2pfleet.tasks.sound.recordings import SECONDS
from p2pfleet.tasks.sound.windows import WindowSpan, placed
from p2pfleet.tasks.transcribe.graph_format import LOOP, RATE
from p2pfleet.tasks.transcribe.passes import Pass, read_passes
from p2pfleet.tasks.transcribe.timeline import (
    NO_SPEECH,
    REPETITION,
    SKIPPED,
    SLACK,
    UNFINISHED,
    Segment,
    Spans,
    in_recording,
    merged,
    size,
    within,
)
from p2pfleet.tasks.transcribe.vocabulary import is_echo, letters

SILENT, UNSURE = np.log(0.6), -1.0
"""OpenAI's thresholds: the log probabilities of no speech and of the mean token."""
DOUBLED_LETTERS, DOUBLED_SHARE, MATCH_LETTERS = 12, 0.8, 6
"""A text of 12 letters or more is a duplicate if matches of at least 6 cover 80 % of it."""
TAIL = 2 * RATE
"""A shorter pass may only hear the last words of a segment that was closed too early."""

_ERRORS: Mapping[str | None, str] = {
    REPETITION: "the model repeats itself here, so speech may be missing",
    SKIPPED: "the model skipped this speech, or wrote doubtful text",
    UNFINISHED: "the model did not get to the end of this part",
}


class SegmentDecoder:
    """Makes the columns of a job with the description ``about``. Give it the windows in order."""

    def __init__(self, about: Mapping[str, Any]) -> None:
        self._about = about
        self._recording = self._start = self._times = 0
        self._text = ""

    @cached_property
    def tokenizer(self) -> Any:
        """The model's tokenizer."""
        require("tokenizers", "reading transcripts")
        from tokenizers import Tokenizer

        return Tokenizer.from_buffer(zlib.decompress(base64.b64decode(self._about["tokenizer"])))

    def columns(self, windows: OutputRows) -> ResultColumns:
        """Give a row for each segment, and one for each window that has none."""
        places = [WindowSpan.of(one.data) for one in windows]
        rows: list[tuple[int, int, int | None]] = []
        cells: list[tuple[str | None, ...]] = []
        samples: list[tuple[float, ...]] = []
        for at, ((tokens, _, scores), place) in enumerate(zip(windows, places, strict=True)):
            more = place.more or {}
            speech = more.get("sound", more.get("speech", ()))
            totals = more.get("length", np.nan), more.get("other_sound", np.nan)
            if scores is None:
                rows.append((at, place.start, place.end))
                cells.append((None,) * 5)
                damage = 0 if more or place.end is None else place.end - place.start
                samples.append((size(speech), damage, *totals))
                continue
            segments = list(
                self._without_repeats(place, self._segments(tokens, scores, more, speech))
            )
            # Speech between two segments is within the error of their times.
            edges = [0, *(one.start for one in segments[1:]), 2**62]
            for number, one in enumerate(segments):
                rows.append((at, *in_recording(one, more["pieces"])))
                said, flagged = (None, one.text or None) if one.flag else (one.text, None)
                cells.append((one.language, said, one.flag, flagged, _ERRORS.get(one.flag)))
                samples.append((size(within(speech, *edges[number : number + 2])), 0, *totals))
        names = "language", "text", "flag", "flagged_text", ROW_ERROR
        columns = {name: [row[at] for row in cells] for at, name in enumerate(names)}
        return {**placed(places, rows, self._about), **columns, SECONDS: np.array(samples) / RATE}

    def _segments(
        self, tokens: Array, scores: Array, more: Mapping[str, Any], speech: Spans
    ) -> list[Segment]:
        length, heard = sum(count for _, count in more["pieces"]), more["speech"]
        passes = list(read_passes(self._about, tokens, scores, length, heard[-1][1]))
        found: list[list[Segment]] = []
        for number, one in enumerate(passes):
            is_retry = any(a.start <= one.start < a.reached for a in passes[:number])
            new = list(self._judged(one, heard, more.get("detected", heard), is_retry))
            said = letters("".join(each.text for each in new if not each.flag))
            before = (each.text for some in found for each in some if each.end <= one.start)
            if said and one.end - one.start < TAIL and letters("".join(before)).endswith(said):
                new, said = [each._replace(flag=REPETITION) for each in new], ""
            found = [
                list(_not_replaced(some, one, said)) if said and is_retry else some
                for some in found
            ]
            found.append(new)
        if (
            passes
            and (last := passes[-1]).reached < last.end
            and within(heard, last.reached + SLACK, last.end)
        ):
            found[-1] = _with_unfinished_end(found[-1], last)
        return merged(found, heard, speech) or [Segment(0, length, flag=NO_SPEECH)]

    def _judged(self, one: Pass, heard: Spans, speech: Spans, is_retry: bool) -> Iterator[Segment]:
        language = self._about["languages"].get(str(one.language), "en")
        heard, vocabulary = within(heard, one.start, one.end), self._about.get("prompt")
        for start, end, tokens, loops, is_cut in one.segments:
            text, flag = self.tokenizer.decode(tokens).strip(), None
            near = start - SLACK, end + SLACK
            is_speech = bool(within(speech, *near))
            echoes = vocabulary and is_echo(text, vocabulary, is_speech)
            is_invented = _is_invented(one, bool(vocabulary), is_speech)
            if is_invented or (echoes and not is_speech) or not within(heard, *near):
                flag = SKIPPED if is_retry and is_speech else NO_SPEECH
            elif loops:
                flag = REPETITION
            elif is_cut and "format" in self._about:  # format 1 has no second try to replace it
                flag = UNFINISHED
            elif (is_retry and (one.mean < UNSURE or not letters(text))) or echoes:
                flag = SKIPPED
            if text and not (flag and is_retry and start >= one.end):
                yield Segment(
                    min(start, one.end), min(end, one.end), language, text, flag, len(tokens)
                )

    def _without_repeats(self, place: WindowSpan, segments: list[Segment]) -> Iterator[Segment]:
        """Flag a text from its fourth time in a row on, also across windows."""
        if place.recording != self._recording or place.start <= self._start:
            self._times = 0
        self._recording, self._start = place.recording, place.start
        for one in segments:
            if not one.flag:
                text = letters(one.text)
                self._text, self._times = text, self._times + 1 if text == self._text else 1
            yield one if one.flag or self._times < LOOP else one._replace(flag=REPETITION)


def _is_invented(one: Pass, has_vocabulary: bool, is_speech: bool) -> bool:
    # After a vocabulary, the model is sure even of what it writes for silence.
    return bool(one.silent > SILENT and (one.mean < UNSURE or (has_vocabulary and not is_speech)))


def _with_unfinished_end(segments: list[Segment], last: Pass) -> list[Segment]:
    text = " ".join(one.text for one in segments if one.start >= last.reached)
    finished = [one for one in segments if one.start < last.reached]
    return [*finished, Segment(last.reached, last.end, None, text, UNFINISHED)]


def _not_replaced(earlier: list[Segment], later: Pass, said: str) -> Iterator[Segment]:
    """Drop the texts that a later pass has decoded again, and flag those that it ``said`` too.

    If the times of the ``earlier`` pass ran ahead, its last texts belong to the later speech.
    """
    for one in earlier:
        if not one.flag and later.start < one.end <= later.reached:
            continue
        if len(text := letters(one.text)) >= DOUBLED_LETTERS and _is_within(text, said):
            yield one._replace(flag=one.flag or REPETITION)
        else:
            yield one


def _is_within(text: str, other: str) -> bool:
    blocks = SequenceMatcher(None, text, other, autojunk=False).get_matching_blocks()
    matched = sum(one.size for one in blocks if one.size >= MATCH_LETTERS)
    return matched >= DOUBLED_SHARE * len(text)
