"""A Windows volunteer joins with the default answers, and then uses only the Start menu.

Wine's schtasks runs no task, so a stand-in replaces it. The browser is Chromium on Linux.
"""

from __future__ import annotations

import io
import json
import subprocess
import zipfile
from contextlib import ExitStack
from importlib import resources
from pathlib import Path

import pytest

from p2pfleet import __version__
from p2pfleet.testnet.netns import Internet
from tests.e2e.dashboard.conftest import press
from tests.e2e.hosts import wants_hosts
from tests.e2e.machine import Machine
from tests.packaging.stranger import Project, terminal
from tests.support.browser.public_page import commands, hosted
from tests.support.installation import FIXED, wait_for, windows_wheels
from tests.support.waiting import wait_until
from tests.ui.browser import chromium
from tests.windows import wine

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.usefixtures("windows"), wants_hosts]

SCHTASKS = """
import os, shutil, subprocess, sys
from xml.etree import ElementTree
verb, file = sys.argv[1], "C:/task.xml"
if verb == "/Create":
    shutil.copy(sys.argv[sys.argv.index("/XML") + 1], file)
line = " ".join(one.text for one in ElementTree.parse(file).find(".//{*}Exec"))
if verb == "/Run":
    subprocess.Popen(line, cwd="C:/", creationflags=subprocess.DETACHED_PROCESS)
if verb == "/Delete":
    os.remove(file)
"""


def replace_schtasks(python: Path) -> None:
    with zipfile.ZipFile(script := io.BytesIO(), "w") as archive:
        archive.writestr("__main__.py", SCHTASKS)
    start = resources.files("pip._vendor.distlib").joinpath("t64.exe").read_bytes()
    file = wine.prefix() / "drive_c/windows/system32/schtasks.exe"
    file.unlink()  # it is a hard link to the template's
    file.write_bytes(start + f'#!"{wine.path(python)}"\n'.encode() + script.getvalue())


def raise_version(file: Path) -> None:
    with zipfile.ZipFile(io.BytesIO(file.read_bytes())) as old, zipfile.ZipFile(file, "w") as new:
        for name in old.namelist():
            new.writestr(
                name, old.read(name).replace(f'"{__version__}"'.encode(), f'"{FIXED}"'.encode())
            )


def test_start_upgrade_and_uninstall_from_the_start_menu(tmp_path: Path) -> None:
    python = wine.stock_python(tmp_path / "Python")
    www, opened = tmp_path / "www", tmp_path / "opened"
    www.mkdir()
    (tmp_path / "browser.cmd").write_text(f"@>{wine.path(opened)} echo %*\r\n")
    variables = {
        "WINEPATH": f"{wine.path(python)};{wine.path(python / 'Library' / 'bin')}",
        "BROWSER": wine.path(tmp_path / "browser.cmd"), "PIP_NO_INDEX": "1", "UV_OFFLINE": "1",
        **dict.fromkeys(("PIP_FIND_LINKS", "UV_FIND_LINKS"), wine.path(windows_wheels())),
    }  # fmt: skip
    with Internet() as internet, ExitStack() as stack:
        pc = Machine(internet.host("pc", behind=internet.router("home")), tmp_path, stack)
        project = Project(internet, tmp_path, stack, "page")
        with pc.host.inside():  # from another machine, an upgrade would need HTTPS
            url = stack.enter_context(hosted(www))
        project.lab.enter("project", "export", www, "--url", url)
        command = commands((www / "index.html").read_text("utf-8"))["Windows"]
        (tmp_path / "typed.cmd").write_text(f"@{command}\r\n")
        stack.enter_context(pc.host.inside())  # for Wine's server and for the browser
        stack.callback(wine.remove_prefix)
        environment, disk = wine.environment() | variables, wine.prefix() / "drive_c"
        environment["WINEDLLOVERRIDES"] += f"{wine.NO_DESKTOP};schtasks.exe=n"
        replace_schtasks(python / "python.exe")

        def ask(command: str):
            line = f"p2pfleet {command} --json"
            return json.loads(wine.run("/c", line, program="cmd", env=environment).stdout)

        def launch() -> str:
            opened.unlink(missing_ok=True)
            quiet = dict.fromkeys(("stdout", "stderr"), subprocess.DEVNULL)
            wine.run("/unix", shortcut, program="start", env=environment, **quiet)
            return wait_until("a URL", lambda: opened.exists() and opened.read_text().strip(), 120)

        shell = [str(wine.WINE), "cmd", "/c", "typed.cmd"]
        with terminal(subprocess.Popen, shell, env=environment, cwd=tmp_path) as typed:
            typed.expect("What is this machine?")
            typed.type("\r")
            for question, answer in (("Do you agree", "y"), ("sandbox?", ""), ("you log in?", "")):
                typed.expect(question)
                typed.type(f"{answer}\r")
            typed.expect("You can close this terminal")
            typed.process.wait(120)  # the command deletes its download last
        peer = ask("status")["peer"]
        (shortcut,) = disk.glob("users/**/Start Menu/Programs/p2pfleet.lnk")
        assert not ask("service stop")["running"]

        page = stack.enter_context(chromium()).new_page()
        page.goto(f"{launch()}#page=settings")
        press(page, "Start the node")
        wait_for(page, "Health checks")
        raise_version(www / "p2pfleet.zip")
        press(page, "Upgrade…")
        wait_for(page, "Install this version?")
        press(page, "Install")
        wait_for(page, f"now has {FIXED}")
        press(page, "Close")
        status = ask("status")
        assert (status["version"], status["peer"]) == (FIXED, peer)
        assert page.url.startswith(launch().partition("?")[0])
        press(page, "Uninstall…")
        press(page, "Uninstall and delete the data")
        wait_for(page, "p2pfleet is uninstalled")
        try:
            wait_until("all is gone", lambda: not list(disk.glob("users/**/p2pfleet*")), 120)
        finally:
            print(list(disk.glob("users/**/p2pfleet*")))
        assert not (disk / "task.xml").exists()
