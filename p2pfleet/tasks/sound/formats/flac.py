"""FLAC. Each frame has a checksum and its position, so times after damage are exact."""

import re
from contextlib import suppress

from p2pfleet.tasks.sound.formats.source import (
    TOO_SHORT,
    TRUNCATED,
    Block,
    Decoded,
    Loss,
    Part,
    Source,
    Undecodable,
    View,
)
from p2pfleet.tasks.sources import BadItem

MAGIC = re.compile(rb"fLaC[\0\x80]\0\0\x22")


def decode(source: Source, start: int) -> Decoded:
    """Yield every intact frame, whatever number of samples the header states."""
    info = source.at(start + 8, 34)
    usual, packed = int.from_bytes(info[2:4]), int.from_bytes(info[10:18])
    declared = packed % 2**36
    # A count of 0 means "unknown"; libsndfile would stop at any other.
    head = b"fLaC\x80\0\0\x22" + info[:10] + (packed - declared).to_bytes(8) + info[18:]
    first = _after_metadata(source, start + 4)
    origin, _ = _frame(source.at(first, 16), usual)
    part = Part(View(source, first, source.size, head))
    with suppress(Undecodable):
        yield from part.decoded()
        # The last segment of a recording may state the length of all segments.
        if part.count >= declared or origin + part.count == declared:
            return None

    # Go on frame by frame, since an error costs the whole block that was being read.
    done, last, broken = part.count, first, False
    following = next(source.find(MAGIC.pattern, first), None)
    end = following or source.size
    for offset in source.find(rb"\xff[\xf8\xf9]", first, end):
        at, size = _frame(source.at(offset, 16), usual)
        at -= origin
        if size and at + size == done:
            last = offset
        if not size or at + size <= done or offset >= end:
            continue
        broken = broken or at == done
        with suppress(Undecodable):
            for rate, samples in Part(View(source, offset, end, head)).decoded(size):
                if at > done:
                    yield Loss((at - done) / rate)
                yield Block(rate, samples[max(0, done - at) :])
                done = at = at + len(samples)
                last, broken = offset, False
    if following and (broken or done < declared):
        yield Loss(0, shifted=True)
    elif done < declared:
        raise BadItem(TRUNCATED if broken else TOO_SHORT)
    elif done != declared and (broken or end - last > 4 * usual * part.channels):
        raise BadItem(TRUNCATED)
    return following


def _after_metadata(source: Source, at: int) -> int:
    while len(head := source.at(at, 4)) == 4 and any(head) and head[0] & 0x7F < 16:
        if (end := at + 4 + int.from_bytes(head[1:])) > source.size:
            break
        at = end
    return at


def _frame(head: bytes, usual: int) -> tuple[int, int]:
    """Return a frame's first sample and its number of samples, or zeros for other bytes."""
    if not re.match(rb"(?s)\xff[\xf8\xf9][\x10-\xff].{6}", head):
        return 0, 0
    ones = 8 - (head[4] ^ 0xFF).bit_length()  # the number is coded like a character in UTF-8
    number, at, code = head[4] & 0x7F >> ones, 4 + max(1, ones), head[2] >> 4
    for byte in head[5:at]:
        number = number << 6 | byte & 0x3F
    size = 192 if code == 1 else 144 << code if code < 6 else 1 << code
    if code in (6, 7):
        size, at = int.from_bytes(head[at : at + code - 5]) + 1, at + code - 5
    checksum = 0
    for byte in head[: at + {12: 2, 13: 3, 14: 3}.get(head[2] & 15, 1)]:
        checksum ^= byte
        for _ in range(8):
            checksum = checksum << 1 ^ (0x107 if checksum & 0x80 else 0)
    return (0, 0) if checksum else (number if head[1] & 1 else number * usual, size)
