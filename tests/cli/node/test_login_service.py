"""The service of Windows and macOS, with stand-ins for schtasks and launchctl."""

from __future__ import annotations

import plistlib
import sys
import threading
from pathlib import Path
from xml.etree import ElementTree

import pytest

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.service import login_service, supervisor
from p2pfleet.system import files
from p2pfleet.system.login import LaunchAgent, ScheduledTask, shell_settings
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import serving

ODD = "Zoë & <Söhne> 100%"
TOOL = """#!/bin/sh
echo "$*" >> "$0.calls"
if [ -e "$0.refuses" ]; then echo "Zugriff verweigert." >&2; exit 1; fi
"""


@pytest.fixture(autouse=True)
def tool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / ODD))
    monkeypatch.setattr(login_service, "START_S", 0.0)
    monkeypatch.setattr(supervisor, "POLL_S", 0.01)
    monkeypatch.setattr(supervisor, "RESTART_S", 0.0)
    (tmp_path / "tool").write_text(TOOL)
    (tmp_path / "tool").chmod(0o755)
    return tmp_path / "tool"


@pytest.fixture
def agent(
    tmp_path: Path, tool: Path, monkeypatch: pytest.MonkeyPatch, invoke: Invoke
) -> LaunchAgent:
    found = LaunchAgent(tmp_path / "LaunchAgents", 501, str(tool))
    monkeypatch.setattr(login_service, "login_item", lambda _: found)
    assert invoke("init").exit_code == 0
    return found


def test_an_agent_is_installed_and_removed(
    invoke: Invoke, agent: LaunchAgent, tool: Path, home: Path, tmp_path: Path
) -> None:
    own = tmp_path / ODD / "p2pfleet-service"
    assert invoke("service", "install", "--print").exit_code == 0
    assert not own.exists()
    assert invoke("service", "install").exit_code != 0, "the agreement comes first"
    result = invoke("service", "install", "--agree", "--json")
    assert (document(result)["running"], "has not started" in result.stderr) == (False, True)
    stored = plistlib.loads(agent.file.read_bytes())
    assert stored["ProgramArguments"] == [
        sys.executable,
        "-P",
        "-m",
        "p2pfleet.cli.node.supervisor",
        str(own),
    ]
    assert (stored["ProcessType"], stored["Nice"]) == ("Interactive", 10)
    assert supervisor.target(own) == home
    assert tool.with_suffix(".calls").read_text().splitlines() == [
        "bootout gui/501/p2pfleet.node",
        "enable gui/501/p2pfleet.node",
        f"bootstrap gui/501 {agent.file}",
    ]
    state = document(invoke("service", "status", "--json"))
    assert (state["installed"], state["data_dir"], state["python"]) == (
        True,
        str(home),
        sys.executable,
    )
    assert document(invoke("service", "uninstall", "--json"))["removed"]
    assert (agent.file.exists(), own.exists(), home.exists()) == (False, False, True)
    assert "not installed" in invoke("service", "status").stdout


def test_an_agent_that_is_still_loaded_is_started_again(agent: LaunchAgent, tool: Path) -> None:
    tool.write_text(TOOL + '[ "$1" != bootstrap ]')
    assert agent.start() == ""
    assert tool.with_suffix(".calls").read_text().endswith("kickstart gui/501/p2pfleet.node\n")


def test_a_service_whose_node_keeps_failing_stops_and_stays_installed(
    invoke: Invoke, agent: LaunchAgent, home: Path, tmp_path: Path
) -> None:
    own, began = tmp_path / ODD / "p2pfleet-service", threading.Event()
    invoke("service", "install", "--agree")

    def supervise() -> None:
        with files.locked(own):
            began.set()
            supervisor.Supervisor(own, home, ["false"]).run()

    threading.Thread(target=supervise, daemon=True).start()
    assert began.wait(30)
    state = document(invoke("service", "stop", "--json"))
    assert (state["installed"], state["running"]) == (True, False)
    (own / supervisor.TARGET).rename(own / supervisor.STOPPING)  # as if 'stop' had been killed
    assert "has not started" in invoke("service", "start").stderr
    assert [one.name for one in own.iterdir()] == [supervisor.TARGET]


