"""Vorbis and Opus in Ogg. Each page has a checksum and its position, so later times hold."""

import re
import struct
import zlib
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from p2pfleet.tasks.sound.formats.source import (
    TRUNCATED,
    Decoded,
    Loss,
    Part,
    Source,
    Undecodable,
    View,
)
from p2pfleet.tasks.sources import BadItem

MAGIC = re.compile(rb"(?s)OggS\0\x02.{22}(\x01vorbis|OpusHead)")

_FIRST, _LAST = 2, 4
_MIRRORED = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))
_HEADER_BYTES_MAX = 2**26


class _Page(NamedTuple):
    start: int
    end: int
    flags: int
    position: int
    serial: int
    number: int


def decode(source: Source, start: int) -> Decoded:
    """Yield one stream of a chain. Each run of intact pages is decoded after the headers."""
    opening, end = _page(source, start), start
    while (page := _page(source, end)) and page.position <= 0 and end < start + _HEADER_BYTES_MAX:
        if opening and page.serial != opening.serial:
            raise Undecodable("the file has several streams")
        end = page.end
    if not opening:
        raise Undecodable("the file is damaged (its header has a wrong checksum)")
    head = source.at(start, end - start)
    # Opus counts at 48 kHz, and includes samples that the decoder omits after each header.
    is_opus = head[28:32] == b"Opus"
    clock = 48_000 if is_opus else int.from_bytes(head[40:44], "little") or 1
    done_s = reached_s = int.from_bytes(head[38:40], "little") / clock * is_opus
    body, closed, following = end, False, None
    for first, last in _runs(source, end):
        if first.flags & _FIRST:
            following = first.start
            break
        if first.serial != opening.serial:
            continue
        reached_s, end, closed = last.position / clock, last.end, bool(last.flags & _LAST)
        try:
            part = Part(View(source, first.start, end, head))
        except Undecodable:
            if first.start == body:
                raise
            continue
        begin_s = reached_s - part.frames / part.samplerate
        if first.start > body:  # the first run of a captured broadcast may begin at any position
            yield Loss(begin_s - done_s)
        with suppress(Undecodable):
            yield from part.decoded()
        done_s = begin_s + part.count / part.samplerate
    if reached_s - done_s > 0.2:
        yield Loss(reached_s - done_s, shifted=True)
    rest = source.after_tags(end)
    if following and following > rest:
        yield Loss(0, shifted=True)
    elif not following and (source.has_more(end) if closed else rest < source.size):
        raise BadItem(TRUNCATED)
    return following


def _runs(source: Source, at: int) -> Iterator[tuple[_Page, _Page]]:
    """Yield the first and last page of each run of consecutive pages."""
    while first := next(filter(None, (_page(source, n) for n in source.find(b"OggS", at))), None):
        last = page = first
        while not page.flags & (_FIRST | _LAST) and (after := _page(source, page.end)):
            if (after.serial, after.number) != (page.serial, page.number + 1):
                break
            page = after
            last = page if page.position > 0 else last._replace(end=page.end, flags=page.flags)
        yield first, last
        at = page.end


def _page(source: Source, start: int) -> _Page | None:
    head = source.at(start, 27 + 255)
    if len(head) < 27 or not head.startswith(b"OggS"):
        return None
    data = source.at(start, 27 + head[26] + sum(head[27 : 27 + head[26]]))
    # Ogg's checksum is zlib's with the bits in the opposite order, and without inversions.
    checksum = zlib.crc32((data[:22] + bytes(4) + data[26:]).translate(_MIRRORED), 0xFFFFFFFF)
    if (checksum ^ 0xFFFFFFFF).to_bytes(4).translate(_MIRRORED) != data[22:26]:
        return None
    return _Page(start, start + len(data), *struct.unpack_from("<BqII", data, 5))
