"""Find the speech in a recording with Silero VAD, and cut it into windows at its pauses."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.models.reading import read_file
from p2pfleet.sandbox.inside.admission import admit
from p2pfleet.sandbox.inside.model import open_session
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.sound.recordings import NO_SPEECH_FOUND
from p2pfleet.tasks.sound.windows import NothingToSend, Window
from p2pfleet.tasks.transcribe.features import Sound
from p2pfleet.tasks.transcribe.graph_format import RATE, SHORT, TICK
from p2pfleet.tasks.transcribe.passes import runs
from p2pfleet.tasks.transcribe.timeline import size

FRAME, CONTEXT = 512, 64
"""The detector judges frames of 32 ms, each with the end of the one before."""
WHOLE_SAMPLES = 30 * RATE
"""A recording up to this length is one window, as in Whisper's own library."""
# In frames.
LONGEST, SHORTEST = 906, 470
"""A window ends after 15 to 29 s. Whisper leaves the last segment of a full one unfinished."""
MARGIN = 16
"""What is kept before and after speech."""
GAP, GAP_OF_FORMAT_1 = 94, 312
"""A window ends where 3 s are left out. Whisper's times could put a word on the wrong side."""
PAUSE = 16
"""A pause of half a second is as good for a cut as a longer one."""
SURE, LIKELY, SURE_FRAMES = 0.5, 0.3, 4
"""Speech is a run of likely frames with some sure ones."""
SECOND, OTHER_SECONDS = 31, 2
"""Sound without speech is counted where it stays loud for so long."""
LOUD_SHARE, AUDIBLE = 0.1, 1e-6
"""Loud is within 10 dB of a recording's median speech. Without speech, it is over -60 dBFS."""
CONTEXT_SAMPLES = 8 * RATE
"""The speech that tells the language of a short utterance."""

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
    """Cuts recordings.

    Args:
        everything: Send all but digital silence, whatever the ``detector`` says.
        contexts: Give short utterances some other speech, to tell their language.
        gap: A window ends where more frames than this are left out.
    """

    def __init__(
        self, detector: Detector, everything: bool = False, contexts: bool = False, gap: int = GAP
    ) -> None:
        self._detector, self._everything, self._contexts = detector, everything, contexts
        self._gap = gap

    def cut(self, blocks: Iterator[Array]) -> Iterator[Window]:
        """Yield the windows of one recording, or raise :class:`NothingToSend` if it has no speech.

        A window's ``more`` has its ``pieces`` of the recording, and the spans of possible
        ``speech`` in it. If everything is sent, it also has the ``detected`` speech, and the
        ``sound`` that is that or loud. The last has the recording's ``length`` and ``other_sound``.
        """
        first, meter, last = list[Array](), _Meter(), None
        while sum(map(len, first)) <= WHOLE_SAMPLES and (block := next(blocks, None)) is not None:
            first.append(block)
        frames = map(meter.add, self._frames(chain(first, blocks)))
        is_short = sum(map(len, first)) <= WHOLE_SAMPLES
        groups = (
            [np.concatenate([_NONE, *frames])] if is_short else _windows(_kept(frames), self._gap)
        )
        windows = (
            _window(group, speech, self._everything)
            for group in groups
            if (speech := _speech(group["score"]) | group["speech"]).any()
        )
        for window in _with_contexts(windows) if self._contexts and not is_short else windows:
            yield from [last] if last else ()
            last = window
        if last is None:
            remedy = f"; {option('vad', False)} sends it anyway" if meter.has_sound else ""
            fault = NothingToSend(NO_SPEECH_FOUND + remedy * (not self._everything))
            fault.more = meter.totals()
            raise fault
        yield last._replace(more=last.more | meter.totals())

    def _frames(self, blocks: Iterable[Array]) -> Iterator[Array]:
        detect = self._detector.start()
        rest, number = np.zeros(0, np.float32), 0
        for block in chain(blocks, [None]):
            rest = rest if block is None else np.concatenate([rest, block])
            size = len(rest) - (0 if block is None else len(rest) % FRAME)
            if size:
                frames = np.zeros(-(-size // FRAME), _NONE.dtype)
                frames["samples"] = np.pad(rest[:size], (0, -size % FRAME)).reshape(-1, FRAME)
                frames["voice"] = detect(np.ascontiguousarray(frames["samples"]))
                frames["score"] = frames["samples"].any(1) if self._everything else frames["voice"]
                frames["number"] = number + np.arange(len(frames))
                frames["count"] = np.minimum(FRAME, size - FRAME * np.arange(len(frames)))
                rest, number = rest[size:], number + len(frames)
                yield frames


_NONE = np.zeros(
    0,
    [
        ("samples", "f4", FRAME), ("count", "i4"), ("number", "i8"), ("voice", "f4"),
        ("score", "f4"), ("speech", "?"),
    ],
)  # fmt: skip


class _Meter:
    """Measures a recording's length, and its loud sound without speech. It keeps 1 MB an hour."""

    def __init__(self) -> None:
        self._length, self._frames = 0, [np.zeros((0, 2), np.float32)]
        self.has_sound = False

    def add(self, frames: Array) -> Array:
        self._length += int(frames["count"].sum())
        self._frames.append(np.c_[frames["samples"].var(axis=1), frames["score"]])
        self.has_sound = self.has_sound or bool(frames["samples"].any())
        return frames

    def totals(self) -> dict[str, int]:
        power, scores = np.concatenate(self._frames).T
        other = int(_other_sound(power, _speech(scores)).sum())
        return {"length": self._length, "other_sound": other * FRAME}


def _other_sound(power: Array, speech: Array) -> Array:
    """Tell which frames lie in whole seconds that are loud and have no ``speech``."""
    found, whole = np.zeros(len(power), bool), len(power) // SECOND * SECOND
    least = LOUD_SHARE * np.median(power[speech]) if speech.any() else AUDIBLE
    loud = power[:whole].reshape(-1, SECOND).mean(1) > least
    for start, end in runs(loud & ~speech[:whole].reshape(-1, SECOND).any(1)):
        found[start * SECOND : end * SECOND] = end - start >= OTHER_SECONDS
    return found


def _with_contexts(windows: Iterable[Window]) -> Iterator[Window]:
    """Give each window with little speech the speech up to it; the first ones also what follows."""
    waiting, recent = list[Any](), np.zeros(0, np.float32)
    for window in chain(windows, [None]):
        if window is not None:
            waiting.append(window)
            samples, _, speech, *_ = waiting[-1].item
            recent = np.concatenate([recent[-CONTEXT_SAMPLES:], *(samples[a:b] for a, b in speech)])
        # A window without detected speech does not wait, which bounds the memory.
        if window is None or len(recent) >= CONTEXT_SAMPLES or not speech:
            for one in waiting:
                is_short = 0 < size(one.item.speech) < min(SHORT * TICK, len(recent))
                context = recent[: CONTEXT_SAMPLES * is_short]
                yield one._replace(item=one.item._replace(context=context))
            waiting = []


def _speech(scores: Array) -> Array:
    speech = np.zeros(len(scores), bool)
    for start, end in runs(scores >= LIKELY):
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


def _windows(blocks: Iterable[Array], gap: int) -> Iterator[Array]:
    held = _NONE
    for block in blocks:
        held = np.concatenate([held, block])
        while end := _end(held, gap):
            yield held[:end]
            held = held[end:]
    yield held


def _end(frames: Array, gap: int) -> int:
    """Return where the window at the start of ``frames`` ends, or 0 if that is not known yet."""
    gaps = np.flatnonzero(np.diff(frames["number"][: LONGEST + 1]) > gap)
    if len(gaps):
        return int(gaps[0]) + 1
    if len(frames) <= LONGEST:
        return 0
    last = frames[SHORTEST:LONGEST]
    if pauses := runs(last["score"] < LIKELY):
        # A later cut means fewer windows: one frame of a pause is worth a second.
        start, end = max(pauses, key=lambda one: min(one[1] - one[0], PAUSE) + one[0] / 32)
        return SHORTEST + (start + end) // 2
    return SHORTEST + _quietest(last)


def _quietest(frames: Array) -> int:
    energy = np.convolve(np.square(frames["samples"]).sum(axis=1), np.ones(7), "valid")
    return int(energy.argmin()) + 3


def _window(frames: Array, speech: Array, everything: bool) -> Window:
    pieces = [
        [int(one["number"][0]) * FRAME, int(one["count"].sum())]
        for one in np.split(frames, np.flatnonzero(np.diff(frames["number"]) > 1) + 1)
    ]
    samples = frames["samples"].ravel()[: frames["count"].sum()]

    def spans(flags: Array) -> Any:
        return np.minimum(FRAME * np.array(runs(flags), int), len(samples)).tolist()

    more, wanted = {"pieces": pieces, "speech": spans(speech)}, speech
    if everything:
        detected = _speech(frames["voice"])
        loud = detected | _other_sound(frames["samples"].var(axis=1), detected)
        more |= {"detected": spans(detected), "sound": spans(loud)}
        wanted = loud & detected.any()  # or hours of noise would all be decoded twice
    middle = _middle(frames, np.flatnonzero(wanted))
    sound = Sound(samples, more["speech"][-1][1], spans(wanted), middle)
    return Window(sound, pieces[0][0], sum(pieces[-1]), more)


def _middle(frames: Array, speech: Array) -> int:
    """Return the quietest sample in the middle third of the frames ``speech``, or 0 for a few."""
    if len(speech) < 4 * SECOND:
        return 0
    start, end = speech[len(speech) // 3], speech[2 * len(speech) // 3]
    return int(start + _quietest(frames[start:end])) * FRAME
