"""Decode a text file of unknown encoding, in pieces of bounded size.

A byte order mark decides the encoding. Without one the file is UTF-8, and bytes that are not valid
there are Windows-1252. The fallback is per byte, so it does not matter where the first one occurs.
"""

from __future__ import annotations

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Any

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.tables.inputs.file_state import InputFile
from p2pfleet.tables.inputs.formats.table import add_note

MAX_ROW_CHARS = 16 * 2**20
MAX_COLUMNS = 100_000
FENCE = re.compile(r"```\w*\s*")
"""A Markdown code fence, as left by copying a table from a page."""

_GZIP_MAGIC = b"\x1f\x8b"
_ZSTD_MAGIC = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")
"""A frame, or a skippable one, with which pzstd begins."""
_SNIFF_BYTES = 4_096
_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
# The handler "surrogateescape" decodes an invalid byte B as the character U+DC00 + B.
_INVALID = re.compile("[\udc80-\udcff]")
_WINDOWS_1252 = {
    0xDC00 + byte: bytes([byte]).decode("cp1252", "replace") for byte in range(0x80, 0x100)
}
# Signs of another legacy encoding: bytes that Windows-1252 leaves undefined, whole words of
# non-ASCII letters (Cyrillic, Greek, CJK), and Mac Roman's vowels, which would be capitals.
_OTHER_ENCODING = re.compile(
    "[\udc81\udc8d\udc8f\udc90\udc9d]"
    "|([\udca1-\udcff])(?!\\1{2})[^\x00-\x7f]{3}"
    "|[a-z][\udc8a\udc8c\udc8e\udc9f]"
)
_BINARY = re.compile(b"[\x01-\x08\x0e-\x1a]")
_SAVE_AS_UTF8 = 'Save it as UTF-8 ("CSV UTF-8" in a spreadsheet).'


class TextFile:
    """The text of an open file.

    Attributes:
        line: The number of the last line that :meth:`lines` returned.
    """

    def __init__(self, path: InputFile, stream: io.TextIOWrapper, notes: list[str]) -> None:
        self.line = 0
        self._path = path
        self._stream = stream
        self._notes = notes
        self._seen_utf8 = False
        self._is_bytewise = stream.errors == "surrogateescape"

    def lines(self) -> Iterator[str]:
        """Yield the lines with their ends. A broken character is a lone surrogate."""
        while line := self._stream.readline(MAX_ROW_CHARS + 1):
            self.line += 1
            if len(line) > MAX_ROW_CHARS:
                raise too_long(self._path, self.line)
            yield line if line.isascii() else self.repaired(line, self.line)

    def read(self, count: int) -> str:
        """Return up to ``count`` characters, not yet :meth:`repaired`."""
        return self._stream.read(count)

    def repaired(self, text: str, line: int) -> str:
        """Read the bytes of ``text`` that are not UTF-8 as Windows-1252, if that is plausible."""
        if not self._is_bytewise or not _INVALID.search(text):
            self._seen_utf8 = self._seen_utf8 or not text.isascii()
            # Concatenated files have a byte order mark at the start of each part.
            return text.removeprefix("\ufeff")
        if not _OTHER_ENCODING.search(text):
            add_note(self._notes, f"{self._path.name} is not UTF-8 and was read as Windows-1252")
            return text.translate(_WINDOWS_1252)
        if self._seen_utf8:
            return text
        raise usage_error(
            f"{self._path} has an unknown encoding: line {line} is not UTF-8, UTF-16 or "
            "Windows-1252.",
            _SAVE_AS_UTF8,
        )


def too_long(path: InputFile, line: int) -> P2pfleetError:
    """Return the error for a row beyond ``MAX_ROW_CHARS``."""
    return usage_error(
        f"{path}: line {line} is longer than the limit of {MAX_ROW_CHARS:,} characters.",
        "Put each row on its own line, or use Parquet or .npz for larger rows.",
    )


def check_width(path: InputFile, columns: int) -> None:
    """Raise :class:`P2pfleetError` for more than ``MAX_COLUMNS`` columns."""
    if columns > MAX_COLUMNS:
        raise usage_error(
            f"{path} has more than {MAX_COLUMNS:,} columns, the limit for a text file.",
            "Put the numbers of a row into one list, or use Parquet or .npz.",
        )


@contextmanager
def open_text_file(path: InputFile, notes: list[str]) -> Iterator[TextFile]:
    """Open a text file, which may be compressed. Raises :class:`P2pfleetError`."""
    with path.open() as file:
        try:
            raw = io.BufferedReader(_uncompressed(file), 2**16)
            encoding = _encoding(path, raw.peek(_SNIFF_BYTES)[:_SNIFF_BYTES])
            errors = "surrogateescape" if encoding == "utf-8-sig" else "surrogatepass"
            with io.TextIOWrapper(raw, encoding, errors, newline="") as stream:
                yield TextFile(path, stream, notes)
        except (OSError, EOFError, zlib.error, UnicodeDecodeError) as error:
            raise P2pfleetError(
                f"{path} is damaged: {str(error)[:200]}.", "Save or download it again."
            ) from error


def is_empty(path: InputFile) -> bool:
    """Whether a text file has no row: only spaces, or an empty list."""
    with open_text_file(path, []) as file:
        start = file.read(_SNIFF_BYTES)
    return len(start) < _SNIFF_BYTES and "".join(start.split()) in ("", "[]", '""')


def _uncompressed(file: IO[bytes]) -> Any:
    start = file.read(4)
    file.seek(0)
    if start.startswith(_GZIP_MAGIC):
        return io.BufferedReader(gzip.GzipFile(fileobj=file))
    if _ZSTD_MAGIC.match(start):
        import pyarrow as pa

        return pa.CompressedInputStream(file, "zstd")
    return file


def _encoding(path: InputFile, start: bytes) -> str:
    for mark, encoding in _MARKS:
        if start.startswith(mark):
            return encoding
    even, odd = start[::2].count(0), start[1::2].count(0)
    if max(even, odd) > len(start) / 8 + 4 * min(even, odd):
        return "utf-16-be" if even > odd else "utf-16-le"
    if len(_BINARY.findall(start)) > 2 + len(start) / 32 or even + odd > len(start) / 2:
        raise usage_error(f"{path} is not a text file.", _SAVE_AS_UTF8)
    return "utf-8-sig"
