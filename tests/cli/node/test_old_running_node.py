"""This release's commands against a running node of the previous release."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import ExitCode
from tests.cli.conftest import Invoke
from tests.cli.fake_node import JOB, OTHER
from tests.compat.conftest import old  # noqa: F401
from tests.compat.releases import PREVIOUS
from tests.e2e.local import affine_model, inputs
from tests.support.e2e.releases import run
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long]

WORKING = [
    ("peers",), ("peers", "--banned"), ("pause",), ("finish",), ("resume",), ("reputation",),
    ("reputation", OTHER), ("credit",), ("energy",), ("work",), ("work", "deny", OTHER),
    ("machines", "add", "garage", OTHER), ("machines", "list"), ("machines", "remove", "garage"),
    ("privacy",), ("network", "members", "list"),
]  # fmt: skip


@pytest.mark.parametrize("old", [PREVIOUS], indirect=True)
def test_the_owner_can_inspect_and_stop_it_but_job_commands_ask_for_a_restart(
    old: Path,  # noqa: F811
    invoke: Invoke,
    tmp_path: Path,
) -> None:
    net = tmp_path / "net"
    run(old, "testnet", "up", "--nodes", 1, "--dir", net)
    try:
        (folder,) = (str(one) for one in net.glob("node-*") if one.is_dir())
        assert "restart the node" in invoke("status", "--data-dir", folder).stdout
        for command in WORKING:
            result = invoke(*command, "--data-dir", folder)
            assert result.exit_code == ExitCode.OK, (command, result.output)
        report = json.loads(invoke("doctor", "--json", "--data-dir", folder).stdout)
        assert "error" not in report
        model, files = affine_model(tmp_path / "model.onnx"), inputs(tmp_path / "in", 2)
        submit = ("submit", str(model), *map(str, files), "--output", str(tmp_path / "out"))
        for command in (("job", "list"), ("job", "show", JOB), ("job", "cancel", JOB), submit):
            result = invoke(*command, "--data-dir", folder)
            assert result.exit_code == ExitCode.USAGE, (command, result.output)
            assert "Restart the node" in result.stderr
        watched = invoke("telemetry", "watch", "--once", "--data-dir", folder)
        assert watched.exit_code == ExitCode.OK or "Restart the node" in watched.stderr
        client = ControlClient(Path(folder))
        assert client.call("status")["jobs"] == {"active": 0}
        assert invoke("agreement", "withdraw", "--data-dir", folder).exit_code == ExitCode.OK
        wait_until("the node has stopped", lambda: not client.alive())
    finally:
        run(old, "testnet", "down", "--dir", net)
