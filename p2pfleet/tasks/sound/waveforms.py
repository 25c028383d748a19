"""Cut recordings into windows of one length, for a model that takes a waveform.

A unit has each sample once, and the graph cuts the windows out of them. Samples travel in 16 bits
with a power of two for each block. That is exact for 16-bit sound, and keeps quiet passages.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import ceil
from typing import TYPE_CHECKING

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.builder import Encoder, JobBuilder
from p2pfleet.tasks.model_config import interpreting, read_json
from p2pfleet.tasks.options import RATES, MediaOptions
from p2pfleet.tasks.sound.windows import Window, read_windows
from p2pfleet.tasks.sources import BadItem

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph

SPANS, SAMPLES, SCALES = "p2pfleet.spans", "p2pfleet.samples", "p2pfleet.scales"
BLOCK = 256
UNIT_S, UNIT_WINDOWS = 60, 64
"""A unit has at most so many seconds of new sound, and so many windows."""
UNIT_SAMPLES = 2**21
WINDOW_SAMPLES_MAX = 2**23
LIBRARY_WINDOW_S = 10.0
SHORTEST_S = 0.1
"""Convolutions need some samples, so a shorter window is padded in any model."""

_WAV2VEC2 = "Wav2Vec2FeatureExtractor"
_USUAL_RATES = 8_000, 16_000, 22_050, 24_000, 32_000, 44_100, 48_000
_PUBLISHED = {
    6_522: ("BirdNET 2.4", 48_000),
    11_560: ("BirdNET 3.0", 32_000),
    14_795: ("Perch 2", 32_000),
}
"""The names and rates of models that state no rate, by their number of classes."""


class WaveformEncoder(Encoder):
    """Turns recordings into the input of ``graph``, and prepends the cutting of windows to it."""

    def __init__(self, graph: Graph, job: JobBuilder, options: MediaOptions) -> None:
        from p2pfleet.tasks.graph import Value

        self.notes: list[str] = []
        self._job, self._column, old = job, options.column, graph.inputs[0]
        self._track = options.track
        config = read_json(job.model, "preprocessor_config.json")
        unnamed = _WAV2VEC2 if "do_normalize" in config else None  # as in its first releases
        extractor, sizes = config.get("feature_extractor_type", unnamed), old.shape[1:]
        axes = [size for size in sizes if size != 1] if sizes else old.shape
        if len(graph.inputs) > 1 or len(axes) != 1 or extractor not in (None, _WAV2VEC2):
            raise usage_error(
                f"{graph.name} does not take a plain waveform: its inputs are {graph.inputs}.",
                "Use a model with one floating-point input [batch, samples], or give the "
                "original's hub name, which is converted automatically.",
            )
        if graph.opset < 11:
            raise usage_error(
                f"{graph.name} uses opset {graph.opset}; sound needs 11 or later.",
                "Export the model to ONNX again.",
            )
        with interpreting(job.model, "preprocessor_config.json"):
            stated = int(config.get("sampling_rate") or 0)
            longest = int(config.get("longest_window") or 0)
        self._rate = int(_rate(graph, options.rate, stated))
        usual = axes[0] or longest or (round(LIBRARY_WINDOW_S * self._rate) if extractor else 0)
        self._size = round(options.window * self._rate) if options.window else usual
        self._hop = self._size - round(options.overlap * self._rate)
        if not stated:
            self._check_rate(graph, axes[0])
        self._check_window(graph, axes[0], longest or WINDOW_SAMPLES_MAX)
        # transformers gives a short recording to its model as it is.
        as_it_is = (extractor or longest) and not axes[0]
        self._least = ceil(SHORTEST_S * self._rate) if as_it_is else self._size
        most = min(UNIT_S * self._rate, UNIT_SAMPLES)
        self._per_unit = max(1, min(UNIT_WINDOWS, most // self._hop))
        self.window = min(8 * self._per_unit, max(8, 16 * UNIT_SAMPLES // self._size))
        self.first_part = 2 * self.window * self._size
        job.about["rate"] = self._rate

        graph.batch = (graph.batch or 1) if sizes else 1  # one at a time needs the least memory
        rows = [self._cut_out(graph, at) for at in range(graph.batch)]
        values = graph.add("Concat", *rows, axis=0)
        if extractor and config.get("do_normalize", True):
            values = graph.add("Sub", values, graph.along("ReduceMean", values, 1))
            variance = graph.along("ReduceMean", graph.add("Mul", values, values), 1)
            deviation = graph.add("Sqrt", graph.add("Add", variance, graph.constant(1e-7)))
            values = graph.add("Div", values, deviation)
        shape = [graph.batch, *(1 if size == 1 else -1 for size in sizes)] if sizes else [-1]
        values = graph.add("Reshape", values, graph.constant(shape, np.int64))
        new = Value(SPANS, np.dtype(np.int64), (graph.batch, 2))
        graph.feed(old, new, graph.cast(values, old.dtype))

    def _check_rate(self, graph: Graph, fixed: int | None) -> None:
        """Question a rate that only the user states. With a wrong one, a job ends normally."""
        given, advice = option("rate", self._rate), _rate_advice(graph)
        name, known = _published(graph)
        if fixed and fixed != self._size and known != self._rate:
            # Never give the length at this rate: a window of that length would pass the check.
            seconds = self._size / self._rate
            fitting = [rate for rate in _USUAL_RATES if round(rate * seconds) == fixed]
            if fitting and not name:
                advice += f" If it hears {seconds:g} s, that is {option('rate', fitting[0])}."
            raise usage_error(
                f"{graph.name} takes {fixed:,} samples, but {seconds:g} s at {given} are "
                f"{self._size:,}.",
                advice,
            )
        # Most models hear a whole number of seconds.
        whole = [rate for rate in (*_USUAL_RATES, self._rate) if fixed and not fixed % rate]
        if (likely := [known] if name else whole) and self._rate not in likely:
            self._job.assumptions.append(
                f"{given} is probably wrong for {graph.name}, which would make the results "
                f"meaningless. {advice}"
            )
        elif not name:
            self._job.notes.append(
                f"{graph.name} states no sample rate, so {given} cannot be checked. It must be "
                "the rate that the model was trained at, not that of the recordings"
            )

    def _check_window(self, graph: Graph, fixed: int | None, longest: int) -> None:
        def seconds(samples: int) -> str:
            return f"{samples / self._rate:g} s at {self._rate:,} Hz"

        if not self._size:
            raise usage_error(
                f"{graph.name} does not state the length of the sound that it takes.",
                f"Give {option('window')} in seconds, as the model's documentation states it.",
            )
        if fixed not in (None, self._size) or self._size > longest:
            takes = seconds(fixed) if fixed else f"at most {seconds(longest)}"
            raise usage_error(
                f"{graph.name} takes {takes}, but a window has {seconds(self._size)}.",
                f"{'Omit' if fixed else 'Shorten'} {option('window')}.",
            )
        if 100 * self._hop < self._size:
            raise usage_error(
                f"{option('overlap')} is over 99 % of the window, which has {seconds(self._size)}.",
                "Give a shorter overlap, in seconds.",
            )

    @staticmethod
    def _cut_out(graph: Graph, at: int) -> str:
        """Append the nodes that give window ``at`` of a batch, as float32 [1, samples]."""
        span = graph.add("Gather", SPANS, graph.constant(at, np.int64))
        start, end = (graph.add("Gather", span, graph.constant(n, np.int64)) for n in (0, 1))
        places = graph.add("Range", start, end, graph.constant(1, np.int64))
        blocks = graph.add("Div", places, graph.constant(BLOCK, np.int64))
        codes = graph.cast(graph.add("Gather", SAMPLES, places, axis=1))
        return graph.add("Mul", codes, graph.add("Gather", SCALES, blocks, axis=1))

    def write(self, graph: Graph) -> None:
        """Write the finished ``graph`` and the job's recordings."""
        from p2pfleet.tasks.graph import Value

        for name, dtype in ((SAMPLES, np.int16), (SCALES, np.float32)):
            graph.add_input(Value(name, np.dtype(dtype), (1, None)))
        windows = read_windows(self._job, self._column, self._rate, self.cut, self._track)
        self._job.write_batches(graph, self, windows)

    def cut(self, blocks: Iterator[Array]) -> Iterator[Window]:
        """Yield windows until one reaches the recording's end; that one is padded with silence."""
        rest, start, covered = np.zeros(0, np.float32), 0, 0
        for block in blocks:
            rest = np.concatenate([rest, block])
            while len(rest) >= self._size:
                covered = start + self._size
                yield Window(rest[: self._size], start, covered)
                rest, start = rest[self._hop :], start + self._hop
        if start + len(rest) > covered:
            yield Window(
                np.pad(rest, (0, max(0, self._least - len(rest)))), start, start + len(rest)
            )

    def encode(self, items: Sequence[object]) -> list[Array | BadItem]:
        """Return the windows as they are."""
        return list(map(np.asarray, items))

    def rows_per_unit(self, longest: Array, large: bool) -> int:
        """Return how many windows a unit may have."""
        return self._per_unit

    def batch(self, rows: Sequence[Array]) -> dict[str, Array]:
        """Return the samples of ``rows``, without those that a row shares with the one before."""
        pieces, spans, end, shared = [], [], 0, self._size - self._hop
        for before, row in zip([np.zeros(0), *rows], rows, strict=False):
            follows = len(row) > shared and np.array_equal(before[self._hop :], row[:shared])
            if shared and follows:
                pieces.append(row[shared:])
            else:  # it shares no block with another recording, which may be louder
                pieces += np.zeros(gap := -end % BLOCK, np.float32), row
                end += gap
            end += len(pieces[-1])
            spans.append((end - len(row), end))
        blocks = np.pad(np.concatenate(pieces), (0, -end % BLOCK)).reshape(-1, BLOCK)
        peaks = np.maximum(blocks.max(axis=1), blocks.min(axis=1) * np.float32(-32767 / 32768))
        scales = np.ldexp(np.float32(1), np.frexp(peaks)[1].clip(-100) - 15)
        codes = np.rint(blocks / scales[:, None]).clip(-32768, 32767).astype(np.int16)
        return {SPANS: np.array(spans), SAMPLES: codes.reshape(1, -1), SCALES: scales[None]}


def _rate(graph: Graph, given: int | None, stated: int) -> int:
    if given and stated and given != stated:
        raise usage_error(
            f"{graph.name} takes sound at {stated:,} Hz, not at {given:,}.",
            f"Omit {option('rate')}: recordings are resampled to the model's rate.",
        )
    if (rate := given or stated) not in RATES:
        raise usage_error(
            f"{graph.name} takes {graph.inputs[0]}, which may be a waveform, but states no rate.",
            f"{_rate_advice(graph)} Run a model that does not take sound with submit.",
        )
    return rate


def _published(graph: Graph) -> tuple[str, int]:
    """Return the name and rate of the published model that ``graph`` resembles, or ("", 0)."""
    widths = (one.shape[-1] or 0 for one in graph.outputs if one.shape)
    return next((_PUBLISHED[width] for width in widths if width in _PUBLISHED), ("", 0))


def _rate_advice(graph: Graph) -> str:
    name, rate = _published(graph)
    if name:
        return f"It has as many classes as {name}, which needs {option('rate', rate)}."
    return f"Set {option('rate')} to the rate in the model's documentation, not the recordings'."
