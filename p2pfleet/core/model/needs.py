"""Needs: what a job uses that not every volunteer accepts (``protocol/offers.md``)."""

from collections.abc import Set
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
GENERATION = "generation"
"""Each item is a prompt for the decoding loop."""
PROMPT_BATCHES = "prompt_batches"
"""Each unit is a batch of prompts, and has one draft for all of them."""
DRAFTS = "drafts"
"""One volunteer generates an answer, and the others check it."""
UNIT_DECODING = "unit_decoding"
"""Some prompts have their own temperature, top-p and stop sequences."""
MASKS = "masks"
"""Some answers must fit a mask in the model's metadata."""
MASKS_2 = "masks_2"
"""The masks force tokens and score whole choices, and the model may have tree attention."""
FEW_LOGITS = "few_logits"
"""The memory limit allows only for the logits that an answer needs."""
LONG_ROPE = "long_rope"
"""Some text passes the length at which the model changes its rotary factors."""
WEIGHTS = "weights"
"""The model's weights are blobs of their own."""
STATE_OPS = "state_ops"
"""The model uses reviewed operators for layers with a state."""
STATES = "states"
"""The decoder has states of fixed size beside its KV cache, or positions in three planes."""
IN_PLACE = "in_place"
"""The memory limit allows for only one copy of a long prompt's KV cache."""
FLOAT_PRODUCTS = "float_products"
"""The model asks that products with its quantised weights do not round their activations."""
UNFUSED = "unfused"
"""The model asks that its DequantizeLinear operators are not fused with others."""
PICTURES = "pictures"
"""Some prompts have pictures, for an encoder within the model."""
SOURCES = "sources"
"""The prompts have source texts, for the encoder of an encoder-decoder model."""
CLASS = "class "
"""The start of a need that only volunteers of one numeric class accept."""

NEEDS_MAX = 256
EVERY_NEED = frozenset(
    {ALL_CONTRIB_OPS, CLASS, CONTRIB_OPS, MANY_TENSORS}
    | {BATCHES, DRAFTS, FULL_OPTIMIZATION, GENERATION, PROMPT_BATCHES, UNIT_DECODING, WEIGHTS}
    | {FEW_LOGITS, LONG_ROPE, MASKS, MASKS_2}
    | {FLOAT_PRODUCTS, IN_PLACE, PICTURES, SOURCES, STATE_OPS, STATES, UNFUSED}
)
"""The needs that this version knows. ``CLASS`` stands for the need of a node's own class."""
ENGINE_NEEDS = frozenset({STATE_OPS, WEIGHTS})
"""Those that a native back end meets only with a recent onnxruntime."""
DEFAULT_ACCEPTS = tuple(sorted(EVERY_NEED - {ALL_CONTRIB_OPS, CLASS}))

Need = Annotated[str, Meta(min_length=1, max_length=32)]


def class_need(numeric_class: bytes) -> str:
    """Return the need that only volunteers of this numeric class accept."""
    return CLASS + numeric_class[:12].hex()


def accepted_needs(
    contrib_ops: bool | None, numeric_class: bytes = b"", supported: Set[str] = EVERY_NEED
) -> tuple[str, ...]:
    """Return the needs that a node accepts, sorted.

    Args:
        contrib_ops: The owner's setting: all ``com.microsoft`` operators, none of them, or with
            ``None`` the reviewed list.
        numeric_class: The node's own, if it is known.
        supported: The needs that its back end can meet.
    """
    unwanted = {None: [ALL_CONTRIB_OPS], True: [], False: [ALL_CONTRIB_OPS, CONTRIB_OPS, STATE_OPS]}
    own = [class_need(numeric_class)] if numeric_class and CLASS in supported else []
    return tuple(sorted((*own, *supported - {CLASS, *unwanted[contrib_ops]})))
