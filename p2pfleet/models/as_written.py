"""Prepare a quantised model so that it computes what its file says (``protocol/comparison.md``).

The choice is part of the model's bytes. Every node therefore computes a job alike, whichever
release has published it, and a model that needs no change keeps its hash and its volunteers.
"""

import mmap
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.wire.weights_range import without_trailer
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.models.editor import GRAPH_NODE, NODE_INPUT, GraphEditor, metadata
from p2pfleet.models.protobuf import nested, text
from p2pfleet.sandbox.inside.admission.arithmetic import (
    MODE_KEYS,
    Arithmetic,
    SignedWeights,
    declared_mode,
)
from p2pfleet.sandbox.inside.admission.onnx_graph import Reader
from p2pfleet.sandbox.inside.admission.products import UINT8
from p2pfleet.sandbox.inside.admission.protobuf import BadMessage, Wire
from p2pfleet.sandbox.inside.admission.refusal import Refusal
from p2pfleet.sandbox.inside.onnx_writer import Node, initializer, node_field

_PREFIX = "p2pfleet/unsigned"
_INT32 = 6


def as_written(data: bytes) -> bytes:
    """Return an own model with the mode and the unsigned weights that it requires, if any.

    Raises:
        P2pfleetError: A product would overflow on some processors, and cannot be changed.
    """
    try:
        model = Reader(wire := Wire(data)).model()
        found = Arithmetic(wire, model)
    except BadMessage, Refusal:  # the sandbox explains it
        return data
    main = set(map(id, model.graph.nodes))
    if any(id(one.site.node) not in main for one in found.overflowing):
        raise P2pfleetError(
            "The model has a QLinearMatMul of uint8 by int8 in a subgraph or a function. From "
            "opset 21 on, onnxruntime lets that overflow on many processors.",
            "Quantise its weights to uint8, or export it with opset 20 or lower.",
        )
    if signed := [one for one in found.unconverted if id(one.site.node) in main]:
        with suppress(BadMessage):
            data = _with_unsigned(without_trailer(data), signed)
    if found.mode in ("", declared_mode(model)):
        return data
    body = without_trailer(data)
    return b"".join((body, metadata(MODE_KEYS[found.mode], "1"), data[len(body) :]))


def needs_changes(path: Path) -> bool:
    """Tell whether :func:`as_written` applies to an ONNX file, without reading its tensors."""
    with (
        os_errors_explained(path),
        path.open("rb") as file,
        suppress(ValueError, Refusal),  # it is empty or malformed
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapping,
        memoryview(mapping) as view,
        suppress(BadMessage, Refusal),  # a traceback would keep parts of the view
    ):
        found = Arithmetic(wire := Wire(view), Reader(wire).model())
        return bool(found.mode or found.unconverted)
    return False


def _with_unsigned(data: bytes, signed: Sequence[SignedWeights]) -> bytes:
    """Add 128 to some weights and to their zero points, which leaves each product as it is."""
    editor = GraphEditor(data)
    nodes, shift, made = editor.nodes(), f"{_PREFIX}_shift", {""}
    positions: dict[int, list[int]] = {}
    for one in signed:
        positions.setdefault(one.site.node.index, []).extend((one.codes, one.zero))
    added = [
        initializer(shift, np.array(128, np.int32)),
        initializer(f"{_PREFIX}/", np.array(128, np.uint8)),  # replaces an absent zero point
    ]
    for index, places in positions.items():
        node = nodes[index]
        inputs = [*node.inputs, *[""] * (max(places) + 1 - len(node.inputs))]
        for place in places:
            name = inputs[place]
            wide, shifted, inputs[place] = (f"{_PREFIX}{s}/{name}" for s in ("_1", "_2", ""))
            if name not in made:
                made.add(name)
                added += (
                    node_field(Node("Cast", (name,), (wide,), {"to": _INT32})),
                    node_field(Node("Add", (wide, shift), (shifted,), {})),
                    node_field(Node("Cast", (shifted,), (inputs[place],), {"to": UINT8})),
                )
        kept = [field.whole() for field in node.field.fields() if field.number != NODE_INPUT]
        changed = nested(GRAPH_NODE, *(text(NODE_INPUT, name) for name in inputs), *kept)
        editor.changes[node.field.head], added = [*added, *changed], []
    return b"".join(editor.pieces())  # type: ignore[arg-type]  # none is in a file
