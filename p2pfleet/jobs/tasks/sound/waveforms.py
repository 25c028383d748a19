"""Cut recordings into windows of one length, for a model that takes a waveform.

A unit has each sample once, and the graph cuts the windows out of them. Samples travel in 16 bits
with a power of two for each block. That is exact for 16-bit sound, and keeps quiet passages.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import ceil
from typing import TYPE_CHECKING

import numpy as np

from p2pfleet.adapters.inputs import Array
from p2pfleet.core.errors import option, usage_error
from p2pfleet.jobs.task_options import RATES, MediaOptions
from p2pfleet.jobs.tasks.builder import Encoder, JobBuilder
from p2pfleet.jobs.tasks.model_config import interpreting, read_json
from p2pfleet.jobs.tasks.sound.windows import Window, read_windows
from p2pfleet.jobs.tasks.sources import BadItem

if TYPE_CHECKING:
    from p2pfleet.jobs.tasks.graph import Graph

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


class WaveformEncoder(Encoder):
    """Turns recordings into the input of ``graph``, and prepends the cutting of windows to it."""

    def __init__(self, graph: Graph, job: JobBuilder, options: MediaOptions) -> None:
        from p2pfleet.jobs.tasks.graph import Value

        self.notes: list[str] = []
        self._job, self._column, old = job, options.column, graph.inputs[0]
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

    def _check_window(self, graph: Graph, fixed: int | None, longest: int) -> None:
        def seconds(samples: int) -> str:
            return f"{samples / self._rate:g} s at {self._rate:,} Hz"

        if not self._size:
            raise usage_error(
                f"{graph.name} does not state the length of the sound that it takes.",
                f"Give it in seconds, as in {option('window', 3)}.",
            )
        if fixed not in (None, self._size) or self._size > longest:
            takes = seconds(fixed) if fixed else f"at most {seconds(longest)}"
            raise usage_error(
                f"{graph.name} takes {takes}, but a window has {seconds(self._size)}.",
                f"Correct {option('window')} or {option('rate')}.",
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
        from p2pfleet.jobs.tasks.graph import Value

        for name, dtype in ((SAMPLES, np.int16), (SCALES, np.float32)):
            graph.add_input(Value(name, np.dtype(dtype), (1, None)))
        windows = read_windows(self._job, self._column, self._rate, self.cut)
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
            f"For sound, give the model's sample rate, as in {option('rate', 32000)}. Run any "
            "other model with submit.",
        )
    return rate
