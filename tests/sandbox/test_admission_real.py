"""Admission lets real models pass: every refusal among them is known and wanted."""

from __future__ import annotations

import time
import warnings
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import TensorProto
from onnx.backend.test.case.node import collect_testcases

from p2pfleet.core.model.job import Limits
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox.inside.admission import Refusal, admit
from p2pfleet.sandbox.inside.model import open_session
from tests.hostile.building import model, node, value

from .admission_models import REAL
from .guarded import guarded
from .models import arrays, bundle
from .warm import warm_sandbox

ROOT = Path(__file__).parents[2]
DATA = Path(onnx.__file__).parent / "backend/test/data"
LIMITS = Limits(memory_bytes=256 * 2**20, cpu_ms=10_000, output_bytes=2**20)

# What those few that are refused do: text, training, chance, lists as inputs.
REFUSED_FILES = {
    "simple/test_gradient_of_add": "standard operators",
    "simple/test_gradient_of_add_and_mul": "standard operators",
    **dict.fromkeys(
        (
            f"simple/test_strnorm_model_{name}"
            for name in (
                "monday_casesensintive_lower", "monday_casesensintive_nochangecase",
                "monday_casesensintive_upper", "monday_empty_output",
                "monday_insensintive_upper_twodim", "nostopwords_nochangecase",
            )
        ),
        "tensors in and out",
    ),
}  # fmt: skip


def rule_against(model: bytes) -> str:
    try:
        admit(model, contrib_ops=False)
    except Refusal as refusal:
        return refusal.rule
    return ""


@pytest.mark.parametrize("name", REAL)
def test_a_model_like_those_of_researchers_is_admitted(name: str) -> None:
    make, _ = REAL[name]
    assert rule_against(make()) == ""


@pytest.mark.usefixtures("warm_pool")
@guarded()
async def test_models_like_those_of_researchers_run() -> None:
    async with warm_sandbox() as sandbox:
        for make, feeds in REAL.values():
            model = make()
            job = await sandbox.load(model, LIMITS)
            outputs = arrays((await job.execute(bundle(**feeds))).outputs)
            job.kill()
            expected = open_session(model).run(list(outputs), feeds)
            for output, wanted in zip(outputs.values(), expected, strict=True):
                assert np.array_equal(output, wanted)
                assert output.shape == wanted.shape


@pytest.mark.usefixtures("warm_pool")
@guarded()
async def test_a_declared_scalar_has_to_be_one_and_undeclared_rank_may_be_anything() -> None:
    def negated(shape: list[int | str] | None) -> bytes:
        return model([node("Neg", ["x"], ["y"])], inputs=[value("x", shape=shape)])

    async with warm_sandbox() as sandbox:
        scalar = await sandbox.load(negated([]), LIMITS)
        unranked = await sandbox.load(negated(None), LIMITS)
        assert scalar.signature.inputs == unranked.signature.inputs
        for x in (np.float32(1), np.ones(1, np.float32), np.ones((2, 3, 4), np.float32)):
            outputs = (await unranked.execute(bundle(x=x))).outputs
            assert outputs == bundle(y=-x)
            if x.shape:
                with pytest.raises(ExecutionFault, match=r"^input: .* where the model takes \[\]"):
                    await scalar.execute(bundle(x=x))
            else:
                assert (await scalar.execute(bundle(x=x))).outputs == outputs


def test_the_models_of_this_repository_are_admitted() -> None:
    models = sorted((ROOT / "testnet").rglob("*.onnx"))
    assert len(models) >= 1
    assert [rule_against(path.read_bytes()) for path in models] == [""] * len(models)


def test_of_the_models_in_the_onnx_package_exactly_the_forbidden_ones_are_refused() -> None:
    paths = sorted(DATA.rglob("*.onnx"))
    refused = {
        str(path.parent.relative_to(DATA)): rule
        for path in paths
        if (rule := rule_against(path.read_bytes()))
    }
    assert len(paths) > 30
    assert refused == REFUSED_FILES


def test_of_the_operator_tests_of_the_onnx_package_exactly_the_forbidden_ones_are_refused() -> None:
    refused: dict[str, set[str]] = {}
    untravelled = set()
    admitted = 0
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # some make not-a-numbers on purpose
        cases = collect_testcases(None)
    for case in cases:
        if case.model is None:
            continue
        if not all(travels(value) for value in (*case.model.graph.input, *case.model.graph.output)):
            untravelled.add(case.name)
        rule = rule_against(case.model.SerializeToString())
        refused.setdefault(rule, set()).add(case.name)
        admitted += not rule

    assert admitted > 1500
    assert refused.pop("tensors in and out") == untravelled
    assert all(
        name.startswith(("test_bernoulli", "test_training_dropout"))
        for name in refused.pop("deterministic operators")
    )
    assert all(name.startswith(PREVIEWS) for name in refused.pop("standard operators"))
    assert all("dilated" in name for name in refused.pop("sound attributes"))
    assert list(refused) == [""]


def travels(value: onnx.ValueInfoProto) -> bool:
    return (
        value.type.WhichOneof("value") == "tensor_type"
        and TensorProto.FLOAT <= value.type.tensor_type.elem_type <= TensorProto.UINT64
        and value.type.tensor_type.elem_type != TensorProto.STRING
    )


PREVIEWS = (
    "test_adagrad", "test_adam", "test_flexattention", "test_momentum", "test_nesterov_momentum",
)  # fmt: skip


def test_a_model_of_3000_nodes_is_judged_in_the_blink_of_an_eye() -> None:
    model = onnx.load_from_string(REAL["convolutional"][0]())
    nodes = list(model.graph.node)
    while len(model.graph.node) < 3000:
        for one in nodes:
            model.graph.node.add().CopyFrom(one)
    data = model.SerializeToString()
    times = []
    for _ in range(5):
        start = time.process_time()
        admit(data, contrib_ops=False)
        times.append(time.process_time() - start)
    # Measured: 0.025 s. Eight times as much would be a mistake and not a slow machine.
    assert min(times) < 0.2
