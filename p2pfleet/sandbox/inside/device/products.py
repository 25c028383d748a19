"""Multiply by matrices of weights, and verify each product by a checksum.

These products are nearly all of a decoder's work. For ``y = W x`` and random signs ``s``, the sum
``s . y`` must equal ``(s W) . x``. The host computes ``s W`` once, from its own copy of the
weights. So a wrong element, a damaged weight and rounded operands (TF32) all show in the call in
which they occur, at the cost of two sums.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from math import sqrt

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
        self._multiply: Callable[[Tensor], Tensor] | None = None

    def keep_packed(self) -> None:
        """Keep the matrix as it is stored, and expand it in every call."""
        assert self.matrix is not None
        self._multiply = partial(_in_chunks, self.matrix.expand, list(self._uploaded()))

    def keep_floats(self) -> None:
        """Keep it in float32."""
        assert self.matrix is not None
        weights = self._device.zeros((self.outputs, self.inputs))
        end = 0
        for chunk in self._uploaded():
            start, end = end, end + len(chunk[0])
            weights[start:end] = self.matrix.expand(*chunk)
        self._multiply = lambda x: torch.nn.functional.linear(x, weights)

    def _uploaded(self) -> Iterator[list[Tensor]]:
        assert self.matrix is not None
        for chunk in self.matrix.chunks(max(1, CHUNK_WEIGHTS // self.inputs)):
            yield list(map(self._device.upload, chunk))

    def __call__(self, put: Placement, value: Array | Tensor) -> Tensor:
        """Return the product, and add its sums to ``put.checksums``."""
        assert self._multiply is not None
        x = put(value).reshape(-1, self.inputs)
        y = self._multiply(x)
        sums = y @ self._signs, x @ self._sums
        lengths = torch.linalg.vector_norm(y, dim=1), torch.linalg.vector_norm(x, dim=1)
        put.checksums.append(Checksum(*sums, *lengths, self._gain))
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


def _in_chunks(expand: Callable[..., Tensor], chunks: list[list[Tensor]], x: Tensor) -> Tensor:
    parts = [torch.nn.functional.linear(x, expand(*one)) for one in chunks]
    return torch.cat(parts, 1) if parts[1:] else parts[0]
