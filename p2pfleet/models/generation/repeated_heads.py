"""Rewrite grouped-query attention that copies each head of the KV cache for its query heads.

transformers' ``repeat_kv`` is exported as ``Reshape(Expand(Unsqueeze(cache)))``, which copies the
whole cache several times for every token. Stacking the queries that share a head as rows of one
matrix gives the same products without a copy.
"""

from collections import defaultdict
from collections.abc import Sequence

import numpy as np

from p2pfleet.models.editor import (
    GRAPH_OUTPUT,
    GRAPH_VALUE_INFO,
    NAME,
    NODE_ATTRIBUTE,
    TENSOR_DIMS,
    GraphEditor,
    Node,
    declared_shape,
    new_node,
)
from p2pfleet.models.protobuf import Field, Piece
from p2pfleet.sandbox.inside import onnx_writer

_ATTRIBUTE_TENSOR, _DATA_TYPE, _INT64, _INT64_DATA, _RAW_DATA = 5, 2, 7, 7, 9
_WITH_SUBGRAPHS = {"If", "Loop", "Scan", "SequenceMap"}
_MAX_DEPTH, _MAX_STEPS, _MAX_RANK, _MAX_HEADS = 6, 200_000, 5, 4096
_BATCH, _LENGTH, _SIZE = 100_003, 100_019, 100_043
"""Stand-ins for the cache's other axes, by which a computed shape is recognised."""


def stack_query_heads(editor: GraphEditor) -> None:
    """Rewrite each repetition of an output whose only use is one matrix product."""
    if not editor.nodes("Expand"):
        return
    graph = _Graph(editor)
    if graph.has_subgraphs:
        return
    for name, declared in graph.outputs.items():
        shape = declared_shape(declared) or []
        if len(shape) == 4 and shape[1] > 0:
            for node in graph.readers[name].copy():
                _rewrite(graph, node, shape[1])
    for field in editor.each(GRAPH_VALUE_INFO):
        if field.text(NAME) in graph.stale:
            editor.changes[field.head] = []


def _rewrite(graph: _Graph, unsqueeze: Node, heads: int) -> None:
    if not _is(unsqueeze, "Unsqueeze", 2) or graph.constant(unsqueeze.inputs[1]) != [2]:
        return
    cache, sizes = unsqueeze.inputs[0], [_BATCH, heads, _LENGTH, _SIZE]
    expand = graph.only_reader(unsqueeze, "Expand", 0)
    reshape = expand and graph.only_reader(expand, "Reshape", 0)
    if expand is None or reshape is None:
        return
    expanded, merged = (graph.evaluate(one.inputs[1], cache, sizes) for one in (expand, reshape))
    total = heads * expanded[2] if len(expanded) == _MAX_RANK else 0
    if not 0 < total <= _MAX_HEADS or merged != [_BATCH, total, _LENGTH, _SIZE]:
        return
    path = _path_to_product(graph, reshape)
    if not path or path[-1].field.head in graph.editor.changes:
        return
    graph.editor.changes[path[-1].field.head] = _stacked_product(path[-1], heads, total)
    graph.editor.changes[reshape.field.head] = new_node("Identity", [cache], reshape.outputs)
    graph.stale.update(node.outputs[0] for node in path[:-1])
    graph.prune(reshape)


def _path_to_product(graph: _Graph, repeated: Node) -> list[Node]:
    """Return the nodes from ``repeated`` to its MatMul; none if any depends on the heads."""
    path = [repeated]
    if transpose := graph.only_reader(path[-1], "Transpose", 0):
        if transpose.integers("perm") != [0, 1, 3, 2]:
            return []
        path.append(transpose)
    if scaled := graph.only_reader(path[-1], "Mul", 0):
        factor = graph.tensor(scaled.inputs[1])
        if factor is None or any(size != 1 for size in factor.integers(TENSOR_DIMS)):
            return []
        path.append(scaled)
    product = graph.only_reader(path[-1], "MatMul", 1)
    return [] if product is None else [*path, product]


def _stacked_product(product: Node, heads: int, total: int) -> list[Piece]:
    prefix = f"p2pfleet/heads{product.field.head}/"
    rows, result, few, many = (prefix + name for name in ("rows", "result", "few", "many"))
    return [
        onnx_writer.initializer(few, np.array([0, heads, -1, 0], np.int64)),
        onnx_writer.initializer(many, np.array([0, total, -1, 0], np.int64)),
        *new_node("Reshape", [product.inputs[0], few], [rows]),
        *new_node("MatMul", [rows, product.inputs[1]], [result]),
        *new_node("Reshape", [result, many], product.outputs),
    ]


