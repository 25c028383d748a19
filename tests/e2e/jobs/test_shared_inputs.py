"""Real volunteers take inputs from each other instead of from the publisher."""

from __future__ import annotations

import numpy as np
import pytest
from onnx import TensorProto, helper

from p2pfleet import Client, Job

pytestmark = pytest.mark.e2e

WORDS = 40_000


@pytest.mark.long
def test_three_votes_cost_the_publisher_about_one_upload_also_in_a_private_job() -> None:
    graph = helper.make_graph(
        [helper.make_node("ReduceMax", ["x"], ["y"])],
        "largest",
        [helper.make_tensor_value_info("x", TensorProto.INT32, [WORDS])],
        [helper.make_tensor_value_info("y", TensorProto.INT32, [1])],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    with Client.local(3, quorum=3, batch=4, own_cores=0) as client:
        for private in (False, True):
            rows = np.random.default_rng(int(private)).integers(-(2**31), 2**31, (96, WORDS), "i4")
            before = client.status()["traffic_today"]["used_mb"]
            client.publish(Job(model, list(rows), private=private)).wait(300)
            moved = client.status()["traffic_today"]["used_mb"] - before
            print(f"{private=}: {moved * 1e6 / rows.nbytes:.2f} times the inputs")
            assert 0.9 < moved * 1e6 / rows.nbytes < 2  # 3 if every voter asks the publisher
