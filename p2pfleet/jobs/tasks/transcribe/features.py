"""Compute Whisper's log-mel features on the publisher: they are half as large as the samples."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from p2pfleet.adapters.inputs import Array
from p2pfleet.jobs.tasks.builder import Encoder
from p2pfleet.jobs.tasks.sources import BadItem
from p2pfleet.jobs.tasks.transcribe.segments import FRAMES, HOP, LEVELS, QUIETEST

FFT = 400
ROWS_BY_WEIGHTS = ((10**8, 8), (3 * 10**8, 4))
"""Windows that are decoded together, which reads the weights once. A larger model takes one."""


class FeatureEncoder(Encoder):
    """Turns windows into the inputs of ``whisper_graph``.

    Args:
        filters: The model's mel filters, [201, mels].
        prompt: The tokens of the language and of the task; -1 for one that is not given.
        weights: The model's number of weights.
    """

    window, first_part = 64, 64 * FRAMES

    def __init__(self, filters: Array, prompt: tuple[int, int], weights: int) -> None:
        self.notes: list[str] = []
        self._filters, self._prompt = filters, prompt
        self._rows = next((rows for most, rows in ROWS_BY_WEIGHTS if weights <= most), 1)

    def encode(self, items: Sequence[Any]) -> list[Array | BadItem]:
        """Return the frames of each window, after one with their floor and the end of speech."""
        return [self._features(samples, spoken) for samples, spoken in items]

    def _features(self, samples: Array, spoken: int) -> Array:
        count = min(FRAMES, len(samples) // HOP + 3)  # later frames hear only the padding
        padded = np.pad(samples.astype(np.float64), (0, min(3 * FFT, FRAMES * HOP - len(samples))))
        frames = sliding_window_view(np.pad(padded, FFT // 2, "reflect"), FFT)[::HOP][:count]
        spectrum = np.fft.rfft(frames * np.hanning(FFT + 1)[:-1])
        # Not a matrix product: the threads of BLAS would spin on every core.
        power = spectrum.real.T**2 + spectrum.imag.T**2
        mels = np.stack(
            [(power[one > 0] * one[one > 0, None]).sum(0) for one in self._filters.T], 1
        )
        levels = np.rint((np.log10(mels.clip(10.0**QUIETEST, 1e5)) - QUIETEST) * LEVELS)
        head = np.zeros((1, mels.shape[1]))
        floor = head[0, 0] = max(0, levels.max() - 8 * LEVELS)
        head[0, 1] = spoken // HOP
        return np.r_[head, (levels - floor).clip(0)].astype(np.uint16)  # type: ignore[no-any-return]

    def rows_per_unit(self, longest: Array, large: bool) -> int:
        """Return how many windows a unit may have."""
        return self._rows

    def batch(self, rows: Sequence[Array]) -> dict[str, Array]:
        """Return the frames of ``rows`` end to end, and what the graph must know of each."""
        starts = np.cumsum([0, *map(len, rows)])
        windows = [(*starts[at : at + 2], *self._prompt, row[0, 1]) for at, row in enumerate(rows)]
        return {"windows": np.array(windows, np.int32), "mels": np.concatenate(rows)[None]}
