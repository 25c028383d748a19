"""Find the weights that rounding has left in float32, such as stacked experts."""

from collections.abc import Iterator
from math import prod
from pathlib import Path
from typing import Any

import onnx

from p2pfleet.convert.quantiser import MOST_UNROUNDED
from p2pfleet.sandbox.inside.generation.names import SEEN

_INTEGERS = (onnx.TensorProto.UINT8, onnx.TensorProto.INT8)
_PACKED = {"MatMulNBits": 1, "GatherBlockQuantized": 0}
"""The input that has two weights in a byte. The later ones are its scales and zero points."""
_PRODUCTS = ("Attention", "Conv", "Einsum", "FusedMatMul", "Gemm", "MatMul", "MoE")
_SELECTIONS = (
    "Cast", "Expand", "Gather", "GatherND", "Identity", "Reshape", "Slice", "Split", "Squeeze",
    "Transpose", "Unsqueeze",
)  # fmt: skip


def left_in_float32(path: Path) -> str:
    """Describe the float32 weights of a rounded decoder if they are a large share, else return "".

    Weights are the matrices that a product reads, wholly or in part, or that tokens index. Masks
    and tables of positions are not, and neither is an encoder of pictures.
    """
    graphs = list(_graphs(onnx.load(path, load_external_data=False).graph))
    nodes = [node for graph in graphs for node in graph.node]
    tensors = {one.name: one for graph in graphs for one in graph.initializer}
    tensors |= {one.output[0]: one.attribute[0].t for one in nodes if one.op_type == "Constant"}
    sizes = {name: prod(one.dims) for name, one in tensors.items() if prod(one.dims[1:]) > 1}
    origins, tokens = {name: name for name in sizes}, {"input_ids"}
    weights = {name for name in sizes if tensors[name].data_type in _INTEGERS}
    for node in nodes:
        op, inputs = node.op_type, list(node.input)
        read = [origins[name] for name in inputs if name in origins]
        if op in _PACKED:
            sizes[inputs[_PACKED[op]]] *= 2
            weights.difference_update(inputs[2:])
        elif op in _PRODUCTS or (op == "Gather" and inputs[1] in tokens):
            weights.update(read)
        elif op in _SELECTIONS and inputs[0] in origins:
            origins |= dict.fromkeys(node.output, read[0])
        elif op in (*_SELECTIONS, "Clip", "Mul", "Where") and not tokens.isdisjoint(inputs):
            tokens.update(node.output)
    left = sorted(name for name in weights if tensors[name].data_type == onnx.TensorProto.FLOAT)
    share = sum(sizes[name] for name in left) / max(1, sum(sizes[name] for name in weights))
    if share <= MOST_UNROUNDED:
        return ""
    largest = max(left, key=lambda name: sizes[name])
    return (
        f"{share:.0%} of its weights stay in float32, such as {largest!r:.80} with the shape "
        f"{list(tensors[largest].dims)}"
    )


def _graphs(graph: Any) -> Iterator[Any]:
    yield graph
    nodes = (node for node in graph.node if SEEN not in node.output)
    for attribute in (one for node in nodes for one in node.attribute if one.HasField("g")):
        yield from _graphs(attribute.g)
