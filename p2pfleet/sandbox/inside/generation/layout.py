"""Recognise a decoder with a KV cache by its inputs and outputs, and build its feeds.

Optimum and onnxruntime-genai's builder use the same names. They differ in which of the optional
inputs exist. A publisher that has *prepared* the model says how texts can share a call.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from math import prod
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np

from ..units import ModelError, Spec
from .names import (
    ADDED,
    BIAS,
    GROUPING,
    IS_PICTURE,
    KEPT,
    LENGTHS,
    LOGITS_AT,
    LOGITS_FROM,
    LONG,
    PADDED,
    PAST,
    PATH_INPUTS,
    PATHS,
    PIXELS,
    PLACES,
    POSITIONS,
    ROWS,
    SEEN,
    SHARED,
    SHORT_TOKENS,
    SOURCE,
    STARTS,
    STATES,
    TREE_TOKENS,
    present_of,
)
from .pictures import Seen, position_offsets

Array = np.ndarray[Any, Any]
Shapes = Callable[[], Mapping[str, tuple[int, ...]]]

_TREE_INPUTS = (POSITIONS, BIAS, LOGITS_AT, *PATH_INPUTS)
_STEP_INPUTS = ("input_ids", "attention_mask", "position_ids", "use_cache_branch", *_TREE_INPUTS)
_REMEDY = (
    "Name the original model, which is converted, or export it with `optimum-cli export onnx "
    "--task text-generation-with-past`."
)


class Cache(NamedTuple):
    """One tensor of the KV cache; ``axis`` of ``empty`` grows with the text. A state has 0."""

    name: str
    empty: Array
    axis: int


class Layout:
    """A decoder's tensors. Raises :class:`ModelError` for any other model.

    Args:
        inferred: Returns the shapes of the outputs as the graph implies them.
        metadata: The model's metadata entries.
        optional: The names of the inputs that have a default.

    Attributes:
        caches: The KV cache, then any states.
        outputs: The logits, then the new value of each of ``caches``.
        appends: Those outputs have only the new positions, which the loop appends.
        grouping: ``SHARED`` or ``PADDED``; empty if a call can take only one text.
        token_bytes: The size of the cache for one position.
        state_bytes: The size of a text's states.
        needs_states: Whether only volunteers that accept ``states`` know this layout.
        has_planes: A position has three parts: time, height and width.
        sees: The model has an encoder of pictures.
        short_tokens: A longer text is computed with other rotary factors, from its first token.
        tree_tokens: The most slots of a cache with tree attention; 0 if the model has none.
    """

    def __init__(
        self,
        inputs: Sequence[Spec],
        outputs: Sequence[Spec],
        inferred: Shapes = dict,
        metadata: Mapping[str, str] = MappingProxyType({}),
        optional: Collection[str] = (),
    ) -> None:
        inferred = cache(inferred)
        self._dtypes = {spec.name: spec.dtype for spec in inputs if spec.name in _STEP_INPUTS}
        self.caches = [_cache(spec, inferred) for spec in inputs if spec.name.startswith(PAST)]
        if "input_ids" not in self._dtypes:
            raise _refusal("it has no input 'input_ids'")
        if not self.caches:
            raise _refusal("it has no KV cache (inputs named past_key_values.*)")
        self.token_bytes: int = sum(
            one.empty.itemsize * prod(filter(None, one.empty.shape)) for one in self.caches
        )
        states = [_state(spec) for spec in inputs if spec.name.startswith(STATES)]
        self.caches += states
        self.state_bytes = sum(one.empty.nbytes for one in states)
        self.has_planes = any(one.name == "position_ids" and len(one.shape) == 3 for one in inputs)
        self.needs_states = bool(states) or self.has_planes
        self.outputs = ["logits", *(present_of(one.name) for one in self.caches)]
        self.appends = not states and any(one.name.startswith(ADDED) for one in outputs)
        if self.appends:
            self.outputs[1:] = (ADDED + one.name.removeprefix(PAST) for one in self.caches)
        for spec in inputs:
            if spec.name not in _STEP_INPUTS and not spec.name.startswith((PAST, *STATES)):
                raise _refusal(f"it takes the input {spec.name!r}")
        for name in sorted(set(self.outputs) - {spec.name for spec in outputs}):
            raise _refusal(f"it has no output {name!r}")
        self.prepared = GROUPING in metadata
        self.grouping = metadata[GROUPING] if metadata.get(GROUPING) in (SHARED, PADDED) else ""
        # An operator could rely on integers, such as indices, not changing while it runs.
        if not all(one.empty.dtype.kind == "f" for one in self.caches):
            self.grouping = ""
        self.sees = {PIXELS, ROWS, IS_PICTURE} <= {*optional} and any(
            one.name == SEEN for one in outputs
        )
        self._takes_source = SOURCE in optional
        self._skips_logits = LOGITS_FROM in optional
        stated = metadata.get(SHORT_TOKENS, "")
        self._switches = LONG in optional and re.fullmatch("[0-9]{1,9}", stated) is not None
        self.short_tokens = int(stated) if self._switches else sys.maxsize
        self.has_tree_inputs = not self._dtypes.keys().isdisjoint(_TREE_INPUTS)
        stated = metadata.get(TREE_TOKENS, "") if self.grouping == SHARED else ""
        wanted = {*_TREE_INPUTS}.difference(() if states else PATH_INPUTS)
        has_tree = self._dtypes.keys() >= wanted and re.fullmatch("[0-9]{1,9}", stated)
        self.tree_tokens = min(int(stated), self.short_tokens) if has_tree else 0

    @property
    def encodes(self) -> bool:
        """Whether it is an encoder-decoder model."""
        return self._takes_source and self.grouping == SHARED and not self.needs_states

    @property
    def has_one_cache(self) -> bool:
        """Whether a call needs no second copy of the cache."""
        return self.appends or self.grouping == SHARED

    @property
    def state_tokens(self) -> int:
        """The positions of the KV cache that take as much memory as a text's states."""
        return -(-self.state_bytes // max(1, self.token_bytes))

    def feeds(
        self,
        tokens: Sequence[Sequence[int]],
        past: Sequence[Array],
        mask: Array,
        logits: int = 0,
        long: bool = False,
        shifts: Sequence[int] = (),
    ) -> dict[str, Array]:
        """Return the inputs that append a row of ``tokens`` to each text.

        Args:
            past: The cache; empty if the caller binds it.
            mask: For each text, which positions hold a cached or a new token.
            logits: If not 0, only this many of the last tokens need logits.
            long: The text is longer than ``short_tokens``, even if this part of it is not.
            shifts: ``shift_after`` each cached text. A picture's tokens need it, and their rows.
        """
        rows, new, given = len(tokens), len(tokens[0]), tokens
        if shifts:
            tokens = [[0 if isinstance(one, Seen) else one for one in row] for row in given]
        values = {
            "input_ids": np.array(tokens),
            "attention_mask": mask,
            "position_ids": mask.sum(1, keepdims=True) + np.arange(-new, 0),
            "use_cache_branch": np.array([mask.shape[1] > new]),
        }
        if self.has_tree_inputs:
            values |= {POSITIONS: values["position_ids"], LOGITS_AT: np.arange(new)}
            values[BIAS] = np.zeros((1, 1, new, mask.shape[1]), np.float32)
            values |= dict.fromkeys((PATHS, PLACES), np.arange(rows * new).reshape(rows, new))
            values |= {STARTS: np.arange(rows), KEPT: np.arange(rows, 2 * rows)}
            values[LENGTHS] = np.full((rows, 1, 1), new)
        feeds = self._declared(values)
        feeds.update(zip((one.name for one in self.caches), past, strict=False))
        if shifts and self.encodes:
            feeds["position_ids"] += np.array(shifts)[:, None]
        elif shifts:
            self._place_pictures(feeds, given, shifts)
        if logits and self._skips_logits:
            feeds[LOGITS_FROM] = np.array([new - logits], np.int64)
        if self._switches:
            feeds[LONG] = np.array(long or mask.shape[1] > self.short_tokens)
        return feeds

    def _place_pictures(
        self, feeds: dict[str, Array], tokens: Sequence[Sequence[int]], shifts: Sequence[int]
    ) -> None:
        if self.has_planes:
            offsets = np.array(list(map(position_offsets, tokens, shifts)))
            feeds["position_ids"] += offsets.transpose(2, 0, 1)
        if seen := [one for row in tokens for one in row if isinstance(one, Seen)]:
            is_picture = np.array([[isinstance(one, Seen) for one in row] for row in tokens])
            found = np.array([one.tile.rows[one.row] for one in seen])  # type: ignore[index]
            feeds[ROWS] = np.zeros((*is_picture.shape, found.shape[1]), np.float32)
            feeds[ROWS][is_picture], feeds[IS_PICTURE] = found, is_picture[..., None]

    def first_feeds(self, length: int) -> dict[str, Array]:
        """Return the inputs of one pass over any text of this ``length``."""
        empty = [one.empty for one in self.caches]
        return self.feeds([[0] * length], empty, np.ones((1, length), np.int64))

    def tree_feeds(
        self, tokens: Sequence[int], positions: Array, bias: Array, logits_at: Sequence[int]
    ) -> dict[str, Array]:
        """Return the inputs, without the cache, of a call with tree attention."""
        feeds = self.feeds([tokens], (), np.ones((1, bias.shape[1]), np.int64))
        values = {BIAS: bias[None, None], LOGITS_AT: np.array(logits_at)}
        values |= dict.fromkeys((POSITIONS, "position_ids"), positions[None])
        return feeds | self._declared(values)

    def truncate(self, past: list[Array], length: int) -> list[Array]:
        """Cut ``past`` to ``length`` positions, one tensor at a time. States stay as they are."""
        for at, one in enumerate(self.caches):
            if one.axis:
                past[at] = past[at].take(np.arange(length), one.axis)
        return past

    def _declared(self, values: dict[str, Array]) -> dict[str, Array]:
        """Return the values that the model takes, in its types and shapes."""
        if self.has_planes:
            values["position_ids"] = np.stack([values["position_ids"]] * 3)
        taken = (name for name in self._dtypes if name in values)
        return {name: np.asarray(values[name], self._dtypes[name], "C") for name in taken}


def _state(spec: Spec) -> Cache:
    sizes = [size or 0 for size in spec.shape[1:]]
    if not sizes or not 0 < prod(sizes) < 2**32:
        raise _refusal(f"input {spec.name!r} must have a fixed size besides the batch")
    return Cache(spec.name, np.broadcast_to(np.zeros((), spec.dtype), (1, *sizes)), 0)


def _cache(spec: Spec, inferred: Shapes) -> Cache:
    if len(spec.shape) == 4 and spec.shape[2:] == (None, None):
        # onnxruntime-genai's builder leaves the size of a head open.
        present = inferred().get(present_of(spec.name), (None,))
        spec = spec._replace(shape=(*spec.shape[:3], present[-1]))
    free = [axis for axis, size in enumerate(spec.shape) if axis and size is None]
    if len(free) != 1:
        raise _refusal(f"input {spec.name!r} must have one free axis besides the batch")
    shape = [1, *(size or 0 for size in spec.shape[1:])]
    try:
        return Cache(spec.name, np.empty(shape, spec.dtype), free[0])
    except ValueError:
        raise _refusal(f"input {spec.name!r} has an impossible shape") from None


def _refusal(reason: str) -> ModelError:
    return ModelError("model", f"it is not a text decoder: {reason}. {_REMEDY}")
