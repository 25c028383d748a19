"""The rule for tensors that lie in a job's weights (``protocol/weights.md``).

onnxruntime treats the location of an external tensor as a path, or as a memory address, unless it
was given a buffer of that name, and it looks for buffers only for the main graph's initialisers.
So only those may be external, and only in one exact spelling.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Container

from ..terms import BLOCK
from .onnx_graph import Graph
from .onnx_tensor import Tensor
from .protobuf import Wire
from .refusal import THE_MODEL, shown

WEIGHTS_IN_BOUNDS = "weights in bounds"

LOCATION = "weights"
ALIGNMENT = 64
MIN_TENSOR_BYTES = 4096
"""Smaller tensors stay in the model, where the other rules and shape inference read them."""

_MAX_ENTRY_BYTES = 32
_NUMBER = re.compile(rb"(?:0|[1-9][0-9]*)\Z")


def bind_weights(wire: Wire, graph: Graph, weights_bytes: int) -> None:
    """Check the main graph's external initialisers, and set their ``bound`` length.

    Every other external tensor stays unbound, which the rule *one file* refuses.

    Raises:
        Refusal: A reference is not a range of the ``weights_bytes`` bytes of weights.
    """
    names = Counter(tensor.name for tensor in graph.initializers)
    names.update(sparse.values.name for sparse in graph.sparse)
    # onnxruntime turns Constant nodes into initialisers, and finds all of them by name.
    names.update(wire.copy(*span) for node in graph.nodes for span in node.outputs)
    for tensor in graph.initializers:
        if not tensor.external:
            continue
        offset, length = range_of(wire, tensor) or (-1, 0)
        if offset < 0:
            why = f"does not give exactly the location {LOCATION!r}, an offset and a length"
        elif offset + length > weights_bytes:
            why = f"ends at byte {offset + length} of weights that have {weights_bytes}"
        elif offset % ALIGNMENT or length < MIN_TENSOR_BYTES:
            why = f"is not aligned to {ALIGNMENT} bytes or has fewer than {MIN_TENSOR_BYTES}"
        elif not tensor.name or names[tensor.name] > 1:
            why = "has no name of its own"
        else:
            tensor.bound = length
            continue
        raise THE_MODEL.refuse(WEIGHTS_IN_BOUNDS, f"tensor {shown(tensor.name)} {why}")


def packed_bytes(wire: Wire, graph: Graph, operators: Container[str]) -> int:
    """Estimate the packed copies of the weights that are the second input of ``operators``.

    Only what children can merge is counted: the whole blocks of large matrices.
    """
    lengths = {tensor.name: tensor.bound or 0 for tensor in graph.initializers}
    matrices = (
        lengths.get(wire.copy(*node.inputs[1]), 0)
        for node in graph.nodes
        if node.op in operators and len(node.inputs) > 1
    )
    return sum(length // BLOCK * BLOCK for length in matrices if length >= 2 * BLOCK)


def range_of(wire: Wire, tensor: Tensor) -> tuple[int, int] | None:
    """Return the offset and the length of a tensor that names a range of the weights."""
    spans = tensor.entries
    if not tensor.located or len(spans) != 3 or any(b - a > _MAX_ENTRY_BYTES for a, b in spans):
        return None
    entries = [wire.copy(*span) for span in spans]
    # Each value follows its key, and two bytes before each of them.
    offset, length = entries[1][10:], entries[2][10:]
    values = {b"location": LOCATION.encode(), b"offset": offset, b"length": length}
    spelled = [b"\n%c%s\x12%c%s" % (len(k), k, len(v), v) for k, v in values.items()]
    if entries != spelled or not (_NUMBER.match(offset) and _NUMBER.match(length)):
        return None
    return int(offset), int(length)
