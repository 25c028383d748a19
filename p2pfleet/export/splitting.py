"""Find what a loss needs so that its rows can be split over units (see ``training.totals``)."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import numpy as np
import onnx
import torch
from torch.overrides import TorchFunctionMode

from p2pfleet.core.errors import usage_error
from p2pfleet.tables.inputs import Array
from p2pfleet.training.totals import Statistics, Total
from p2pfleet.training.train_step import LOSS

SCALE = "p2pfleet.scale"
"""The factor of the terms that are sums: 1, or in ``fit`` the round's rows over the unit's."""

_ADDITIONS = frozenset(("add", "add_", "sub", "sub_", "__rsub__"))
_COPIES = 16
"""Of the example, so that a count outweighs a bound or a constant that is added to it."""


class Terms(TorchFunctionMode):  # type: ignore[misc]  # torch is not installed for mypy
    """Number the terms that a loss adds up, and multiply the ``sums`` among them by ``scale``."""

    def __init__(self, sums: Collection[int] = (), scale: Any = None) -> None:
        super().__init__()
        self._sums, self._scale = sums, scale
        self.seen: list[tuple[Any, Any]] = []  # each term, and the result of its addition

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_addition = getattr(func, "__name__", "") in _ADDITIONS and all(map(_is_scalar, args))
        if not is_addition or not any(getattr(one, "requires_grad", False) for one in args):
            return func(*args, **(kwargs or {}))
        terms = [self._scaled(one, len(self.seen) + place) for place, one in enumerate(args)]
        before = [torch.as_tensor(one).clone() for one in terms]  # the addition may be in place
        result = func(*terms, **(kwargs or {}))
        self.seen += [(one, result.clone()) for one in before]
        return result

    def whole(self, loss: Any) -> Any:
        """Take the loss itself for the last term."""
        loss = self._scaled(loss, len(self.seen))
        self.seen.append((loss, torch.ones(())))
        return loss

    def _scaled(self, term: Any, number: int) -> Any:
        return term * self._scale if number in self._sums else term


def sums_of(once: Terms, twice: Terms) -> frozenset[int]:
    """Return the outermost terms that double when each row is there twice."""

    def doubles(one: Any, two: Any) -> bool:
        return bool(one != 0) and bool(torch.isclose(2.0 * one, 1.0 * two, rtol=1e-4, atol=0))

    pairs = enumerate(zip(once.seen, twice.seen, strict=False))
    return frozenset(n for n, (a, b) in pairs if doubles(a[0], b[0]) and not doubles(a[1], b[1]))


def totals_of(data: bytes, parameters: dict[str, Array], example: dict[str, Array]) -> list[Total]:
    """Find the totals of the train step ``data``. Raises :class:`P2pfleetError`."""
    graph = onnx.load_from_string(data).graph
    summaries = _summaries(graph, parameters, example)
    readers: dict[str, list[Any]] = {}
    for node in graph.node:
        for name in summaries.keys() & node.input if node.output[0] not in summaries else ():
            readers.setdefault(name, []).append(node)
    totals = [Total(SCALE, -1, False)] if any(SCALE in one.output for one in graph.node) else []
    if not readers:
        return totals
    statistics = Statistics(data, summaries)
    few, many = (statistics.of(parameters, [example] * n) for n in (_COPIES, 2 * _COPIES))
    if any(op == "ReduceSum" and not few[name].any() for name, op in summaries.items()):
        raise usage_error(
            "the loss depends on a count that is zero for the example, as if no label counted.",
            "Pass an example with some rows that count in each term of the loss.",
        )
    for name in sorted(readers):
        is_float = few[name].dtype.kind == "f"
        with np.errstate(all="ignore"):
            power = np.log2(np.abs(many[name] * 1.0).sum() / np.abs(few[name] * 1.0).sum())
        divides = all(one.op_type == "Div" and one.input[0] != name for one in readers[name])
        whole = round(float(power)) if is_float and np.isfinite(power) else 0
        totals.append(Total(name, whole, is_float and divides))
    return totals


def _summaries(graph: Any, parameters: Collection[str], data: Collection[str]) -> dict[str, str]:
    """Return the values without an axis of rows that the loss computes from the data alone, and
    those that the gradients derive from them. Each has the operator that makes it."""
    fixed_shape = {
        one.name
        for one in graph.value_info
        if one.type.tensor_type.HasField("shape")
        and all(axis.HasField("dim_value") for axis in one.type.tensor_type.shape.dim)
    }
    forward = {LOSS}
    for node in reversed(graph.node):
        if forward.intersection(node.output):
            forward.update(node.input)
    learned, by_row, found = set(parameters), set(data), dict[str, str]()
    for node in graph.node:
        name, reads_rows = node.output[0], not by_row.isdisjoint(node.input)
        if node.op_type in ("Shape", "Size"):
            continue
        if learned.intersection(node.input):
            learned.update(node.output)
        elif reads_rows or found.keys() & node.input:
            if (
                len(node.output) == 1
                and name in fixed_shape
                and (name in forward or not reads_rows)
            ):
                found[name] = node.op_type
            else:
                by_row.update(node.output)
    return found


def _is_scalar(value: Any) -> bool:
    return value.dim() == 0 if isinstance(value, torch.Tensor) else isinstance(value, int | float)
