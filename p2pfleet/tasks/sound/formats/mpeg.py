"""MP3 and MP2. Frames have no time stamps, so a gap's length is estimated from its bytes."""

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from p2pfleet.tasks.sound.formats.source import (
    TOO_SHORT,
    TRUNCATED,
    Decoded,
    Loss,
    Part,
    Source,
    Undecodable,
    View,
)
from p2pfleet.tasks.sources import BadItem

_SYNC = rb"\xff[\xe2-\xe5\xf2-\xf5\xfa-\xfd]"
OTHER_MAGIC = re.compile(
    rb"\xff([\xe6\xe7\xf6\xf7\xfe\xff]|[\xe2-\xe5\xf2-\xf5\xfa-\xfd][\0-\x0b])"
)
"""Layer I, and the free format, whose frames state no size."""
_LAYER_2_KBITS = 32, 48, 56, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 384
_LAYER_3_KBITS = 32, 40, 48, 56, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320
_LOW_RATE_KBITS = 8, 16, 24, 32, 40, 48, 56, 64, 80, 96, 112, 128, 144, 160
_LEAST_FRAMES = 6
"""Fewer consecutive frames can occur by chance in other data."""
_SLACK_FRAMES = 4
"""The decoder omits the encoder's delay and padding."""


class _Format(NamedTuple):
    rate: int = 0
    samples: int = 0
    mono: bool = False


class _Run(NamedTuple):
    """Consecutive frames of one format. ``declared`` is the count in a Xing header, or 0."""

    start: int
    end: int
    frames: int
    format: _Format
    declared: int


def begins(source: Source, start: int) -> bool:
    """Whether frames follow soon: a file may begin with padding, or within a frame."""
    start = source.after_zeros(start)
    return any(_is_run(source, at) for at in source.find(_SYNC, start, start + 2**18))


def decode(source: Source, start: int) -> Decoded:
    """Yield all runs of frames, and a loss for whatever lies between them and is no tag."""
    end, owed, seconds, size = start, 0, 0.0, 0
    for run in _runs(source, start):
        frame_s = run.format.samples / run.format.rate
        is_first, skipped = not size, run.start - source.after_tags(end)
        seconds, size = seconds + run.frames * frame_s, size + run.end - run.start
        if is_first or run.declared:  # a file begins, perhaps after padding or a part of a frame
            if owed > _SLACK_FRAMES or run.start - source.after_zeros(run.start - skipped) > 2**12:
                yield Loss(0, shifted=True)
            owed = run.declared
        elif skipped:
            yield Loss(skipped * seconds / size, shifted=True)
            owed -= round(skipped * seconds / size / frame_s)
        view, missing = View(source, run.start, run.end), run.frames * run.format.samples
        if not run.declared:  # libsndfile stops at a length that it estimates from the first frame
            view.size = 64 * view.size + 256
        with suppress(Undecodable):
            for block in Part(view).decoded():
                missing -= len(block.samples)
                yield block
        if missing > (_SLACK_FRAMES + 1) * 1152:
            yield Loss(missing / run.format.rate, shifted=True)
        end, owed = run.end, owed - run.frames
    if owed > _SLACK_FRAMES:
        raise BadItem(TOO_SHORT)
    if source.has_more(end) and not re.match(rb"\0?(LYRICS|LIST|id3 )", source.at(end, 8)):
        raise BadItem(TRUNCATED)
    return None


def decode_other(source: Source, start: int) -> Decoded:
    """Decode a file with ``OTHER_MAGIC`` in one piece, without locating any damage."""
    view = View(source, start, source.size)
    declared = re.search(b"Xing|Info", source.at(start, 50))
    if not declared:
        view.size = 64 * view.size + 256
    part = Part(view)
    yield from part.decoded()
    if declared and part.count + _SLACK_FRAMES * 1152 < part.frames:
        raise BadItem(TOO_SHORT)
    end = start + max(1, view.tell())
    return end if source.has_more(end) else None


def _runs(source: Source, at: int) -> Iterator[_Run]:
    while True:
        found = source.find(_SYNC, source.after_tags(at))
        start = next((one for one in found if _is_run(source, one)), None)
        if start is None:
            return
        xing = re.search(rb"(?s)(?:Xing|Info)\0\0\0(.)(....)", source.at(start, 50))
        declared = int.from_bytes(xing[2]) if xing and xing[1][0] & 1 else 0
        at, frames, form = _walk(source, start, declared + 1 if declared else source.size)
        yield _Run(start, at, frames, form, declared)


def _is_run(source: Source, start: int) -> bool:
    end, frames, _ = _walk(source, start, _LEAST_FRAMES)
    is_whole_file = frames > 1 and start == source.after_tags(0) and not source.has_more(end)
    return frames == _LEAST_FRAMES or is_whole_file


def _walk(source: Source, start: int, most: int) -> tuple[int, int, _Format]:
    """Return the end, number and format of up to ``most`` whole frames of the same format."""
    frames, (_, form) = 0, _frame(source.at(start, 4))
    sizes: dict[bytes, int] = {}
    while True:
        data, at = source.at(start, 2**14), 0
        while frames < most:
            if not (size := sizes.get(head := data[at : at + 4])):
                size, own = _frame(head)
                if not size or own != form:
                    break
                sizes[head] = size
            if at + size > len(data):
                break
            at, frames = at + size, frames + 1
        if not at:
            return start, frames, form
        start += at


def _frame(head: bytes) -> tuple[int, _Format]:
    """Return the size and format of a frame of layer II or III; the size is 0 for other bytes."""
    if not re.match(_SYNC + rb"[\x10-\xef].", head, re.DOTALL) or head[2] & 12 == 12:
        return 0, _Format()
    divisor, layer_3 = (4, 0, 2, 1)[head[1] >> 3 & 3], head[1] & 2
    rate = (44_100, 48_000, 32_000)[head[2] >> 2 & 3] // divisor
    kbits = _LOW_RATE_KBITS if divisor > 1 else _LAYER_3_KBITS if layer_3 else _LAYER_2_KBITS
    samples = 576 if layer_3 and divisor > 1 else 1152
    size = samples * 125 * kbits[(head[2] >> 4) - 1] // rate + (head[2] >> 1 & 1)
    return size, _Format(rate, samples, head[3] >= 0xC0)
