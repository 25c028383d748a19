"""Read an admitted ONNX graph into plain nodes and numpy arrays."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from ..admission import onnx_graph, onnx_tensor
from ..admission.protobuf import Wire
from ..admission.weights import range_of
from ..generation.layout import Array
from ..units import ModelError

_FLOAT, _INT, _STRING, _TENSOR, _GRAPH, _INTS = 1, 2, 3, 4, 5, 7
_INTEGERS_MAX = 2**16


def unsupported(what: str) -> ModelError:
    """Return the refusal of a graph that the converter's builder would not write."""
    return ModelError("model", f"the model has {what}, so only the processor computes it")


class Node(NamedTuple):
    """An operator. An input or output that is left out has an empty name."""

    op: str
    inputs: list[str]
    outputs: list[str]
    attributes: dict[str, Any]


class Graph(NamedTuple):
    """A graph: the node that makes each value, and the constants."""

    makers: dict[str, Node]
    constants: dict[str, Array]
    outputs: list[str]


def read_graph(model: memoryview, weights: memoryview | None) -> Graph:
    """Return the main graph, whose constants are views of the arguments. Raises ``ModelError``."""
    wire = Wire(model)
    parsed = onnx_graph.Reader(wire).model()
    if parsed.functions:
        raise unsupported("functions")
    return _Reader(wire, weights).graph(parsed.graph)


class _Reader:
    def __init__(self, wire: Wire, weights: memoryview | None) -> None:
        self._wire, self._weights = wire, weights

    def graph(self, graph: onnx_graph.Graph) -> Graph:
        constants = {one.name.decode(): self._array(one) for one in graph.initializers}
        makers: dict[str, Node] = {}
        for node in map(self._node, graph.nodes):
            if node.op == "Constant" and "value" in node.attributes:
                constants[node.outputs[0]] = node.attributes["value"]
            else:
                makers |= {name: node for name in node.outputs if name}
        return Graph(makers, constants, [one.name.decode() for one in graph.outputs])

    def _node(self, node: onnx_graph.Node) -> Node:
        inputs = [self._wire.copy(*span).decode() for span in node.inputs]
        while inputs and not inputs[-1]:
            inputs.pop()
        outputs = [self._wire.copy(*span).decode() for span in node.outputs]
        attributes = {name.decode(): self._value(one) for name, one in node.attributes.items()}
        return Node(node.op, inputs, outputs, attributes)

    def _value(self, attribute: onnx_graph.Attribute) -> Any:
        if attribute.type == _TENSOR:
            return self._array(attribute.tensors[0])
        if attribute.type == _GRAPH:
            return self.graph(attribute.graphs[0])
        if attribute.type == _INTS:
            return tuple(attribute.integers(self._wire, _INTEGERS_MAX) or ())
        plain = {_FLOAT: attribute.f or 0.0, _INT: attribute.i or 0, _STRING: attribute.s or b""}
        if attribute.type not in plain:
            raise unsupported(f"the attribute {attribute.name.decode():.40}")
        return plain[attribute.type]

    def _array(self, tensor: onnx_tensor.Tensor) -> Array:
        dtype = onnx_tensor.DTYPE_NAMES.get(tensor.dtype, "")
        if dtype not in ("float32", "uint8", "int32", "int64", "bool"):
            raise unsupported(f"numbers of the type {onnx_tensor.ELEMENT_TYPES[tensor.dtype].name}")
        if (found := range_of(self._wire, tensor)) is not None:
            return np.ndarray(tensor.dims, dtype, self._weights, found[0])
        if tensor.raw is None:
            raise unsupported("a constant that is not stored as raw bytes")
        return np.ndarray(tensor.dims, dtype, self._wire.data, tensor.raw[0]).copy()  # to align it
