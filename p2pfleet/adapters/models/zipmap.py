"""Make the outputs of a converted scikit-learn classifier plain tensors.

Converters end a classifier with ZipMap, which turns the probabilities into a list of dictionaries.
It becomes an Identity. Text class labels become their positions. Output names stay the same.
"""

from __future__ import annotations

from itertools import islice
from typing import NamedTuple

from p2pfleet.adapters.models.protobuf import Document, Field, Piece, integer, nested, text

# Field numbers of onnx.proto, by message.
_MODEL_GRAPH = 7
_GRAPH_NODE, _GRAPH_OUTPUT, _GRAPH_VALUE_INFO = 1, 12, 13
_NODE_INPUT, _NODE_OUTPUT, _NODE_OP, _NODE_ATTRIBUTE = 1, 2, 4, 5
_ATTRIBUTE_INTS, _ATTRIBUTE_STRINGS, _ATTRIBUTE_TYPE = 8, 9, 20
_NAME = 1
_FLOAT, _INT64, _TYPE_INTS = 1, 7, 7

# Each classifier's attribute for integer labels.
_CLASSIFIERS = {
    "LinearClassifier": "classlabels_ints",
    "SVMClassifier": "classlabels_ints",
    "TreeEnsembleClassifier": "classlabels_int64s",
}
_TEXT_LABELS = "classlabels_strings"
_ZIPMAP = text(_NODE_OP, "ZipMap")
_MAX_CLASSES = 100_000
_SHOWN_CLASSES = 100


class _Node(NamedTuple):
    field: Field
    op: str
    source: str
    target: str


def without_zipmap(data: bytes) -> tuple[list[Piece], tuple[str, ...]]:
    """Return the rewritten model and notes that list the classes; no notes if nothing changed.

    Raises:
        BadMessage: ``data`` is not a protobuf message.
    """
    if _ZIPMAP not in data and text(_NAME, _TEXT_LABELS) not in data:
        return [data], ()
    pieces: list[Piece] = []
    notes: list[str] = []
    for field in Document(data).root().fields():
        if field.number == _MODEL_GRAPH:
            pieces += nested(_MODEL_GRAPH, *_Rewrite(field, notes).pieces())
        else:
            pieces.append(field.whole())
    return pieces, tuple(notes)


class _Rewrite:
    """The changes to one graph."""

    def __init__(self, graph: Field, notes: list[str]) -> None:
        self._graph = graph
        self._notes = notes
        self._outputs = {value.text(_NAME) for value in graph.each(_GRAPH_OUTPUT)}
        self._nodes: dict[int, list[Piece]] = {}
        self._types: dict[str, list[Piece]] = {}
        self._readers: dict[str, list[_Node]] = {}
        nodes = [
            _Node(field, field.text(_NODE_OP), field.text(_NODE_INPUT), field.text(_NODE_OUTPUT))
            for field in graph.each(_GRAPH_NODE)
        ]
        for node in nodes:
            for name in node.field.each(_NODE_INPUT):
                self._readers.setdefault(name.as_text(), []).append(node)
        for node in nodes:
            if node.op == "ZipMap":
                self._zipmap(node)
            elif node.op in _CLASSIFIERS and node.field.contains(_TEXT_LABELS.encode()):
                self._classifier(node)

    def pieces(self) -> list[Piece]:
        """Return the graph with the changes applied."""
        pieces: list[Piece] = []
        for field in self._graph.fields():
            typed = field.number in (_GRAPH_OUTPUT, _GRAPH_VALUE_INFO)
            if field.head in self._nodes:
                pieces += nested(_GRAPH_NODE, *self._nodes[field.head])
            elif typed and (name := field.text(_NAME)) in self._types:
                pieces += nested(field.number, text(_NAME, name), *self._types[name])
            else:
                pieces.append(field.whole())
        return pieces

    def _zipmap(self, node: _Node) -> None:
        labels = _labels(node.field)
        output = self._retype(node, _tensor_type(_FLOAT, len(labels)))
        if output:
            self._nodes[node.field.head] = _identity(node)
            self._notes.append(
                f"ZipMap was removed: the output {output!r} has one column for each class, in the "
                f"order {_listed([repr(label) for label in labels])}"
            )

    def _classifier(self, node: _Node) -> None:
        labels = _labels(node.field)
        output = self._retype(node, _tensor_type(_INT64))
        if not output:
            return
        kept = [
            field.whole()
            for field in node.field.fields()
            if field.number != _NODE_ATTRIBUTE or not _holds_labels(field)
        ]
        positions = nested(
            _NODE_ATTRIBUTE,
            text(_NAME, _CLASSIFIERS[node.op]),
            *(integer(_ATTRIBUTE_INTS, position) for position in range(len(labels))),
            integer(_ATTRIBUTE_TYPE, _TYPE_INTS),
        )
        self._nodes[node.field.head] = [*kept, *positions]
        self._notes.append(
            f"the class labels are text, so the output {output!r} holds their numbers: "
            + _listed([f"{position} = {label!r}" for position, label in enumerate(labels)])
        )

    def _retype(self, node: _Node, kind: list[Piece]) -> str:
        """Give a new type to a node's first output and its copies; return the model's output.

        Changes nothing and returns "" if another operator computes with the value.
        """
        names = [node.target]
        for name in names:
            # Popping visits each value once, even in a cyclic graph.
            readers = self._readers.pop(name, [])
            if any(reader.op != "Identity" for reader in readers):
                return ""
            names += (reader.target for reader in readers)
        output = next((name for name in names if name in self._outputs), "")
        if output:
            self._types.update(dict.fromkeys(names, kind))
        return output


def _holds_labels(attribute: Field) -> bool:
    return attribute.text(_NAME).startswith("classlabels_")


def _labels(node: Field) -> list[str | int]:
    labels: list[str | int] = []
    for attribute in filter(_holds_labels, node.each(_NODE_ATTRIBUTE)):
        labels += (field.as_text() for field in attribute.each(_ATTRIBUTE_STRINGS))
        labels += islice(attribute.integers(_ATTRIBUTE_INTS), max(0, _MAX_CLASSES - len(labels)))
    return labels


def _identity(node: _Node) -> list[Piece]:
    return [
        text(_NODE_INPUT, node.source),
        text(_NODE_OUTPUT, node.target),
        text(_NODE_OP, "Identity"),
    ]


def _tensor_type(element: int, *columns: int) -> list[Piece]:
    """Encode ``ValueInfoProto.type`` for a tensor whose first axis is free."""
    axes = [*nested(1), *(piece for size in columns for piece in nested(1, integer(1, size)))]
    return nested(2, *nested(1, integer(1, element), *nested(2, *axes)))


def _listed(items: list[str]) -> str:
    more = len(items) - _SHOWN_CLASSES
    return ", ".join(items[:_SHOWN_CLASSES]) + (f" and {more:,} more" if more > 0 else "")
