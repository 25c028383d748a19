"""Models that onnxruntime could read otherwise than admission does, and unsound sparse tensors."""

from __future__ import annotations

import numpy as np
import pytest
from onnx import helper, numpy_helper

from p2pfleet.sandbox.inside.admission import admit
from p2pfleet.sandbox.inside.admission.cycles import acyclic
from p2pfleet.sandbox.inside.admission.onnx_graph import Reader
from p2pfleet.sandbox.inside.admission.protobuf import BadMessage, Wire
from p2pfleet.sandbox.inside.admission.refusal import Refusal
from tests.hostile.building import branch, field, function, model, node

NAME = field(1, b"a")
# The numbers of the fields that lead there from the model.
NODE, ATTRIBUTE, TENSOR, INPUT = (7, 1), (7, 1, 5), (7, 5), (7, 11)


@pytest.mark.parametrize(
    ("path", "content", "said"),
    [
        (NODE, 2 * field(5, NAME), "two attributes"),
        (ATTRIBUTE, NAME + field(3, 1) + field(3, 2), "duplicate field"),
        (ATTRIBUTE, field(7, bytes(5)), "cut off"),
        (TENSOR, field(14, 1) + field(14, 0), "location twice"),
        (TENSOR, field(4, bytes(5)), "cut off"),
        ((7, 15), 2 * field(1, b""), "in two parts"),
        ((7, 15), field(9, 1), "a sparse tensor"),
        ((25,), 2 * NAME, "two names"),
        (INPUT, 2 * NAME, "an input or output"),
        ((*INPUT, 2, 1, 2), field(2, 1), "a shape"),
        ((*INPUT, 2, 4), field(2, 1), "a type"),
    ],
)
def test_a_repeated_unknown_or_incomplete_field_is_refused(path, content, said):
    for number in reversed(path):
        content = field(number, content)
    with pytest.raises(BadMessage, match=said):
        Reader(Wire(content)).model()


@pytest.mark.parametrize(
    ("indices", "said"),
    [
        (np.int64([0, 4]), "out of range"),
        (np.int64([0]), "one index per value"),
        (np.float32([0, 1]), "not integers"),
    ],
)
def test_a_sparse_tensor_is_checked_inside_an_attribute_too(indices, said):
    parts = (numpy_helper.from_array(one, "w") for one in (np.float32([1, 2]), indices))
    constant = node("Constant", [], ["y"], sparse_value=helper.make_sparse_tensor(*parts, [4]))
    with pytest.raises(Refusal, match=said):
        admit(model([constant]), contrib_ops=False)


def test_a_function_cannot_hide_a_graph_in_a_default():
    hiding = function("f", [node("Neg", ["a"], ["o"])])
    hiding.attribute_proto.append(helper.make_attribute("g", branch([node("Neg", ["a"], ["o"])])))
    data = model(
        [node("f", ["x"], ["y"], domain="local")], functions=[hiding], imports={"local": 1}
    )
    with pytest.raises(Refusal, match="a default is a graph"):
        admit(data, contrib_ops=False)


def test_a_cycle_through_a_branch_is_refused():
    inner = branch([node("Neg", ["y"], ["o"])])
    wire = Wire(model([node("If", ["x"], ["y"], then_branch=inner, else_branch=inner)]))
    with pytest.raises(Refusal, match="has a cycle"):
        acyclic(wire, Reader(wire).model().graph)
