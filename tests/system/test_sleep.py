"""Holds against sleep, with stand-ins for the programs that take them."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest

from p2pfleet.system import sleep
from tests.support.waiting import wait_until

unix = pytest.mark.skipif(sys.platform != "linux", reason="other systems use wakepy")
INHIBIT = """#!/bin/sh
if [ -e "$0.refuses" ]; then echo "Failed to inhibit: Access denied" >&2; exit 1; fi
echo $$ "$@" > "$0.new"; mv "$0.new" "$0.held"
exec cat
"""


def ended(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def holds_end() -> None:
    for thread in threading.enumerate():
        if thread.name == "awake":
            thread.join()


@pytest.fixture
def held(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file to which the stand-in writes its process id and arguments."""
    (tmp_path / "state").write_text("freeze mem\n")
    (tool := tmp_path / "systemd-inhibit").write_text(INHIBIT)
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.delenv("XDG_CURRENT_DESKTOP", raising=False)
    monkeypatch.setattr(sleep, "SLEEP_STATES", tmp_path / "state")
    monkeypatch.setattr(sleep, "DELAY_S", 0)
    monkeypatch.setattr(sleep, "problems", [])
    return tool.with_suffix(".held")


@unix
def test_a_hold_blocks_only_sleep_and_ends_with_its_block(held: Path):
    with sleep.staying_awake(pytest.fail):
        wait_until("the lock is held", held.exists)
        pid, *arguments = held.read_text().split()
        assert arguments[:2] == ["--what=sleep", "--mode=block"]
        assert not ended(int(pid))
    wait_until("its holder ends", lambda: ended(int(pid)))
    assert sleep.problems == []


@unix
def test_a_hold_ends_when_its_process_is_killed(held: Path):
    program = (
        "from p2pfleet.system import sleep\n"
        f"sleep.DELAY_S, sleep.SLEEP_STATES = 0, sleep.Path({str(sleep.SLEEP_STATES)!r})\n"
        "with sleep.staying_awake(): input()"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE) as process:
        wait_until("the lock is held", held.exists)
        process.kill()
    wait_until("its holder ends", lambda: ended(int(held.read_text().split()[0])))


@unix
@pytest.mark.parametrize("reason", ["Access denied", "No such file"])
def test_a_refusal_is_said_once_and_the_work_goes_on(held: Path, reason: str, monkeypatch):
    held.with_suffix(".refuses").touch()
    if reason == "No such file":
        monkeypatch.setenv("PATH", str(held.parent / "none"))
    said: list[str] = []
    for _ in range(2):
        with sleep.staying_awake(said.append):
            holds_end()
    assert len(said) == 1
    assert reason in said[0]
    assert "power settings" in said[0]


def test_short_work_takes_no_hold(held: Path, monkeypatch):
    monkeypatch.setattr(sleep, "DELAY_S", 3600)
    monkeypatch.setattr(sleep, "_held", held.touch)
    with sleep.staying_awake():
        pass
    holds_end()
    assert not held.exists()


@unix
def test_each_system_gets_its_own_command(held: Path, monkeypatch):
    held.with_name("systemd-inhibit").rename(held.with_name("gnome-session-inhibit"))
    assert "gnome-session-inhibit" not in sleep.inhibitor()
    monkeypatch.setenv("XDG_CURRENT_DESKTOP", "ubuntu:GNOME")
    assert sleep.inhibitor()[-2:] == ["--inhibit", "suspend"]
    sleep.SLEEP_STATES.write_text("\n")
    assert sleep.inhibitor() == []


if sys.platform == "win32":

    def test_windows_is_asked_for_the_system_but_not_the_display(monkeypatch):
        kernel, asked = ctypes.windll.kernel32, []
        change = kernel.SetThreadExecutionState

        def record(flags):
            asked.append(flags)
            return change(ctypes.c_uint(flags))

        monkeypatch.setattr(kernel, "SetThreadExecutionState", record)
        with sleep._held():
            assert asked == [0x80000001]
        assert asked == [0x80000001, 0x80000000]
