"""Run the nodes of an earlier release."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import onnx
import pytest
from onnx import TensorProto, helper

from tests.e2e import small_network as small
from tests.e2e.local import COMMAND

CHECKOUT = Path(__file__).parents[3]


def run(code: Path, *arguments, codes=(0,)) -> str:
    done = subprocess.run(
        [*COMMAND, *map(str, arguments)],
        env=os.environ | {"PYTHONPATH": str(code)},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode in codes, done.stdout + done.stderr
    return done.stdout


def model(path: Path, operator: str, domain: str = "", outputs: int = 1) -> Path:
    def value(name: str) -> onnx.ValueInfoProto:
        return helper.make_tensor_value_info(name, TensorProto.FLOAT, ["n", 16])

    names = [f"y{number}" for number in range(outputs)]
    nodes = [helper.make_node(operator, ["x"], [name], domain=domain) for name in names]
    graph = helper.make_graph(nodes, "g", [value("x")], [value(name) for name in names])
    opsets = [helper.make_opsetid("", 17), *([helper.make_opsetid(domain, 1)] if domain else [])]
    onnx.save(helper.make_model(graph, opset_imports=opsets, ir_version=8), path)
    return path


@pytest.fixture
def net(tmp_path: Path) -> Iterator[small.SmallNetwork]:
    with small.small_network(tmp_path / "net") as network:
        yield network


def released_volunteer(net: small.SmallNetwork, old: Path, **keys: Any) -> small.Volunteer:
    current = small._node

    def node(*arguments: Any, **more: Any) -> Any:
        process = current(*arguments, **more)
        command = ["env", f"PYTHONPATH={old}", *process._arguments]
        process._arguments = command
        return process

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(small, "_node", node)
        return net.volunteer(**keys)
