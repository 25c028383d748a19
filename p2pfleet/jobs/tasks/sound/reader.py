"""Stream a recording as mono samples, through libsndfile or an installed ffmpeg."""

from __future__ import annotations

import io
import os
import re
import shutil
import struct
import subprocess
import tempfile
from collections.abc import Generator, Iterator
from contextlib import closing
from pathlib import Path
from typing import IO

import numpy as np
import soundfile
import soxr

from p2pfleet.adapters.inputs import Array
from p2pfleet.jobs.task_options import RATES
from p2pfleet.jobs.tasks.sources import BadItem, item_file
from p2pfleet.system.files import open_to_read

BLOCK_SAMPLES = 2**18
CONTAINERS = "mov,matroska,avi,asf,aac,ac3,amr,caf,flac,flv,mp3,mpeg,mpegts,ogg,wav,wv"
"""What ffmpeg may open. None of them is a playlist, which would make it read other files."""

_MP3 = rb"ID3|\xff[\xe2-\xe7\xf2-\xf7\xfa-\xff]"
_PLAIN = re.compile(rb"(RIF[FX]|RF64)....WAVE|riff|FORM|fLaC|OggS|\.snd|" + _MP3, re.DOTALL)
_CONTAINER = re.compile(
    rb"....(ftyp|moov|mdat|free|wide)|\x1aE\xdf\xa3|RIFF....AVI |0&\xb2u|\xff[\xf0\xf1\xf8\xf9]"
    rb"|#!AMR|caff|FLV|wvpk|\x0bw|\0\0\x01\xba|(....)?G@",
    re.DOTALL,
)
_SIZE = re.compile(r"(?im)^\s*(?:riff|riff size|form|data|data size) +: (\d+) \(should be (\d+)\)")
_UNKNOWN_SIZES = (0x7FFF0000, 0x80010000), (0xFFFF0000, 2**32 + 64), (2**62, 2**64)
"""What programs that write to a pipe put into a header."""
_TRAILER = re.compile(rb"\0{16}|(?!ID3|RIFF|TAG)\0?[A-Za-z][\w ]{3}")
_TRUNCATED = "the file is truncated"
_FURTHER = "the file goes on after its declared end; save it again, or split it into its recordings"

_Blocks = Generator[tuple[int, Array]]
"""The sample rate, and float32 [samples, channels]."""


def read_sound(item: object, rate: int) -> Generator[Array]:
    """Yield blocks of float32 samples at ``rate``, from a path or a file's bytes.

    Raises:
        BadItem: It cannot be read to its end. All samples before the damage have been yielded.
    """
    stream, fault, count = None, None, 0
    try:
        with closing(_decode(item)) as blocks:
            for own_rate, block in blocks:
                if own_rate not in RATES:
                    raise BadItem(f"the rate of {own_rate:,} Hz is not within {_span(RATES)}")
                samples = block.mean(axis=1, dtype=np.float32)
                if not np.isfinite(samples).all():
                    raise BadItem("a sample is not a finite number")
                count += len(samples)
                if own_rate != rate:
                    stream = stream or soxr.ResampleStream(own_rate, rate, 1)
                yield stream.resample_chunk(samples) if stream else samples
    except BadItem as error:
        fault = error
    except OSError as error:
        fault = BadItem(f"the file cannot be read: {error.strerror or error}")
    if stream:
        yield stream.resample_chunk(np.zeros(0, np.float32), last=True)
    if fault or not count:
        raise fault or BadItem("the recording has no samples")


def _span(rates: range) -> str:
    return f"{rates[0]:,} to {rates[-1]:,}"


def _decode(item: object) -> _Blocks:
    if isinstance(item, str | os.PathLike):
        with item_file(Path(item), 2**63) as check, closing(_blocks(Path(item))) as blocks:
            for block in blocks:
                check()
                yield block
    elif isinstance(item, bytes):
        yield from _blocks(item)
    else:
        raise BadItem(f"expected a sound file, not a value of type {type(item).__name__}")


def _blocks(item: Path | bytes) -> _Blocks:
    with io.BytesIO(item) if isinstance(item, bytes) else open_to_read(item) as file:
        start = file.read(32)
        if _PLAIN.match(start):
            try:
                sound = _Sound(file)
            except soundfile.LibsndfileError as error:  # perhaps a codec that ffmpeg has
                if "No 'RIFF' chunk" in error.error_string:  # it has two; ffmpeg would read one
                    raise BadItem(_FURTHER) from None
                problem = f"the file is damaged ({error.error_string.rstrip('.')}), or its codec"
            else:
                yield from sound.checked_blocks()
                return
        elif _CONTAINER.match(start):
            problem = "this format"
        else:
            kind = "not a sound file (WAV, FLAC, MP3, Ogg, Opus, M4A or video)"
            raise BadItem(kind if start else "the file is empty")
    if (ffmpeg := shutil.which("ffmpeg")) is None:
        raise BadItem(f"{problem} needs ffmpeg: install that, or save the file as FLAC")
    with tempfile.TemporaryDirectory() as folder:
        if isinstance(item, bytes):
            (copy := Path(folder, "sound")).write_bytes(item)
            item = copy
        yield from _through_ffmpeg(ffmpeg, item, Path(folder, "log"))


