"""The bytes of a recording, libsndfile's view of a part of them, and what decoders yield."""

import os
import re
from collections.abc import Generator, Iterator
from typing import IO, NamedTuple

import soundfile

from p2pfleet.system.console import c_stderr_muted
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.sources import BadItem

TRUNCATED = "the file is truncated, or its end is damaged"
TOO_SHORT = "the file is truncated, or lacks a part after which times may be shifted"
LONGEST_GAP_S = 3_600
"""A longer jump of the time stamps is taken for a wrong time stamp."""

_SCAN_BYTES = 2**16


class Block(NamedTuple):
    """Float32 ``samples`` of the shape [samples, channels]."""

    rate: int
    samples: Array


class Loss(NamedTuple):
    """Damage that begins after the previous block.

    Attributes:
        shifted: The format cannot tell how much is lost, so ``seconds`` is an estimate.
        filled: The next blocks already have silence in its place.
    """

    seconds: float
    shifted: bool = False
    filled: bool = False


Decoded = Generator[Block | Loss, None, int | None]
"""A decoder returns the offset of a further file that is appended to its own."""


class Undecodable(BadItem):
    """libsndfile cannot open a part, or cannot go on in it."""


def block_size(rate: int, channels: int) -> int:
    """Return how many samples of each channel to decode at a time."""
    return min(2**18 // channels, 4 * rate)


class Source:
    """Random access to an open file of ``size`` bytes."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self.size = file, file.seek(0, os.SEEK_END)

    def at(self, offset: int, count: int) -> bytes:
        """Return up to ``count`` bytes."""
        self._file.seek(min(offset, self.size))
        return self._file.read(max(0, min(count, self.size - offset)))

    def find(self, pattern: bytes, start: int, end: int | None = None) -> Iterator[int]:
        """Yield the offsets at which a regular expression of at most 16 bytes matches."""
        for offset in range(start, min(end or self.size, self.size), _SCAN_BYTES):
            for found in re.finditer(pattern, self.at(offset, _SCAN_BYTES + 16), re.DOTALL):
                if found.start() < _SCAN_BYTES:
                    yield offset + found.start()

    def after_zeros(self, offset: int) -> int:
        """Skip padding."""
        return next(self.find(rb"[^\0]", offset), self.size)

    def after_tags(self, offset: int) -> int:
        """Skip ID3 and APE tags."""
        while True:
            head = self.at(offset, 32)
            if re.match(rb"(?s)ID3[\2-\4]..[\0-\x7f]{4}", head):
                size = sum(byte << 7 * at for at, byte in enumerate(head[9:5:-1]))
                size += 20 if head[5] & 16 else 10
            elif head.startswith(b"APETAGEX"):
                size = 32 + int.from_bytes(head[12:16], "little")
            else:
                size = 128 * head.startswith(b"TAG")
            if not 0 < size <= self.size - offset:
                return offset
            offset += size

    def has_more(self, offset: int) -> bool:
        """Whether more than tags, padding and a short trailer follows."""
        return self.size - self.after_tags(self.after_zeros(self.after_tags(offset))) > 2**12


class View:
    """``head`` and then a range of ``source``, as a file for libsndfile's callbacks.

    Those must not raise, so it keeps a read's ``error``. It has no name by which libsndfile could
    look for other files. If its ``size`` is raised, it has zeros where an ID3v1 tag would be.
    """

    def __init__(self, source: Source, start: int, end: int, head: bytes = b"") -> None:
        self.error: OSError | None = None
        self.size = self._real = len(head) + end - start
        self._source, self._head, self._shift, self._position = source, head, start - len(head), 0

    def tell(self) -> int:
        """Return the position."""
        return self._position

    def seek(self, offset: int, whence: int = 0) -> None:
        """Set the position."""
        self._position = min(2**62, max(0, offset + (0, self._position, self.size)[whence]))

    def read(self, count: int) -> bytes:
        """Return up to ``count`` bytes."""
        data = self._head[self._position : self._position + count]
        at = self._position + len(data)
        if len(self._head) <= at < self._real:
            try:
                data += self._source.at(at + self._shift, min(count - len(data), self._real - at))
            except OSError as error:
                self.error = error
        elif self._real < self.size - 128 <= at:
            data = bytes(count)
        self._position += len(data)
        return data


class Part(soundfile.SoundFile):  # type: ignore[misc]
    """Decodes a view, and has the ``count`` of samples so far. Raises :class:`Undecodable`."""

    def __init__(self, view: View, **raw_format: object) -> None:
        self._view, self.count = view, 0
        try:
            with c_stderr_muted():
                super().__init__(view, **raw_format)
        except soundfile.LibsndfileError as error:
            raise self._fault(error) from None

    def seekable(self) -> bool:
        """Keep soundfile from seeking after each read, which garbles MP3."""
        return False

    def decoded(self, size: int = 0) -> Iterator[Block]:
        """Yield all blocks, and close the decoder."""
        size = size or block_size(self.samplerate, self.channels)
        with self:
            while True:
                try:
                    with c_stderr_muted():
                        samples = self.read(size, "float32", always_2d=True)
                except soundfile.LibsndfileError as error:
                    raise self._fault(error) from None
                if self._view.error:
                    raise self._view.error
                if not len(samples):
                    return
                self.count += len(samples)
                yield Block(self.samplerate, samples)

    def _fault(self, error: soundfile.LibsndfileError) -> Exception:
        reason = error.error_string.removeprefix("Error : ").rstrip(".")
        return self._view.error or Undecodable(f"the file is damaged ({reason})")
