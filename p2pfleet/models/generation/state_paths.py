"""Let the layers with a state follow paths through the tokens of a call with tree attention.

See ``protocol/generation.md``, *States in a tree*.
"""

from collections.abc import Sequence

import numpy as np

from p2pfleet.models.editor import (
    GRAPH_INPUT,
    GRAPH_NODE,
    NAME,
    NODE_INPUT,
    NODE_OUTPUT,
    GraphEditor,
    Node,
    declared_shape,
)
from p2pfleet.models.protobuf import Piece, nested, text
from p2pfleet.sandbox.inside import onnx_writer
from p2pfleet.sandbox.inside.generation.names import (
    KEPT,
    LENGTHS,
    PATHS,
    PLACES,
    STARTS,
    STATES,
    present_of,
)

STATE_OPERATORS = _CONVOLUTION, _ = "CausalConvWithState", "LinearAttention"
_STATE = 3
"""The input of both operators that takes the state."""
_RANKS = {PATHS: 2, LENGTHS: 3, PLACES: 2, STARTS: 1, KEPT: 1}
_ZERO, _ZERO_ROW = "p2pfleet/zero", "p2pfleet/zero_row"
_SWAP, _WINDOW_MAX = (0, 2, 1), 1024


def can_follow_paths(editor: GraphEditor) -> bool:
    """Whether each state, if there are any, belongs to an operator in the builder's form."""
    shapes, nodes = _states(editor), _nodes(editor)
    pairs = sorted((*node.inputs[_STATE : _STATE + 1], *node.outputs[1:]) for node in nodes)
    return pairs == sorted((name, present_of(name)) for name in shapes) and all(
        len(shape := shapes[node.inputs[_STATE]]) == 3
        and 0 < shape[2] <= _WINDOW_MAX
        and not any(node.integers("channels_last"))
        for node in nodes
        if node.op == _CONVOLUTION
    )


def follow_paths(editor: GraphEditor) -> None:
    """Surround each operator that has a state with the nodes that arrange its rows."""
    shapes = _states(editor)
    declared: list[Piece] = [onnx_writer.initializer(_ZERO_ROW, np.array([0, 0, 1, 0], np.int64))]
    declared.append(onnx_writer.initializer(_ZERO, np.array(0, np.int64)))
    for name, rank in _RANKS.items():
        declared.append(text(GRAPH_INPUT, onnx_writer.value_info(name, "int64", [None] * rank)))
    for node in _nodes(editor):
        editor.changes[node.field.head] = declared + _along_paths(node, shapes[node.inputs[_STATE]])
        declared = []


def _along_paths(node: Node, shape: Sequence[int]) -> list[Piece]:
    pieces: list[Piece] = []
    prefix, inputs = f"p2pfleet/paths{node.field.head}/", list(node.inputs)

    def add(op: str, *given: str, to: str = "", **attributes: onnx_writer.Attribute) -> str:
        to = to or f"{prefix}{len(pieces)}"
        pieces.append(onnx_writer.node_field(onnx_writer.Node(op, given, (to,), attributes)))
        return to

    def paths(value: str) -> str:
        return add("Gather", add("Pad", add("Flatten", value, axis=2), _ZERO_ROW), PATHS)

    def swapped(value: str, to: str = "") -> str:
        return add("Transpose", value, to=to, perm=_SWAP)

    start = add("Gather", inputs[_STATE], STARTS)
    if node.op == _CONVOLUTION:
        inputs[0], inputs[_STATE] = swapped(rows := paths(swapped(inputs[0]))), start
    else:  # a key and a logarithmic decay of zero leave the state as it is
        inputs = [start if at == _STATE else one and paths(one) for at, one in enumerate(inputs)]
    result, state = prefix + "result", prefix + "state"
    names = [text(NODE_INPUT, one) for one in inputs] + [text(NODE_OUTPUT, result)]
    rest = (one for one in node.field.fields() if one.number not in (NODE_INPUT, NODE_OUTPUT))
    pieces += nested(GRAPH_NODE, *names, text(NODE_OUTPUT, state), *(one.whole() for one in rest))
    if node.op == _CONVOLUTION:  # its state is the last inputs before the padding
        window = np.arange(shape[2], dtype=np.int64)[:, None]
        pieces.append(onnx_writer.initializer(prefix + "window", window))
        history = add("Concat", swapped(start), rows, axis=1)
        last = add("Add", LENGTHS, prefix + "window")
        state = swapped(add("GatherND", history, last, batch_dims=1))
    add("Gather", add("Concat", node.inputs[_STATE], state, axis=0), KEPT, to=node.outputs[1])
    # onnxruntime would otherwise keep the paths of all layers, and select their states at the end.
    places = add("Add", PLACES, add("Mul", add("Size", node.outputs[1]), _ZERO))
    if node.op == _CONVOLUTION:
        swapped(add("Gather", add("Flatten", swapped(result), axis=2), places), to=node.outputs[0])
    else:
        add("Gather", add("Flatten", result, axis=2), places, to=node.outputs[0])
    return pieces


def _states(editor: GraphEditor) -> dict[str, list[int]]:
    inputs = {one.text(NAME): one for one in editor.each(GRAPH_INPUT)}
    return {n: declared_shape(one) or [] for n, one in inputs.items() if n.startswith(STATES)}


def _nodes(editor: GraphEditor) -> list[Node]:
    return [node for op in STATE_OPERATORS for node in editor.nodes(op)]
