"""Stream a recording as mono samples at one rate, with silence in place of damaged parts."""

import io
import os
import shutil
import tempfile
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing
from functools import partial, reduce
from itertools import chain
from pathlib import Path

import numpy as np
import soxr

from p2pfleet.system.files import open_to_read
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.options import RATES
from p2pfleet.tasks.sound.findings import Findings, Remark
from p2pfleet.tasks.sound.formats import ffmpeg, flac, mpeg, ogg, pcm
from p2pfleet.tasks.sound.formats.source import (
    LONGEST_GAP_S,
    Block,
    Loss,
    Source,
    Undecodable,
    block_size,
)
from p2pfleet.tasks.sources import BadItem, item_file

TRACKS_MAX = 16
CANCELLED = 0.25
"""Channels cancel if their sum has less than this share of their power. Unrelated ones have 1."""

_NOTHING = np.zeros(0, np.float32)
_NOT_SOUND = "not a sound file (WAV, FLAC, MP3, Ogg, Opus, M4A or video)"
_Track = Iterator[Block | Loss]


def read_sound(
    item: object, rate: int, track: int | None = None, findings: Findings | None = None
) -> Generator[Array]:
    """Yield blocks of float32 samples at ``rate``, from a path or a file's bytes.

    Args:
        item: The recording.
        rate: The sample rate to convert to.
        track: The sound track, from 1. The default mixes the first with those that are like it.
        findings: Receives each gap before its silence is yielded, and what was done to the sound.

    Raises:
        BadItem: It cannot be read to its end. All samples before that point have been yielded.
    """
    findings, count, check = findings or Findings(), 0, None
    try:
        with ExitStack() as stack:
            if isinstance(item, str | os.PathLike):
                item = Path(item)
                check = stack.enter_context(item_file(item, 2**63))
            elif not isinstance(item, bytes):
                raise BadItem(f"expected a sound file, not a value of type {type(item).__name__}")
            tracks = [_mono(one, rate, findings) for one in _open(stack, item, track, findings)]
            for block in _mixed(tracks, rate, findings) if tracks[1:] else tracks[0]:
                if check:
                    check()
                count += len(block)
                yield block
    except OSError as error:
        raise BadItem(f"the file cannot be read: {error.strerror or error}") from None
    if not count:
        raise BadItem("the recording has no samples")


def _open(
    stack: ExitStack, item: Path | bytes, track: int | None, findings: Findings
) -> list[_Track]:
    """Start a decoder for each track to be heard."""
    file = io.BytesIO(item) if isinstance(item, bytes) else open_to_read(item)
    source = Source(stack.enter_context(file))
    if not source.size:
        raise BadItem("the file is empty")
    blocks = stack.enter_context(closing(_joined_files(source)))
    try:
        first = next(blocks, None)
    except Undecodable as error:
        problem = str(error)
    else:
        _check_track(track, 1)
        return [chain([first] if first else [], blocks)]

    if (program := shutil.which("ffmpeg")) is None:
        subject = f"{problem}, or its format" if problem else "this format"
        raise BadItem(f"{subject} needs ffmpeg: install that, or save the file as FLAC")
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    if isinstance(item, bytes):
        (folder / "sound").write_bytes(item)
        item = folder / "sound"
    head = source.at(source.after_tags(0), 2**17)
    start = partial(ffmpeg.Ffmpeg, stack, program, item, folder, head)
    decoders = [start(track or 1)]
    if tracks := decoders[0].tracks:
        _check_track(track, len(tracks))
    elif problem == _NOT_SOUND:
        raise BadItem(problem)
    if track is None:
        # The microphones of a camera or a call have one codec and language. A film's tracks differ.
        alike = [number for number, one in enumerate(tracks, 1) if one == tracks[0]]
        decoders += map(start, alike[1:TRACKS_MAX])
        if len(decoders) > 1:
            findings.remarks.add(Remark.MIXED)
        if len(decoders) < len(tracks):
            findings.remarks.add(Remark.LEFT_OUT)
    return [one.decode() for one in decoders]


def _check_track(track: int | None, count: int) -> None:
    if track and track > count:
        raise BadItem(f"the file has no sound track {track}; it has {count}")


def _joined_files(source: Source) -> Generator[Block | Loss]:
    """Decode a file and those that are appended to it, without ffmpeg."""
    start: int | None = source.after_tags(0)
    while start is not None:
        head = source.at(start, 1024)
        if module := next((one for one in (pcm, flac, ogg) if one.MAGIC.match(head)), None):
            start = yield from module.decode(source, start)
        elif ffmpeg.MAGIC.match(head):
            raise Undecodable
        elif mpeg.begins(source, start):
            start = yield from mpeg.decode(source, start)
        elif mpeg.OTHER_MAGIC.match(head):
            start = yield from mpeg.decode_other(source, start)
        else:
            raise Undecodable(_NOT_SOUND)


