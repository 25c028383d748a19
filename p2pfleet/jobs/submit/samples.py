"""Pick the units that the trial runs, while the inputs stream past."""

from __future__ import annotations

from typing import NamedTuple

from p2pfleet.adapters.sandbox.inside.bundle import BadBundle, BundleReader, Entry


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
        self._reader = BundleReader()
        self._last: list[Entry] = []

    def add(self, sample: Sample) -> None:
        """Consider the next unit."""
        if len(self._first) < self._leading:
            self._first.append(sample)
        try:
            entries = self._reader.read(memoryview(sample.inputs))
        except BadBundle:  # the sandbox will say what is wrong with it
            return
        if entries is self._last:
            return
        self._last = entries
        tensors = [(one.stop - one.start, max(one.shape[1:], default=1)) for one in entries]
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
