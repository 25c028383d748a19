"""The interface between the decoding loop and the engine that holds the model and its KV cache."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from .layout import Array, Layout

Step = Callable[[dict[str, Array]], Any]
"""Takes the inputs other than the cache, and returns the logits, whose rows suit ``queries``."""


class Place(NamedTuple):
    """A position in one row of a tensor of the KV cache."""

    tensor: Any
    row: int
    position: int = 0


class Engine(Protocol):
    """Runs a decoder. Of its cache's tensors the loop uses only ``shape``, ``dtype``, ``take``.

    Attributes:
        spare_slots: The room that a tree's cache gets beyond its need. If there is any, evicted
            slots stay in place until the cache is full, since :meth:`compact` is expensive.
        wide_tokens: If not 0, launching a call takes so long that it should hold this many tokens
            of a text or of a tree, or as many rows of a group.
    """

    layout: Layout
    spare_slots: int
    wide_tokens: int

    def call_limits(self, tokens: int, rows: int) -> tuple[int, int]:
        """Lower the new tokens and the rows of logits of a call to what the engine can take."""

    def clock_ns(self) -> int:
        """Read the clock by which units are charged."""

    def run(self, names: list[str], feeds: dict[str, Any]) -> list[Any]:
        """Return ``layout.outputs``, which ``names`` repeats: the logits and a longer cache."""

    def in_place(self, buffers: Sequence[Any], rows: int) -> Step:
        """Return a call that has the first ``rows`` of ``buffers`` as both past and present."""

    def zeros(self, shape: Sequence[int], dtype: np.dtype[Any], mapped: bool = False) -> Any:
        """Return a new tensor for the cache.

        A ``mapped`` one lies outside the heap, whose gaps would count against the memory limit.
        """

    def copy(self, target: Place, source: Place, count: int, axis: int) -> None:
        """Copy ``count`` positions, which lie along ``axis``; with axis 0, a state's whole row."""

    def compact(self, tensor: Any, kept: Array, width: int) -> Any:
        """Return a tensor of ``width`` positions that begins with those ``kept``, which ascend.

        ``tensor`` has the shape ``[1, heads, positions, size]``, and may be overwritten.
        """
