"""A project's description and names among real nodes, with an older release among them."""

from __future__ import annotations

import os
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfleet import __version__
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.store import load_or_create_identity
from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.project.description import read_project, sign_project
from p2pfleet.runtime.crypto.signing import Signer
from tests.compat.conftest import RELEASES, with_version
from tests.compat.released import Release
from tests.compat.releases import since
from tests.e2e.local import COMMAND, affine_model, document, finished, inputs, node
from tests.ports import free_port
from tests.support.e2e.releases import run
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long]


@pytest.mark.parametrize("old", RELEASES, indirect=True)
def test_a_project_spreads_and_an_older_volunteer_keeps_working(old: Path, tmp_path: Path) -> None:
    own, new, released = (tmp_path / name for name in ("own", "new", "released"))
    signer = Signer(load_or_create_identity(own / "identity.key"))
    parameters = NetworkParameters("birds", testnet=True, owner=signer.peer)

    def arguments(folder: Path, line: str, *bootstrap: str) -> list[str]:
        folder.mkdir(mode=0o700, exist_ok=True)
        save_network(folder / "network.toml", NetworkFile(parameters, bootstrap))
        (folder / "node.toml").write_text(f"{line}\nmdns = false\n")
        return ["run", "--data-dir", str(folder), "--listen", "/ip4/127.0.0.1/tcp/0"]

    with ExitStack() as stack:
        sign_project(own, parameters, signer, 1, name="Birds", page="http://127.0.0.1")
        owner = stack.enter_context(node(own, *arguments(own, 'roles = ["publisher"]')))
        address = owner.client.call("status")["addresses"][0]
        command = [*COMMAND, *arguments(released, "", address)]
        environment = os.environ | {"PYTHONPATH": str(old)}
        stack.callback(stack.enter_context(subprocess.Popen(command, env=environment)).terminate)
        member = stack.enter_context(node(new, *arguments(new, 'display_name = "Ann"', address)))
        named = {member.client.call("status")["peer"]: "Ann"}
        wait_until("all have met", lambda: owner.client.call("status")["peers"] == 2)

        document("project", "update", "--name", "Songs", "--data-dir", own)
        model, files = affine_model(tmp_path / "m.onnx"), inputs(tmp_path / "in", 4)
        paths = list(map(str, files))
        document(
            "submit",
            model,
            *files,
            "--quorum",
            "2",
            "--data-dir",
            own,
            "--output",
            tmp_path / "out",
        )
        status = ControlClient(released).call("status")
        assert (status["executed"] > 0, status.get("version") != __version__) == (True, True)
        if "project" in status:
            wait_until("so has the release", lambda: read_project(released) == read_project(own))
        wait_until("the member has the update", lambda: read_project(new) == read_project(own))
        assert member.client.call("status")["project"]["name"] == "Songs"

        # The release stays a peer although it cannot read a ban, and works again after it.
        document("project", "ban", status["peer"], "--data-dir", own)
        job = owner.client.call("submit", name="y", model=str(model), inputs=paths, quorum=2)["job"]
        wait_until("the member votes", lambda: owner.client.call("job", job=job)["votes"])
        assert owner.client.call("job", job=job)["settled"] == 0
        owner.client.call("cancel", job=job)
        document("project", "unban", status["peer"], "--data-dir", own)
        job = owner.client.call("submit", name="z", model=str(model), inputs=paths, quorum=2)["job"]
        assert finished(owner.client, job)["settled"] == 4
        assert ControlClient(released).call("status")["executed"] > status["executed"]
        assert owner.client.call("bans") == ControlClient(released).call("bans") == []
        member.stop()
        owner.stop()
        owner.start()
        assert owner.client.call("names") == named


@with_version(*since("0.3.0"))
def test_a_member_follows_and_computes_for_an_owner_of_an_older_release(
    old: Path, version: str, tmp_path: Path
) -> None:
    release = Release(version)
    release.unpack(tmp_path)
    own, ann = tmp_path / "birds", tmp_path / "ann"
    config = own / "node.toml"
    config.write_text(re.sub(r"(?m)^page_port =.*$", "", config.read_text()))
    config = ann / "node.toml"
    config.write_text(f"devices_port = {free_port()}\n{config.read_text()}")
    with ExitStack() as stack:
        command, environment = [*COMMAND, "run", "--data-dir", own], {"PYTHONPATH": str(old)}
        process = subprocess.Popen(command, env=os.environ | environment)
        stack.callback(stack.enter_context(process).terminate)
        wait_until(
            "it lists its address", lambda: "/tcp/" in str(read_project(own).description.addresses)
        )
        document("join", own / "project.json", "--agree", "--no-start", "--data-dir", ann)
        member = stack.enter_context(node(ann, "run", "--data-dir", ann))
        run(old, "project", "update", "--name", "Songs", "--data-dir", own)
        wait_until("the update", lambda: read_project(ann).description.name == "Songs")
        model, files = affine_model(tmp_path / "m.onnx"), inputs(tmp_path / "in", 4)
        cores = () if version == "0.3.0" else ("--own-cores", 0)
        run(old, "submit", model, *files, *cores, "--quorum", 1, "--wait", "--data-dir", own)
        assert member.client.call("status")["executed"] > 0
