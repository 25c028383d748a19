"""The seed models of the reviewed com.microsoft operators."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import onnx
import pytest

from p2pfleet.models.local_model import LocalModel
from p2pfleet.sandbox.inside.admission import Refusal, admit
from p2pfleet.sandbox.inside.admission.contrib import REVIEWED
from p2pfleet.sandbox.inside.admission.onnx_graph import Reader
from p2pfleet.sandbox.inside.admission.protobuf import Wire
from p2pfleet.sandbox.inside.work import count, counted_graph, output_shapes
from tests.conformance.cases import Case, all_cases
from tests.fuzz.contrib import contrib_cases, state_cases
from tests.hostile.building import function, model, node


def test_every_reviewed_operator_has_a_seed() -> None:
    seeded = {op for case in contrib_cases() for op in case.op_types if ":" in op}

    assert seeded == {f"com.microsoft:{op}" for op in REVIEWED}


@pytest.mark.parametrize("case", contrib_cases(), ids=lambda case: case.name)
def test_a_seed_runs_by_default_and_gives_the_predicted_shape(case: Case) -> None:
    loaded = LocalModel(case.model)
    outputs, again = loaded.run(case.feeds), loaded.run(case.feeds)
    wire = Wire(case.model)
    _, predicted = counted_graph(wire, Reader(wire).model(), {})
    later = ("state_ops",) if case.name in {one.name for one in state_cases()} else ()

    assert loaded.signature.needs == (("contrib_ops", *later) if ":" in case.op_types[0] else ())
    for name, guess in zip(sorted(outputs), predicted, strict=True):
        assert np.isfinite(outputs[name]).all()
        assert np.array_equal(outputs[name], again[name])
        assert guess.dims == outputs[name].shape


@pytest.mark.parametrize(
    ("op", "expected"),
    [
        ("MatMulNBits", 2 * 3 * 32 * 8),
        ("MatMulBnb4", 2 * 3 * 32 * 8),
        ("FusedMatMul", 2 * 2 * 3 * 32 * 8),
        # The projection to queries, keys and values, then two products over 3 keys.
        ("Attention", 2 * 2 * 3 * 32 * 96 + 2 * 2 * 2 * 3 * 32 * 3),
        ("QAttention", 2 * 2 * 3 * 32 * 96 + 2 * 2 * 2 * 3 * 32 * 3),
        # Four cached keys besides the new ones.
        ("MultiHeadAttention", 2 * 2 * 2 * 3 * 32 * (3 + 4)),
        ("GroupQueryAttention", 2 * 2 * 2 * 1 * 32 * (1 + 4)),
        # Six tokens update each head's state, and each output head reads one.
        ("LinearAttention", 6 * 4 * 5 * (5 * 2 + 2 * 2)),
        ("LinearAttention as in Qwen3.5", 6 * 64 * 64 * (5 * 4 + 2 * 4)),
        ("LinearAttention linear", 6 * 4 * 5 * (2 * 2 + 2 * 4)),
        ("LinearAttention gated", 6 * 4 * 5 * (3 * 2 + 2 * 2)),
        ("LinearAttention delta", 6 * 4 * 5 * (4 * 2 + 2 * 2)),
        ("CausalConvWithState", 2 * 2 * 6 * 5 * 4),
        ("CausalConvWithState channels last", 2 * 2 * 6 * 5 * 4),
    ],
)
def test_heavy_operators_count_two_operations_per_multiply_add(op: str, expected: int) -> None:
    (case,) = (case for case in contrib_cases() if case.name == f"contrib_{op}")

    assert count(case.model, {}) == expected


def test_the_documentation_lists_exactly_the_reviewed_operators() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/models.md").read_text(encoding="utf-8")
    table = page.partition("| kind | operators |")[2].partition("\n\n")[0]

    assert set(re.findall(r"`(\w+)`", table)) == REVIEWED


def test_onnxs_own_tests_of_states_pass_with_the_contrib_kernels_and_the_shape_rules() -> None:
    ops = ("CausalConvWithState",), ("LinearAttention",)
    cases = [one for one in all_cases() if one.op_types in ops and "fp16" not in one.name]
    passed = 0
    for case in cases:
        moved = onnx.load_from_string(case.model)
        # onnxruntime has the operators of opset 27, to which opset 29 adds these attributes.
        if {one.name for one in moved.graph.node[0].attribute} & {"dilation", "v_num_heads"}:
            continue
        moved.opset_import[0].version, moved.ir_version = 27, 10
        standard, passed = moved.SerializeToString(), passed + 1
        moved.graph.node[0].domain = "com.microsoft"
        moved.opset_import.add(domain="com.microsoft", version=1)
        for data, needs in (
            (standard, ()),
            (moved.SerializeToString(), ("contrib_ops", "state_ops")),
        ):
            loaded = LocalModel(data)
            assert loaded.signature.needs == needs
            assert output_shapes(data) == {name: one.shape for name, one in case.expected.items()}
            for name, found in loaded.run(case.feeds).items():
                np.testing.assert_allclose(found, case.expected[name], 1e-3, 1e-5)
    assert passed >= 20


def test_a_dilation_cannot_come_from_a_functions_parameter() -> None:
    inner = node("CausalConvWithState", ["a", "a"], ["o", "s"], domain="com.microsoft", dilation=1)

    def called() -> bytes:
        call = node("f", ["x"], ["y"], domain="local", spacing=2**30)
        return model([call], functions=[function("f", [inner])], imports={"local": 1})

    assert admit(called(), contrib_ops=None).contrib_used == {"CausalConvWithState"}
    inner.attribute[0].ref_attr_name = "spacing"
    with pytest.raises(Refusal, match="'dilation' has to be a constant 1"):
        admit(called(), contrib_ops=None)
