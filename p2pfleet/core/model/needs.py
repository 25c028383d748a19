"""Needs: what a job uses that not every volunteer accepts (``protocol/offers.md``)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

CONTRIB_OPS = "contrib_ops"
"""The model uses ``com.microsoft`` operators."""
ALL_CONTRIB_OPS = "all_contrib_ops"
"""Some of these are not on the reviewed list."""
MANY_TENSORS = "many_tensors"
"""The model has more than 64 inputs or outputs."""
BATCHES = "batches"
"""Each unit is a batch of items."""
FULL_OPTIMIZATION = "full_optimization"
"""The model runs at onnxruntime's highest optimisation level."""

NEEDS_MAX = 16
_ALWAYS = (BATCHES, FULL_OPTIMIZATION, MANY_TENSORS)
DEFAULT_ACCEPTS = tuple(sorted((CONTRIB_OPS, *_ALWAYS)))

Need = Annotated[str, Meta(min_length=1, max_length=32)]


def accepted_needs(contrib_ops: bool | None) -> tuple[str, ...]:
    """Return the needs that a node accepts, sorted.

    Args:
        contrib_ops: The owner's setting: all ``com.microsoft`` operators, none of them, or with
            ``None`` the reviewed list.
    """
    if contrib_ops is None:
        return DEFAULT_ACCEPTS
    return (ALL_CONTRIB_OPS, *DEFAULT_ACCEPTS) if contrib_ops else _ALWAYS
