"""Idle time from a real X server, a real session bus and a real compositor, as a service sees them.

The node has no DISPLAY and no address of the bus, as in a service that is older than the login.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.adapters.telemetry.sensors import desktop, x11
from p2pfleet.adapters.telemetry.sensors.idle import OTHERS_DESKTOP, SILENT_DESKTOP, IdleTime
from tests.support.waiting import wait_until

PROGRAMS = ("Xvfb", "xdotool", "xauth", "dbus-daemon", "busctl", "/usr/bin/python3")
pytestmark = pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {PROGRAMS}")
BUS = """<busconfig><type>session</type><listen>{}</listen><policy context="default">
<allow send_destination="*"/><allow receive_sender="*"/><allow own="*"/></policy></busconfig>"""


class Desk:
    """One user's login, below a folder that stands for ``/run``."""

    def __init__(self, run: Path, stack: ExitStack) -> None:
        self.run, self._stack = run, stack
        self.runtime = run / "user" / str(os.getuid())
        self.runtime.mkdir(mode=0o700, parents=True)
        (run / "systemd" / "sessions").mkdir(parents=True)
        self.address = f"unix:path={self.runtime}/bus"
        (run / "bus.conf").write_text(BUS.format(self.address))
        self.start("dbus-daemon", f"--config-file={run}/bus.conf", "--print-address")
        never = run / "loginctl"
        never.write_text("#!/bin/sh\necho IdleHint=no; echo IdleSinceHint=0\n")
        never.chmod(0o755)
        self.idle = IdleTime(run / "dev", run, str(never), {"HOME": str(run)})
        self.display: dict[str, str] = {}

    def spawn(self, *command: str, **how: Any) -> subprocess.Popen[str]:
        process = self._stack.enter_context(subprocess.Popen(command, text=True, **how))
        self._stack.callback(process.terminate)
        return process

    def start(self, *command: str) -> tuple[subprocess.Popen[str], str]:
        """Start a program, and return it with the line that it prints when it is ready."""
        process = self.spawn(*command, stdout=subprocess.PIPE)
        assert process.stdout is not None
        line = process.stdout.readline().strip()
        assert line
        return process, line

    def log_in(self, kind: str, number: int = 2, **keys: object) -> None:
        record = {"UID": os.getuid(), "TYPE": kind, "STATE": "active", "CLASS": "user"} | keys
        text = "".join(f"{key}={value}\n" for key, value in record.items())
        (self.run / "systemd" / "sessions" / str(number)).write_text(text)

    def offer(self, name: str, answer: object) -> subprocess.Popen[str]:
        program = str(Path(__file__).with_name("desktop_bus.py"))
        command = "/usr/bin/python3", "-I", program, self.address, name, json.dumps(answer)
        return self.start(*command)[0]

    def start_x(self, authority: str = "xauth_abc") -> subprocess.Popen[str]:
        """Start an X server. Two that chose their own numbers could remove each other's socket."""
        display, cookie = f":{1000 + os.getpid() % 50_000}", secrets.token_hex(16)
        own, file = self.run / "server-auth", self.run / authority
        for path, host, key in (
            (own, "", cookie),
            (file, "old/unix", "00" * 16),
            (file, "", cookie),
        ):
            path.touch()
            subprocess.run(["xauth", "-f", path, "add", host + display, ".", key], check=True)
        self.display = {"DISPLAY": display, "XAUTHORITY": str(file)}
        return self.start("Xvfb", display, "-displayfd", "1", "-noreset", "-auth", str(own))[0]

    def import_environment(self, **more: str) -> None:
        self.offer("systemd", [f"{key}={value}" for key, value in (self.display | more).items()])

    def look(self) -> tuple[float | None, str]:
        return self.idle.look_s(time.time())

    def check_that_input_ends_idleness(self) -> None:
        wait_until("it has been idle for a while", lambda: (self.look()[0] or 0) > 0.5)
        began = time.monotonic()
        moves = ["mousemove", "300", "300", "mousemove_relative", "9", "9", "key", "a"]
        subprocess.run(["xdotool", *moves], env=os.environ | self.display, check=True)
        wait_until("it is in use", lambda: self.look()[0] <= time.monotonic() - began + 0.05)


@pytest.fixture
def desk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Desk]:
    with ExitStack() as stack:
        yield Desk(tmp_path_factory.mktemp("run"), stack)


def test_an_x11_desktop_is_found_through_the_service_manager(desk: Desk) -> None:
    server = desk.start_x()
    desk.import_environment()
    desk.log_in("x11")
    desk.check_that_input_ends_idleness()
    server.terminate()
    server.wait()
    assert desk.look() == (None, SILENT_DESKTOP)


