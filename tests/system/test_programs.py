"""Find running programs by name: real processes here, and what other systems show of theirs."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from p2pfleet.system.desktop import programs
from p2pfleet.system.desktop.programs import (
    Program,
    RunningPrograms,
    hidden_programs,
    is_named,
    names_of,
)
from tests.support.programs import copy_of_sleep, running, unique
from tests.support.waiting import wait_until

FIND = """import sys
from p2pfleet.system.desktop.programs import RunningPrograms
print(*RunningPrograms().find(sys.argv[1:]))"""
WINE = "/usr/lib/wine/wine64-preloader"
CUT = "/Applications/Final Cut Pro.app/Contents"


def found(*listed: str) -> list[str]:
    """Look from another process, since the children of the one that looks are its own."""
    command = [sys.executable, "-c", FIND, *listed]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()


@pytest.mark.parametrize(
    ("program", "right", "wrong"),
    [
        (
            Program("Cyberpunk2077.e", WINE, [r"Z:\Half - Life\x64\Cyberpunk2077.exe", "-skip"]),
            ["cyberpunk2077", "Cyberpunk2077.EXE", "Cyberpunk2077.e"],
            ["Cyberpunk", "x64", "Cyberpunk2077.exec"],
        ),
        (Program("GameThread", "", ["S:\\common\\Sifu.exe"]), ["sifu"], ["common"]),
        (Program("python3", "", ["python3", "/proton", "run", "Sifu.exe"]), ["proton"], ["Sifu"]),
        (Program("VLC.EXE", r"C:\Program Files\VLC\VLC.EXE"), ["vlc", "vlc.exe"], ["vl"]),
        (Program("javaw.exe", "", ["javaw", "-Xmx2G", "-jar", "mc.jar"]), ["mc.jar", "javaw"], []),
        (Program("java", "", ["java", "-cp", "/lib/a.jar", "Main"]), ["Main"], ["a.jar"]),
        (Program("vim", "/usr/bin/vim", ["vim", "blender"]), ["vim"], ["blender"]),
        (Program("sh", "/bin/dash", ["sh", "-c", "ls /opt/blender"]), ["sh"], ["blender"]),
        (Program("chrome", "", ["/opt/chrome --type=gpu --log=/tmp/obs"]), ["chrome"], ["obs"]),
        (Program("x", "/opt/blender (deleted)"), ["blender"], []),
        (Program("FCP", f"{CUT}/MacOS/FCP"), ["Final Cut Pro", "final cut pro.app"], ["Final"]),
        (Program("W", f"{CUT}/PlugIns/W.appex/Contents/MacOS/W"), ["W"], ["Final Cut Pro"]),
        (Program("gnome-terminal-"), ["gnome-terminal-server"], ["gnome-terminal"]),
        (Program("gnome-terminal-", "/bin/gnome-terminal-server"), [], ["gnome-terminal-client"]),
        (Program("a-long-script-n", "", ["awk", "-f", "./a-long-script-name"]),
         ["a-long-script-name"], ["a-long-script-nut"]),
    ],
)  # fmt: skip
def test_a_process_is_known_by_the_names_of_its_program_and_by_no_others(
    program: Program, right: list[str], wrong: list[str]
) -> None:
    assert [one for one in right + wrong if is_named(names_of(program), one)] == right


def test_systems_that_do_not_cut_names_match_no_beginning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "KERNEL_NAME_BYTES", None)
    assert not is_named(names_of(Program("gnome-terminal-")), "gnome-terminal-server")


def test_a_long_name_and_a_script_are_found_while_they_run(tmp_path: Path) -> None:
    game, script = copy_of_sleep(tmp_path, "Ein-längerer-Name"), tmp_path / unique("render.sh")
    script.write_text("#!/bin/sh\nread line\n")
    script.chmod(0o755)
    listed = game.name.upper(), script.name, f"{game.name}2"
    with running(game, "600"), running(script):
        assert found(*listed) == list(listed[:2])
    assert found(*listed) == []


def test_a_program_that_has_ended_does_not_count_before_it_is_reaped(tmp_path: Path) -> None:
    game = copy_of_sleep(tmp_path, "game")
    with running(game, "0") as process:
        wait_until("it ends", lambda: psutil.Process(process.pid).status() == "zombie")
        assert found(game.name) == []


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_another_users_program_is_found(tmp_path: Path) -> None:
    name = unique("a-game-of-another-user")
    nobody = FIND.replace("print(", "import os, psutil; os.setuid(65534)\nprint(")
    with running(copy_of_sleep(tmp_path, "x").rename(tmp_path / name), "600"):
        command = [sys.executable, "-c", nobody, name, f"{name}2"]
        assert subprocess.check_output(command, text=True).split() == [name]


@contextmanager
def under_command(folder: Path, command: str, child: Path) -> Iterator[None]:
    """Run ``child`` below a process that has the command line of ``p2pfleet COMMAND``."""
    script = folder / "p2pfleet"
    script.write_text(f"{child} 600 & read line; kill $!\n")
    with running("sh", script, command) as parent:
        wait_until(
            "its child", lambda: [one for one in psutil.Process(parent.pid).children()
                                  if one.name() == child.name[:15]]
        )  # fmt: skip
        yield
        parent.communicate(b"\n")


def test_what_a_node_starts_is_its_own_but_the_browser_that_the_dashboard_opens_is_not(
    tmp_path: Path,
) -> None:
    browser = copy_of_sleep(tmp_path, "chromium")
    with under_command(tmp_path, "run", browser):
        assert found(browser.name, "p2pfleet") == []
    with under_command(tmp_path, "ui", browser):
        assert found(browser.name, "p2pfleet") == [browser.name]
    with running(browser, "600"):
        assert RunningPrograms().find([browser.name]) == []


def test_the_node_says_which_processes_are_hidden_from_it(tmp_path: Path) -> None:
    assert "ProtectProc=default" in hidden_programs(tmp_path)
    (tmp_path / "1").mkdir()
    (tmp_path / "1" / "stat").write_text("1 (systemd) S")
    (tmp_path / "self" / "ns").mkdir(parents=True)
    for namespace, expected in (("pid:[4026532512]", "container"), ("pid:[4026531836]", "")):
        (tmp_path / "self/ns/pid").unlink(missing_ok=True)
        (tmp_path / "self/ns/pid").symlink_to(namespace)
        assert expected in hidden_programs(tmp_path)
    assert hidden_programs(tmp_path) == ""
