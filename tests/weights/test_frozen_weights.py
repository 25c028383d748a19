"""The frozen weights of a train step reach real volunteers once, and not in every round."""

from __future__ import annotations

import numpy as np
import pytest
from onnx import helper

from p2pfleet import SGD, Client, fit_here
from tests.sandbox import models
from tests.support.tiers import long_except
from tests.training.steps import CONSTANTS, F32, FLOAT, INPUTS, NODES, OUTPUTS, line, zeros

WIDTH = 1024


def with_frozen_layers(megabytes: int) -> bytes:
    """Least squares behind two frozen layers, of which the first has this size."""
    random, inner = np.random.default_rng(0), megabytes * 256
    frozen = {
        "first": (random.standard_normal((WIDTH, inner)) / WIDTH**0.5).astype(F32),
        "second": (random.standard_normal((inner, 3)) / inner**0.5).astype(F32),
    }
    nodes = [
        helper.make_node("MatMul", ["wide", "first"], ["hidden"]),
        helper.make_node("MatMul", ["hidden", "second"], ["x"]),
    ]
    inputs = [("wide", FLOAT, ["n", WIDTH]) if one[0] == "x" else one for one in INPUTS]
    return models.model([*nodes, *NODES], inputs, OUTPUTS, {**CONSTANTS, **frozen})


@pytest.mark.e2e
@pytest.mark.parametrize(
    "megabytes", long_except([10, 34], 10), ids=["in the model", "beside the model"]
)
def test_later_rounds_send_a_twentieth_of_the_frozen_weights_at_most(megabytes: int) -> None:
    step = with_frozen_layers(megabytes)
    data = {"wide": np.random.default_rng(1).standard_normal((8, WIDTH), F32), "y": line(8)["y"]}
    plan = {"rounds": 3, "units": 2, "optimizer": SGD(0.1)}
    with Client.local(2) as client:
        used = []

        def count(_=None):
            used.append(client.status()["traffic_today"]["used_mb"])

        count()
        found = client.fit(step, zeros(), data, on_round=count, **plan)
    first, *later = np.diff(used)
    assert first > 0.7 * megabytes
    assert max(later) < megabytes / 20
    alone = fit_here(step, zeros(), data, **plan)
    assert found.losses == alone.losses
    assert found.parameters["w"].tobytes() == alone.parameters["w"].tobytes()
