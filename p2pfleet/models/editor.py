"""Replace and add nodes in the main graph of an ONNX file, without parsing its tensors."""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from p2pfleet.models.protobuf import BadMessage, Document, Field, Piece, integer, nested, text

# Field numbers of onnx.proto, by message.
MODEL_GRAPH, MODEL_METADATA = 7, 14
GRAPH_NODE, GRAPH_INITIALIZER, GRAPH_INPUT, GRAPH_OUTPUT, GRAPH_VALUE_INFO = 1, 5, 11, 12, 13
NODE_INPUT, NODE_OUTPUT, NODE_OP, NODE_ATTRIBUTE = 1, 2, 4, 5
ATTRIBUTE_INT, ATTRIBUTE_INTS, ATTRIBUTE_STRINGS, ATTRIBUTE_TYPE = 3, 8, 9, 20
TYPE_INT, TYPE_INTS = 2, 7
NAME, TENSOR_DIMS, TENSOR_NAME, RAW_DATA = 1, 1, 8, 9
_IR_VERSION, _ATTRIBUTE_TENSOR, _DATA_TYPE = 1, 5, 2
_DTYPES = {1: "<f4", 7: "<i8"}
_SHAPE_PATH = (2, 1, 2)  # ValueInfoProto.type, TypeProto.tensor_type, Tensor.shape


class Node(NamedTuple):
    """One node of the main graph."""

    field: Field
    op: str
    inputs: tuple[str, ...]
    outputs: tuple[str, ...]

    def integers(self, attribute: str) -> list[int]:
        """Return the value of an integer attribute or a list of integers; empty without it."""
        return [
            value
            for field in self.field.each(NODE_ATTRIBUTE)
            if field.text(NAME) == attribute
            for number in (ATTRIBUTE_INT, ATTRIBUTE_INTS)
            for value in field.integers(number)
        ]


class GraphEditor:
    """Collects changes to a model. Everything raises :class:`BadMessage` if it is malformed.

    Attributes:
        changes: The bytes that replace fields of the graph, by the ``head`` of those fields.
        appended: Further fields of the model.
    """

    def __init__(self, data: bytes) -> None:
        self.model = Document(data).root()
        graphs = list(self.model.each(MODEL_GRAPH))
        if len(graphs) != 1:
            raise BadMessage("it does not have one graph")
        self._graph = graphs[0]
        self._fields = list(self._graph.fields())
        self._nodes = self.each(GRAPH_NODE)
        self.changes: dict[int, list[Piece]] = {}
        self.appended: list[Piece] = []

    @property
    def changed(self) -> bool:
        """Whether :meth:`pieces` differs from the model."""
        return bool(self.changes or self.appended)

    def each(self, number: int) -> list[Field]:
        """Return the graph's fields with this number."""
        return [field for field in self._fields if field.number == number]

    @cached_property
    def initializers(self) -> dict[str, Field]:
        """The graph's constant tensors, by name."""
        return {field.text(TENSOR_NAME): field for field in self.each(GRAPH_INITIALIZER)}

    def nodes(self, op: str | None = None) -> list[Node]:
        """Return the nodes of one operator, or all."""
        found = self._containing(b"" if op is None else text(NODE_OP, op))
        return [node for node in found if op in (None, node.op)]

    def readers(self, name: str) -> list[Node]:
        """Return the nodes that may read a value, in a subgraph too."""
        return list(self._containing(text(NODE_INPUT, name)))

    def producer(self, name: str) -> Node | None:
        """Return the node that computes a value."""
        found = self._containing(text(NODE_OUTPUT, name))
        return next((node for node in found if name in node.outputs), None)

    def array(self, name: str) -> np.ndarray[Any, Any] | None:
        """Return a float32 or int64 constant that the file holds as raw data."""
        tensor = self.initializers.get(name)
        if tensor is None and (node := self.producer(name)) is not None and node.op == "Constant":
            attributes = node.field.each(NODE_ATTRIBUTE)
            tensor = next((t for one in attributes for t in one.each(_ATTRIBUTE_TENSOR)), None)
        if tensor is None or (raw := next(tensor.each(RAW_DATA), None)) is None:
            return None
        try:
            dtype = _DTYPES[next(tensor.integers(_DATA_TYPE), 0)]
            values = np.frombuffer(raw.document.view[raw.start : raw.stop], dtype)
            return values.reshape(list(tensor.integers(TENSOR_DIMS)))
        except KeyError, ValueError:
            return None

    def replace_attributes(self, node: Node, old: Callable[[str], bool], new: list[Piece]) -> None:
        """Replace the attributes of ``node`` whose names are ``old``."""
        kept = [
            field.whole()
            for field in node.field.fields()
            if field.number != NODE_ATTRIBUTE or not old(field.text(NAME))
        ]
        self.changes[node.field.head] = nested(GRAPH_NODE, *kept, *new)

    def pieces(self) -> list[Piece]:
        """Return the model with the changes applied."""
        graph = [p for field in self._fields for p in self.changes.get(field.head, [field.whole()])]
        view = self.model.document.view
        before, after = view[: self._graph.head], view[self._graph.stop :]
        return [before, *nested(MODEL_GRAPH, *graph), after, *self.appended]

    def _containing(self, marker: bytes) -> Iterator[Node]:
        for field in self._nodes:
            if field.contains(marker):
                inputs, outputs = (
                    tuple(name.as_text() for name in field.each(number))
                    for number in (NODE_INPUT, NODE_OUTPUT)
                )
                yield Node(field, field.text(NODE_OP), inputs, outputs)


Edit = Callable[[GraphEditor], tuple[str, ...] | None]
"""Changes a model, and returns notes for its publisher."""


def takes_optional_inputs(editor: GraphEditor) -> bool:
    """Whether the model's format lets an input have a default."""
    return max(editor.model.integers(_IR_VERSION), default=0) >= 4


def declared_shape(value: Field | None) -> list[int] | None:
    """Return the sizes in a ValueInfoProto, with 0 for a free axis; ``None`` without a rank."""
    for number in _SHAPE_PATH:
        value = None if value is None else next(value.each(number), None)
    return None if value is None else [next(axis.integers(1), 0) for axis in value.each(1)]


def new_node(op: str, inputs: Sequence[str], outputs: Sequence[str], *more: Piece) -> list[Piece]:
    """Return a node, as a field of a graph. ``more`` are its attributes."""
    names = [text(NODE_INPUT, one) for one in inputs] + [text(NODE_OUTPUT, one) for one in outputs]
    return nested(GRAPH_NODE, *names, text(NODE_OP, op), *more)


def attribute(name: str, value: int | Sequence[int]) -> list[Piece]:
    """Return an integer or a list of integers, as an attribute of a node."""
    if isinstance(value, int):
        fields = [integer(ATTRIBUTE_INT, value), integer(ATTRIBUTE_TYPE, TYPE_INT)]
    else:
        fields = [integer(ATTRIBUTE_INTS, one) for one in value]
        fields.append(integer(ATTRIBUTE_TYPE, TYPE_INTS))
    return nested(NODE_ATTRIBUTE, text(NAME, name), *fields)


def metadata(key: str, value: str) -> bytes:
    """Return a metadata entry, to append to a model."""
    return text(MODEL_METADATA, text(1, key) + text(2, value))
