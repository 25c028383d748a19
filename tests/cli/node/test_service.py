"""``p2pfleet service``, with stand-ins for systemctl and loginctl: no unit is really installed."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.service import systemd
from p2pfleet.service.systemd_unit import STATE_FOLDER, unit_paths, unit_text
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import serving
from tests.support.cli.machine import TOOL, headless

ANALYZE = shutil.which("systemd-analyze")


@pytest.fixture(autouse=True)
def calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, invoke: Invoke) -> Path:
    """The file in which the stand-ins note their arguments; a volunteer's folder is set up."""
    (tmp_path / "bin").mkdir()
    for name in ("systemctl", "loginctl"):
        (tmp_path / "bin" / name).write_text(TOOL)
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    monkeypatch.setenv("FAILS", "is-active")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(systemd, "SYSTEM_UNITS", tmp_path / "system")
    headless(monkeypatch, tmp_path)
    assert invoke("init").exit_code == 0
    return tmp_path / "calls"


@pytest.fixture
def unit(tmp_path: Path) -> Path:
    return tmp_path / "config/systemd/user/p2pfleet.service"


def test_a_user_unit_is_written_started_and_removed(
    invoke: Invoke, calls: Path, unit: Path, home: Path
) -> None:
    done = document(invoke("service", "install", "--user", "--agree", "--json"))
    assert (done["file"], done["unit"], done["at_boot"]) == (str(unit), unit.read_text(), True)
    assert f'Environment="P2PFLEET_DATA_DIR={home}"' in done["unit"]
    assert {"WantedBy=default.target", "Slice=-.slice"} <= set(done["unit"].splitlines())
    assert calls.read_text().splitlines()[-5:] == [
        "systemctl --user daemon-reload",
        "systemctl --user enable p2pfleet.service",
        "systemctl --user restart p2pfleet.service",
        f"loginctl show-user {os.getuid()} --property=Linger",
        "loginctl enable-linger",
    ]
    state = document(invoke("service", "status", "--user", "--json"))
    assert (state["installed"], state["running"]) == (True, False)
    config = home / "node.toml"
    config.write_text('slots = 4\n[energy]\nbased_on = "none"\n')
    assert invoke("service", "install", "--user").exit_code == 0
    assert "MemoryMax=90%" in unit.read_text(), "the dashboard can raise the node's own limit"
    assert document(invoke("service", "uninstall", "--user", "--json"))["removed"]
    assert "systemctl --user disable --now p2pfleet.service" in calls.read_text()
    assert (unit.exists(), (home / "identity.key").exists()) == (False, True)