def _mono(track: _Track, rate: int, findings: Findings) -> Iterator[Array]:
    """Mix a track's channels, resample it, and fill its gaps."""
    stream, fault, own_rate, mixer = None, None, rate, _Mixer(findings)
    try:
        for block in _filled(track, rate, findings):
            if block.rate != own_rate:
                if stream:
                    yield stream.resample_chunk(_NOTHING, last=True)
                own_rate = block.rate
                stream = soxr.ResampleStream(own_rate, rate, 1) if own_rate != rate else None
            samples = mixer.mix(block.samples)
            yield stream.resample_chunk(samples) if stream else samples
    except (BadItem, OSError) as error:
        fault = error
    if stream:
        yield stream.resample_chunk(_NOTHING, last=True)
    if isinstance(fault, Undecodable):
        problem = str(fault) or "the file goes on in another format"
        raise BadItem(f"{problem}; save it again as FLAC, or split it into its recordings")
    if fault:
        raise fault


def _filled(track: _Track, rate: int, findings: Findings) -> Iterator[Block]:
    """Yield valid blocks, with silence for each loss."""
    now_s, channels = 0.0, 1
    for one in track:
        if isinstance(one, Loss):
            loss = one if 0 <= one.seconds <= LONGEST_GAP_S else Loss(0, shifted=True)
            findings.add_gap(now_s, now_s + loss.seconds, loss.shifted)
            count, size = (
                0 if loss.filled else round(loss.seconds * rate),
                block_size(rate, channels),
            )
            for left in range(count, 0, -size):
                yield Block(rate, np.zeros((min(left, size), channels), np.float32))
        else:
            rate, samples = one
            count, channels = samples.shape
            if rate not in RATES:
                raise BadItem(
                    f"the rate of {rate:,} Hz is not within {RATES[0]:,} to {RATES[-1]:,}"
                )
            if not (valid := np.abs(samples) < 2**40).all():  # also false for NaN
                bad = np.flatnonzero(~valid) // channels / rate
                findings.add_gap(now_s + float(bad[0]), now_s + float(bad[-1]), shifted=False)
                samples = np.where(valid, samples, np.float32(0))
            if count:
                yield Block(rate, samples)
        now_s += count / rate


def _mixed(tracks: list[Iterator[Array]], rate: int, findings: Findings) -> Iterator[Array]:
    """Mix tracks to the end of the longest. The fault of one does not stop the others."""
    rests, size = [_NOTHING] * len(tracks), block_size(rate, len(tracks))
    mixer, fault, done = _Mixer(findings), None, 0
    while True:
        for at, track in enumerate(tracks):
            try:
                while len(rests[at]) < size and (block := next(track, None)) is not None:
                    rests[at] = np.concatenate([rests[at], block])
            except BadItem as error:
                end_s = (done + len(rests[at])) / rate
                fault = fault or BadItem(f"a sound track ends at {end_s:.1f} s: {error}")
        if not (count := min(size, max(map(len, rests)))):
            break
        padded = [np.pad(rest[:count], (0, max(0, count - len(rest)))) for rest in rests]
        yield mixer.mix(np.stack(padded, axis=1))
        rests, done = [rest[count:] for rest in rests], done + count
    if fault:
        raise fault


class _Mixer:
    """Averages channels. Once they cancel, it inverts some until the plain average is louder."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._signs: Array | None = None

    def mix(self, samples: Array) -> Array:
        channels = samples.shape[1]
        if self._signs is not None and len(self._signs) != channels:
            self._signs = None
        if channels > 1 and len(samples) >= 2**11:
            self._choose_signs(samples[::7].T.astype(np.float64, order="C"))
        if self._signs is not None:
            samples = samples * self._signs
        if channels == 1:
            return samples[:, 0] + np.float32(0)  # like the mean, this turns -0 into 0
        if channels >= 8:
            return np.asarray(samples.mean(axis=1, dtype=np.float32))
        # With so few channels this has the same bits as the mean, and is several times faster.
        return np.asarray(reduce(np.add, samples.T, np.float32(0)) / np.float32(channels))

    def _choose_signs(self, channels: Array) -> None:
        channels -= channels.mean(axis=1, keepdims=True)
        powers, plain = np.square(channels).mean(axis=1), channels.sum(axis=0).var()
        if powers.max() < 1e-8:  # only dither
            return
        if plain < CANCELLED * powers.sum():
            opposed = (channels * channels[powers.argmax()]).sum(axis=1) < 0
            self._signs = np.where(opposed == opposed[0], 1, -1).astype(np.float32)
            self._findings.remarks.add(Remark.INVERTED)
        elif plain > 1.1 * powers.sum():
            self._signs = None
