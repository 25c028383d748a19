"""The launcher's files, and the one server that all launches share."""

import json
import plistlib
import shutil
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import psutil
import pytest

from p2pfleet.cli.desktop import launcher
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system.desktop import launcher as desktop
from p2pfleet.system.desktop.entry import entry_program
from p2pfleet.ui.app import STATIC
from tests.support.waiting import wait_until
from tests.ui.login import token_in

ODD = """Zoë's "100%f" $HOME `id` \\n & co"""
wants_gio = pytest.mark.skipif(not shutil.which("gio"), reason="wants Debian's libglib2.0-bin")


@pytest.mark.parametrize(
    "kind", [pytest.param("desktop", marks=[pytest.mark.long, wants_gio]), "app"]
)
def test_a_launcher_passes_odd_paths_unchanged(tmp_path, user, monkeypatch, kind):
    python, seen = tmp_path / ODD, tmp_path / "seen"
    python.write_text(f"#!/bin/sh\nprintf '%s|' \"$@\" >{seen}.new; mv {seen}.new {seen}\n")
    python.chmod(0o755)
    monkeypatch.setattr(desktop, "launcher_path", lambda: user / f"p2pfleet.{kind}")
    path = desktop.add_launcher(python, ["-m", ODD], STATIC / "icon.svg")
    if kind == "app":
        about = plistlib.loads((path / "Contents/Info.plist").read_bytes())
        subprocess.run([path / "Contents/MacOS" / about["CFBundleExecutable"]], check=True)
    else:
        assert entry_program(path.read_text()) == str(python)
        subprocess.run(["gio", "launch", path], check=True)
    wait_until("the program has run", seen.exists)
    assert seen.read_text() == f"-m|{ODD}|"
    assert (desktop.remove_launcher(), desktop.remove_launcher()) == (path, None)
    with pytest.raises(P2pfleetError, match="control character"):
        desktop.add_launcher(python, ["a\nExec=b"], STATIC / "icon.svg")
    assert list(user.iterdir()) == []


@pytest.fixture
def servers(home):
    def running():
        children = (one.as_dict(["cmdline", "pid"]) for one in psutil.Process().children())
        return [one["pid"] for one in children if f"--data-dir={home}" in (one["cmdline"] or ())]

    yield running
    for pid in running():
        psutil.Process(pid).kill()


def test_launches_share_a_server_and_ignore_the_port_of_a_dead_one(home, servers):
    home.mkdir()
    file = home / launcher.ADDRESS_FILE
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        file.write_text(
            json.dumps({"port": port, "token": "t", "pid": 0, "build": launcher.build_id()})
        )
        urls = [launcher.launch_url(home), launcher.launch_url(home)]
        other.setblocking(False)
        with pytest.raises(BlockingIOError):
            other.accept()
    assert len(servers()) == 1
    logins = [bool(token_in(httpx.get(url, trust_env=False))) for url in urls * 2]
    assert logins == [True, True, False, False]


@pytest.mark.long
def test_simultaneous_launches_leave_one_server_and_an_outdated_one_is_replaced(home, servers):
    with ThreadPoolExecutor() as pool:
        assert len({httpx.URL(url).port for url in pool.map(launcher.launch_url, [home] * 3)}) == 1
    wait_until("the other servers have ended", lambda: len(servers()) == 1)
    (old,), file = servers(), home / launcher.ADDRESS_FILE
    assert file.stat().st_mode & 0o077 == 0
    file.write_text(file.read_text().replace(launcher.build_id(), "older"))
    launcher.launch_url(home)
    wait_until("only a new server runs", lambda: len(servers()) == 1 and old not in servers())


def test_an_unused_server_ends(invoke, monkeypatch):
    monkeypatch.setattr("p2pfleet.cli.ui.IDLE_S", 0.01)
    assert invoke("ui", "--launched", "--no-open").exit_code == 0


def test_a_server_that_fails_is_reported_on_the_desktop(home, monkeypatch):
    told = []
    monkeypatch.setattr(
        "p2pfleet.system.desktop.notifications.notify", lambda _, text: told.append(text)
    )
    monkeypatch.setattr(launcher, "program", lambda: [sys.executable, "-c", "exit('disk full')"])
    with pytest.raises(SystemExit):
        launcher.main(home)
    assert "disk full" in told[0]
