"""Read and rewrite protobuf messages in place, without a schema and with bounded work.

A field that is not rewritten is never parsed or copied. A generated parser would instead allocate
up to a hundred times the size of a hostile file.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

MAX_FIELDS = 3_000_000
"""Fields read from one model, as in the sandbox's parser. Large graphs need a tenth of it."""

_MAX_TEXT_BYTES = 4096
_VARINT, _LENGTH = 0, 2
_FIXED_BYTES = {1: 8, 5: 4}


class Unreadable(ValueError):
    """The bytes are not a protobuf message, or exceed the reader's bounds."""


class FileRange(NamedTuple):
    """Bytes that are still in a file."""

    path: Path
    offset: int
    size: int


Piece = bytes | memoryview | FileRange
"""Part of a rewritten message."""


class Document:
    """The bytes of one file, and how many more fields may be read from it."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.view = memoryview(data)
        self.fields_left = MAX_FIELDS

    def root(self) -> Field:
        """Return the outermost message."""
        return Field(self, 0, 0, 0, len(self.data), None)


class Field(NamedTuple):
    """One field: ``data[head:stop]`` with its key, ``data[start:stop]`` without it.

    ``value`` is set for a varint. The methods raise :class:`Unreadable`.
    """

    document: Document
    number: int
    head: int
    start: int
    stop: int
    value: int | None

    def fields(self) -> Iterator[Field]:
        """Yield the fields of the message that this field holds."""
        document, at = self.document, self.start
        while at < self.stop:
            document.fields_left -= 1
            if document.fields_left < 0:
                raise Unreadable("too many fields")
            head, value = at, None
            key, at = _read_varint(document.data, at, self.stop)
            if key & 7 == _VARINT:
                value, at = _read_varint(document.data, at, self.stop)
                size = 0
            elif key & 7 == _LENGTH:
                size, at = _read_varint(document.data, at, self.stop)
            elif key & 7 in _FIXED_BYTES:
                size = _FIXED_BYTES[key & 7]
            else:
                raise Unreadable("an unknown wire type")
            if at + size > self.stop:
                raise Unreadable("a field is cut off")
            yield Field(document, key >> 3, head, at, at + size, value)
            at += size

    def each(self, number: int) -> Iterator[Field]:
        """Yield the fields with this number."""
        return (field for field in self.fields() if field.number == number)

    def text(self, number: int) -> str:
        """Return the first field with this number as text; empty if there is none."""
        return next((field.as_text() for field in self.each(number)), "")

    def as_text(self) -> str:
        """Return this field's content as text."""
        if self.stop - self.start > _MAX_TEXT_BYTES:
            raise Unreadable("a name is too long")
        try:
            return self.document.data[self.start : self.stop].decode()
        except UnicodeDecodeError:
            raise Unreadable("a name is not UTF-8") from None

    def integers(self, number: int) -> Iterator[int]:
        """Yield a repeated int64 field, packed or not."""
        for field in self.each(number):
            if field.value is not None:
                yield _signed(field.value)
            at = field.start
            while at < field.stop:
                value, at = _read_varint(self.document.data, at, field.stop)
                yield _signed(value)

    def contains(self, marker: bytes) -> bool:
        """Tell whether these bytes occur anywhere in the content."""
        return self.document.data.find(marker, self.start, self.stop) >= 0

    def whole(self) -> memoryview:
        """Return the field as it is written, with its key."""
        return self.document.view[self.head : self.stop]


def nested(number: int, *pieces: Piece) -> list[Piece]:
    """Encode a length-delimited field that holds ``pieces``."""
    return [_varint(number << 3 | _LENGTH) + _varint(sum(map(size_of, pieces))), *pieces]


def text(number: int, value: str) -> bytes:
    """Encode a string field."""
    raw = value.encode()
    return _varint(number << 3 | _LENGTH) + _varint(len(raw)) + raw


def integer(number: int, value: int) -> bytes:
    """Encode a field that holds a non-negative integer."""
    return _varint(number << 3 | _VARINT) + _varint(value)


def size_of(piece: Piece) -> int:
    """Return the number of bytes that a piece stands for."""
    return piece.size if isinstance(piece, FileRange) else len(piece)


def _varint(value: int) -> bytes:
    encoded = bytearray()
    while value >= 0x80:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes((*encoded, value))


def _read_varint(data: bytes, at: int, stop: int) -> tuple[int, int]:
    value = 0
    for index in range(at, min(at + 10, stop)):
        value |= (data[index] & 0x7F) << 7 * (index - at)
        if data[index] < 0x80:
            return value, index + 1
    raise Unreadable("a number is cut off or too long")


def _signed(value: int) -> int:
    return value - 2**64 if value >= 2**63 else value
