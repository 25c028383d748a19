"""Refuse a graph with a cycle, as onnxruntime does where it loads the model."""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter

from .onnx_graph import Graph
from .protobuf import Wire
from .refusal import Refusal


def acyclic(wire: Wire, graph: Graph) -> set[bytes]:
    """Check a graph that was admitted, and return the names that it reads from outside.

    Raises:
        Refusal: A node of it, or of a graph inside, depends on its own output.
    """
    makers = {wire.copy(*span): at for at, node in enumerate(graph.nodes) for span in node.outputs}
    makers.pop(b"", None)  # an omitted optional value
    order: TopologicalSorter[int] = TopologicalSorter()
    outside = {value.name for value in graph.outputs}
    for at, node in enumerate(graph.nodes):
        names = {wire.copy(*span) for span in node.inputs}
        for attribute in node.attributes.values():
            names.update(*(acyclic(wire, inner) for inner in attribute.graphs))
        order.add(at, *(makers[name] for name in names if name in makers))
        outside |= names
    try:
        order.prepare()
    except CycleError:
        raise Refusal("an ONNX model", "it", "its graph has a cycle") from None
    given = {one.name for one in graph.inputs} | {one.name for one in graph.initializers}
    return outside - given - makers.keys()
