"""Pick the units that the trial runs, while the inputs stream past."""

from __future__ import annotations

from typing import NamedTuple

from p2pfleet.adapters.sandbox.inside.bundle import read_bundle


class Sample(NamedTuple):
    """One unit of the job, with its input in the clear."""

    number: int
    name: str
    inputs: bytes


class Samples:
    """Keeps the ``leading`` units, the largest, and the one with the longest sequences.

    The last two differ when units hold equally many tokens: attention grows with the square of
    the length. Of equal units the earliest is kept, so a uniform job has no further sample.
    """

    def __init__(self, leading: int = 1) -> None:
        self._leading = leading
        self._first: list[Sample] = []
        self._best: dict[str, tuple[int, Sample]] = {}

    def add(self, sample: Sample) -> None:
        """Consider the next unit."""
        if len(self._first) < self._leading:
            self._first.append(sample)
        tensors = [
            (entry.stop - entry.start, max(entry.shape[1:], default=1))
            for entry in read_bundle(memoryview(sample.inputs))
        ]
        scores = {
            "largest": sum(size for size, _ in tensors),
            "longest": sum(size * length for size, length in tensors),
        }
        for kind, score in scores.items():
            if kind not in self._best or score > self._best[kind][0]:
                self._best[kind] = score, sample

    def chosen(self) -> list[Sample]:
        """Return the samples in the order of their units."""
        best = (sample for _, sample in self._best.values())
        return sorted({sample.number: sample for sample in (*self._first, *best)}.values())
