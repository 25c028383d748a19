"""Find the operators that quantise activations (``protocol/comparison.md``)."""

from __future__ import annotations

from .onnx_graph import Graph, Node, OnnxModel

# DequantizeLinear is absent on purpose: alone it only unpacks weights (see ``arithmetic``).
_OPERATORS = frozenset((
    "QuantizeLinear", "MatMulInteger", "MatMulIntegerToFloat", "ConvInteger", "QGemm", "QAttention",
    "QEmbedLayerNormalization",
))  # fmt: skip
_PREFIXES = ("DynamicQuantize", "QLinear")


def quantises(model: OnnxModel) -> bool:
    """Tell whether a model has a quantising operator, in any subgraph or function."""
    return any(map(_quantises, (model.graph, *(one.body for one in model.functions))))


def _rounds_activations(node: Node) -> bool:
    """MatMulNBits only unpacks its weights, unless accuracy_level 4 lets it compute in int8."""
    level = node.attributes.get(b"accuracy_level")
    return node.op == "MatMulNBits" and level is not None and level.i == 4


def _quantises(graph: Graph) -> bool:
    return any(
        node.op in _OPERATORS
        or node.op.startswith(_PREFIXES)
        or _rounds_activations(node)
        or any(_quantises(inner) for given in node.attributes.values() for inner in given.graphs)
        for node in graph.nodes
    )
