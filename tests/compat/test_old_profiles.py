"""A machine that joined with 0.6.0 becomes a car while its node runs."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace

from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import VEHICLE
from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.node.project.description import sign_project
from p2pfleet.runtime.crypto.signing import Signer
from tests.e2e.local import document, node
from tests.support.e2e.releases import run
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.parametrize("old", ["0.6.0"], indirect=True)]

OWN = """
import sys, pathlib
from p2pfleet.config import editing, node_file
file = pathlib.Path(sys.argv[1], "node.toml")
editing.set_keys(file.parent, {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False})
changes = {"disk_mb": 3000, "daily_mb": 500, "windows": [{"start": "22:00", "end": "06:00"}]}
config = node_file.load_config(None, data_dir=file.parent)
file.write_text(editing.edited(file.read_text(), changes, config))
"""
"""Settings as that release's dashboard saves them, on a node that stays on loopback."""


def join(old: Path, home: Path, name: str, *options: str) -> dict:
    owner, folder = Signer(name.encode().ljust(32)), home.with_name(name)
    folder.mkdir()
    parameters = NetworkParameters(name, owner=owner.peer)
    sign_project(folder, parameters, owner, 1, name=name, page=f"http://127.0.0.1:9/{name}")
    line = ("join", folder / "project.json", "--agree", "--json", "--data-dir", home)
    joined = json.loads(run(old, *line, *options))
    assert "profile" not in joined, "the release's own code ran"
    return joined


def set_own(old: Path, home: Path) -> None:
    subprocess.run([sys.executable, "-c", OWN, home], cwd=old, check=True)


@pytest.mark.long
def test_a_member_keeps_its_settings_and_becomes_a_car(old: Path, tmp_path: Path) -> None:
    home = tmp_path / "home"
    birds, bees = join(old, home, "birds", "--name", "Ann"), join(old, home, "bees", "--share", "3")
    set_own(old, home)
    before, text = load_config(None, data_dir=home), (home / "node.toml").read_text()

    with node(home, "run", "--data-dir", home) as running:
        assert running.client.call("settings")["values"]["pause_on_drive"] is False
        assert (home / "node.toml").read_text() == text

        done = document("profile", "vehicle", "--agree", "--data-dir", home)

        def restarted() -> bool:
            with suppress(P2pfleetError):
                is_car = running.client.call("settings")["profile"] == "vehicle"
                return is_car and len(running.client.call("status")["projects"]) == 2
            return False

        wait_until("the node has the car's rules", restarted)
        status, values = running.client.call("status"), running.client.call("settings")["values"]
        assert (status["pid"], status["peer"]) == (running.process.pid, birds["peer"])
        assert (status["paused"], values["pause_on_drive"]) == (True, True)
        assert [(one["name"], one["share"]) for one in status["projects"]] == [
            ("birds", 1), ("bees", 3),
        ]  # fmt: skip
    after = load_config(None, data_dir=home)
    assert (done["restarted"], done["dropped"]) == (True, [])
    assert (after.display_name, after.disk_mb, after.listen) == ("Ann", 3000, before.listen)
    assert after.energy == replace(VEHICLE, daily_mb=500, windows=before.energy.windows)
    assert document("identity", "show", "--data-dir", bees["folder"])["peer"] == bees["peer"]


def test_a_car_goes_on_without_a_new_answer(old: Path, tmp_path: Path) -> None:
    home = tmp_path / "home"
    join(old, home, "birds", "--profile", "vehicle")
    set_own(old, home)

    with node(home, "run", "--data-dir", home) as running:
        assert running.client.call("settings")["profile"] == "vehicle"
