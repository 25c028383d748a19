"""Read a text file of unknown encoding, in pieces of bounded size."""

import gzip
import io
import re
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import IO, Any

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.encoding.text import encoding_of, is_wide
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
_SAMPLE_BYTES, _SEARCHED_BYTES = 2**16, 2**25
"""The encoding is found from so many bytes of the lines that are not ASCII, among the first so many
of the file. A later byte that does not fit it is a broken character."""
_SAVE_AS_UTF8 = 'Save it as UTF-8 ("CSV UTF-8" in a spreadsheet).'


class TextFile:
    """The text of an open file.

    Attributes:
        line: The number of the last line that :meth:`lines` returned.
    """

    def __init__(self, path: InputFile, stream: io.TextIOWrapper) -> None:
        self.line = 0
        self._path = path
        self._stream = stream

    def lines(self) -> Iterator[str]:
        """Yield the lines with their ends. A broken character is a lone surrogate."""
        while line := self._stream.readline(MAX_ROW_CHARS + 1):
            self.line += 1
            if len(line) > MAX_ROW_CHARS:
                raise too_long(self._path, self.line)
            # Concatenated files have a byte order mark at the start of each part.
            yield line.removeprefix("\ufeff")

    def read(self, count: int) -> str:
        """Return up to ``count`` characters."""
        return self._stream.read(count)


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
    encoding = (_encoding if path.size > _SAMPLE_BYTES else _encoding.__wrapped__)(path)
    if not encoding.startswith("utf"):
        add_note(notes, f"{path.name} is not UTF-8 and was read as {encoding}")
    errors = "surrogatepass" if encoding.startswith(("utf-16", "utf-32")) else "surrogateescape"
    with path.open() as file:
        try:
            raw = io.BufferedReader(_uncompressed(file), 2**16)
            with io.TextIOWrapper(raw, encoding, errors, newline="") as stream:
                yield TextFile(path, stream)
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


@lru_cache(1)
def _encoding(path: InputFile) -> str:
    """A small file is not cached, since it can change within a clock tick."""
    sample = b""
    with path.open() as file, suppress(OSError, EOFError, zlib.error):  # reading reports damage
        raw = io.BufferedReader(_uncompressed(file), 2**16)
        sample = raw.read(_SNIFF_BYTES)
        sample += raw.readline(_SAMPLE_BYTES)
        for _ in range(0 if is_wide(sample) else _SEARCHED_BYTES // _SAMPLE_BYTES):
            block = raw.read(_SAMPLE_BYTES) + raw.readline(_SAMPLE_BYTES)
            if not block or len(sample) >= _SAMPLE_BYTES:
                break
            if not block.isascii():
                sample += b"".join(one for one in block.splitlines(True) if not one.isascii())
    if (found := encoding_of(sample)) is None:
        raise usage_error(f"{path} is not a text file.", _SAVE_AS_UTF8)
    return found
