"""The tiny decoder with the kinds of attention that published models have."""

import onnx
from onnx import TensorProto, helper

from tests.generation import tiny


def _set(node, **attributes):
    kept = [one for one in node.attribute if one.name not in attributes]
    node.ClearField("attribute")
    node.attribute.extend([*kept, *(helper.make_attribute(*one) for one in attributes.items())])


def _before(graph, node, op, inputs, **attributes):
    name = f"added{len(graph.node)}"
    at = list(graph.node).index(node)
    graph.node.insert(at, helper.make_node(op, inputs, [name], **attributes))
    return name


def packed(graph, node):
    node.input[:3] = _before(graph, node, "Concat", node.input[:3], axis=2), "", ""


def interleaved(graph, node):
    _set(node, rotary_interleaved=1)


def partial(graph, node):
    """Join the two heads, so that the tables cover half of one."""
    _set(node, num_heads=1, kv_num_heads=1)
    for value in (*graph.input, *graph.output):
        if value.name in (*node.input, *node.output):
            axes = value.type.tensor_type.shape.dim
            axes[1].dim_value, axes[3].dim_value = 1, tiny.WIDTH


def unrotated(graph, node):
    """As in every fourth layer of SmolLM3."""
    _set(node, do_rotary=0)
    node.input[7:] = "", ""


def rotated_before(graph, node):
    graph.input.append(helper.make_tensor_value_info("position_ids", TensorProto.INT64, [None] * 2))
    for at in range(2):
        inputs = [node.input[at], "position_ids", *node.input[7:]]
        node.input[at] = _before(graph, node, "RotaryEmbedding", inputs, domain="com.microsoft")
    unrotated(graph, node)


def windowed(graph, node):
    _set(node, local_window_size=100)


def smooth(graph, node):
    _set(node, smooth_softmax=1)


KINDS = {
    "packed": ([packed, interleaved, partial], [packed, unrotated]),
    "separate": ([rotated_before, windowed], [partial, smooth]),
}
"""The changes to each of the two layers."""


def decoder(kind):
    model = onnx.load_from_string(tiny.decoder("genai"))
    nodes = [one for one in model.graph.node if one.op_type == "GroupQueryAttention"]
    for node, changes in zip(nodes, KINDS[kind], strict=True):
        for change in changes:
            change(model.graph, node)
    return model.SerializeToString()
