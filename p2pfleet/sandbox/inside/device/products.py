"""Multiply by matrices of weights, and verify each product by a checksum.

These products are nearly all of a decoder's work. For ``y = W x`` and random signs ``s``, the sum
``s . y`` must equal ``(s W) . x``. The host computes ``s W`` once, from its own copy of the
weights. So a wrong element, a damaged weight and rounded operands (TF32) all show in the call in
which they occur, at the cost of two sums.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import sqrt
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..generation.layout import Array
from .graph import unsupported
from .hardware import Device, Placement

CHUNK_WEIGHTS = 2**23
"""Packed weights become float32 in chunks of this size, just before each is needed."""
CHECKSUM_LIMIT = 1e-4
"""Float32 stays far below this share of a result's length. TF32 and float16 exceed it."""


class Product:
    """A matrix on the device, as ``parts`` with one row for each output.

    ``expand`` turns some rows of the parts into float32.
    """

    def __init__(self, device: Device, expand: Callable[..., Tensor], *parts: Array) -> None:
        self._expand, self._chunks = expand, []
        count, width = len(parts[0]), expand(*(torch.from_numpy(p[:1]) for p in parts)).shape[1]
        signs = np.random.default_rng().choice(np.array([-1, 1], np.float32), count)
        sums, squares, step = np.zeros(width), 0.0, max(1, CHUNK_WEIGHTS // width)
        for at in range(0, count, step):
            chunk = [one[at : at + step] for one in parts]
            rows = expand(*map(torch.from_numpy, chunk)).numpy()
            sums += np.einsum("i,ij->j", signs[at : at + step], rows, dtype=np.float64)
            squares += float(np.einsum("ij,ij->", rows, rows))
            self._chunks.append(list(map(device.upload, chunk)))
        self._signs, self._sums = device.upload(signs), device.upload(sums.astype(np.float32))
        self._gain = sqrt(squares / width)

    def __call__(self, put: Placement, value: Array | Tensor) -> Tensor:
        """Return the product, and add the checksum's error for each token to ``put.errors``."""
        x = put(value).contiguous()
        parts = [torch.nn.functional.linear(x, self._expand(*one)) for one in self._chunks]
        y = torch.cat(parts, -1) if parts[1:] else parts[0]
        error = (y * self._signs).sum(-1) - (x * self._sums).sum(-1)
        # A result with few elements can be short by chance, and its rounding errors are not.
        length = torch.maximum(y.norm(dim=-1), x.norm(dim=-1) * self._gain)
        put.errors.append((error / length.clamp_min(1e-20)).flatten())
        return y


def of_floats(device: Device, rows: Array) -> Product:
    """Return the product with a float32 matrix."""
    if rows.ndim != 2 or rows.dtype != np.float32:
        raise unsupported("a product with another operand than a matrix of weights")
    return Product(device, lambda same: same, rows)


def of_tiles(device: Device, tiles: Sequence[Array], zero: Array) -> Product:
    """Return one product for a row of int8 tiles, which only suit a processor's cache."""
    offset = float(zero.item())
    return Product(device, lambda codes: codes - offset, np.concatenate([one.T for one in tiles]))


def of_blocks(
    device: Device, given: dict[str, Any], codes: Array, scales: Array, *rest: Array
) -> Product:
    """Return the product of a ``MatMulNBits`` with the attributes ``given``."""
    if given["bits"] != 4 or len(rest) != 1 or given["K"] % given["block_size"]:
        raise unsupported("another form of MatMulNBits than the converter's")
    rows = (one.reshape(given["N"], -1) for one in (codes, scales, *rest))
    return Product(device, expand_blocks, *rows)


def expand_blocks(codes: Tensor, scales: Tensor, zeros: Tensor) -> Tensor:
    """Expand int4 along the last axis, which has a scale and a zero point for each block."""
    blocks = scales.shape[-1]
    steps = _nibbles(codes).unflatten(-1, (blocks, -1)) - _nibbles(zeros)[..., :blocks, None]
    return (steps * scales[..., None]).flatten(-2)


def _nibbles(packed: Tensor) -> Tensor:
    return torch.stack((packed & 15, packed >> 4), -1).flatten(-2).view(torch.int8)
