"""Load a decoder onto a device, and implement ``Engine`` with a cache that stays there."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..generation.decoder import Decoder
from ..generation.engine import Place, Step
from ..generation.layout import Array, Layout
from ..generation.names import SEEN, SHARED
from ..generation.remote import describe
from ..terms import ChildLimits
from ..units import EngineFault
from .graph import Graph, read_graph, unsupported
from .hardware import Device, Placement, reporting_faults
from .products import CHECKSUM_LIMIT
from .program import Program


def load(
    model: memoryview, terms: ChildLimits, weights: memoryview | None, device: Device
) -> Decoder:
    """Admit a model and upload it. Raises ``ModelError`` or ``EngineFault``."""
    torch.set_float32_matmul_precision("highest")
    layout, described = describe(model, terms)
    if layout.grouping != SHARED or described.quantised:
        raise unsupported("a graph that is not from the converter's builder")
    if any(one.empty.dtype != np.float32 for one in layout.caches):
        raise unsupported("a cache that is not in float32")
    graph = read_graph(model, weights)
    with reporting_faults():
        engine = DeviceEngine(graph, layout, device)
        memory_bytes = device.cache_bytes(terms.memory_bytes - 3 * len(model)) + 3 * len(model)
    return Decoder(engine, described, terms._replace(memory_bytes=memory_bytes))


class Buffer:
    """A tensor of the cache, with the few methods of numpy's arrays that the loop uses."""

    dtype = np.dtype(np.float32)

    def __init__(self, device: Device, data: Tensor) -> None:
        self._device, self.data, self.shape = device, data, tuple(data.shape)

    def __len__(self) -> int:
        return int(self.shape[0])

    def __getitem__(self, rows: Sequence[int]) -> Buffer:
        return self.take(rows, 0)

    @reporting_faults()
    def __setitem__(self, rows: slice, value: Buffer | int) -> None:
        self.data[rows] = value.data if isinstance(value, Buffer) else value

    @reporting_faults()
    def take(self, positions: Sequence[int] | Array, axis: int) -> Buffer:
        """Return a copy of some ``positions``."""
        at = self._device.upload(np.array(positions, np.int64))
        return Buffer(self._device, self.data.index_select(axis, at))

    @reporting_faults()
    def copy(self) -> Buffer:
        """Return a copy."""
        return Buffer(self._device, self.data.clone())


class DeviceEngine:
    """Runs a decoder whose attention writes into its cache.

    Attributes:
        largest_error: Of all checksums so far.
    """

    spare_slots = 0

    def __init__(self, graph: Graph, layout: Layout, device: Device) -> None:
        self.layout, self._device, self.largest_error = layout, device, 0.0
        self._decoder = Program(graph, layout.outputs, device)
        self._encoder = Program(graph, [SEEN] if layout.sees else [], device)
        constants = *self._decoder.all_constants(), *self._encoder.all_constants()
        self._uploaded: dict[int, Tensor | None] = dict.fromkeys(map(id, constants))

    def call_limits(self, tokens: int, rows: int) -> tuple[int, int]:
        return tokens, rows

    def clock_ns(self) -> int:
        return time.perf_counter_ns()

    @reporting_faults()
    def run(self, names: list[str], feeds: dict[str, Any]) -> list[Any]:
        assert names == [SEEN], "the decoder runs in place"
        put = Placement(self._device.upload, self._uploaded)
        return [self._checked(put, *self._encoder.launch(put, feeds))]

    def in_place(self, buffers: Sequence[Any], rows: int) -> Step:
        return partial(self._step, [one.data[:rows] for one in buffers])

    @reporting_faults()
    def zeros(self, shape: Sequence[int], dtype: np.dtype[Any], mapped: bool = False) -> Buffer:
        return Buffer(self._device, self._device.zeros(shape))

    @reporting_faults()
    def copy(self, target: Place, source: Place, count: int, axis: int) -> None:
        into, taken = (
            one.data[row].narrow(axis - 1, at, count) if axis else one.data[row]
            for one, row, at in (target, source)
        )
        into.copy_(taken)

    @reporting_faults()
    def compact(self, tensor: Buffer, kept: Array, width: int) -> Buffer:
        room = 0, 0, 0, width - len(kept)
        return Buffer(self._device, torch.nn.functional.pad(tensor.take(kept, 2).data, room))

    @reporting_faults()
    def _step(self, past: list[Tensor], feeds: dict[str, Array]) -> Array:
        put = Placement(self._device.upload, self._uploaded)
        cache = {one.name: tensor for one, tensor in zip(self.layout.caches, past, strict=True)}
        logits, *present = self._decoder.launch(put, feeds | cache)
        for old, new in zip(past, present, strict=True):
            if new is not old:  # a state
                old.copy_(new)
        return self._checked(put, logits)

    def _checked(self, put: Placement, result: Tensor) -> Array:
        """Download a result together with its checksums, and return it only if they hold."""
        largest = torch.cat(put.errors).abs().max()
        found = self._device.download(torch.cat((result.flatten(), largest[None])))
        if not (error := float(found[-1])) <= CHECKSUM_LIMIT:  # also if it is not a number
            raise EngineFault("model", f"it computes wrongly: a checksum is off by {error:.2g}")
        self.largest_error = max(self.largest_error, error)
        return found[:-1].reshape(tuple(result.shape))
