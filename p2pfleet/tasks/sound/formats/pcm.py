"""WAV, RF64, Wave64, AIFF and AU, whose headers may state too many samples or too few."""

import re
import struct
from collections.abc import Iterator

from p2pfleet.tasks.sound.formats import mpeg
from p2pfleet.tasks.sound.formats.source import TOO_SHORT, Decoded, Part, Source, Undecodable, View
from p2pfleet.tasks.sources import BadItem

MAGIC = re.compile(rb"(?s)(RIF[FX]|RF64)....WAVE|riff\.\x91|FORM|\.snd")

_UNKNOWN_SIZES = (0x7EFF0000, 0x80010000), (0xFFFF0000, 2**32 + 64), (2**62, 2**64)
"""Ranges of the placeholder sizes that programs put into a header when they write to a pipe."""
_WIDTHS = {
    "PCM_S8": 1, "PCM_U8": 1, "ULAW": 1, "ALAW": 1, "PCM_16": 2, "PCM_24": 3, "PCM_32": 4,
    "FLOAT": 4, "DOUBLE": 8,
}  # fmt: skip
_BIG_ENDIAN = b"RIFX", b"FORM", b".snd"
_NAME = re.compile(rb"[A-Za-z_(][ -~]{3}")


def decode(source: Source, start: int) -> Decoded:
    """Yield the declared samples, and those that a recorder wrote after its last header."""
    kind = source.at(start, 4)
    first, size = _samples(source, start, kind)
    end = min(first + size, source.size)
    rest = _after_metadata(source, end, size, kind)
    joined = MAGIC.match(source.at(rest, 12))
    # libsndfile refuses a second header, so it must not see an appended file.
    part = Part(View(source, start, rest if joined else source.size))
    if part.subtype.startswith("MPEG"):
        part.close()
        return (yield from mpeg.decode(source, first))
    yield from part.decoded()
    if first + size > source.size + 64 and not any(a <= size < b for a, b in _UNKNOWN_SIZES):
        raise BadItem(TOO_SHORT)
    width = _WIDTHS.get(part.subtype, 0) * part.channels
    is_short = source.size - rest <= min(2**14, width * part.samplerate // 2)
    if not (joined or is_short) and source.has_more(rest):
        if not width:
            raise Undecodable("the file goes on after its declared end")
        end = source.size
    if width and (done := first + part.count * width) + width <= end:
        usual = "BIG" if kind in _BIG_ENDIAN else "LITTLE"
        yield from Part(
            View(source, done, end), format="RAW", samplerate=part.samplerate, subtype=part.subtype,
            channels=part.channels, endian=usual if part.endian == "FILE" else part.endian,
        ).decoded()  # fmt: skip
    return rest if joined else None


def _samples(source: Source, start: int, kind: bytes) -> tuple[int, int]:
    """Return the offset of the samples, and their declared size in bytes."""
    if kind == b".snd":
        offset, size = (int.from_bytes(source.at(start + at, 4)) for at in (4, 8))
        return start + offset, size
    large = None
    for name, body, size in _chunks(source, start + (40 if kind == b"riff" else 12), 0, kind):
        if name == b"ds64":
            large = int.from_bytes(source.at(body + 8, 8), "little")
        elif name == b"data":
            return body, size if large is None else large
        elif name == b"SSND":
            skipped = 8 + int.from_bytes(source.at(body, 4))
            return body + skipped, max(0, size - skipped)
    for offset in source.find(b"data", start, start + 2**20):  # a chunk has a wrong size
        for _, body, size in _chunks(source, offset, 0, kind):
            return body, size
    raise Undecodable("the file is damaged (its header lists no samples)")


def _chunks(source: Source, at: int, size: int, kind: bytes) -> Iterator[tuple[bytes, int, int]]:
    """Yield each chunk's name, offset and size, after one of ``size`` bytes that ends ``at``."""
    wide = kind == b"riff"
    header = struct.Struct("<4s12xQ" if wide else ">4sI" if kind in _BIG_ENDIAN else "<4sI")
    while True:
        if not _NAME.match(source.at(at, 4)):  # some writers omit the padding
            at += -size % (8 if wide else 2)
        head = source.at(at, header.size)
        if len(head) < header.size or not _NAME.match(head):
            return
        name, size = header.unpack(head)
        size = max(0, size - header.size * wide)
        yield name, at + header.size, size
        at += header.size + size


def _after_metadata(source: Source, end: int, size: int, kind: bytes) -> int:
    """Skip the chunks and tags after the samples, up to an appended file."""
    for name, body, length in _chunks(source, end, size, kind):
        if MAGIC.match(source.at(at := body - (24 if kind == b"riff" else 8), 12)):
            return at
        # Samples can look like a chunk's header, but hardly like that of a small one.
        if name == b"data" or length > min(2**25, source.size - body + 64):
            break
        end = body + length
    return source.after_tags(end)
