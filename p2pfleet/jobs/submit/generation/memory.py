"""Fit a job's memory limit to a decoder that reads prompts into one cache, in place."""

from __future__ import annotations

from functools import partial

from p2pfleet.adapters.sandbox.inside.admission.protobuf import Wire
from p2pfleet.adapters.sandbox.inside.generation.layout import Layout
from p2pfleet.adapters.sandbox.inside.generation.loop import SAVED_STATES
from p2pfleet.adapters.sandbox.inside.generation.names import GROUPING, SHARED
from p2pfleet.adapters.sandbox.inside.generation.remote_graph import read_metadata
from p2pfleet.adapters.sandbox.inside.reading import declared
from p2pfleet.adapters.sandbox.inside.units import Spec
from p2pfleet.adapters.sandbox.inside.work import output_shapes
from p2pfleet.core.model.memory import COPIED_CACHES, SMALL_CACHE_BYTES
from p2pfleet.core.model.needs import IN_PLACE


def in_place_layout(model: bytes) -> Layout | None:
    """Return the layout of a decoder that a sandbox has loaded, if it reads in place."""
    if dict(read_metadata(Wire(model))).get(GROUPING) != SHARED:
        return None
    inputs, outputs = ([Spec(*one) for one in specs] for specs in declared(model))
    return Layout(inputs, outputs, partial(output_shapes, model))


def needed_memory(
    layout: Layout, tokens: int, alone: int, peak: int
) -> tuple[int, tuple[str, ...]]:
    """Return the bytes that a unit needs, and the needs that follow from that.

    Args:
        tokens: The length of the longest text.
        alone: The trial's peak after reading it.
        peak: The peak after it was also copied into a group, which a unit can do without.
    """
    cache = layout.token_bytes * tokens
    if cache > SMALL_CACHE_BYTES:
        return alone + (len(SAVED_STATES) - 1) * layout.state_bytes, (IN_PLACE,)
    return max(peak, alone + (COPIED_CACHES - 1) * cache), ()
