"""Adapt an admitted decoder to onnxruntime-web's WebGPU engine, or refuse it."""

from __future__ import annotations

from collections.abc import Container, Iterator

import numpy as np

from .. import onnx_writer as writer
from ..admission.onnx_graph import Node, Reader
from ..admission.protobuf import Wire, delimited, head
from ..units import ModelError
from .layout import Array
from .names import BIAS, LOGITS_FROM, LONG, POSITIONS

DEFAULTS: dict[str, Array] = {LOGITS_FROM: np.zeros(1, np.int64), LONG: np.array(False)}
TABLE_ROWS = "p2pfleet.table_rows"
"""An input that the patches add: for each slot of the cache, its row of the rotary tables."""
_ORIGIN, _BY_SLOT = "p2pfleet/table_origin", "p2pfleet/by_slot/"
_TABLES = slice(7, 9)
"""The inputs of GroupQueryAttention that take the cosines and the sines."""
_GRAPH, _METADATA, _GRAPH_INPUT = 58, 114, 90
_NODE, _INITIALIZER, _INPUT, _OPERATOR, _TENSOR_NAME, _KEY, _VALUE = 10, 42, 10, 34, 66, 10, 18
_NOT_IN_GRAPHS = 3
"""A field number that ONNX does not use there, so that the engine skips such a field."""

_TESTED = frozenset((
    b"do_rotary", b"kv_num_heads", b"local_window_size", b"num_heads", b"rotary_interleaved",
    b"scale", b"smooth_softmax",
))  # fmt: skip
_TESTED_INPUTS = 9
"""The attributes and first inputs of GroupQueryAttention that are known to work as on a processor.
The engine silently ignores some others, such as ``softcap``."""


def read_metadata(wire: Wire) -> Iterator[tuple[str, str]]:
    for key, start, stop in wire.fields(0, len(wire.data)):
        if key == _METADATA:
            parts = {part: wire.text(a, b, "metadata") for part, a, b in wire.fields(start, stop)}
            yield parts.get(_KEY, ""), parts.get(_VALUE, "")


def optional_inputs(wire: Wire, known: Container[str] = DEFAULTS) -> dict[str, int]:
    """Return the ``known`` inputs that have a default, each with the offset of that field."""
    return {
        name: begin
        for begin, start, stop in _graph_fields(wire, _INITIALIZER)
        for name in _texts(wire, start, stop, _TENSOR_NAME)
        if name in known
    }


def find_patches(wire: Wire, tree: bool) -> list[tuple[int, bytes]]:
    """Return the bytes to write for onnxruntime-web, by offset. The last ones extend the file.

    The engine cannot feed an input that has a default, so the default is removed.

    Its attention ignores the positions, and rotates each token by its index in the cache. For a
    ``tree``, it therefore gets rotary tables with a row for each slot, which suits every kind of
    rotary embedding. Otherwise it needs no bias either.
    """
    removed, added = list(optional_inputs(wire).values()), []
    tables: set[str] = set()
    for begin, start, stop in _graph_fields(wire, _NODE):
        if _texts(wire, start, stop, _OPERATOR) != ["GroupQueryAttention"]:
            continue
        if POSITIONS not in (inputs := _texts(wire, start, stop, _INPUT)):
            continue
        if tree:
            tables.update(filter(None, inputs[_TABLES]))
            inputs[_TABLES] = (name and _BY_SLOT + name for name in inputs[_TABLES])
        unused = (POSITIONS,) if tree else (POSITIONS, BIAS)
        parts = [delimited(_INPUT >> 3, "" if name in unused else name) for name in inputs]
        fields = wire.fields(start, stop)
        parts += (delimited(key >> 3, wire.copy(a, b)) for key, a, b in fields if key != _INPUT)
        removed.append(begin)
        added.append(delimited(_NODE >> 3, b"".join(parts)))
    if tree:
        added += _tables_by_slot(sorted(tables))
    # The high bit stays, since a key may be written with more bytes than it needs.
    patches = [(at, bytes([wire.data[at] & 0x80 | head(_NOT_IN_GRAPHS, 0)[0]])) for at in removed]
    if added:  # protobuf merges a second graph into the first, and the engine sorts the nodes
        patches.append((len(wire.data), writer.graph_field(b"".join(added))))
    return patches


def _tables_by_slot(tables: list[str]) -> Iterator[bytes]:
    yield delimited(_GRAPH_INPUT >> 3, writer.value_info(TABLE_ROWS, "int32", [None]))
    yield writer.initializer(_ORIGIN, np.zeros(2, np.int64))
    for table in tables:
        rows, shape = f"p2pfleet/rows/{table}", f"p2pfleet/shape/{table}"
        # A GPU gathers beyond a table without an error. Attention refuses one that is too short.
        for op, inputs, output in (
            ("Gather", (table, TABLE_ROWS), rows),
            ("Shape", (table,), shape),
            ("Slice", (rows, _ORIGIN, shape), _BY_SLOT + table),
        ):
            yield writer.node_field(writer.Node(op, inputs, (output,), {}))


def _graph_fields(wire: Wire, wanted: int) -> Iterator[tuple[int, int, int]]:
    """Yield the offset, and the span of the content, of the graph's fields with this key."""
    begin, end = next((a, b) for key, a, b in wire.fields(0, len(wire.data)) if key == _GRAPH)
    for key, start, stop in wire.fields(begin, end):
        if key == wanted:
            yield begin, start, stop
        begin = stop


def _texts(wire: Wire, start: int, stop: int, wanted: int) -> list[str]:
    return [wire.text(a, b, "a name") for key, a, b in wire.fields(start, stop) if key == wanted]


def processor_nodes(wire: Wire) -> list[str]:
    """Name the sines and cosines, which stay on the processor.

    WebGPU lets them err by 5e-4, and by any amount beyond pi. Optimum's rotary embeddings use them.

    Raises:
        ModelError: A node cannot be kept off the GPU, and might be wrong there.
    """
    parsed, names = Reader(wire).model(), []
    graphs = [(parsed.graph, False), *((one.body, True) for one in parsed.functions)]
    while graphs:
        graph, renamed = graphs.pop()  # the engine renames the nodes that it inlines
        for node in graph.nodes:
            graphs += ((inner, True) for one in node.attributes.values() for inner in one.graphs)
            if "Attention" in node.op and (option := _untested(wire, node)):
                raise ModelError(
                    "model", f"its attention uses {option}, which may be wrong on a GPU"
                )
            if node.op in ("Sin", "Cos"):
                names.append(name := wire.copy(*node.name).decode(errors="replace"))
                if renamed or not (name and name.isascii() and name.isprintable()):
                    raise ModelError("model", f"the GPU would compute its {node.op} imprecisely")
    return names


def _untested(wire: Wire, node: Node) -> str:
    if node.op != "GroupQueryAttention":
        return node.op
    for name, given in node.attributes.items():
        if name not in _TESTED and (name, given.f, given.ref) != (b"softcap", 0, None):
            return name.decode(errors="replace")
    inputs = (wire.copy(*span).decode(errors="replace") for span in node.inputs[_TESTED_INPUTS:])
    return next((f"the input {one!r}" for one in inputs if one not in ("", POSITIONS, BIAS)), "")
