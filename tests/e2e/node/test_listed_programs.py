"""A volunteer pauses for the programs on its owner's list, which a command changes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.local import affine_model, document, finished, inputs, p2pfleet
from tests.e2e.small_network import small_network
from tests.support.programs import copy_of_sleep, running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.mark.long
def test_a_game_that_starts_in_mid_unit_ends_the_work_until_it_is_over(tmp_path: Path) -> None:
    game = copy_of_sleep(tmp_path, "A Long Game.exe")
    model = affine_model(tmp_path / "model.onnx", layers=60, width=512)
    with small_network(tmp_path / "net") as net:
        one = net.volunteer('[energy]\nbased_on = "none"\ndwell_s = 0\n')
        where = "--data-dir", tmp_path / "net" / "volunteer-0"
        job = net.submit(model, inputs(tmp_path / "in", 6, rows=1024, width=512))
        wait_until("it computes", one.computing)
        with running(game, "600"):
            view = document("policy", "programs", "--add", f'"{game}"', "--add", "p2pfleet", *where)
            assert (view["programs"], view["running"]) == ([game.name, "p2pfleet"], [game.name])
            wait_until("its sandboxes end", lambda: not one.children())
            status, reason = p2pfleet("status", *where).stdout, f'"{game.name}" is running'
            assert reason in status
            assert '"Pause for programs"' in status
            wait_until("the log has the reason", lambda: reason in one.node.log())
            one.node.stop()
            one.node.start()
            assert (one.status()["energy"]["code"], one.status()["executed"]) == ("program", 0)
        assert finished(net.owner.client, job)["settled"] == 6
        assert one.status()["executed"] > 0
        with running(game, "600"):
            wait_until("it pauses again", lambda: one.status()["energy"]["code"] == "program")
            document("policy", "programs", "--remove", game.stem.upper(), *where)
            assert one.status()["energy"]["code"] == "free"


def test_the_list_of_a_stopped_node_is_changed_in_its_file(tmp_path: Path) -> None:
    where = "--data-dir", tmp_path
    p2pfleet("network", "create", tmp_path / "n.toml", "--name", "birds", "--puzzle-bits", 0)
    p2pfleet("init", "--profile", "volunteer", "--agree", "--network", tmp_path / "n.toml", *where)
    assert "--add" in p2pfleet("policy", "programs", *where).stdout
    added = "--add", r"C:\Games\Sifu.exe", "--add", "sifu", "--add", "Final Cut Pro.app/"
    assert document("policy", "programs", *added, *where)["programs"] == [
        "sifu", "Final Cut Pro.app",
    ]  # fmt: skip
    assert "sifu, Final Cut Pro.app" in p2pfleet("config", "check", *where).stdout
    before = (tmp_path / "node.toml").read_text()
    for wrong in (("--add", ""), ("--add", "*.exe"), ("--add", "a\x1b[2J"), ("--remove", "vlc")):
        done = p2pfleet("policy", "programs", "--add", "obs", *wrong, *where)
        assert (done.returncode, "Traceback" in done.stderr) == (2, False)
    assert (tmp_path / "node.toml").read_text() == before
