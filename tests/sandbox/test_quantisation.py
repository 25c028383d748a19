"""A model is quantised if one of its own operators rounds activations to eight bits."""

from __future__ import annotations

import pytest
from onnx import GraphProto, helper

from p2pfleet.sandbox.quantisation import is_quantised


def graph_of(op: str, **attributes: GraphProto) -> GraphProto:
    made = helper.make_node(op, ["x"], ["y"], name="QuantizeLinear", **attributes)
    return helper.make_graph([made], "MatMulInteger", [], [])


@pytest.mark.parametrize(
    ("op", "quantised"),
    [
        ("DynamicQuantizeLinear", True), ("QuantizeLinear", True), ("MatMulInteger", True),
        ("ConvInteger", True), ("QLinearConv", True), ("QLinearMatMul", True),
        ("DynamicQuantizeMatMul", True), ("DequantizeLinear", False), ("MatMul", False),
    ],
)  # fmt: skip
def test_operators_decide_wherever_they_stand_and_names_do_not(op: str, quantised: bool) -> None:
    graph = graph_of(op)
    function = helper.make_function("own", "f", ["x"], ["y"], graph.node, [])
    for model in (
        helper.make_model(graph),
        helper.make_model(graph_of("Loop", body=graph_of("If", then_branch=graph))),
        helper.make_model(graph_of("f"), functions=[function]),
    ):
        assert is_quantised(model.SerializeToString()) is quantised