def test_without_a_service_manager_it_is_found_through_logind(desk: Desk) -> None:
    desk.start_x(".Xauthority")
    desk.log_in("x11", DISPLAY=desk.display["DISPLAY"])
    desk.check_that_input_ends_idleness()


def test_a_desktop_that_was_started_from_a_console_counts(desk: Desk) -> None:
    desk.start_x()
    desk.import_environment()
    (desk.run / "dev").mkdir()
    (desk.run / "dev" / "tty1").touch()
    os.utime(desk.run / "dev" / "tty1", (1, 1))
    desk.log_in("tty", TTY="tty1")
    desk.check_that_input_ends_idleness()


def test_an_x_server_that_refuses_or_hangs_tells_nothing(desk: Desk, monkeypatch) -> None:
    server = desk.start_x()
    display, authority = desk.display["DISPLAY"], Path(desk.display["XAUTHORITY"])
    assert x11.idle_s(f"{display}.0", authority) is not None
    assert x11.idle_s(display, desk.run / "bus.conf") is None
    assert x11.idle_s(f"localhost{display}", authority) is None
    monkeypatch.setattr(x11, "ASK_S", 0.05)
    server.send_signal(signal.SIGSTOP)
    try:
        assert x11.idle_s(display, authority) is None
    finally:
        server.send_signal(signal.SIGCONT)


def test_the_x_server_of_a_wayland_session_is_not_asked(desk: Desk) -> None:
    desk.start_x()
    desk.import_environment()
    desk.offer("kde", None)
    desk.log_in("wayland")
    assert desk.look() == (None, SILENT_DESKTOP)


@pytest.mark.parametrize(
    ("name", "answer", "expected"),
    [
        ("gnome", 7_500, 7.5),
        ("gnome", 0, 0),
        ("kde", 7_500, 7.5),
        ("other", 7, 7),
        ("kde", 0, None),
    ],
)
def test_a_desktop_is_asked_on_the_session_bus(
    desk: Desk, name: str, answer: int, expected: float | None
) -> None:
    desk.offer(name, answer)
    desk.log_in("wayland")
    assert desk.look()[0] == expected


def test_a_desktop_that_starts_after_the_node_is_found(desk: Desk, monkeypatch) -> None:
    desk.log_in("wayland")
    assert desk.look() == (None, SILENT_DESKTOP)
    desk.offer("gnome", 3_000)
    assert desk.look() == (None, SILENT_DESKTOP)
    monkeypatch.setattr(desktop, "SEARCH_S", 0)
    assert desk.look() == (3, "")


def test_only_the_sessions_that_can_get_input_count(desk: Desk) -> None:
    desk.log_in("x11", 1, UID=4321, CLASS="greeter")
    desk.log_in("x11", 3, UID=4322, STATE="online")
    assert desk.look() == (pytest.approx(time.monotonic(), abs=60), "")
    desk.offer("gnome", 3_000)
    desk.log_in("wayland")
    desk.log_in("x11", 3, UID=4322)
    assert desk.look() == (None, OTHERS_DESKTOP)


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("kwin_wayland"), reason="needs Debian's kwin-wayland")
def test_kdes_compositor_tells_of_input_that_its_xwayland_misses(desk: Desk) -> None:
    desk.start_x()
    told, program = desk.run / "told", desk.run / "kwin_wayland"
    shutil.copy(shutil.which("kwin_wayland") or "", program)  # without its file capabilities
    environment = desk.display | {
        "PATH": os.environ["PATH"], "HOME": str(desk.run), "XDG_RUNTIME_DIR": str(desk.runtime),
        "DBUS_SESSION_BUS_ADDRESS": desk.address, "KWIN_COMPOSE": "Q",
    }  # fmt: skip
    options = "--x11-display", desk.display["DISPLAY"], "--xwayland", "--no-lockscreen"
    tell = f"sh -c 'echo $DISPLAY > {told}'"
    kwin = desk.spawn(str(program), *options, "--socket", "wayland-1", tell, env=environment)
    xwayland = wait_until("it has started", lambda: told.exists() and told.read_text().strip())
    assert xwayland != desk.display["DISPLAY"]
    assert x11.idle_s(xwayland, Path(desk.display["XAUTHORITY"])) is None
    desk.log_in("wayland")
    desk.check_that_input_ends_idleness()
    kwin.terminate()
    kwin.wait()
    assert desk.look() == (None, SILENT_DESKTOP)
