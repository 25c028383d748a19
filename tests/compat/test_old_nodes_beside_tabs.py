"""Nodes of both releases on a network whose gateway has visitors."""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfleet.adapters.control.client import ControlClient
from tests.e2e import local
from tests.e2e.local import COMMAND, wait_until
from tests.e2e.tabs import gateway
from tests.e2e.tabs.test_visitors import HONEST, altered

pytestmark = [pytest.mark.e2e, pytest.mark.long]


@pytest.mark.parametrize("old", ["0.1.0", "0.2.0"], indirect=True)
def test_an_older_volunteer_forms_quorums_with_a_tab(old: Path, tmp_path: Path) -> None:
    with gateway.project(tmp_path) as project, ExitStack() as stack:
        node, home = project.gateway, tmp_path / "released"
        home.mkdir(mode=0o700)
        (home / "node.toml").write_text("mdns = false\n")
        command = [
            *COMMAND, "run", "--data-dir", home, "--network", project.network.network_file,
            "--listen", "/ip4/127.0.0.1/tcp/0",
        ]  # fmt: skip
        process = subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(old)})
        stack.callback(stack.enter_context(process).terminate)
        wait_until("it has joined", lambda: node.client.call("status")["peers"] == 3)

        with gateway.scripted_tabs(project, [HONEST]):
            job = gateway.submit_digits(node)
            wrong, basis = gateway.wrong_digits(node, job, tmp_path / "results")
        assert (wrong, basis["one_gateway"], basis["executed"] <= 4) == (0, 0, True)

        model, files = local.affine_model(tmp_path / "m.onnx"), local.inputs(tmp_path / "in", 8)
        with gateway.scripted_tabs(project, [altered(lambda y: y * (1 + 2e-6))] * 2):
            terms = {"name": "y", "model": str(model), "inputs": list(map(str, files))}
            view = local.finished(node.client, node.client.call("submit", **terms)["job"])
        assert (view["settled"], view["basis"]["wrong"]) == (8, 0)

        status = ControlClient(home).call("status")
        assert (status["executed"] >= 32, "project" in status, status["peers"]) == (True, False, 3)
