"""Make the outputs of a converted scikit-learn classifier plain tensors.

Converters end a classifier with ZipMap, which turns the probabilities into a list of dictionaries.
It becomes an Identity. Text class labels become their positions. Output names stay the same.
"""

from itertools import islice

from p2pfleet.models.editor import (
    ATTRIBUTE_INTS,
    ATTRIBUTE_STRINGS,
    GRAPH_NODE,
    GRAPH_OUTPUT,
    GRAPH_VALUE_INFO,
    NAME,
    NODE_ATTRIBUTE,
    NODE_OP,
    GraphEditor,
    Node,
    attribute,
    new_node,
)
from p2pfleet.models.protobuf import Field, Piece, integer, nested, text

_FLOAT, _INT64 = 1, 7

# Each classifier's attribute for integer labels.
_CLASSIFIERS = {
    "LinearClassifier": "classlabels_ints",
    "SVMClassifier": "classlabels_ints",
    "TreeEnsembleClassifier": "classlabels_int64s",
}
_TEXT_LABELS = "classlabels_strings"
_ZIPMAP = text(NODE_OP, "ZipMap")
_MAX_CLASSES = 100_000
_SHOWN_CLASSES = 100


def without_zipmap(editor: GraphEditor) -> tuple[str, ...]:
    """Rewrite the model, and return notes that list the classes; none if nothing changed."""
    markers = _ZIPMAP, text(NAME, _TEXT_LABELS)
    if not any(node.contains(one) for node in editor.each(GRAPH_NODE) for one in markers):
        return ()
    return tuple(_Rewrite(editor).notes)


class _Rewrite:
    """The changes to one graph."""

    def __init__(self, editor: GraphEditor) -> None:
        self.notes: list[str] = []
        self._editor, self._changes = editor, editor.changes
        self._outputs = {value.text(NAME) for value in editor.each(GRAPH_OUTPUT)}
        self._types: dict[str, list[Piece]] = {}
        self._readers: dict[str, list[Node]] = {}
        nodes = editor.nodes()
        for node in nodes:
            for name in node.inputs:
                self._readers.setdefault(name, []).append(node)
        for node in nodes:
            if node.op == "ZipMap":
                self._zipmap(node)
            elif node.op in _CLASSIFIERS and node.field.contains(_TEXT_LABELS.encode()):
                self._classifier(node)
        for field in (*editor.each(GRAPH_OUTPUT), *editor.each(GRAPH_VALUE_INFO)):
            if (name := field.text(NAME)) in self._types:
                typed = nested(field.number, text(NAME, name), *self._types[name])
                self._changes[field.head] = typed

    def _zipmap(self, node: Node) -> None:
        labels = _labels(node.field)
        output = self._retype(node, _tensor_type(_FLOAT, len(labels)))
        if output:
            self._changes[node.field.head] = new_node("Identity", node.inputs[:1], node.outputs[:1])
            self.notes.append(
                f"ZipMap was removed: the output {output!r} has one column for each class, in the "
                f"order {_listed([repr(label) for label in labels])}"
            )

    def _classifier(self, node: Node) -> None:
        labels = _labels(node.field)
        output = self._retype(node, _tensor_type(_INT64))
        if not output:
            return
        positions = attribute(_CLASSIFIERS[node.op], range(len(labels)))
        self._editor.replace_attributes(node, _holds_labels, positions)
        self.notes.append(
            f"the class labels are text, so the output {output!r} holds their numbers: "
            + _listed([f"{position} = {label!r}" for position, label in enumerate(labels)])
        )

    def _retype(self, node: Node, kind: list[Piece]) -> str:
        """Give a new type to a node's first output and its copies; return the model's output.

        Changes nothing and returns "" if another operator computes with the value.
        """
        names = list(node.outputs[:1])
        for name in names:
            # Popping visits each value once, even in a cyclic graph.
            readers = self._readers.pop(name, [])
            if any(reader.op != "Identity" for reader in readers):
                return ""
            names += (name for reader in readers for name in reader.outputs[:1])
        output = next((name for name in names if name in self._outputs), "")
        if output:
            self._types.update(dict.fromkeys(names, kind))
        return output


def _holds_labels(name: str) -> bool:
    return name.startswith("classlabels_")


def _labels(node: Field) -> list[str | int]:
    labels: list[str | int] = []
    for given in (one for one in node.each(NODE_ATTRIBUTE) if _holds_labels(one.text(NAME))):
        labels += (field.as_text() for field in given.each(ATTRIBUTE_STRINGS))
        labels += islice(given.integers(ATTRIBUTE_INTS), max(0, _MAX_CLASSES - len(labels)))
    return labels


def _tensor_type(element: int, *columns: int) -> list[Piece]:
    """Encode ``ValueInfoProto.type`` for a tensor whose first axis is free."""
    axes = [*nested(1), *(piece for size in columns for piece in nested(1, integer(1, size)))]
    return nested(2, *nested(1, integer(1, element), *nested(2, *axes)))


def _listed(items: list[str]) -> str:
    more = len(items) - _SHOWN_CLASSES
    return ", ".join(items[:_SHOWN_CLASSES]) + (f" and {more:,} more" if more > 0 else "")
