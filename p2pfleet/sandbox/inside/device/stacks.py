"""Keep the caches of many layers side by side in one tensor.

The loop copies a row in every tensor of the cache when it joins or leaves a group. With one tensor
for each layer, launching those copies would take as long as computing the row's answer.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Sequence

import numpy as np
from torch import Tensor

from ..generation.layout import Array, Cache, Layout
from .hardware import Device, reporting_faults

STACKS = 4
"""Caches of one shape form so many stacks. One at a time exists twice while they are resized."""


class Stacks:
    """Joins the caches of a layout along their last axis.

    Attributes:
        layout: The layout for the loop, whose caches are the stacks.
    """

    def __init__(self, layout: Layout) -> None:
        alike: dict[tuple[int, ...], list[Cache]] = defaultdict(list)
        for one in layout.caches:
            alike[one.empty.shape].append(one)
        self._members = [
            caches[at::STACKS] for caches in alike.values() for at in range(STACKS)[: len(caches)]
        ]
        self.layout = copy.copy(layout)
        self.layout.caches = [_stacked(members[0], len(members)) for members in self._members]

    def by_name(self, stacks: Sequence[Tensor]) -> dict[str, Tensor]:
        """Return each of the model's caches as a view of its stack."""
        return {
            one.name: view
            for members, stack in zip(self._members, stacks, strict=True)
            for one, view in zip(members, stack.chunk(len(members), -1), strict=True)
        }


def _stacked(first: Cache, count: int) -> Cache:
    *shape, last = first.empty.shape
    return first._replace(empty=np.broadcast_to(np.float32(0), (*shape, count * last)))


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
