"""A loss that divides by the weights of its rows, checked by hand."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from onnx import helper

from p2pfleet import SGD, Fitted, P2pfleetError, fit_here
from p2pfleet.models.editor import metadata
from p2pfleet.training.order import Order
from p2pfleet.training.totals import KEY, Total, with_totals
from tests.sandbox import models
from tests.training.steps import F32, FLOAT


def weighted() -> bytes:
    """loss = sum(weight * (b - y) ** 2) / sum(weight); its gradient multiplies by 2 / the sum."""
    node = helper.make_node
    nodes = [
        node("Sub", ["b", "y"], ["error"]),
        node("Mul", ["error", "weight"], ["pull"]),
        node("Mul", ["pull", "error"], ["squares"]),
        node("ReduceSum", ["weight"], ["count"], keepdims=0),
        node("ReduceSum", ["squares"], ["sum"], keepdims=0),
        node("Div", ["sum", "count"], ["loss"]),
        node("Div", ["two", "count"], ["factor"]),
        node("Mul", ["pull", "factor"], ["each"]),
        node("ReduceSum", ["each"], ["grad.b"], keepdims=0),
    ]
    inputs: list[models.Value] = [("b", FLOAT, []), ("y", FLOAT, ["n"]), ("weight", FLOAT, ["n"])]
    outputs: list[models.Value] = [("loss", FLOAT, []), ("grad.b", FLOAT, [])]
    model = onnx.load_from_string(models.model(nodes, inputs, outputs, {"two": F32(2)}))
    for name in ("count", "factor"):
        model.graph.value_info.append(helper.make_tensor_value_info(name, FLOAT, []))
    return bytes(model.SerializeToString())


STEP = with_totals(weighted(), [Total("count", 1, True), Total("factor", -1, False)])
Y = np.arange(11, dtype=F32)


def learn(step: bytes, weight: Any, rounds: int = 1, **plan: Any) -> Fitted:
    data, start = {"y": Y, "weight": weight.astype(F32)}, {"b": np.zeros((), F32)}
    return fit_here(step, start, data, rounds=rounds, optimizer=SGD(0.5), units=4, **plan)


def test_one_step_reaches_the_weighted_mean_although_a_unit_has_no_weight() -> None:
    weight = Y**2
    weight[Order(0, 11, 4, 4).cut()[2]] = 0
    found = learn(STEP, weight)
    assert found.parameters["b"] == pytest.approx(np.average(Y, weights=weight), rel=1e-6)
    assert found.losses[0] == pytest.approx(np.average(Y**2, weights=weight), rel=1e-6)


def test_a_round_without_any_weight_has_no_loss_and_no_gradient() -> None:
    found = learn(STEP, 0 * Y)
    assert (found.losses, found.parameters["b"]) == ((0,), 0)


def test_a_checkpoint_fits_its_step_with_and_without_totals(tmp_path: Path) -> None:
    file = tmp_path / "run.safetensors"
    first = learn(weighted(), 1 + Y, checkpoint=file)
    found = learn(STEP, 1 + Y, 2, checkpoint=file)
    assert found.losses[:1] == first.losses
    assert found.parameters["b"] == pytest.approx(np.average(Y, weights=1 + Y), rel=1e-6)


@pytest.mark.parametrize(
    ("entry", "said"), [("[1]", "malformed"), ('[["sum", 1, true]]', "no such value")]
)
def test_wrong_totals_are_refused(entry: str, said: str) -> None:
    with pytest.raises(P2pfleetError, match=said):
        learn(weighted() + metadata(KEY, entry), 1 + Y)
