"""Compute Whisper's log-mel features on the publisher: they are smaller than the samples."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.builder import Encoder
from p2pfleet.tasks.sources import BadItem
from p2pfleet.tasks.transcribe.graph_format import FRAMES, HOP, LEVELS, QUIETEST, TICK, TICKS

FFT = 400
ROWS_BY_WEIGHTS = ((10**8, 8), (3 * 10**8, 4))
"""Windows that are decoded together, which reads the weights once. A larger model takes one."""


class Sound(NamedTuple):
    """The ``samples`` of a window.

    Attributes:
        spoken: The sample at which its last possible speech ends.
        speech: The spans that must get a text.
        middle: Where it is best cut in two; 0 if it is too short for that.
        context: Other speech of the recording, which tells the language of a short utterance.
    """

    samples: Array
    spoken: int
    speech: Sequence[Sequence[int]] = ()
    middle: int = 0
    context: Array = np.zeros(0, np.float32)


class FeatureEncoder(Encoder):
    """Turns windows into the inputs of ``whisper_graph``.

    Args:
        filters: The model's mel filters, [201, mels].
        task: The tokens of the language, or -1 to detect it, and of the task.
        weights: The model's number of weights.
        prompt: The tokens before those. A graph of format 1 has none.
        bits: 8 or 16, for each level.
    """

    window, first_part = 64, 64 * FRAMES

    def __init__(
        self,
        filters: Array,
        task: tuple[int, int],
        weights: int,
        prompt: Sequence[int] = (),
        bits: int = 8,
    ) -> None:
        self.notes: list[str] = []
        self._filters, self._task, self._prompt, self._bits = filters, task, prompt, bits
        self._rows = next((rows for most, rows in ROWS_BY_WEIGHTS if weights <= most), 1)

    def encode(self, items: Sequence[Any]) -> list[Array | BadItem]:
        """Return a header for each :class:`Sound`, then its frames, each with a flag for speech."""
        return [self._row(Sound(*one)) for one in items]

    def _row(self, sound: Sound) -> Array:
        length = min(TICKS, len(sound.samples) // TICK + 2)
        levels, context = self._levels(sound.samples), sound.context[: (TICKS - length) * TICK]
        floor = max(0, levels.max() - 8 * LEVELS)
        if len(context):
            padded = np.pad(levels, ((0, 2 * length - len(levels)), (0, 0)))
            levels = np.r_[padded, self._levels(context)]
        row = np.pad((levels - floor).clip(0, 2**16 - 1), ((1, 0), (0, 1))).astype(np.uint16)
        middle = sound.middle // TICK or length
        row[0, :5] = floor, sound.spoken // HOP, length, middle, len(context) // TICK
        for start, end in sound.speech:
            row[1 + start // HOP : 1 + end // HOP, -1] = 1
        return row

    def _levels(self, samples: Array) -> Array:
        count = min(FRAMES, len(samples) // HOP + 3)  # later frames hear only the padding
        padded = np.pad(samples.astype(np.float64), (0, min(3 * FFT, FRAMES * HOP - len(samples))))
        frames = sliding_window_view(np.pad(padded, FFT // 2, "reflect"), FFT)[::HOP][:count]
        spectrum = np.fft.rfft(frames * np.hanning(FFT + 1)[:-1])
        # Not a matrix product: the threads of BLAS would spin on every core.
        power = spectrum.real.T**2 + spectrum.imag.T**2
        mels = np.stack(
            [(power[one > 0] * one[one > 0, None]).sum(0) for one in self._filters.T], 1
        )
        return np.asarray(np.rint((np.log10(mels.clip(10.0**QUIETEST, 1e5)) - QUIETEST) * LEVELS))

    def rows_per_unit(self, longest: Array, large: bool) -> int:
        """Return how many windows a unit may have."""
        return self._rows

    def batch(self, rows: Sequence[Array]) -> dict[str, Array]:
        """Return the frames of ``rows`` end to end, and what the graph must know of each."""
        if not self._prompt:
            return self._batch_of_format_1(rows)
        starts, windows = np.cumsum([0, *(len(row) - 1 for row in rows)]), []
        speech = np.zeros((len(rows), TICKS), np.uint8)
        for at, row in enumerate(rows):
            floor, spoken, length, *more = row[0, :5]
            windows.append((*starts[at : at + 2], floor, *self._task, length, spoken // 2, *more))
            speech[at, :length] = row[1 : 1 + 2 * length : 2, -1]
        levels = np.concatenate([row[1:, :-1] for row in rows])
        digits = (
            divmod(levels, 256) if self._bits == 16 else [(levels.clip(0, 65_407) + 128) // 256]
        )
        return {
            "windows": np.array(windows, np.int32), "speech": speech,
            "prompt": np.array([self._prompt], np.int32), "mels": np.array([digits], np.uint8),
        }  # fmt: skip

    def _batch_of_format_1(self, rows: Sequence[Array]) -> dict[str, Array]:
        starts, mels = np.cumsum([0, *map(len, rows)]), np.concatenate(rows)[:, :-1]
        mels[starts[:-1], 2:] = 0
        windows = [(*starts[at : at + 2], *self._task, row[0, 1]) for at, row in enumerate(rows)]
        return {"windows": np.array(windows, np.int32), "mels": mels[None]}
