"""A node of 0.3.0 in a project whose key is replaced, and then recovered."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from p2pfleet import __version__
from p2pfleet.adapters.control.client import ControlClient
from tests.compat.released import command
from tests.e2e import local
from tests.support.e2e.key_changes import Lab, follow, open_lab, status
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long]
lab = pytest.fixture(open_lab, name="lab")


@pytest.mark.parametrize("closed", [False, True])
@pytest.mark.parametrize("old", ["0.3.0"], indirect=True)
def test_a_node_of_0_3_0_joins_and_computes_through_a_replacement(
    lab: Lab,
    old: Path,
    closed: bool,
) -> None:
    environment = os.environ | {"PYTHONPATH": str(old)}

    def join(name: str, link: str) -> subprocess.CompletedProcess[str]:
        words = [*local.COMMAND, "join", link, "--agree", "--data-dir", str(lab.prepare(name))]
        return subprocess.run(words, env=environment, capture_output=True, text=True, check=False)

    def released(name: str, link: str) -> ControlClient:
        assert (done := join(name, link)).returncode == 0, done.stderr
        words = [*local.COMMAND, "run", "--data-dir", str(lab.folder / name)]
        lab.stack.callback(
            lab.stack.enter_context(subprocess.Popen(words, env=environment)).terminate
        )
        client = ControlClient(lab.folder / name)
        wait_until("it has joined", lambda: client.alive() and status(client)["peers"])
        assert "key_changes" not in wait_until("a project", lambda: status(client)["project"])
        return client

    owner = lab.start(*["--closed"] * closed)
    member = released("member", lab.invite(owner) if closed else lab.link)
    command("project", "update", "--name", "Songs", "--data-dir", owner.data_dir)
    wait_until("it follows", lambda: status(member)["project"]["name"] == "Songs")
    assert f"/p2pfleet/{__version__}" in status(member)["project"]["addresses"]
    key = command("project", "replace-key", "--data-dir", owner.data_dir)["owner"]
    follow(key, owner, member)
    lab.computed(owner, member)
    assert member.call("bans") == owner.client.call("bans") == []
    if closed:
        return
    # The page restarts with the node, at a lower priority.
    wait_until("the page again", lambda: owner.log().count("project page: listening") > 1)
    lab.computed(owner, member, released("newcomer", lab.link))

    owner.stop()
    lab.own("new", "recover", lab.link, "--recovery-file", lab.recovery)
    lab.serve("new")
    refused = join("late", lab.link)
    assert (refused.returncode, "upgrade p2pfleet" in refused.stderr) == (1, True)
    assert status(member)["project"]["publishers"] == [key], "it keeps serving the old key"
