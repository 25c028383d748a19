"""Turn a graph into a list of PyTorch calls, and run them."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial, reduce
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from ..generation.layout import Array
from ..generation.names import OPTIONAL
from . import products
from .graph import Graph, Node, unsupported
from .hardware import Device, Placement
from .operators import OPERATORS, USUAL, Value

_signature = cache(inspect.signature)


class Call(NamedTuple):
    """One step. Unless it is ``placed`` on the device, it runs where its inputs are."""

    function: Callable[..., Any]
    inputs: list[str]
    outputs: list[str]
    placed: bool = False


class Program:
    """Computes some ``outputs`` of a graph. Creating it uploads the matrices that they need.

    Attributes:
        constants: Copies of the other constants that it reads, so that the weights can be freed.
        inputs: The names of the values that it neither has nor computes.

    Raises:
        ModelError: The graph has something that the converter's builder does not write.
    """

    def __init__(self, graph: Graph, outputs: Sequence[str], device: Device) -> None:
        self._outputs, self._branches = outputs, list[Program]()
        self._calls = _Planner(graph, device, self._branches.append).plan(outputs)
        self._last_use = {name: at for at, call in enumerate(self._calls) for name in call.inputs}
        read = {*self._last_use, *outputs} - {"", *graph.makers}
        self.constants = {name: graph.constants[name].copy() for name in read & {*graph.constants}}
        self.inputs = sorted(read - {*self.constants})

    def all_constants(self) -> list[Array]:
        """Return ``constants``, and those of all branches."""
        nested = (array for one in self._branches for array in one.all_constants())
        return [*self.constants.values(), *nested]

    def launch(self, put: Placement, feeds: Mapping[str, Value]) -> list[Value]:
        """Queue all calls on the device, without waiting for it."""
        values: dict[str, Any] = {**self.constants, **feeds}
        on_host = Placement(torch.from_numpy, {})
        for at, (function, inputs, outputs, placed) in enumerate(self._calls):
            given = [values[name] if name else None for name in inputs]
            if placed or any(isinstance(one, Tensor) for one in given):
                made = _as_list(function(put, *given))
            else:
                made = list(map(_as_array, _as_list(function(on_host, *given))))
            values.update(zip(outputs, made, strict=False))
            for name in inputs:
                if self._last_use[name] == at and name not in self._outputs:
                    values.pop(name, None)
        return [values[name] for name in self._outputs]


def _as_list(made: Any) -> list[Any]:
    return list(made) if isinstance(made, tuple | list) else [made]


def _as_array(value: Value | None) -> Any:
    return value.numpy() if isinstance(value, Tensor) else value


class _Planner:
    """Chooses a call for each node, or for several that form one product."""

    def __init__(self, graph: Graph, device: Device, note: Callable[[Program], None]) -> None:
        self._makers, self._constants = graph.makers, graph.constants
        self._device, self._note = device, note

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
        if node.op in ("MatMul", "MatMulNBits", "Conv"):
            return Call(self._product(node), node.inputs[:1], node.outputs, placed=True)
        if node.op == "Concat" and (tiled := self._tiled_product(node)):
            return tiled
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
            self._note(branches[-1])
        # An input with a default is among the constants of a branch, and must reach it too.
        outer = {name for one in branches for name in one.inputs}
        names = sorted(outer.union(n for one in branches for n in one.constants if n in OPTIONAL))

        def choose(put: Placement, condition: Array, *values: Value) -> list[Value]:
            feeds = dict(zip(names, values, strict=True))
            return branches[bool(condition.item())].launch(put, feeds)

        return Call(choose, [*node.inputs, *names], node.outputs, placed=True)

    def _product(self, node: Node) -> Callable[..., Tensor]:
        if not self._constants.keys() >= {*node.inputs[1:]}:
            raise unsupported("a product with another operand than a matrix of weights")
        weights, *rest = (self._constants[name] for name in node.inputs[1:])
        if node.op == "MatMul":
            return products.of_floats(self._device, weights.T)
        if node.op == "MatMulNBits":
            return products.of_blocks(self._device, node.attributes, weights, *rest)
        if node.attributes != {"strides": weights.shape[2:]} or weights.ndim != 4:
            raise unsupported("a convolution of overlapping patches")
        product = products.of_floats(self._device, weights.reshape(len(weights), -1))
        bias = self._device.upload(rest[0] if rest else np.zeros(1, np.float32))
        return partial(_patches, product, bias, weights.shape[2:])

    def _tiled_product(self, concat: Node) -> Call | None:
        """Recognise an int8 product: each group of columns sums a tile for each span of inputs."""
        columns = list(map(self._tile_products, concat.inputs))
        if concat.attributes["axis"] != -1 or not all(columns):
            return None
        inputs, spans = list[str](), []
        for span in zip(*columns, strict=True):
            shared = {(x, *tile.inputs[1:]) for x, tile in span}
            if len(shared) != 1:
                raise unsupported("int8 tiles with different scales")
            ((x, scale, zero),) = shared
            tiles = [self._constants[tile.inputs[0]] for _, tile in span]
            spans.append(products.of_tiles(self._device, tiles, self._constants[zero]))
            inputs += x, scale
        return Call(partial(_sum_of_spans, spans), inputs, concat.outputs, placed=True)

    def _tile_products(self, name: str) -> list[tuple[str, Node]]:
        """Return the input and the tile of each term, if a value is a sum of such products."""
        node = self._makers.get(name)
        if node is not None and node.op == "Add":
            terms = list(map(self._tile_products, node.inputs))
            return [one for term in terms for one in term] if all(terms) else []
        tile = self._makers.get(node.inputs[1]) if node and node.op == "MatMul" else None
        return [(node.inputs[0], tile)] if node and tile and tile.op == "DequantizeLinear" else []


def _sum_of_spans(spans: Sequence[products.Product], put: Placement, *values: Any) -> Tensor:
    given = zip(spans, values[::2], values[1::2], strict=True)
    return reduce(torch.add, (product(put, x) * float(scale) for product, x, scale in given))


def _patches(
    product: products.Product, bias: Tensor, size: tuple[int, ...], put: Placement, picture: Value
) -> Tensor:
    """Convolve as a product, which has a checksum. cuDNN would round to TF32 by default."""
    patches = put(picture).unfold(2, size[0], size[0]).unfold(3, size[1], size[1])
    return (product(put, patches.permute(0, 2, 3, 1, 4, 5).flatten(3)) + bias).permute(0, 3, 1, 2)
