"""Without systemd, a node that joined with the default answers outlives its terminal."""

import json
import os
import shutil
import signal
import subprocess
from contextlib import ExitStack

import pytest

from p2pfleet.testnet.netns import Internet
from tests.e2e.hosts import wants_hosts
from tests.e2e.local import COMMAND
from tests.packaging.stranger import Project, terminal
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.e2e, pytest.mark.long, wants_hosts,
    pytest.mark.skipif(not shutil.which("gio"), reason="wants Debian's libglib2.0-bin"),
]  # fmt: skip


def test_the_node_survives_a_hang_up_and_starts_with_the_desktop(tmp_path):
    dropped, home = ("XDG_", "DBUS_", "P2PFLEET_DATA"), tmp_path / "Zoë's home"
    home.mkdir()
    variables = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
    options = {"env": variables | {"HOME": str(home)}, "cwd": home}
    with Internet() as internet, ExitStack() as stack:
        project, pc = Project(internet, tmp_path, stack, "page"), internet.host("pc")

        def ask(*words):
            return json.loads(
                pc.run([*COMMAND, *words, "--json"], capture_output=True, **options).stdout
            )

        stack.callback(ask, "service", "uninstall")
        join = [
            "sh",
            "-c",
            '"$@" && cat',
            "sh",
            *COMMAND,
            "join",
            project.lab.folder / "project.json",
        ]
        with terminal(pc.popen, join, **options) as window:
            window.expect("What is this machine?")
            window.type("\r")
            window.expect("Do you agree")
            window.type("y\r\r")
            window.expect("You can close this terminal")
            node = ask("status")["pid"]
            os.killpg(window.process.pid, signal.SIGHUP)
        assert ask("status")["pid"] == node

        assert not ask("service", "stop")["running"]
        assert "service start" in ask("status")["error"]["advice"]
        config = home / ".local/share/p2pfleet/node.toml"
        config.write_text(config.read_text().replace('based_on = "home"', 'based_on = "none"'))
        entry = ask("service", "status")["file"]
        pc.run(["gio", "launch", entry], stdout=subprocess.DEVNULL, check=True, **options)
        wait_until("the node answers", lambda: "pid" in ask("status"), 120)
        project.compute()
        assert ask("status")["executed"] >= 36
