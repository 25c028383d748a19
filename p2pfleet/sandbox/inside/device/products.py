"""Multiply by matrices of weights, and verify each product by a checksum.

These products are nearly all of a decoder's work. For ``y = W x`` and random signs ``s``, the sum
``s . y`` must equal ``(s W) . x``. The host computes ``s W`` once, from its own copy of the
weights. So a wrong element, a damaged weight and rounded operands (TF32) all show in the call in
which they occur, at the cost of two sums.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from math import frexp, sqrt

import numpy as np
import torch
from torch import Tensor

from ..generation.layout import Array
from .hardware import Checksum, Device, Placement
from .matrices import Matrix

CHUNK_WEIGHTS = 2**25
"""Packed weights become float32 in chunks of this size, just before each is needed."""
HOST_WEIGHTS = 2**18
"""The host sums so many weights at once, which fit into its cache."""
CHECKSUM_LIMIT = 1e-4
"""Float32 stays far below this share of a result's length. TF32 and float16 exceed it."""
SPAN_INPUTS = 4096
"""Tensor cores truncate their sums, so a wider product is added up outside them."""
_HALF_TOP = 2.0**15
"""Operands are scaled up to just below float16's limit, so that small ones keep their bits."""
_UNDERFLOW = 2.0**-24


class Product:
    """A matrix on the device. One of the ``keep`` methods must put it there before a call.

    Attributes:
        matrix: The host's copy, until the engine frees it.
        packed_bytes: Its size as it is stored.
    """

    def __init__(self, device: Device, matrix: Matrix) -> None:
        self._device = device
        self.matrix: Matrix | None = matrix
        self.packed_bytes = sum(span.nbytes for part in matrix.parts for span in part)
        first = matrix.expand(*map(torch.from_numpy, next(matrix.chunks(1))))
        self.outputs, self.inputs = len(matrix.parts[0][0]), int(first.shape[1])
        signs = np.random.default_rng().choice(np.array([-1, 1], np.float32), self.outputs)
        sums, step = np.zeros(self.inputs), max(1, HOST_WEIGHTS // self.inputs)
        for at, chunk in zip(range(0, self.outputs, step), matrix.chunks(step), strict=True):
            sums += matrix.summed(signs[at : at + step], *chunk)
        self._signs, self._sums = device.upload(signs), device.upload(sums.astype(np.float32))
        self._gain = sqrt(np.square(sums).mean())  # on average, that of the matrix
        self._multiply: Callable[[Tensor, Tensor], Tensor] | None = None

    def unload(self) -> None:
        """Free its memory on the device."""
        self._multiply = None

    def keep_packed(self) -> None:
        """Keep the matrix as it is stored, and expand it in every call."""
        assert self.matrix is not None
        self._multiply = partial(_in_chunks, self.matrix.expand, list(self._uploaded()))

    def keep_floats(self) -> None:
        """Keep it in float32."""
        weights = self._device.zeros((self.outputs, self.inputs))
        for place, rows in self._expanded():
            weights[place] = rows
        self._multiply = lambda x, _: torch.nn.functional.linear(x, weights)

    def keep_halves(self) -> bool:
        """Keep it in float16 for tensor cores, and return true, if that holds it exactly."""
        read = self._device.download
        largest = max(float(read(rows.abs().max())) for _, rows in self._expanded())
        scale = _HALF_TOP / 2.0 ** max(-64, frexp(largest)[1])
        weights = self._device.zeros((self.outputs, self.inputs), torch.float16)
        for place, rows in self._expanded():
            weights[place] = scaled = rows * scale
            if not read((scaled - weights[place]).abs().max()) <= _UNDERFLOW:
                return False
        self._multiply = partial(_in_halves, self._device, weights, scale)
        return True

    def _uploaded(self) -> Iterator[list[Tensor]]:
        assert self.matrix is not None
        for chunk in self.matrix.chunks(max(1, CHUNK_WEIGHTS // self.inputs)):
            yield list(map(self._device.upload, chunk))

    def _expanded(self) -> Iterator[tuple[slice, Tensor]]:
        assert self.matrix is not None
        end = 0
        for chunk in self._uploaded():
            start, end = end, end + len(chunk[0])
            yield slice(start, end), self.matrix.expand(*chunk)

    def __call__(self, put: Placement, value: Array | Tensor) -> Tensor:
        """Return the product, and add its sums to ``put.checksums``."""
        assert self._multiply is not None
        x = put(value).reshape(-1, self.inputs)
        length = torch.linalg.vector_norm(x, dim=1)
        y = self._multiply(x, length)
        sums = y @ self._signs, x @ self._sums
        put.checksums.append(
            Checksum(*sums, torch.linalg.vector_norm(y, dim=1), length, self._gain)
        )
        return y.view(*value.shape[:-1], self.outputs)


def largest_error(put: Placement) -> Tensor:
    """Return the largest relative error among the checksums of a call, from one pass over all."""
    *columns, gains = zip(*put.checksums, strict=True)
    found, expected, results, inputs = map(torch.cat, columns)
    gain = put(put.once(_repeated, gains, tuple(map(len, columns[0]))))
    # A result with few elements can be short by chance, and its rounding errors are not.
    lengths = torch.maximum(results, inputs * gain).clamp_min(1e-20)
    return ((found - expected) / lengths).abs().amax(0, keepdim=True)


def _repeated(gains: tuple[float, ...], counts: tuple[int, ...]) -> Array:
    return np.repeat(np.array(gains, np.float32), counts)


def _in_chunks(
    expand: Callable[..., Tensor], chunks: list[list[Tensor]], x: Tensor, _: Tensor
) -> Tensor:
    parts = [torch.nn.functional.linear(x, expand(*one)) for one in chunks]
    return torch.cat(parts, 1) if parts[1:] else parts[0]


def _in_halves(device: Device, weights: Tensor, scale: float, x: Tensor, length: Tensor) -> Tensor:
    """Write each input as a sum of two float16 numbers, and multiply both by the exact weights."""
    unit = length.clamp_min(1e-20).div_(_HALF_TOP)[:, None]
    scaled, both = x / unit, x.new_empty((2, *x.shape), dtype=torch.float16)
    torch.sub(scaled, both[0].copy_(scaled), out=both[1])
    spans = -(-x.shape[1] // SPAN_INPUTS)
    terms = map(device.half_product, both.flatten(0, 1).chunk(spans, 1), weights.chunk(spans, 1))
    total = next(terms)
    for term in terms:
        total += term
    return torch.add(*total.chunk(2)).mul_(unit / scale)
