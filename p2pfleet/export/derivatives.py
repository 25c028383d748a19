"""Express torch's backward operators with operators that ONNX has.

torch's exporter silently gets some of them wrong (for a batch mean, it writes the gradient of the
sum), so all are decomposed before export.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch._decomp import core_aten_decompositions, decomposition_table, get_decompositions

_aten = torch.ops.aten


def decompositions() -> Mapping[Any, Callable[..., Any]]:
    """What takes operators apart while a training step is traced, by operator."""
    backward = [
        operator
        for operator in decomposition_table
        if isinstance(operator, torch._ops.OpOverload)
        and ("backward" in operator.name() or "nll_loss" in operator.name())
    ]
    return {
        **core_aten_decompositions(),
        **get_decompositions(backward),
        _aten.convolution_backward.default: convolution_backward,
        _aten.avg_pool2d_backward.default: average_pool_backward,
        _aten._adaptive_avg_pool2d_backward.default: adaptive_pool_backward,
    }


def convolution_backward(
    grad: Any, input_: Any, weight: Any, bias_sizes: Any, stride: Any, padding: Any, dilation: Any,
    transposed: bool, output_padding: Any, groups: int, mask: Any,
) -> tuple[Any, Any, Any]:  # fmt: skip
    """The gradients of a convolution for its input, weight and bias, as convolutions.

    ``grad`` is the gradient for its output, [batch, channels, ...]. The derivative of a convolution
    for its input is the transposed one, and the other way round.
    """
    geometry = stride, padding, dilation
    for_input = for_weight = for_bias = None
    if mask[0]:
        sizes = zip(
            input_.shape[2:], grad.shape[2:], weight.shape[2:], *geometry, strict=True
        )  # fmt: skip
        rest = [
            size - ((steps - 1) * step - 2 * pad + spread * (width - 1) + 1)
            for size, steps, width, step, pad, spread in sizes
        ]
        for_input = _aten.convolution(
            grad, weight, None, *geometry, not transposed, [0] * len(rest) if transposed else rest,
            groups,
        )  # fmt: skip
    if mask[1]:
        small, large = (input_, grad) if transposed else (grad, input_)
        for_weight = _for_weight(small, large, weight, geometry, groups)
    if mask[2]:
        for_bias = grad.sum([0, *range(2, grad.dim())])
    return for_input, for_weight, for_bias


def _for_weight(
    small: Any, large: Any, weight: Any, geometry: tuple[Any, Any, Any], groups: int
) -> Any:
    """Each weight's gradient is ``large`` under the weight, times ``small``: a convolution in which
    the batch takes the place of the channels, and stride and dilation change places."""
    stride, padding, dilation = geometry
    batch, channels, *space = large.shape
    own = channels // groups
    large = large.reshape(batch, groups, own, *space).transpose(0, 2)
    large = large.reshape(own, groups * batch, *space)
    found = _aten.convolution(
        large, small.transpose(0, 1), None, dilation, padding, stride, False, [0] * len(space),
        groups,
    )  # fmt: skip
    for axis, width in enumerate(weight.shape[2:], 2):
        found = found.narrow(axis, 0, width)  # where the stride left a rest
    return found.transpose(0, 1)


def average_pool_backward(
    grad: Any, input_: Any, kernel: Any, stride: Any, padding: Any, ceil_mode: bool,
    count_include_pad: bool, divisor: int | None,
) -> Any:  # fmt: skip
    """The gradient of average pooling for its input."""
    shares = []
    for axis in (0, 1):
        size, steps = int(input_.shape[axis - 2]), int(grad.shape[axis - 2])
        width, pad = kernel[axis], padding[axis]
        starts = [step * (stride or kernel)[axis] - pad for step in range(steps)]
        windows = [(start, min(start + width, size + pad)) for start in starts]
        inside = [(max(start, 0), min(stop, size)) for start, stop in windows]
        counted = windows if count_include_pad else inside
        parts = [1.0 if divisor else 1 / (stop - start) for start, stop in counted]
        shares.append(_shares(size, inside, parts))
    return _spread(grad, *shares) / (divisor or 1)


def adaptive_pool_backward(grad: Any, input_: Any) -> Any:
    """The gradient of adaptive average pooling for its input."""
    shares = []
    for axis in (-2, -1):
        size, steps = int(input_.shape[axis]), int(grad.shape[axis])
        windows = [(step * size // steps, -(-(step + 1) * size // steps)) for step in range(steps)]
        shares.append(_shares(size, windows, [1 / (stop - start) for start, stop in windows]))
    return _spread(grad, *shares)


def _shares(size: int, windows: list[tuple[int, int]], parts: list[float]) -> list[list[float]]:
    """What each element of an axis adds to each mean."""
    return [
        [part if start <= place < stop else 0.0 for place in range(size)]
        for (start, stop), part in zip(windows, parts, strict=True)
    ]


def _spread(grad: Any, rows: list[list[float]], columns: list[list[float]]) -> Any:
    """The gradient of each mean, given back to what it was made of."""
    return torch.tensor(rows, dtype=grad.dtype).t() @ grad @ torch.tensor(columns, dtype=grad.dtype)
