"""The operators of converted decoders, other than products with weights.

Each function takes a ``Placement``, the node's inputs, and its attributes by name. A node with an
input or an attribute that its function lacks is refused when the model is loaded.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import prod
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from ..generation.layout import Array
from . import attention, states
from .hardware import Placement
from .matrices import expand_blocks

Value: TypeAlias = Array | Tensor

USUAL = {
    "stash_type": 1, "ndim": 1, "state_window": 0, "is_packed_batching": 0, "interleaved": 0,
    "update_rule": b"gated_delta", "allowzero": 0,
}  # fmt: skip
"""The builder writes these attributes with their defaults, which the functions assume."""
_TYPES = {1: torch.float32, 6: torch.int32, 7: torch.int64, 9: torch.bool}


def _elementwise(function: Callable[..., Tensor], put: Placement, *values: Value) -> Tensor:
    return function(*map(put, values))


def _divide(a: Tensor, b: Tensor) -> Tensor:
    return torch.div(a, b, rounding_mode=None if a.is_floating_point() else "trunc")


def _integers(values: int | tuple[int, ...]) -> Array:
    return np.array(values, np.int64)


def checked_indices(at: Array, count: int) -> Array:
    """Check indices on the host: on a GPU, a wrong one would end all further work."""
    if at.size and not -count <= at.min() <= at.max() < count:
        raise IndexError("an index is out of range")
    return np.asarray(at % count, np.int64).reshape(-1)


def _gather(put: Placement, x: Value, at: Array, *, axis: int = 0) -> Tensor:
    axis %= x.ndim
    taken = put(x).index_select(axis, put(put.once(checked_indices, at, x.shape[axis])))
    return taken.reshape((*x.shape[:axis], *at.shape, *x.shape[axis + 1 :]))


def _gather_in_rows(put: Placement, x: Value, at: Array, *, batch_dims: int) -> Tensor:
    _require(batch_dims == 1 and x.ndim == at.ndim == 3 and at.shape[2] == 1, "GatherND")
    places = put(put.once(checked_indices, at, x.shape[1])).reshape(at.shape)
    return put(x).gather(1, places.expand(-1, -1, x.shape[2]))


def _gather_blocks(
    put: Placement, codes: Array, at: Array, scales: Array, zeros: Array, *,
    bits: int, block_size: int, gather_axis: int, quantize_axis: int,
) -> Tensor:  # fmt: skip
    _require((bits, gather_axis, quantize_axis, codes.ndim) == (4, 0, 1, 2), "GatherBlockQuantized")
    return expand_blocks(*(_gather(put, one, at) for one in (codes, scales, zeros)))


def _slice(
    put: Placement, x: Value, starts: Array, ends: Array, axes: Array | None = None
) -> Tensor:
    index = [slice(None)] * x.ndim
    for at, (start, end) in enumerate(zip(starts.tolist(), ends.tolist(), strict=True)):
        index[at if axes is None else int(axes[at])] = slice(start, end)
    return put(x)[tuple(index)]


def _split(
    put: Placement, x: Value, sizes: Array | None = None, *, axis: int = 0, num_outputs: int = 0
) -> Any:
    return put(x).chunk(num_outputs, axis) if sizes is None else put(x).split(sizes.tolist(), axis)


def _reshape(put: Placement, x: Value, shape: Array) -> Tensor:
    return put(x).reshape([size or x.shape[at] for at, size in enumerate(shape.tolist())])


def _unsqueeze(put: Placement, x: Value, axes: Array) -> Tensor:
    return put(x).reshape(np.expand_dims(np.broadcast_to(0, x.shape), axes.tolist()).shape)


def _pad(put: Placement, x: Value, pads: Array) -> Tensor:
    return functional.pad(put(x), pads.reshape(2, -1).T[::-1].ravel().tolist())


def _resize(
    put: Placement, x: Value, roi: None, scales: None, sizes: Array, *,
    mode: bytes, coordinate_transformation_mode: bytes,
) -> Tensor:  # fmt: skip
    _require((mode, coordinate_transformation_mode) == (b"linear", b"align_corners"), "Resize")
    return functional.interpolate(put(x), sizes[2:].tolist(), mode="bilinear", align_corners=True)


def _gelu(put: Placement, x: Value, *, approximate: bytes = b"none") -> Tensor:
    return functional.gelu(put(x), approximate=approximate.decode())


def _rms_norm(
    put: Placement, x: Value, scale: Array, *, epsilon: float = 1e-5, axis: int = -1
) -> Tensor:
    _require(axis in (-1, x.ndim - 1), "norm")
    return functional.rms_norm(put(x), scale.shape, put(scale), epsilon)


def _layer_norm(
    put: Placement, x: Value, scale: Array, bias: Array | None = None, *,
    epsilon: float = 1e-5, axis: int = -1,
) -> Tensor:  # fmt: skip
    _require(axis in (-1, x.ndim - 1), "norm")
    shift = None if bias is None else put(bias)
    return functional.layer_norm(put(x), scale.shape, put(scale), shift, epsilon)


def _skip_norm(
    norm: Callable[..., Tensor],
    put: Placement,
    x: Value,
    skip: Value,
    *weights: Array,
    epsilon: float,
) -> tuple[Tensor | None, ...]:
    total = put(x) + put(skip)
    return norm(put, total, *weights, epsilon=epsilon), None, None, total


def _require(holds: bool, what: str) -> None:
    if not holds:
        raise NotImplementedError(f"only the processor computes this form of {what}")


_ELEMENTWISE: dict[str, Callable[..., Tensor]] = {
    "Add": torch.add, "Sub": torch.sub, "Mul": torch.mul, "Div": _divide, "Mod": torch.remainder,
    "Pow": torch.pow, "Sign": torch.sign, "Sigmoid": torch.sigmoid, "Tanh": torch.tanh,
    "Relu": torch.relu, "Cos": torch.cos, "Sin": torch.sin, "Greater": torch.gt,
    "Or": torch.logical_or, "Where": torch.where,
}  # fmt: skip
OPERATORS: dict[str, Callable[..., Any]] = {
    **{name: partial(_elementwise, function) for name, function in _ELEMENTWISE.items()},
    "Cast": lambda put, x, *, to: put(x).to(_TYPES[to]),
    "Concat": lambda put, *parts, axis: torch.cat(list(map(put, parts)), axis),
    "DequantizeLinear": lambda put, x, scale, zero: (put(x).float() - put(zero)) * put(scale),
    "Flatten": lambda put, x, *, axis=1: put(x).reshape(prod(x.shape[:axis]), -1),
    "Identity": lambda put, x: x,
    "Range": lambda put, start, stop, step: np.arange(start, stop, step),
    "ReduceSum": lambda put, x, axes, *, keepdims=1: put(x).sum(axes.tolist(), bool(keepdims)),
    "Shape": lambda put, x, *, start=0: put.once(_integers, tuple(x.shape[start:])),
    "Size": lambda put, x: put.once(_integers, prod(x.shape)),
    "Squeeze": lambda put, x, axes: put(x).squeeze(axes.tolist()),
    "Transpose": lambda put, x, *, perm: put(x).permute(perm),
    "Gather": _gather,
    "GatherBlockQuantized": _gather_blocks,
    "GatherND": _gather_in_rows,
    "Gelu": _gelu,
    "Pad": _pad,
    "Reshape": _reshape,
    "Resize": _resize,
    "Slice": _slice,
    "Split": _split,
    "Unsqueeze": _unsqueeze,
    "LayerNormalization": _layer_norm,
    "SimplifiedLayerNormalization": _rms_norm,
    "SkipLayerNormalization": partial(_skip_norm, _layer_norm),
    "SkipSimplifiedLayerNormalization": partial(_skip_norm, _rms_norm),
    "GroupQueryAttention": attention.group_query_attention,
    "MultiHeadAttention": attention.multi_head_attention,
    "MRotaryEmbedding": attention.multimodal_rotary_embedding,
    "RotaryEmbedding": attention.rotary_embedding,
    "CausalConvWithState": states.causal_convolution,
    "GatedRMSNorm": states.gated_norm,
    "LinearAttention": states.gated_delta_rule,
    "LinearAttentionGate": states.gates,
}
