"""A Windows machine without p2pfleet runs the command on a project's page, and computes."""

from __future__ import annotations

import json
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfleet.testnet.netns import Internet
from tests.adapters.browser.real_tab import ENGINE, start_tab, tab_browser
from tests.e2e.hosts import wants_hosts
from tests.e2e.machine import Machine
from tests.packaging.stranger import Project, terminal
from tests.support.installation import windows_wheels
from tests.windows import wine

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.usefixtures("windows"), wants_hosts]


def test_from_a_link_to_computing(tmp_path: Path) -> None:
    python, local = wine.stock_python(tmp_path / "Python"), tmp_path / "local"
    (local / "p2pfleet-cache").mkdir(parents=True)
    (local / "p2pfleet-cache" / "browser").symlink_to(ENGINE)
    variables = {
        "WINEPATH": f"{wine.path(python)};{wine.path(python / 'Library' / 'bin')}",
        "WIN_PD_OVERRIDE_LOCAL_APPDATA": wine.path(local), "PIP_NO_INDEX": "1", "UV_OFFLINE": "1",
        **dict.fromkeys(("PIP_FIND_LINKS", "UV_FIND_LINKS"), wine.path(windows_wheels())),
    }  # fmt: skip
    with Internet() as internet, ExitStack() as stack:
        pc = Machine(internet.host("pc", behind=internet.router("home")), tmp_path, stack)
        project = Project(internet, tmp_path, stack, "page")
        (tmp_path / "typed.cmd").write_text(f"@{project.command(pc, 'Windows')}\r\n")
        stack.enter_context(pc.host.inside())  # for Wine's server and for the browser
        stack.callback(wine.remove_prefix)

        def run(*arguments: str, program: str = "cmd") -> subprocess.CompletedProcess[str]:
            return wine.run(*arguments, program=program, env=variables, cwd=tmp_path)

        def ask(command: str):
            return json.loads(run("/c", f"p2pfleet {command} --json").stdout)

        assert "No module named" in run("-c", "import p2pfleet", program="py").stderr
        shell = [str(wine.WINE), "cmd", "/c", "typed.cmd"]
        environment = wine.environment() | variables
        environment["WINEDLLOVERRIDES"] += wine.NO_DESKTOP
        with terminal(subprocess.Popen, shell, env=environment, cwd=tmp_path) as typed:
            typed.join(local, "sandbox?")
            with tab_browser() as browser:  # no Windows browser runs under Wine
                start_tab(browser, ask("devices pair")["url"].replace(pc.host.ip, "127.0.0.1"))
                project.compute()
                assert ask("status")["devices"]["paired"][0]["units"] >= 36