def test_an_agent_gets_the_browser_that_the_shell_names(
    agent: LaunchAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def variables() -> dict[str, str] | None:
        found = plistlib.loads(agent.definition(Path("python"), []).encode())
        return found.get("EnvironmentVariables")

    for name in shell_settings():
        monkeypatch.delenv(name)
    assert variables() is None
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CHROMIUM", "shells/headless")
    assert variables() == {"CHROMIUM": str(tmp_path / "shells" / "headless")}


def test_what_install_refuses(invoke: Invoke, agent: LaunchAgent, home: Path) -> None:
    assert "needs Linux" in invoke("service", "install", "--system").stderr
    with serving(home):
        assert "already running" in invoke("service", "install", "--agree").stderr
    assert invoke("service", "install", "--agree").exit_code == 0
    invoke("init", "--data-dir", "other")
    assert "another data folder" in invoke("service", "install", "--data-dir", "other").stderr


def test_a_task_keeps_its_paths_and_overrides_the_schedulers_limits(
    tmp_path: Path, tool: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    task, python = ScheduledTask(tmp_path, "S-1-5-21-1", "zoë", str(tool)), tmp_path / ODD / "p"
    with pytest.raises(P2pfleetError, match="console window"):
        task.definition(python, [])
    python.parent.mkdir()
    python.with_name("pythonw.exe").touch()
    task.register(task.definition(python, ["-m", ODD]))
    root = ElementTree.parse(task.file).getroot()
    values = {one.tag.partition("}")[2]: one.text for one in root.iter()}
    assert values["Command"] == f'"{python.with_name("pythonw.exe")}"'
    assert task.python() == python.with_name("python.exe")
    assert values["Arguments"] == f'-m "{ODD}"'
    assert values["ExecutionTimeLimit"] == "PT0S"
    assert values["DisallowStartIfOnBatteries"] == values["StopIfGoingOnBatteries"] == "false"
    # A trigger for any user would need an administrator.
    assert root.findtext(".//{*}LogonTrigger/{*}UserId") == "S-1-5-21-1"
    for folder in ("a%path%b", "$(Arg0)", "a\x1bb"):
        with pytest.raises(P2pfleetError, match=r"variable|control character"):
            task.definition(python, [folder])
    tool.with_suffix(".refuses").touch()
    with pytest.raises(P2pfleetError, match="Zugriff verweigert"):
        task.register("")
    task.remove()
    assert not task.file.exists()


@pytest.fixture
def own(tmp_path: Path) -> Path:
    (tmp_path / supervisor.TARGET).touch()
    return tmp_path


@pytest.mark.parametrize("last", [ExitCode.OK, ExitCode.USAGE, ExitCode.DAMAGED])
def test_only_a_failure_that_may_pass_restarts_the_node(own: Path, last: int) -> None:
    node = f"""cd '{own}'; echo >> starts
    case $(wc -l < starts) in 1) exit 1;; 2) kill -9 $$;; 3) exit {last:d};; esac"""
    supervisor.Supervisor(own, own, ["sh", "-c", node]).run()
    assert (own / "starts").read_text() == "\n" * 3


def test_a_node_is_asked_to_stop_before_it_is_killed(
    own: Path, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = threading.Event()

    def stop(_: object) -> dict[str, str]:
        asked.set()
        return {}

    monkeypatch.setattr(supervisor, "STOP_S", 0.1)
    with serving(home) as node:
        node.answers["stop"] = stop
        deaf = f"rm '{own / supervisor.TARGET}'; exec sleep 600"
        supervisor.Supervisor(own, home, ["sh", "-c", deaf]).run()
        assert asked.wait(30)