class _File:
    """A file for libsndfile's callbacks, which must not raise. It keeps a read's ``error``.

    A ``longer`` one claims more bytes than it has, and has zeros at its claimed end: without a
    header, libsndfile estimates an MP3's length from its first frame, and stops there.
    """

    def __init__(self, file: IO[bytes], size: int, longer: bool) -> None:
        self.error: OSError | None = None
        self._file, self._real, self._position = file, size, 0
        self._size = 64 * size + 256 if longer else size

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = 0) -> None:
        self._position = min(2**62, max(0, offset + (0, self._position, self._size)[whence]))

    def read(self, count: int) -> bytes:
        data = bytes(count if self._real < self._size - 128 <= self._position else 0)
        if self._position < self._real:
            try:
                self._file.seek(self._position)
                data = self._file.read(count)
            except OSError as error:
                self.error = error
        self._position += len(data)
        return data


class _Sound(soundfile.SoundFile):  # type: ignore[misc]
    """Reads an open file, so that libsndfile has no name by which to look for others."""

    def __init__(self, file: IO[bytes]) -> None:
        self._bytes, self._size = file, file.seek(0, os.SEEK_END)
        start = self._at(0, 10)
        tag = sum(byte << 7 * at for at, byte in enumerate(start[:5:-1])) + 10
        first = self._at(tag if start.startswith(b"ID3") else 0, 4096)
        self._estimated = bool(re.match(_MP3, start)) and not re.search(b"Xing|Info", first)
        self._view = _File(file, self._size, self._estimated)
        super().__init__(self._view)

    def seekable(self) -> bool:
        return False  # soundfile would seek after each read, which garbles MP3

    def checked_blocks(self) -> _Blocks:
        count, size = 0, min(BLOCK_SAMPLES // self.channels, 4 * self.samplerate)
        with self:
            try:
                while len(block := self.read(size, "float32", always_2d=True)):
                    if self.format == "OGG" and "reports a hole" in self.extra_info:
                        raise BadItem("the file has a damaged part")  # which was skipped
                    count += len(block)
                    yield self.samplerate, block
            except soundfile.LibsndfileError as error:
                reason = error.error_string.removeprefix("Error : ").rstrip(".")
                raise BadItem(f"{_TRUNCATED} or damaged: {reason}") from None
            # libsndfile ends early without an error in all these cases.
            if self._view.error:
                raise self._view.error
            if self._is_truncated():
                raise BadItem(_TRUNCATED)
            slack = 4608 if self.format == "MP3" else 0  # four frames
            if not self._estimated and count + slack < self.frames < 2**62:
                raise BadItem(f"{_TRUNCATED}, or has a damaged part that shifts later times")
            if self._goes_on():
                raise BadItem(_FURTHER)

    def _is_truncated(self) -> bool:
        log = self.extra_info
        for declared, real in ((int(one), int(other)) for one, other in _SIZE.findall(log)):
            if declared > real + 64 and not any(a <= declared < b for a, b in _UNKNOWN_SIZES):
                return True
        return "lacks an end-of-stream" in log and "Junk after" in log

    def _goes_on(self) -> bool:
        end = self._view.tell()
        if self.format == "OGG":  # a chained stream ends with another serial number
            serials = re.findall(rb"(?s)OggS\0[\0-\7].{8}(....)", self._at(self._size - 2**16))
            return bool(serials) and serials[-1] != self._at(14, 4)
        unread = self.format in ("WAV", "WAVEX", "MP3") and self._size - end > 2**14
        return unread and not _TRAILER.match(self._at(end, 16))

    def _at(self, offset: int, count: int = -1) -> bytes:
        self._bytes.seek(max(0, offset))
        return self._bytes.read(count)


def _through_ffmpeg(ffmpeg: str, path: Path, log: Path) -> Iterator[tuple[int, Array]]:
    command = [ffmpeg, "-nostdin", "-v", "error", "-xerror", "-protocol_whitelist", "file"]
    command += ["-format_whitelist", CONTAINERS, "-i", f"file:{path.absolute()}", "-map", "0:a:0"]
    # Gaps are filled with silence, so that times are those of the video.
    command += ["-af", "aresample=async=1:first_pts=0", "-f", "au", "-c:a", "pcm_f32be", "pipe:1"]
    with log.open("wb") as errors:
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors)
    with process:
        assert process.stdout is not None
        try:
            if len(header := process.stdout.read(24)) == 24:
                offset, rate, channels = struct.unpack(">4xI8xII", header)
                process.stdout.read(offset - 24)
                size = min(BLOCK_SAMPLES // channels, 4 * rate) * channels
                while data := process.stdout.read(4 * size):
                    whole = len(data) // (4 * channels) * channels
                    yield rate, np.frombuffer(data, ">f4", whole).reshape(-1, channels)
            process.wait()
        finally:
            process.kill()
    said = log.read_text("utf-8", "replace").replace(f"file:{path.absolute()}", "")
    if "matches no streams" in said:
        raise BadItem("the file has no sound")
    if re.search("partial file|ended prematurely|corrupt input", said):
        raise BadItem(f"{_TRUNCATED} or damaged")
    if process.returncode:
        reason = re.sub(r"^\[.*?\]", "", said.partition("\n")[0]).strip(": ")
        raise BadItem(f"ffmpeg cannot read the file: {reason:.200}")
