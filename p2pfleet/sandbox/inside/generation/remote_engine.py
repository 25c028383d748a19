"""Run a decoder in a browser, which keeps the KV cache on its GPU and returns only logits.

Each call is a bundle: a JSON ``script``, then the model's inputs. Operations on the cache wait for
the next call (``protocol/tab-connection.md``, *Decoders*).
"""

from __future__ import annotations

import itertools
import json
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import prod
from typing import Any

import numpy as np

from ..bundle import BadBundle, read_bundle
from ..units import ModelError, Result, Spec
from .engine import Place, Step
from .layout import Array, Layout
from .loop import CHUNK_TOKENS, FEW_LOGITS_ROWS
from .names import BIAS, POSITIONS
from .remote_graph import TABLE_ROWS

LOGITS_BYTES = 2**25
"""A call with tree attention asks for no more, unless ``FEW_LOGITS_ROWS`` are larger."""
_FLOAT = np.dtype(np.float32)


class RemoteTensor:
    """A float32 tensor in a buffer of the GPU, which is freed with this handle."""

    dtype = _FLOAT

    def __init__(self, engine: RemoteEngine, number: int, shape: Sequence[int]) -> None:
        self._engine, self.number, self.shape = engine, number, tuple(shape)
        engine.pending.append(["new", number, prod(shape) * _FLOAT.itemsize])

    def __del__(self) -> None:
        self._engine.pending.append(["free", self.number])

    def take(self, positions: Array, axis: int, width: int = 0) -> RemoteTensor:
        """Return a copy of some ``positions`` of the only row, padded to ``width``."""
        shape = *self.shape[:axis], width or len(positions), *self.shape[axis + 1 :]
        taken = self._engine.zeros(shape, _FLOAT)
        gaps = (np.flatnonzero(np.diff(positions) != 1) + 1).tolist()
        for start, stop in itertools.pairwise([0, *gaps, len(positions)]):
            source = Place(self, 0, int(positions[start]))
            self._engine.copy(Place(taken, 0, start), source, stop - start, axis)
        return taken


class RemoteEngine:
    """Implements ``Engine``.

    Args:
        call: Sends a bundle to the browser, and returns its answer.
        defaults: The values of the inputs that the loop may leave out.

    Attributes:
        pending: The operations for the next call.
        vocabulary: The width of the logits; 1 before the first call.
    """

    spare_slots = 2 * CHUNK_TOKENS
    wide_tokens = 0

    def __init__(
        self, call: Callable[[Result], memoryview], layout: Layout, defaults: Mapping[str, Array]
    ) -> None:
        self.layout, self._call, self._defaults = layout, call, defaults
        self.pending: list[list[Any]] = []
        self.vocabulary = 1
        self._numbers = itertools.count(1)

    def open(self, patches: Sequence[tuple[int, bytes]], on_cpu: Sequence[str]) -> None:
        """Load the model with these bytes written at their offsets, and some nodes ``on_cpu``."""
        self._send({"patches": [(at, list(data)) for at, data in patches], "on_cpu": on_cpu}, {})

    def call_limits(self, tokens: int, rows: int) -> tuple[int, int]:
        most = max(FEW_LOGITS_ROWS, LOGITS_BYTES // (self.vocabulary * _FLOAT.itemsize))
        return min(tokens, CHUNK_TOKENS), min(rows, most)

    def clock_ns(self) -> int:
        return time.perf_counter_ns()

    def run(self, names: list[str], feeds: dict[str, Any]) -> list[Any]:
        (rows, new), feeds, present = feeds["input_ids"].shape, dict(feeds), []
        past = [feeds.pop(one.name) for one in self.layout.caches]
        for one, tensor in zip(self.layout.caches, past, strict=True):
            shape = list(tensor.shape)
            shape[one.axis] = new + (0 if self.layout.appends else shape[one.axis])
            present.append(self.zeros(shape, _FLOAT))
        return [self._logits(past, present, rows, feeds), *present]

    def in_place(self, buffers: Sequence[Any], rows: int) -> Step:
        return partial(self._logits, buffers, buffers, rows)

    def zeros(
        self, shape: Sequence[int], dtype: np.dtype[Any], mapped: bool = False
    ) -> RemoteTensor:
        return RemoteTensor(self, next(self._numbers), shape)

    def copy(self, target: Place, source: Place, count: int, axis: int) -> None:
        if target.tensor is source.tensor:  # WebGPU copies only between two buffers
            shape = source.tensor.shape
            spare = Place(self.zeros((1, *shape[1:axis], count, *shape[axis + 1 :]), _FLOAT), 0)
            self.copy(spare, source, count, axis)
            source = spare
        shape = source.tensor.shape
        heads, size = prod(shape[1:axis]), prod(shape[axis + 1 :]) * _FLOAT.itemsize
        operation: list[Any] = ["copy", heads, count * size]
        for tensor, row, position in (target, source):
            stride = tensor.shape[axis] * size
            operation += tensor.number, row * heads * stride + position * size, stride
        self.pending.append(operation)

    def compact(self, tensor: RemoteTensor, kept: Array, width: int) -> RemoteTensor:
        return tensor.take(kept, 2, width)

    def _logits(
        self, past: Sequence[Any], present: Sequence[Any], rows: int, feeds: dict[str, Array]
    ) -> Array:
        tokens, layout = feeds["input_ids"], self.layout
        # A processor fails on such a token. A GPU would read another one, and give an answer.
        if not 0 <= tokens.min() <= tokens.max() < self.vocabulary:
            raise IndexError("a token is not in the model's vocabulary")
        if layout.tree_tokens:
            table_rows = np.arange(feeds[BIAS].shape[3], dtype=np.int32)
            if rows == 1:  # in a group, each token's position is its index in the cache
                table_rows[-tokens.size :] = feeds[POSITIONS][0]
            feeds = feeds | {TABLE_ROWS: table_rows}

        def bound(names: Sequence[str], tensors: Sequence[Any]) -> list[Any]:
            return [
                (name, one.number if all(one.shape) else 0, (rows, *one.shape[1:]))
                for name, one in zip(names, tensors, strict=True)
            ]

        operations, self.pending = self.pending, []
        script = {
            "operations": operations,
            "past": bound([one.name for one in layout.caches], past),
            "present": bound(layout.outputs[1:], present),
        }
        answer = self._send(script, {**self._defaults, **feeds})
        try:
            ((_, dtype, shape, start, _),) = read_bundle(answer)
        except (BadBundle, ValueError):
            raise ModelError("model", "the browser returned no logits") from None
        if dtype != _FLOAT.name or len(shape) != 3 or shape[0] != rows:
            raise ModelError("model", f"its logits have the shape {list(shape)} and type {dtype}")
        self.vocabulary = shape[2]
        return np.ndarray(shape, dtype, answer, start).copy()

    def _send(self, script: dict[str, Any], feeds: Mapping[str, Array]) -> memoryview:
        text = json.dumps(script, separators=(",", ":")).encode()
        values = {"script": np.frombuffer(text, np.uint8), **feeds}
        specs = tuple(Spec(name, one.dtype.name, one.shape) for name, one in values.items())
        return self._call(Result(specs, list(values.values())))
