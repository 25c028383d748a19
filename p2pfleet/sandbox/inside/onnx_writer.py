"""Write small ONNX models without the onnx package.

It supports only plain operators over tensors. Field numbers come from ONNX's onnx.proto.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from .admission.protobuf import delimited, integer, varint

Array = np.ndarray[Any, Any]
Attribute = int | float | str | tuple[int, ...]

OPSET = 20
_IR_VERSION = 9
_TYPES = {
    "float32": 1, "uint8": 2, "int8": 3, "int32": 6, "int64": 7, "bool": 9, "float16": 10,
    "float64": 11,
}  # fmt: skip


class Node(NamedTuple):
    """One operator, perhaps after its domain and a dot; ``""`` is an input that is left out."""

    op: str
    inputs: tuple[str, ...]
    outputs: tuple[str, ...]
    attributes: Mapping[str, Attribute]


def node(op: str, inputs: str, outputs: str, **attributes: Attribute) -> Node:
    """A node; names are separated by spaces, ``-`` is an input that is left out."""
    names = tuple("" if name == "-" else name for name in inputs.split())
    return Node(op, names, tuple(outputs.split()), attributes)


def write_model(
    nodes: Sequence[Node],
    inputs: Mapping[str, Array],
    outputs: Mapping[str, str],
    constants: Mapping[str, Array],
) -> bytes:
    """The bytes of an ONNX ModelProto of one graph, in opset ``OPSET``.

    ``inputs`` declares the type and shape of each array given, ``outputs`` maps names to dtypes.
    """
    graph = b"".join(map(node_field, nodes)) + delimited(2, b"probe")
    graph += b"".join(initializer(name, array) for name, array in constants.items())
    graph += b"".join(input_field(name, array) for name, array in inputs.items())
    graph += b"".join(
        delimited(12, value_info(name, dtype, None)) for name, dtype in outputs.items()
    )
    return integer(1, _IR_VERSION) + graph_field(graph) + delimited(8, integer(2, OPSET))


def graph_field(graph: bytes) -> bytes:
    """The field of a model that holds its graph, given the fields of that."""
    return delimited(7, graph)


def initializer(name: str, array: Array) -> bytes:
    """The field of a graph that gives the constant ``name`` its value."""
    return delimited(5, _tensor(name, array))


def input_field(name: str, array: Array) -> bytes:
    """The field of a graph that declares an input with the type and shape of ``array``."""
    return delimited(11, value_info(name, array.dtype.name, array.shape))


def node_field(one: Node) -> bytes:
    """The field of a graph that holds a node."""
    parts = [delimited(1, name) for name in one.inputs]
    parts += [delimited(2, name) for name in one.outputs]
    domain, _, op = one.op.rpartition(".")
    parts += [delimited(4, op), delimited(7, domain) if domain else b""]
    parts += [delimited(5, _attribute(name, value)) for name, value in one.attributes.items()]
    return delimited(1, b"".join(parts))


def _attribute(name: str, value: Attribute) -> bytes:
    head = delimited(1, name)
    match value:
        case float():
            return head + varint(2 << 3 | 5) + struct.pack("<f", value) + integer(20, 1)
        case int():
            return head + integer(3, value) + integer(20, 2)
        case str():
            return head + delimited(4, value) + integer(20, 3)
        case tuple():
            return head + b"".join(integer(8, item) for item in value) + integer(20, 7)


def _tensor(name: str, array: Array) -> bytes:
    dims = b"".join(integer(1, dim) for dim in array.shape)
    dtype = integer(2, _TYPES[array.dtype.name])
    return dims + dtype + delimited(8, name) + delimited(9, array.tobytes())


def value_info(name: str, dtype: str, shape: Sequence[int | None] | None) -> bytes:
    """The declaration of an input or output; ``None`` leaves an axis or the whole shape free."""
    kind = integer(1, _TYPES[dtype])
    if shape is not None:
        dims = (b"" if dim is None else integer(1, dim) for dim in shape)
        kind += delimited(2, b"".join(delimited(1, dim) for dim in dims))
    return delimited(1, name) + delimited(2, delimited(1, kind))
