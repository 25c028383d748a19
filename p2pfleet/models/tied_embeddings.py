"""Rewrite ``Gather(Transpose(W))``, which transposes a whole embedding table in every call.

onnxruntime would fold the Transpose when it loads the model, but volunteers cap the size of folded
constants. Gathering columns of ``W`` and transposing only those gives the same values.
"""

from math import prod

from p2pfleet.models.editor import (
    GRAPH_INPUT,
    GRAPH_OUTPUT,
    GRAPH_VALUE_INFO,
    NAME,
    TENSOR_DIMS,
    GraphEditor,
    Node,
    attribute,
    declared_shape,
    new_node,
)
from p2pfleet.models.protobuf import Field, Piece

_MIN_ELEMENTS = 2**18
"""Volunteers fold a float32 table up to this size."""
_MAX_TABLES = 16


def gather_before_transpose(editor: GraphEditor) -> tuple[str, ...]:
    """Rewrite every such lookup whose indices have a declared rank. The results stay the same."""
    tables = [node for node in editor.nodes("Transpose") if _is_table(editor, node)][:_MAX_TABLES]
    if not tables:
        return ()
    declared = {
        field.text(NAME): field
        for number in (GRAPH_VALUE_INFO, GRAPH_INPUT)
        for field in editor.each(number)
    }
    outputs = {field.text(NAME) for field in editor.each(GRAPH_OUTPUT)}
    for table in tables:
        readers = editor.readers(table.outputs[0])
        lookups = {node.field.head: _swapped(node, table, declared) for node in readers}
        editor.changes.update({head: nodes for head, nodes in lookups.items() if nodes})
        if readers and all(lookups.values()) and table.outputs[0] not in outputs:
            editor.changes[table.field.head] = []
    return ()


def _is_table(editor: GraphEditor, node: Node) -> bool:
    if len(node.inputs) != 1 or len(node.outputs) != 1 or node.inputs[0] not in editor.initializers:
        return False
    dims = list(editor.initializers[node.inputs[0]].integers(TENSOR_DIMS))
    return len(dims) == 2 and prod(dims) > _MIN_ELEMENTS and node.integers("perm") in ([], [1, 0])


def _swapped(node: Node, table: Node, declared: dict[str, Field]) -> list[Piece]:
    """Return the nodes that replace ``node``; none unless it looks up rows of ``table``."""
    if (node.op, len(node.inputs), len(node.outputs)) != ("Gather", 2, 1):
        return []
    shape = declared_shape(declared.get(node.inputs[1]))
    if node.inputs[0] != table.outputs[0] or any(node.integers("axis")) or shape is None:
        return []
    columns, rank = [f"p2pfleet/columns{node.field.head}"], len(shape)
    return [
        *new_node("Gather", (table.inputs[0], node.inputs[1]), columns, *attribute("axis", 1)),
        *new_node("Transpose", columns, node.outputs, *attribute("perm", (*range(1, rank + 1), 0))),
    ]
