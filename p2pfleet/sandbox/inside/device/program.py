"""Turn a graph into a list of PyTorch calls, and run them."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from ..generation.layout import Array
from ..generation.names import OPTIONAL
from . import matrices
from .graph import Graph, Node, unsupported
from .hardware import Device, Placement
from .operators import OPERATORS, USUAL, Value, checked_indices
from .products import Product

_signature = cache(inspect.signature)


class Call(NamedTuple):
    """One step. Unless it is ``placed`` on the device, it runs where its inputs are."""

    function: Callable[..., Any]
    inputs: list[str]
    outputs: list[str]
    placed: bool = False


class Program:
    """Computes some ``outputs`` of a graph.

    Attributes:
        constants: Copies of the other constants that it reads, so that the weights can be freed.
        products: Those of its calls.
        inputs: The names of the values that it neither has nor computes.

    Raises:
        ModelError: The graph has something that the converter's builder does not write.
    """

    def __init__(self, graph: Graph, outputs: Sequence[str], device: Device) -> None:
        planner = _Planner(graph, device)
        self._outputs, self._calls = outputs, planner.plan(outputs)
        self._branches, self.products = planner.branches, planner.products
        self._last_use = {name: at for at, call in enumerate(self._calls) for name in call.inputs}
        read = {*self._last_use, *outputs} - {"", *graph.makers}
        self.constants = {name: graph.constants[name].copy() for name in read & {*graph.constants}}
        self.inputs = sorted(read - {*self.constants})

    def with_branches(self) -> list[Program]:
        """Return itself, and the programs of all its branches."""
        return [self, *(each for one in self._branches for each in one.with_branches())]

    def launch(self, put: Placement, feeds: Mapping[str, Value]) -> list[Value]:
        """Queue all calls on the device, without waiting for it."""
        values: dict[str, Any] = {**self.constants, **feeds}
        for at, (function, inputs, outputs, placed) in enumerate(self._calls):
            given = [values[name] if name else None for name in inputs]
            if placed or any(isinstance(one, Tensor) for one in given):
                made = _as_list(function(put, *given))
            else:
                made = put.once(_on_host, function, *given)
            values.update(zip(outputs, made, strict=False))
            for name in inputs:
                if self._last_use[name] == at and name not in self._outputs:
                    values.pop(name, None)
        return [values[name] for name in self._outputs]


def _as_list(made: Any) -> list[Any]:
    return list(made) if isinstance(made, tuple | list) else [made]


def _on_host(function: Callable[..., Any], *given: Array | None) -> list[Any]:
    made = _as_list(function(Placement(torch.from_numpy, {}), *given))
    return [one.numpy() if isinstance(one, Tensor) else one for one in made]


class _Planner:
    """Chooses a call for each node, or for several that form one product."""

    def __init__(self, graph: Graph, device: Device) -> None:
        self._graph, self._makers, self._constants = graph, graph.makers, graph.constants
        self._device, self.branches, self.products = device, list[Program](), list[Product]()

    def plan(self, outputs: Sequence[str]) -> list[Call]:
        """Order the calls depth first, since the nodes of a prepared graph are not sorted."""
        calls, made = list[Call](), set[str]()
        waiting = [Call(list, list(outputs), [])]
        while waiting:
            missing = (n for n in waiting[-1].inputs if n in self._makers and n not in made)
            if name := next(missing, ""):
                waiting.append(self._call(self._makers[name]))
            else:
                calls.append(waiting.pop())
                made.update(calls[-1].outputs)
        return calls[:-1]

    def _call(self, node: Node) -> Call:
        if node.op == "If":
            return self._choice(node)
        if found := matrices.product_at(self._graph, node):
            return Call(self._product(found.matrix), [found.input], node.outputs, placed=True)
        if node.op == "Conv":
            return self._convolution(node)
        if table := matrices.table_at(self._graph, node):
            return Call(partial(_look_up, table), [table.tokens], node.outputs, placed=True)
        if node.op not in OPERATORS:
            raise unsupported(f"the operator {node.op:.40}")
        given = {key: one for key, one in node.attributes.items() if USUAL.get(key) != one}
        try:
            _signature(OPERATORS[node.op]).bind(None, *node.inputs, **given)
        except TypeError:
            raise unsupported(f"another form of {node.op} than the converter's") from None
        return Call(partial(OPERATORS[node.op], **given), node.inputs, node.outputs)

    def _choice(self, node: Node) -> Call:
        """Plan both branches of an ``If``: two sets of rotary tables, or an encoder of pictures."""
        branches = []
        for graph in node.attributes["else_branch"], node.attributes["then_branch"]:
            inner = graph._replace(constants=self._constants | graph.constants)
            branches.append(Program(inner, graph.outputs, self._device))
        self.branches += branches
        # An input with a default is among the constants of a branch, and must reach it too.
        outer = {name for one in branches for name in one.inputs}
        names = sorted(outer.union(n for one in branches for n in one.constants if n in OPTIONAL))

        def choose(put: Placement, condition: Array, *values: Value) -> list[Value]:
            feeds = dict(zip(names, values, strict=True))
            return branches[bool(condition.item())].launch(put, feeds)

        return Call(choose, [*node.inputs, *names], node.outputs, placed=True)

    def _product(self, matrix: matrices.Matrix) -> Product:
        self.products.append(Product(self._device, matrix))
        return self.products[-1]

    def _convolution(self, node: Node) -> Call:
        weights, *rest = matrices.weights_of(self._graph, node)
        if node.attributes != {"strides": weights.shape[2:]} or weights.ndim != 4:
            raise unsupported("a convolution of overlapping patches")
        product = self._product(matrices.of_floats(weights.reshape(len(weights), -1)))
        bias = self._device.upload(rest[0] if rest else np.zeros(1, np.float32))
        function = partial(_patches, product, bias, weights.shape[2:])
        return Call(function, node.inputs[:1], node.outputs, placed=True)


def _look_up(table: matrices.Table, put: Placement, tokens: Array) -> Tensor:
    """Upload only the bytes of the tokens' embeddings."""
    at = put.once(checked_indices, tokens, len(table.codes))
    codes, scales = (put(put.once(np.take, one, at, 0)) for one in (table.codes, table.scales))
    return ((codes - table.zero) * scales[:, None]).view(*tokens.shape, -1)


def _patches(
    product: Product, bias: Tensor, size: tuple[int, ...], put: Placement, picture: Value
) -> Tensor:
    """Convolve as a product, which has a checksum. cuDNN would round to TF32 by default."""
    patches = put(picture).unfold(2, size[0], size[0]).unfold(3, size[1], size[1])
    return (product(put, patches.permute(0, 2, 3, 1, 4, 5).flatten(3)) + bias).permute(0, 3, 1, 2)
