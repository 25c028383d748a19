"""Implement ``Engine`` on a device, where the cache and the logits stay."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..generation.engine import Place, Step
from ..generation.layout import Array, Layout
from ..generation.loop import CHUNK_TOKENS
from ..generation.names import SEEN
from ..units import EngineFault
from .graph import Graph
from .hardware import Device, Placement, reporting_faults
from .logits import Logits, on_device
from .products import CHECKSUM_LIMIT, largest_error
from .program import Program
from .stacks import Buffer, Stacks


class DeviceEngine:
    """Runs a decoder whose attention writes into its cache. Its ``products`` must be placed first.

    Attributes:
        largest_error: Of all checksums so far.
    """

    spare_slots = 0

    def __init__(self, graph: Graph, layout: Layout, device: Device) -> None:
        self._stacks, self._names = Stacks(layout), [one.name for one in layout.caches]
        self.layout, self._device, self.largest_error = self._stacks.layout, device, 0.0
        self._decoder = Program(graph, layout.outputs, device)
        self._encoder = Program(graph, [SEEN] if layout.sees else [], device)
        programs = *self._decoder.with_branches(), *self._encoder.with_branches()
        self.products = [product for one in programs for product in one.products]
        constants = (array for one in programs for array in one.constants.values())
        self._uploaded: dict[int, Tensor | None] = dict.fromkeys(map(id, constants))
        self.wide_tokens = CHUNK_TOKENS

    def call_limits(self, tokens: int, rows: int) -> tuple[int, int]:
        return tokens, rows

    def clock_ns(self) -> int:
        return time.perf_counter_ns()

    @reporting_faults()
    def run(self, names: list[str], feeds: dict[str, Any]) -> list[Any]:
        assert names == [SEEN], "the decoder runs in place"
        put = Placement(self._device.upload, self._uploaded)
        (rows,) = self._encoder.launch(put, feeds)
        found = self._check(torch.cat((largest_error(put), put(rows).flatten())))
        return [found.reshape(tuple(rows.shape))]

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
    def _step(self, stacks: list[Tensor], feeds: dict[str, Array]) -> Logits:
        put = Placement(self._device.upload, self._uploaded)
        cache = self._stacks.by_name(stacks)
        logits, *present = self._decoder.launch(put, feeds | cache)
        for name, new in zip(self._names, present, strict=True):
            if new is not cache[name]:  # a state
                cache[name].copy_(new)
        self._check(largest_error(put))
        return on_device(self._device, logits)

    def _check(self, values: Tensor) -> Array:
        """Download a call's largest error and what follows it. End the child unless it is small."""
        found = self._device.download(values)
        if not (error := float(found[0])) <= CHECKSUM_LIMIT:  # also if it is not a number
            raise EngineFault("model", f"it computes wrongly: a checksum is off by {error:.2g}")
        self.largest_error = max(self.largest_error, error)
        return found[1:]
