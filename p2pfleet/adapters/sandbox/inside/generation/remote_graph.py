"""Adapt an admitted decoder to onnxruntime-web's WebGPU engine, or refuse it."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from ..admission.onnx_graph import Node, Reader
from ..admission.protobuf import Wire, head
from ..units import ModelError
from .layout import Array
from .names import BIAS, LOGITS_FROM, LONG, POSITIONS

DEFAULTS: dict[str, Array] = {LOGITS_FROM: np.zeros(1, np.int64), LONG: np.array(False)}
_GRAPH, _METADATA = 58, 114
_NODE, _INITIALIZER, _INPUT, _OPERATOR, _TENSOR_NAME, _KEY, _VALUE = 10, 42, 10, 34, 66, 10, 18
_NOT_IN_GRAPHS, _NOT_IN_NODES = 3, 15
"""Field numbers that ONNX does not use there, so that the engine skips such a field."""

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


def find_patches(wire: Wire) -> tuple[list[str], list[tuple[int, bytes]]]:
    """Return the inputs that have a default, and the bytes to overwrite for onnxruntime-web.

    It cannot feed an input that has a default, so that is removed. So are the inputs of tree
    attention, which change nothing for a single text.
    """
    optional: list[str] = []
    patches: list[tuple[int, bytes]] = []
    begin, end = next((a, b) for key, a, b in wire.fields(0, len(wire.data)) if key == _GRAPH)
    for key, start, stop in wire.fields(begin, end):
        if key == _INITIALIZER:
            for name in _short_texts(wire, start, stop, _TENSOR_NAME).keys() & DEFAULTS.keys():
                optional.append(name)
                patches.append((begin, head(_NOT_IN_GRAPHS, 0)[:1]))
        elif key == _NODE and "GroupQueryAttention" in _short_texts(wire, start, stop, _OPERATOR):
            patches += (
                (at - 1, b"\0" + head(_NOT_IN_NODES, len(name) - 2))  # leaves an empty name
                for name, at in _short_texts(wire, start, stop, _INPUT).items()
                if name in (POSITIONS, BIAS)
            )
        begin = stop
    return optional, patches


def _short_texts(wire: Wire, start: int, stop: int, wanted: int) -> dict[str, int]:
    """Return the offset of each short text that a message has under the key ``wanted``."""
    fields = wire.fields(start, stop)
    return {wire.text(a, b, "a name"): a for key, a, b in fields if key == wanted and b - a < 32}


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
