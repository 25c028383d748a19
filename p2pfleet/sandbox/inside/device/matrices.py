"""Find a graph's matrices of weights, and join the pieces into which the converter cuts them.

Spans of inputs and tiles of outputs suit a processor's cache. A GPU needs few, large products.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from ..generation.layout import Array
from .graph import Graph, Node, unsupported


class Matrix(NamedTuple):
    """Weights on the host, in ``parts`` that have one row for each output.

    Attributes:
        expand: Turns some rows of the parts into float32.
        summed: Returns the sum of such rows with given signs. It shares no code with ``expand``.
        parts: Each is cut along the inputs into one or more spans.
    """

    expand: Callable[..., Tensor]
    summed: Callable[..., Array]
    parts: Sequence[Sequence[Array]]

    def chunks(self, rows: int) -> Iterator[list[Array]]:
        """Yield the parts of so many ``rows`` at a time."""
        for at in range(0, len(self.parts[0][0]), rows):
            yield [np.hstack([span[at : at + rows] for span in part]) for part in self.parts]


class Found(NamedTuple):
    """A product: the name of its ``input``, and its ``matrix``."""

    input: str
    matrix: Matrix


class Table(NamedTuple):
    """The int8 embeddings of ``tokens``, with a row of ``codes`` and a scale for each token."""

    tokens: str
    codes: Array
    scales: Array
    zero: float


def product_at(graph: Graph, node: Node) -> Found | None:
    """Return the product that ends in ``node``, if there is one. Raises ``ModelError``."""
    if node.op == "MatMul":
        return Found(node.inputs[0], of_floats(weights_of(graph, node)[0].T))
    if (terms := _terms(graph, node, "MatMulNBits")) and (name := _whole_input(graph, terms)):
        return Found(name, _of_blocks(graph, terms))
    if node.op != "Concat" or node.attributes["axis"] != -1:
        return None
    # Each group of columns of an int8 product sums a tile for each span.
    columns = [_terms(graph, graph.makers.get(name), "MatMul") for name in node.inputs]
    if not (all(columns) and (name := _whole_input(graph, columns[0]))):
        return None
    spans = [_tiles(graph, [one.inputs[1] for one in span]) for span in zip(*columns, strict=True)]
    if not all(spans):
        return None
    parts = [_joined([graph.constants[one.inputs[0]] for one in span]) for span in spans]
    zero = _zero(graph, [one for span in spans for one in span])
    return Found(name, Matrix(lambda codes: codes - zero, partial(_sum_of_codes, zero), [parts]))


def table_at(graph: Graph, node: Node) -> Table | None:
    """Recognise the end of a look-up of embeddings in the tiles of the output layer."""
    rows = _before(graph, node, "Gather", "Transpose", "Mul") if node.op == "Reshape" else None
    joined = rows and _before(graph, rows, "Concat")
    if not (rows and joined and (tiles := _tiles(graph, joined.inputs))):
        return None
    shape = _before(graph, graph.makers[node.inputs[1]], "Shape")
    assert shape is not None
    codes = [graph.constants[graph.makers[one.inputs[0]].inputs[0]] for one in tiles]
    scales = graph.constants[graph.makers[rows.inputs[1]].inputs[0]]
    return Table(shape.inputs[0], _joined(codes), scales.copy(), _zero(graph, tiles))


def weights_of(graph: Graph, node: Node) -> list[Array]:
    """Return the inputs of a product after the first. Raises ``ModelError``."""
    if not graph.constants.keys() >= {*node.inputs[1:]}:
        raise unsupported("a product with another operand than a matrix of weights")
    return [graph.constants[name] for name in node.inputs[1:]]


def _before(graph: Graph, node: Node, *ops: str) -> Node | None:
    """Follow the first inputs back through ``ops``."""
    for op in ops:
        if (maker := graph.makers.get(node.inputs[0])) is None or maker.op != op:
            return None
        node = maker
    return node


def _terms(graph: Graph, node: Node | None, op: str) -> list[Node]:
    """Return the terms of a sum, if they are all of the kind ``op``."""
    if node is not None and node.op == "Add":
        if not (last := _terms(graph, graph.makers.get(node.inputs[1]), op)):
            return []
        first = _terms(graph, graph.makers.get(node.inputs[0]), op)
        return first and first + last
    return [node] if node is not None and node.op == op else []


def _whole_input(graph: Graph, terms: Sequence[Node]) -> str:
    """Return the value whose spans the terms read, if there is one."""
    spans = [one.inputs[0] for one in terms]
    if len(spans) == 1:
        return spans[0]
    split = _before(graph, terms[0], "Split")
    is_whole = split and split.outputs == spans and split.attributes.get("axis") == -1
    return split.inputs[0] if split and is_whole else ""


def _tiles(graph: Graph, names: Sequence[str]) -> list[Node]:
    """Return the nodes that expand int8 into these values, if all of them are such."""
    makers = [graph.makers.get(name) for name in names]
    found = [one for one in makers if one is not None and one.op == "DequantizeLinear"]
    return found if len(found) == len(names) else []


def _zero(graph: Graph, tiles: Sequence[Node]) -> float:
    """Return the zero point of tiles. Their scale is 1, which the converter computes as a sign."""
    (scale, zero), *others = {tuple(one.inputs[1:]) for one in tiles}
    if others or scale not in graph.makers or graph.makers[scale].op != "Sign":
        raise unsupported("int8 tiles with scales of their own")
    return float(graph.constants[zero].item())


def _joined(tiles: Sequence[Array]) -> Array:
    """Return tiles whose columns are outputs as one array, with a row for each output."""
    found: Array = np.empty((sum(one.shape[1] for one in tiles), len(tiles[0])), tiles[0].dtype)
    return np.concatenate([one.T for one in tiles], out=found)


def of_floats(rows: Array) -> Matrix:
    """Return a float32 matrix."""
    if rows.ndim != 2 or rows.dtype != np.float32:
        raise unsupported("a product with another operand than a matrix of weights")
    return Matrix(lambda same: same, np.matmul, [[rows]])


def _of_blocks(graph: Graph, terms: Sequence[Node]) -> Matrix:
    parts = []
    for term in terms:
        given, weights = term.attributes, weights_of(graph, term)
        blocks = 1 if term is terms[-1] else 2  # two zero points share a byte
        if given["bits"] != 4 or len(weights) != 3 or given["K"] % (blocks * given["block_size"]):
            raise unsupported("another form of MatMulNBits than the converter's")
        parts.append([one.reshape(given["N"], -1) for one in weights])
    return Matrix(expand_blocks, _sum_of_blocks, list(zip(*parts, strict=True)))


def _sum_of_codes(zero: float, signs: Array, codes: Array) -> Array:
    found: Array = signs @ np.subtract(codes, zero, dtype=np.float32)
    return found


def _sum_of_blocks(signs: Array, codes: Array, scales: Array, zeros: Array) -> Array:
    def halves(packed: Array) -> Array:
        wide = packed.astype("<u2")
        spread: Array = ((wide | wide << 4) & 0x0F0F).view(np.uint8)
        return spread

    factors, blocks = signs[:, None] * scales, scales.shape[1]
    steps = halves(codes).reshape(len(codes), blocks, -1).astype(np.float32).transpose(1, 0, 2)
    offsets = (factors * halves(zeros)[:, :blocks]).sum(0)
    found: Array = ((factors.T[:, None] @ steps)[:, 0] - offsets[:, None]).ravel()
    return found


def expand_blocks(codes: Tensor, scales: Tensor, zeros: Tensor) -> Tensor:
    """Expand int4 along the last axis, which has a scale and a zero point for each block."""
    blocks = scales.shape[-1]
    steps = _nibbles(codes).unflatten(-1, (blocks, -1)) - _nibbles(zeros)[..., :blocks, None]
    return (steps * scales[..., None]).flatten(-2)


def _nibbles(packed: Tensor) -> Tensor:
    """Spread each byte over two. Stacking the halves would write with a stride, which is slow."""
    wide = packed.to(torch.int16)
    return wide.bitwise_or_(wide << 4).bitwise_and_(0x0F0F).view(torch.int8)
