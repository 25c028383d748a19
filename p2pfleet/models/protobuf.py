"""Read and rewrite protobuf messages in place, without a schema and with bounded work.

A field that is not rewritten is never parsed or copied. A generated parser would instead allocate
up to a hundred times the size of a hostile file.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from p2pfleet.sandbox.inside.admission.protobuf import (
    MAX_FIELDS,
    VARINT,
    BadMessage,
    Wire,
    head,
    integer,
    signed64,
)
from p2pfleet.sandbox.inside.admission.protobuf import delimited as text

__all__ = ["BadMessage", "integer", "text"]

_MAX_TEXT_BYTES = 4096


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
        # The reader counts only messages that are read to their end, so `fields` counts instead.
        self.wire = Wire(data, sys.maxsize)
        self.fields_left = MAX_FIELDS

    def root(self) -> Field:
        """Return the outermost message."""
        return Field(self, 0, 0, 0, len(self.data), None)


class Field(NamedTuple):
    """One field: ``data[head:stop]`` with its key, ``data[start:stop]`` without it.

    ``value`` is set for a varint. The methods raise :class:`BadMessage`.
    """

    document: Document
    number: int
    head: int
    start: int
    stop: int
    value: int | None

    def fields(self) -> Iterator[Field]:
        """Yield the fields of the message that this field holds."""
        document, begin = self.document, self.start
        for key, a, end in document.wire.fields(self.start, self.stop):
            document.fields_left -= 1
            if document.fields_left < 0:
                raise BadMessage("it has too many fields")
            start, value = (end, a) if key & 7 == VARINT else (a, None)
            yield Field(document, key >> 3, begin, start, end, value)
            begin = end

    def each(self, number: int) -> Iterator[Field]:
        """Yield the fields with this number."""
        return (field for field in self.fields() if field.number == number)

    def text(self, number: int) -> str:
        """Return the first field with this number as text; empty if there is none."""
        return next((field.as_text() for field in self.each(number)), "")

    def as_text(self) -> str:
        """Return this field's content as text."""
        if self.stop - self.start > _MAX_TEXT_BYTES:
            raise BadMessage("a name is too long")
        return self.document.wire.text(self.start, self.stop, "a name")

    def integers(self, number: int) -> Iterator[int]:
        """Yield a repeated int64 field, packed or not."""
        for field in self.each(number):
            if field.value is not None:
                yield signed64(field.value)
            yield from map(signed64, self.document.wire.varints(field.start, field.stop))

    def contains(self, marker: bytes) -> bool:
        """Tell whether these bytes occur anywhere in the content."""
        return self.document.data.find(marker, self.start, self.stop) >= 0

    def whole(self) -> memoryview:
        """Return the field as it is written, with its key."""
        return self.document.view[self.head : self.stop]


def nested(number: int, *pieces: Piece) -> list[Piece]:
    """Encode a length-delimited field that holds ``pieces``."""
    return [head(number, sum(map(size_of, pieces))), *pieces]


def size_of(piece: Piece) -> int:
    """Return the number of bytes that a piece stands for."""
    return piece.size if isinstance(piece, FileRange) else len(piece)
