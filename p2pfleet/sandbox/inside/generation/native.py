"""Load a child's model into onnxruntime, and run a decoder there."""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from contextlib import suppress
from math import prod
from typing import Any

import numpy as np
import onnxruntime as ort

from ..model import Model
from ..terms import ChildLimits
from ..units import UnitModel
from ..work import output_shapes
from .decoder import Decoder, Graph
from .engine import Place, Step
from .layout import Array, Layout

SAMPLING_BYTES = 8 * 2**20
"""Four arrays of float64 over the largest vocabularies."""


def load(model: memoryview, terms: ChildLimits, weights: memoryview | None = None) -> UnitModel:
    """Load a child's model as its terms say. Raises :class:`ModelError`."""
    loaded = Model(
        model.tobytes,
        contrib_ops=terms.contrib_ops,
        full_optimization=terms.full_optimization,
        weights=weights,
        prepack=terms.prepack,
        threads=terms.threads,
        varying_shapes=terms.decoding is not None,
    )
    if terms.decoding is None:
        return loaded
    _keep_freed_memory()
    metadata = loaded.session.get_modelmeta().custom_metadata_map
    optional = [one.name for one in loaded.session.get_overridable_initializers()]
    layout = Layout(loaded.inputs, loaded.outputs, lambda: output_shapes(model), metadata, optional)
    graph = Graph(metadata, loaded.needs, loaded.quantised, loaded.packed_bytes)
    return Decoder(NativeEngine(loaded, layout), graph, terms)


def _keep_freed_memory() -> None:
    """Stop malloc from returning the arrays of each sampled token to the kernel.

    Faulting them in again takes three times as long as sampling. glibc keeps up to twice the
    largest block that it has freed; a fixed threshold would stop it from adapting to larger ones.
    """
    with suppress(MemoryError):
        np.empty(SAMPLING_BYTES, np.uint8)


class NativeEngine:
    """Implements ``Engine`` with a cache of numpy arrays."""

    spare_slots = 0
    wide_tokens = 0

    def __init__(self, model: Model, layout: Layout) -> None:
        self.layout, self._model = layout, model

    def call_limits(self, tokens: int, rows: int) -> tuple[int, int]:
        return tokens, rows

    def clock_ns(self) -> int:
        return self._model.clock_ns()

    def run(self, names: list[str], feeds: dict[str, Any]) -> list[Any]:
        values: list[Any] = self._model.session.run(names, feeds)
        return values

    def in_place(self, buffers: Sequence[Any], rows: int) -> Step:
        session, layout = self._model.session, self.layout
        binding, options = session.io_binding(), ort.RunOptions()
        if len(buffers[0]) < rows:
            # A tree with states. The arena doubles for its paths, and would starve the next call.
            options.add_run_config_entry("memory.enable_memory_arena_shrinkage", "cpu:0")
        binding.bind_output("logits")
        for one, name, buffer in zip(layout.caches, layout.outputs[1:], buffers, strict=True):
            value = ort.OrtValue.ortvalue_from_numpy(buffer[:rows])
            binding.bind_ortvalue_input(one.name, value)
            binding.bind_ortvalue_output(name, value)

        def step(feeds: dict[str, Array]) -> Array:
            for name, array in feeds.items():
                # bind_cpu_input does not know the inputs that have a default.
                binding.bind_ortvalue_input(name, ort.OrtValue.ortvalue_from_numpy(array))
            session.run_with_iobinding(binding, options)
            logits: Array = binding.get_outputs()[0].numpy()
            return logits

        return step

    def zeros(self, shape: Sequence[int], dtype: np.dtype[Any], mapped: bool = False) -> Array:
        if not mapped:
            return np.zeros(shape, dtype)
        memory = mmap.mmap(-1, prod(shape) * dtype.itemsize, access=mmap.ACCESS_COPY)
        return np.ndarray(shape, dtype, memory)

    def copy(self, target: Place, source: Place, count: int, axis: int) -> None:
        between = (slice(None),) * (axis - 1)
        into, taken = (
            tensor[(row, *between, slice(at, at + count))] if axis else tensor[row]
            for tensor, row, at in (target, source)
        )
        into[...] = taken

    def compact(self, tensor: Array, kept: Array, width: int) -> Array:
        if tensor.shape[2] == width:
            target, unmoved = tensor, int((kept == np.arange(len(kept))).sum())
        else:
            target, unmoved = np.zeros((*tensor.shape[:2], width, tensor.shape[3]), tensor.dtype), 0
        target[:, :, unmoved : len(kept)] = tensor.take(kept[unmoved:], 2)
        return target
