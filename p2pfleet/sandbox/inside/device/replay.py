"""Replay the steps of a group as CUDA graphs, since launching their kernels takes most of the time.

A graph reads fixed tensors. The host's part of a call, such as masks and rotary tables, is recorded
by ``Placement.once``. A replay repeats that part with the new inputs, and copies its results into
those tensors. A graph is valid for one set of shapes and one cache.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from ..generation.layout import Array
from .hardware import Device, Placement

GRAPHS_MAX = 8
"""The most recently used graphs are kept. Each holds the memory of its logits."""

Launch = Callable[[Placement], list[Tensor]]
"""Queues a call on the device, and returns its results."""


class _Recording:
    """One captured call. ``put`` must have launched it once, so that capturing uploads nothing."""

    def __init__(
        self, device: Device, put: Placement, launch: Launch, feeds: Mapping[str, Array], pool: Any
    ) -> None:
        self._device, self._put, self._feeds = device, put, feeds
        put.checksums.clear()
        self.graph, self._results = device.capture(lambda: launch(put), pool)
        put.checksums.clear()

    def replay(self, feeds: Mapping[str, Array]) -> list[Tensor] | None:
        """Return the results for other ``feeds``, or ``None`` if they need other kernels."""
        new: dict[int, Any] = {id(self._feeds[name]): array for name, array in feeds.items()}
        uploads = []
        for make, arguments, result in self._put.made.values():
            if new.keys().isdisjoint(map(id, arguments)):
                continue
            given = [new.get(id(one), one) for one in arguments]
            if isinstance(result, Tensor):
                uploads.append((result, *given))
            elif isinstance(result, list):
                new.update(zip(map(id, result), make(*given), strict=True))
            else:
                new[id(result)] = make(*given)
        fixed = (np.array_equal(new.get(id(one), one), one) for one in self._put.read.values())
        if not (all(fixed) and all(tensor.shape == array.shape for tensor, array in uploads)):
            return None
        for tensor, array in uploads:
            tensor.copy_(self._device.upload(array))
        self.graph.replay()
        return [one.clone() for one in self._results]  # the next replay of any graph may reuse them


class Replays:
    """Launches each step the first time that its shapes occur, and captures it the second time."""

    def __init__(self, device: Device) -> None:
        self._device = device
        self._recordings: dict[Hashable, _Recording] = {}
        self._last: Hashable = None

    def run(
        self, put: Placement, launch: Launch, feeds: Mapping[str, Array], cache: Sequence[Tensor]
    ) -> list[Tensor]:
        """Return ``launch(put)``, which reads ``feeds`` and writes into ``cache``."""
        places = tuple((one.data_ptr(), one.shape) for one in cache)
        key = places, *((name, one.shape) for name, one in feeds.items())
        last, self._last = self._last, key
        if (recording := self._recordings.get(key)) and (found := recording.replay(feeds)):
            self._recordings[key] = self._recordings.pop(key)
            return found
        found = launch(put)
        if key == last and recording is None:
            # All graphs share one pool of memory, which lasts only as long as one of them.
            pool = next((one.graph.pool() for one in self._recordings.values()), None)
            self._recordings[key] = _Recording(self._device, put, launch, feeds, pool)
            self._recordings = dict(list(self._recordings.items())[-GRAPHS_MAX:])
        return found