def test_a_unit_is_stopped_and_started_and_a_node_that_ends_at_once_is_reported(
    invoke: Invoke, calls: Path, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for verb in ("start", "stop"):
        assert "No service is installed" in invoke("service", verb).stderr
    invoke("service", "install", "--user", "--agree")
    state = document(invoke("service", "stop", "--json"))
    assert (state["installed"], state["data_dir"], state["python"]) == (
        True,
        str(home),
        sys.executable,
    )
    assert "systemctl --user stop p2pfleet.service" in calls.read_text()
    failed = invoke("service", "start")
    assert (failed.exit_code, "journalctl --user-unit" in failed.stderr) == (1, True)
    assert "systemctl --user start p2pfleet.service" in calls.read_text()
    with serving(home):
        assert "outside the service" in invoke("service", "start").stderr
        monkeypatch.setenv("FAILS", "nothing")
        assert document(invoke("service", "start", "--json"))["running"]


def test_a_system_unit_runs_as_the_folders_owner_and_never_as_root(
    invoke: Invoke, calls: Path, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install = "service", "install", "--system", "--agree"
    if os.geteuid() == 0:
        assert "belongs to root" in invoke(*install).stderr
        os.chown(home, 1234, 1234)
    monkeypatch.setattr(systemd, "_PRIVATE", (str(tmp_path),))
    assert "cannot see" in invoke(*install).stderr
    monkeypatch.setattr(systemd, "_PRIVATE", ())
    monkeypatch.setattr(os, "geteuid", lambda: 1234)
    assert "needs root" in invoke(*install).stderr
    assert not calls.exists()
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert invoke(*install).exit_code == 0
    lines = (tmp_path / "system/p2pfleet.service").read_text().splitlines()
    assert {f"User={home.stat().st_uid}", f'ReadWritePaths="{home}"'} <= set(lines)
    assert {"ProtectSystem=strict", "DynamicUser=no"} <= set(lines)
    assert not any(one.startswith("ProtectProc") for one in lines), "it hides the owner's programs"
    assert calls.read_text().splitlines()[-1] == "systemctl --system restart p2pfleet.service"
    monkeypatch.setattr(systemd, "_HOMES", (str(tmp_path.parent),))
    (tmp_path / ".identity").touch()
    assert "managed by systemd-homed" in invoke(*install).stderr


def test_nothing_is_installed_without_consent_systemd_or_a_free_folder(
    invoke: Invoke, unit: Path, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "has not been accepted" in invoke("service", "install", "--user").stderr
    install = "service", "install", "--user", "--agree"
    assert "[Service]" in invoke(*install, "--print").stdout
    with serving(home):
        assert "already running" in invoke(*install).stderr
    monkeypatch.setenv("FAILS", "daemon-reload")
    assert "Access denied" in invoke(*install).stderr
    monkeypatch.setenv("PATH", "")
    assert "systemctl is not installed" in invoke(*install).stderr
    assert not unit.exists()


def test_another_unit_is_left_alone(invoke: Invoke, unit: Path) -> None:
    assert invoke("service", "install", "--user", "--agree").exit_code == 0
    assert invoke("init", "--agree", "--data-dir", "other").exit_code == 0
    refused = invoke("service", "install", "--user", "--data-dir", "other")
    assert "another data folder" in refused.stderr
    unit.write_text("[Service]\n")
    for command in ("install", "uninstall"):
        assert "left alone" in invoke("service", command, "--user").stderr
    assert unit.read_text() == "[Service]\n"


def test_only_a_users_unit_gets_the_shells_proxy(
    invoke: Invoke, unit: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("https_proxy", "http://ann:p%40ss@proxy.invalid:3128")
    invoke("service", "install", "--user", "--agree")
    assert 'Environment="https_proxy=http://ann:p%%40ss@proxy.invalid:3128"' in unit.read_text()
    assert unit.stat().st_mode & 0o077 == 0
    assert "proxy" not in unit_text(load_config(None), Path("/python"), system=True)


def test_a_refused_linger_is_reported(invoke: Invoke, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("FAILS", "enable-linger")
    done = invoke("service", "install", "--user", "--agree", "--json")
    assert (document(done)["at_boot"], "sudo loginctl" in done.stderr) == (False, True)
    (tmp_path / "calls.linger").touch()  # the user follows that advice
    assert "stays on" in invoke("service", "uninstall").stderr


@pytest.mark.parametrize(
    ("situation", "at_boot", "while_installed", "afterwards", "told"),
    [
        ("", True, True, False, "Turned on systemd's lingering"),
        ("DISPLAY=localhost:10.0", True, True, False, "Turned on"),
        ("XDG_CURRENT_DESKTOP=XFCE", False, False, False, "while you are logged in"),
        ("XDG_SESSION_TYPE=wayland", False, False, False, "while you are logged in"),
        ("XDG_SESSION_TYPE=x11 bootstrap", True, True, False, "Turned on"),
        ("lingers", True, True, True, ""),
        ("lingers XDG_SESSION_TYPE=x11", True, True, True, ""),
        ("locked", False, False, False, "lingering stays off"),
        ("locked bootstrap", False, False, False, "lingering stays off"),
        ("locked lingers", False, True, True, "loginctl disable-linger"),
    ],
)
def test_lingering_is_turned_on_only_if_needed_and_safe_and_only_then_undone(
    invoke, home, tmp_path, monkeypatch, situation, at_boot, while_installed, afterwards, told
) -> None:
    lingers = tmp_path / "calls.linger"
    for word in situation.split():
        if "=" in word:
            monkeypatch.setenv(*word.split("="))
        elif word == "bootstrap":
            (home / "node.toml").write_text('roles = ["bootstrap"]\n')
        else:
            (lingers if word == "lingers" else Path.home() / ".identity").touch()
    first, again = (invoke("service", "install", "--user", "--agree", "--json") for _ in range(2))
    assert (document(first)["at_boot"], document(again)["at_boot"]) == (at_boot, at_boot)
    assert (lingers.exists(), told in first.stderr) == (while_installed, True)
    removed = invoke("service", "uninstall")
    assert (lingers.exists(), "ingering" in removed.stderr) == (afterwards, while_installed)
    assert not list((tmp_path / "config").rglob("p2pfleet*"))


def test_lingering_that_cannot_be_undone_is_reported(invoke: Invoke, monkeypatch) -> None:
    invoke("service", "install", "--user", "--agree")
    monkeypatch.setenv("FAILS", "disable-linger")
    done = invoke("service", "uninstall")
    assert (done.exit_code, "sudo loginctl disable-linger" in done.stderr) == (0, True)


@pytest.mark.skipif(ANALYZE is None, reason="wants Debian's package systemd")
@pytest.mark.parametrize("kind", ["user", "owner", "dynamic"])
def test_systemd_accepts_the_unit_and_reads_an_odd_folder_name_as_it_is(
    home: Path, tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LD_LIBRARY_PATH", "/apps/gcc 13/lib:.:/apps/%h:")
    folder = STATE_FOLDER if kind == "dynamic" else Path('/srv/100%h "of" $HOME\\n; grün')
    config = msgspec.structs.replace(load_config(None, data_dir=home), data_dir=folder)
    account = "1234" if kind == "owner" else None
    file = tmp_path / "p2pfleet.service"
    file.write_text(unit_text(config, Path(sys.executable), system=kind != "user", user=account))

    def verify(**more: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [ANALYZE, "verify", "--user" if kind == "user" else "--system", file],
            env={**os.environ, "XDG_RUNTIME_DIR": str(tmp_path), **more},
            capture_output=True, text=True, timeout=120, check=False,
        )  # fmt: skip

    assert unit_paths(file.read_text()) == {"data_dir": str(folder), "python": sys.executable}
    done = verify()
    assert (done.returncode, done.stdout + done.stderr) == (0, "")
    parsed = [line.strip() for line in verify(SYSTEMD_LOG_LEVEL="debug").stdout.splitlines()]
    assert f"Environment: P2PFLEET_DATA_DIR={folder}" in parsed
    assert "Environment: LD_LIBRARY_PATH=/apps/gcc 13/lib:/apps/%h" in parsed
    assert (f"ReadWritePaths: {folder}" in parsed) == (kind == "owner")


def test_a_line_break_in_a_path_cannot_add_a_setting(home: Path) -> None:
    config = load_config(None, data_dir=home)
    config = msgspec.structs.replace(config, data_dir=Path("/srv/a\nExecStartPre=/bin/false"))
    with pytest.raises(P2pfleetError, match="control character"):
        unit_text(config, Path(sys.executable), system=False)
