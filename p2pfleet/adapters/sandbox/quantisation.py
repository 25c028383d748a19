"""Detect models that quantise their activations (``protocol/comparison.md``).

Rounding to eight bits turns a difference in the last digit into a whole quantisation step, so such
models differ between numeric classes by several per cent. The model is parsed in this process: use
this only for the publisher's own models.
"""

from __future__ import annotations

from p2pfleet.adapters.sandbox.inside.admission.onnx_graph import Graph, Node, Reader
from p2pfleet.adapters.sandbox.inside.admission.protobuf import Wire

# DequantizeLinear is absent on purpose: alone it only unpacks weights, equally on every CPU.
_OPERATORS = frozenset((
    "QuantizeLinear", "MatMulInteger", "MatMulIntegerToFloat", "ConvInteger", "QGemm", "QAttention",
    "QEmbedLayerNormalization",
))  # fmt: skip
_PREFIXES = ("DynamicQuantize", "QLinear")


def is_quantised(model: bytes) -> bool:
    """Tell whether a model has a quantising operator, in any subgraph or function.

    Raises:
        BadMessage, Refusal: It is malformed. An admitted model is not.
    """
    parsed = Reader(Wire(model)).model()
    return any(map(_quantises, (parsed.graph, *(one.body for one in parsed.functions))))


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
