"""Attention and rotary embeddings, from plain products: fused kernels have erred silently."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import torch
from torch import Tensor

from ..generation.layout import Array
from .hardware import Placement

SCORES_MAX = 2**25
"""Queries are taken in chunks with at most so many scores. A page has thousands of patches."""


def group_query_attention(
    put: Placement, q: Tensor, k: Tensor | None, v: Tensor | None, keys: Tensor, values: Tensor,
    last: Array, total: Array, cos: Array | None = None, sin: Array | None = None,
    positions: Array | None = None, bias: Array | None = None, *,
    num_heads: int, kv_num_heads: int, scale: float = 0, local_window_size: int = -1,
    softcap: float = 0, do_rotary: int = 0, rotary_interleaved: int = 0,
) -> tuple[Tensor, Tensor, Tensor]:  # fmt: skip
    """Write the new tokens into the cache, up to each row's ``last`` slot, and attend to it."""
    (rows, new, _), size, length = q.shape, keys.shape[3], int(total.item())
    slots = put.once(_slots, last, new)
    packed = q if k is None or v is None else torch.cat((q, k, v), -1)
    turned, v = packed.reshape(rows, new, -1, size).split(
        (num_heads + kv_num_heads, kv_num_heads), 2
    )
    if do_rotary:
        at = slots if positions is None else positions
        tables = (put.once(_rows_of, one, at) for one in (cos, sin))
        turned = _rotated(put, turned, tables, rotary_interleaved)
    q, k = turned.split((num_heads, kv_num_heads), 2)
    places = put(slots)[:, None, :, None].expand(rows, kv_num_heads, new, size)
    keys.scatter_(2, places, k.transpose(1, 2))
    values.scatter_(2, places, v.transpose(1, 2))
    mask = put(put.once(_mask, slots, length, local_window_size, bias))
    used = keys[:, :, :length], values[:, :, :length]
    return _attended(q * (scale or size**-0.5), *used, mask, softcap), keys, values


def multi_head_attention(
    put: Placement, q: Tensor, k: Tensor, v: Tensor, *, num_heads: int
) -> Tensor:
    """Let every patch of a picture attend to all others."""
    q, k, v = (one.unflatten(-1, (num_heads, -1)) for one in (q, k, v))
    return _attended(q * q.shape[-1] ** -0.5, k.transpose(1, 2), v.transpose(1, 2))


def rotary_embedding(
    put: Placement, x: Tensor, positions: Array, cos: Array, sin: Array, *,
    interleaved: int = 0, num_heads: int = 0, rotary_embedding_dim: int = 0,
) -> Tensor:  # fmt: skip
    """Rotate each head by its token's position. The tables tell how much of a head rotates."""
    heads = x.unflatten(-1, (num_heads, -1) if num_heads else (-1, 2 * cos.shape[1]))
    tables = (put.once(_rows_of, one, positions) for one in (cos, sin))
    return _rotated(put, heads, tables, interleaved).flatten(2)


def multimodal_rotary_embedding(
    put: Placement, x: Tensor, positions: Array, cos: Array, sin: Array, *, num_heads: int,
    mrope_section: tuple[int, ...], mrope_layout: int, rotary_embedding_dim: int = 0,
) -> Tensor:  # fmt: skip
    """Rotate as Qwen3.5 does, whose frequencies take turns among time, height and width."""
    if mrope_layout != 1:
        raise NotImplementedError("only the processor computes this layout of positions")
    tables = (put.once(_mixed_rows, one, positions, mrope_section) for one in (cos, sin))
    return _rotated(put, x.unflatten(-1, (num_heads, -1)), tables).flatten(2)


def _slots(last: Array, new: int) -> Array:
    return last.reshape(-1, 1) + np.arange(1 - new, 1, dtype=np.int64)


def _rows_of(table: Array, positions: Array) -> Array:
    found: Array = table[positions][:, :, None]
    return found


def _mixed_rows(table: Array, positions: Array, sections: tuple[int, ...]) -> Array:
    found = _rows_of(table, positions[0])
    for plane in (1, 2):
        own = slice(plane, 3 * sections[plane], 3)
        found[..., own] = _rows_of(table, positions[plane])[..., own]
    return found


def _mask(slots: Array, length: int, window: int, bias: Array | None) -> Array:
    """Return what is added to the scores, as ``[rows, 1, 1, new, length]``."""
    behind = slots[..., None] - np.arange(length)
    hidden = (behind < 0) | (behind >= (window if window > 0 else length))
    added = np.where(hidden, np.float32(-np.inf), np.float32(0) if bias is None else bias[:, 0])
    return added[:, None, None]


def _rotated(put: Placement, x: Tensor, tables: Iterable[Array], interleaved: int = 0) -> Tensor:
    """Rotate the first elements of each head in ``[rows, tokens, heads, size]``."""
    own, other = put(put.once(_factors, interleaved, *tables))
    size = own.shape[-1]
    turned, pairs = x[..., :size], ((-1, 2) if interleaved else (2, -1))
    swapped = turned.unflatten(-1, pairs).flip(-1 if interleaved else -2).flatten(-2)
    found = (turned * own).addcmul_(swapped, other)
    return found if size == x.shape[-1] else torch.cat((found, x[..., size:]), -1)


def _factors(interleaved: int, cos: Array, sin: Array) -> Array:
    """Return the factors of each element, and those of the other element of its pair."""
    both = [np.stack(pair, -1 if interleaved else -2) for pair in ((cos, cos), (-sin, sin))]
    return np.reshape(both, (2, *cos.shape[:-1], -1))


def _attended(
    q: Tensor, keys: Tensor, values: Tensor, mask: Tensor | None = None, softcap: float = 0
) -> Tensor:
    """Attend from ``[rows, new, heads, size]`` to ``[rows, groups of heads, length, size]``."""
    (rows, new, heads, _), (_, groups, length, _) = q.shape, keys.shape
    step, parts = max(1, SCORES_MAX // (rows * heads * length)), []
    for at in range(0, new, step):
        some = q[:, at : at + step].transpose(1, 2).unflatten(1, (groups, -1))
        scores = (some.flatten(2, 3) @ keys.transpose(2, 3)).unflatten(2, some.shape[2:4])
        if softcap:
            scores = torch.tanh(scores / softcap) * softcap
        if mask is not None:
            scores += mask[:, :, :, at : at + step]
        mixed = scores.softmax(-1).flatten(2, 3) @ values
        parts.append(mixed.reshape(rows, heads, some.shape[3], -1).transpose(1, 2))
    return (torch.cat(parts, 1) if parts[1:] else parts[0]).flatten(2)