def _is(node: Node, op: str, inputs: int) -> bool:
    return (node.op, len(node.inputs), len(node.outputs)) == (op, inputs, 1)


class _Graph:
    """The main graph by its values. ``stale`` are those that were removed or changed shape."""

    def __init__(self, editor: GraphEditor) -> None:
        nodes = editor.nodes()
        self.editor = editor
        self.has_subgraphs = any(node.op in _WITH_SUBGRAPHS for node in nodes)
        self.outputs = {field.text(NAME): field for field in editor.each(GRAPH_OUTPUT)}
        self.stale: set[str] = set()
        self.readers: defaultdict[str, list[Node]] = defaultdict(list)
        self._steps = 0
        self._producers = {name: node for node in nodes for name in node.outputs}
        for node in nodes:
            for name in node.inputs:
                self.readers[name].append(node)

    def only_reader(self, node: Node, op: str, position: int) -> Node | None:
        """Return the one reader of a node's output, apart from those that take the cache's length.

        It must be ``op``, with the output as its input at ``position``.
        """
        name, readers = node.outputs[0], self.readers[node.outputs[0]]
        if node.op == "Reshape":
            readers = [one for one in readers if not self._takes_length(one)]
        if name in self.outputs or len(readers) != 1:
            return None
        (reader,) = readers
        fits = _is(reader, op, 1 if op == "Transpose" else 2) and reader.inputs[position] == name
        return reader if fits else None

    def tensor(self, name: str) -> Field | None:
        """Return the TensorProto of a constant."""
        node = self._producers.get(name)
        if node is None or node.op != "Constant":
            return self.editor.initializers.get(name)
        values = (t for one in node.field.each(NODE_ATTRIBUTE) for t in one.each(_ATTRIBUTE_TENSOR))
        return next(values, None)

    def constant(self, name: str) -> list[int]:
        """Return the values of a short int64 constant; none for anything else."""
        tensor = self.tensor(name)
        if tensor is None or list(tensor.integers(_DATA_TYPE)) != [_INT64]:
            return []
        raw = next(tensor.each(_RAW_DATA), None)
        if raw is None:
            return [v for v, _ in zip(tensor.integers(_INT64_DATA), range(8), strict=False)]
        count = min(8, (raw.stop - raw.start) // 8)
        return list(np.frombuffer(raw.document.data, "<i8", count, raw.start).tolist())

    def evaluate(self, name: str, cache: str, sizes: Sequence[int], depth: int = 0) -> list[int]:
        """Return a shape that is computed from the ``sizes`` of ``cache``; empty if unknown."""
        node = self._producers.get(name)
        if node is None or node.op == "Constant":
            return self.constant(name)
        if node.op == "Shape":
            return list(sizes) if node.inputs == (cache,) and _plain(node) else []
        self._steps += 1
        if depth == _MAX_DEPTH or self._steps > _MAX_STEPS or len(node.inputs) > _MAX_RANK:
            return []
        # torch's Where replaces sizes of -1 for Expand, and these shapes have none.
        inputs = node.inputs[2:] if node.op == "Where" else node.inputs
        values = [self.evaluate(one, cache, sizes, depth + 1) for one in inputs]
        match node.op, values:
            case ("Unsqueeze" | "Reshape", [value, _]) | ("Where", [value]):
                return value
            case "Gather", [value, [index]] if -len(value) <= index < len(value):
                return [value[index]]
            case "Mul", [[one], [other]]:
                return [one * other]
            case "Concat", _ if all(values):
                return [size for value in values for size in value]
        return []

    def prune(self, replaced: Node) -> None:
        """Remove the nodes that only ``replaced`` needed."""
        gone = [replaced]
        while gone:
            node = gone.pop()
            for name in node.inputs:
                self.readers[name] = [one for one in self.readers[name] if one is not node]
                source = self._producers.get(name)
                unused = not self.readers[name] and name not in self.outputs
                if source and len(source.outputs) == 1 and unused and name not in self.stale:
                    self.editor.changes[source.field.head] = []
                    self.stale.add(name)
                    gone.append(source)

    def _takes_length(self, node: Node) -> bool:
        if not _is(node, "Shape", 1) or not _plain(node) or node.outputs[0] in self.outputs:
            return False
        return all(
            _is(one, "Gather", 2) and self.constant(one.inputs[1]) in ([2], [-2])
            for one in self.readers[node.outputs[0]]
        )


def _plain(node: Node) -> bool:
    return next(node.field.each(NODE_ATTRIBUTE), None) is None
