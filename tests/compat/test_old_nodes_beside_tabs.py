"""Nodes of each release on a network with browser tabs."""

from __future__ import annotations

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from p2pfleet import __version__
from p2pfleet.adapters.control import client as control
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.network_file import load_network, save_network
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.evidence.reader import read_manifest
from tests.adapters.browser.real_tab import CACHE
from tests.compat.conftest import RELEASES, with_version
from tests.compat.releases import since
from tests.e2e import local
from tests.e2e.local import COMMAND
from tests.e2e.tabs import gateway
from tests.support.browser.visitors import HONEST, altered
from tests.support.e2e.releases import CHECKOUT, run
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long]


@pytest.mark.parametrize("old", RELEASES, indirect=True)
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
        assert (status["executed"] >= 32, status["peers"]) == (True, 3)
        assert status.get("version") != __version__


@pytest.mark.parametrize("old", RELEASES, indirect=True)
def test_an_older_publisher_uses_a_volunteer_that_computes_in_its_browser(
    old: Path, tmp_path: Path
) -> None:
    network, home = tmp_path / "network.toml", tmp_path / "volunteer"
    save_network(network, NetworkFile(NetworkParameters("testnet-browser", testnet=True)))
    home.mkdir(mode=0o700)
    (home / "node.toml").write_text("mdns = false\nbrowser = true\n")
    place = ("--network", network, "--listen", "/ip4/127.0.0.1/tcp/0")
    command, client = [*COMMAND, "run", "--data-dir", home, *place], ControlClient(home)
    with ExitStack() as stack:
        process = subprocess.Popen(command, env=os.environ | {"XDG_CACHE_HOME": str(CACHE)})
        stack.callback(stack.enter_context(process).terminate)
        wait_until("it runs", client.alive)
        known = replace(load_network(network), bootstrap=tuple(client.call("status")["addresses"]))
        save_network(tmp_path / "theirs.toml", known)
        model, files = local.affine_model(tmp_path / "m.onnx"), local.inputs(tmp_path / "in", 24)
        run(
            old, "submit", model, *files, "--network", tmp_path / "theirs.toml", "--quorum", 1,
            "--data-dir", tmp_path / "data", "--output", tmp_path / "results",
            "--tolerance",  # 0.1.0 compares exactly by default, which tabs skip
        )  # fmt: skip
        assert len(list((tmp_path / "results" / "outputs").iterdir())) == 24
        assert client.call("status")["devices"]["browser"]["units"] > 0


@with_version(*since("0.3.0"))
@pytest.mark.parametrize("released", ["gateway", "colleague"])
def test_visitors_compute_for_a_publisher_of_another_release(
    old: Path, version: str, released: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = local.NodeProcess.start

    def start_in_its_release(node: local.NodeProcess) -> None:
        if (node.data_dir.name == "colleague") == (released == "colleague"):
            node._arguments = ["env", f"PYTHONPATH={old}", *node._arguments]
        start(node)

    monkeypatch.setattr(local.NodeProcess, "start", start_in_its_release)
    monkeypatch.setattr(control, "STABLE_METHODS", (*control.STABLE_METHODS, "public"))
    with ThreadPoolExecutor(1) as pool, gateway.project(tmp_path) as project:
        assert getattr(project, released).client.call("ping")["version"].startswith(version)
        model, files = local.affine_model(tmp_path / "m.onnx"), local.inputs(tmp_path / "in", 24)
        listed = [project.colleague.client.call("ping")["peer"]]

        def shown() -> tuple[list, list[int]]:
            page = project.gateway.client.call("public", publishers=listed)
            jobs = [(job["items"], job["counted"]) for job in page["jobs"]]
            return jobs, list(page["work"]["amounts"].values())

        done = pool.submit(
            run, old if released == "colleague" else CHECKOUT, "submit", model, *files,
            "--data-dir", project.colleague.data_dir, "--output", tmp_path / "results",
            "--network", project.network.network_file, "--wait-for-peers",
        )  # fmt: skip
        if released == "colleague":  # without a statement it needs the table, which goes at the end
            wait_until("the page lists the open job", lambda: done.done() or shown()[0])
        with gateway.scripted_tabs(project, [HONEST] * 3) as tabs:
            done.result()
        if released == "colleague":
            counted = version in since("0.5.0")  # earlier ones send no statement
            wanted = [(24, counted)], [24] if counted else []
            wait_until(f"the page shows {wanted}", lambda: shown() == wanted)
    publisher = read_manifest(tmp_path / "results").manifest.publisher
    verified = local.document("verify", tmp_path / "results", "--publisher", peer_text(publisher))
    assert (verified["settled"], sum(tab.items for tab in tabs) >= 24) == (24, True)
