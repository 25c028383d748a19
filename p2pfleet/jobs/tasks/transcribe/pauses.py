"""Find the speech in a recording with Silero VAD, and cut it into windows at its pauses."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.models.reading import read_file
from p2pfleet.adapters.sandbox.inside.admission import admit
from p2pfleet.adapters.sandbox.inside.model import open_session
from p2pfleet.core.errors import option, usage_error
from p2pfleet.jobs.tasks.sound.windows import Window
from p2pfleet.jobs.tasks.sources import BadItem

RATE, FRAME, CONTEXT = 16_000, 512, 64
"""The detector judges frames of 32 ms, each with the end of the one before."""
WHOLE_SAMPLES = 30 * RATE
"""A recording up to this length is one window, as in Whisper's own library."""
# In frames.
LONGEST, SHORTEST = 906, 470
"""A window ends after 15 to 29 s. Whisper leaves the last segment of a full one unfinished."""
MARGIN = 16
"""What is kept before and after speech."""
GAP = 312
"""A window ends where 10 s are left out, so that no segment spans a long silence."""
PAUSE = 16
"""A pause of half a second is as good for a cut as a longer one."""
SURE, LIKELY, SURE_FRAMES = 0.5, 0.3, 4
"""Speech is a run of likely frames with some sure ones."""

Detect = Callable[[Array], Array]
"""Returns the probability of speech for the next frames of one recording."""


class Detector:
    """The voice activity detector in the ONNX file ``path``. Raises :class:`P2pfleetError`."""

    def __init__(self, path: Path) -> None:
        model = read_file(path)
        try:
            admit(model, contrib_ops=False)
            self._session = open_session(model)
            self.start()(np.zeros((1, FRAME), np.float32))
        except Exception as error:  # onnxruntime's errors have no common base
            raise usage_error(
                f"{path} is not Silero VAD: {error!s:.200}.", "Convert the model again."
            ) from error

    def start(self) -> Detect:
        """Begin a recording."""
        state, last = [np.zeros((1, 1, 128), np.float32)] * 2, np.zeros((1, CONTEXT), np.float32)

        def detect(frames: Array) -> Array:
            nonlocal state, last
            contexts, last = np.r_[last, frames[:-1, -CONTEXT:]], frames[-1:, -CONTEXT:]
            feeds = {"input": np.c_[contexts, frames], "h": state[0], "c": state[1]}
            found, *state = self._session.run(None, feeds)
            return np.ravel(found)

        return detect


class SpeechCutter:
    """Cuts recordings. Without a ``detector``, all but digital silence counts as speech.

    Attributes:
        heard: The samples of all recordings so far.
        sent: Those in windows.
    """

    def __init__(self, detector: Detector | None) -> None:
        self.heard = self.sent = 0
        self._detector = detector

    def cut(self, blocks: Iterator[Array]) -> Iterator[Window]:
        """Yield the windows of one recording, or raise :class:`BadItem` if it has no speech.

        A window's ``more`` has its ``pieces`` of the recording, and the spans of ``speech`` in it.
        """
        before, first = self.sent, list[Array]()
        while sum(map(len, first)) <= WHOLE_SAMPLES and (block := next(blocks, None)) is not None:
            first.append(block)
        frames = self._frames(chain(first, blocks))
        is_short = sum(map(len, first)) <= WHOLE_SAMPLES
        groups = [np.concatenate([_NONE, *frames])] if is_short else _windows(_kept(frames))
        for group in groups:
            if (speech := _speech(group["score"]) | group["speech"]).any():
                window = _window(group, speech)
                self.sent += int(group["count"].sum())
                yield window
        if self.sent == before:
            remedy = f"; {option('vad', False)} sends it anyway" if self._detector else ""
            raise BadItem(f"no speech was found{remedy}")

    def _frames(self, blocks: Iterable[Array]) -> Iterator[Array]:
        detect = self._detector.start() if self._detector else lambda frames: frames.any(axis=1)
        rest, number = np.zeros(0, np.float32), 0
        for block in chain(blocks, [None]):
            rest = rest if block is None else np.concatenate([rest, block])
            size = len(rest) - (0 if block is None else len(rest) % FRAME)
            if size:
                frames = np.zeros(-(-size // FRAME), _NONE.dtype)
                frames["samples"] = np.pad(rest[:size], (0, -size % FRAME)).reshape(-1, FRAME)
                frames["score"] = detect(np.ascontiguousarray(frames["samples"]))
                frames["number"] = number + np.arange(len(frames))
                frames["count"] = np.minimum(FRAME, size - FRAME * np.arange(len(frames)))
                rest, number = rest[size:], number + len(frames)
                self.heard += size
                yield frames


_NONE = np.zeros(
    0,
    [("samples", "f4", FRAME), ("count", "i4"), ("number", "i8"), ("score", "f4"), ("speech", "?")],
)


def _runs(flags: Array) -> list[list[int]]:
    """Return the start and the end of each run of true values."""
    return list(np.flatnonzero(np.diff(flags, prepend=False, append=False)).reshape(-1, 2).tolist())


def _speech(scores: Array) -> Array:
    speech = np.zeros(len(scores), bool)
    for start, end in _runs(scores >= LIKELY):
        speech[start:end] = np.count_nonzero(scores[start:end] >= SURE) >= SURE_FRAMES
    return speech


def _kept(blocks: Iterable[Array]) -> Iterator[Array]:
    """Yield the frames that are speech or near it."""
    held, done, ahead = _NONE, 0, 4 * MARGIN
    for block in chain(blocks, [None]):
        held = held if block is None else np.concatenate([held, block])
        held["speech"] |= _speech(held["score"])
        near = np.convolve(held["speech"], np.ones(2 * MARGIN + 1))[MARGIN:-MARGIN] > 0
        ready = len(held) if block is None else max(done, len(held) - ahead)
        yield held[done:ready][near[done:ready]]
        held, done = held[max(0, ready - ahead) :], min(ready, ahead)


def _windows(blocks: Iterable[Array]) -> Iterator[Array]:
    held = _NONE
    for block in blocks:
        held = np.concatenate([held, block])
        while end := _end(held):
            yield held[:end]
            held = held[end:]
    yield held


def _end(frames: Array) -> int:
    """Return where the window at the start of ``frames`` ends, or 0 if that is not known yet."""
    gaps = np.flatnonzero(np.diff(frames["number"][: LONGEST + 1]) > GAP)
    if len(gaps):
        return int(gaps[0]) + 1
    if len(frames) <= LONGEST:
        return 0
    last = frames[SHORTEST:LONGEST]
    if pauses := _runs(last["score"] < LIKELY):
        # A later cut means fewer windows: one frame of a pause is worth a second.
        start, end = max(pauses, key=lambda one: min(one[1] - one[0], PAUSE) + one[0] / 32)
        return SHORTEST + (start + end) // 2
    energy = np.convolve(np.square(last["samples"]).sum(axis=1), np.ones(7), "valid")
    return SHORTEST + int(energy.argmin()) + 3


def _window(frames: Array, speech: Array) -> Window:
    pieces = [
        [int(one["number"][0]) * FRAME, int(one["count"].sum())]
        for one in np.split(frames, np.flatnonzero(np.diff(frames["number"]) > 1) + 1)
    ]
    more: dict[str, Any] = {"pieces": pieces, "speech": (FRAME * np.array(_runs(speech))).tolist()}
    samples = frames["samples"].ravel()[: frames["count"].sum()]
    spoken = min(len(samples), more["speech"][-1][1])
    return Window((samples, spoken), pieces[0][0], sum(pieces[-1]), more)
