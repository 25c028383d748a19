"""A crash of compiled code leaves its cause and stack in the node's log."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.doctor.finding import CheckContext
from p2pfleet.doctor.installation import CRASH_TOLD_S, crashes
from tests.e2e.local import NodeProcess, affine_model, inputs, node, p2pfleet

pytestmark = pytest.mark.e2e

SEGFAULT = "Fatal Python error: Segmentation fault"
PROGRAM = """
import ctypes, faulthandler, logging, sys
from pathlib import Path
from p2pfleet.node import logs

def crash():
    ctypes.string_at(0)

"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)  # for a core dump
    (folder := tmp_path / "data").mkdir(0o700)
    save_network(folder / "network.toml", NetworkFile(NetworkParameters("alone", testnet=True)))
    (folder / "node.toml").write_text(
        'roles = ["publisher"]\nlisten = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\nupnp = false\n'
    )
    return folder


def crashed(*lines: str) -> str:
    """Run a program that must end with SIGSEGV, and return its standard error."""
    words = [sys.executable, "-c", PROGRAM + "\n".join(lines)]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == -signal.SIGSEGV, done.stderr
    return done.stderr


def crash(running: NodeProcess, number: int) -> None:
    os.kill(running.process.pid, number)
    assert running.process.wait(60) == -number


def test_a_node_in_the_foreground_logs_its_crash(folder: Path) -> None:
    with node(folder, "run", "--data-dir", folder) as running:
        crash(running, signal.SIGABRT)
        assert "run_node" in running.log().partition("Fatal Python error: Aborted")[2]


def test_a_commands_publisher_logs_its_crash_and_doctor_explains_it(folder: Path) -> None:
    job = affine_model(Path("model.onnx")), *inputs(Path("in"), 2)
    waits = "--own-cores", "0", "--wait", "--wait-for-peers"
    with node(folder, "submit", *job, *waits, "--data-dir", folder) as running:
        crash(running, signal.SIGSEGV)
    assert SEGFAULT in (folder / "submit.log").read_text()
    checks = json.loads(p2pfleet("doctor", "--json", "--data-dir", folder).stdout)["checks"]
    (found,) = (one for one in checks if one["check"] == "crash")
    assert (found["level"], "Segmentation fault" in found["seen"]) == ("warning", True)
    assert str(folder / "submit.log") in found["advice"]


def test_a_clients_publisher_logs_the_crash_of_its_program(folder: Path) -> None:
    crashed("import p2pfleet", "(client := p2pfleet.Client(data_dir='data')).status()", "crash()")
    assert " in crash\n" in (folder / "client.log").read_text().partition(SEGFAULT)[2]


@pytest.mark.parametrize("renaming", ["", "logs.LogFile.rotate = lambda *_: open('missing')"])
def test_a_crash_is_logged_after_a_rotation_even_if_that_failed(
    folder: Path, renaming: str
) -> None:
    crashed(
        renaming,
        "logs.FILE_BYTES = 100",
        # The rotated log then gets a lower descriptor.
        "with open('a', 'w'), open('b', 'w'): logs.log_to_file(Path('a.log'), 'info')",
        "for _ in range(3): logging.getLogger('p2pfleet').info('x' * 40)",
        "crash()",
    )
    assert SEGFAULT in Path("a.log").read_text()
    assert Path("a.log.1").exists() != bool(renaming)


def test_a_closed_log_gets_no_crash_and_nor_does_the_next_file(folder: Path) -> None:
    crashed(
        "with logs.logged_aside(Path('outer.log'), 'info'):",
        "    with logs.logged_aside(Path('inner.log'), 'info'): pass",
        "    database = open('database', 'w')",
        "    crash()",
    )
    assert SEGFAULT in Path("outer.log").read_text()
    assert Path("inner.log").read_text() == Path("database").read_text() == ""


def test_a_program_keeps_its_own_faulthandler(folder: Path) -> None:
    said = crashed(
        "with logs.logged_aside(Path('a.log'), 'info'): pass",
        "assert not faulthandler.is_enabled()",
        "faulthandler.enable()",
        "with logs.logged_aside(Path('a.log'), 'info'): pass",
        "crash()",
    )
    assert SEGFAULT in said


@pytest.mark.parametrize(
    ("end", "age_s", "causes"),
    [
        ("Windows fatal exception: access violation\r\n\r\nThread 0x1", 0, ["access violation"]),
        ("Windows fatal exception: code 0x8001010d\r\n", 0, []),
        (f"{SEGFAULT}\n", CRASH_TOLD_S + 60, []),
        (f"{SEGFAULT}\n2027-01-02 10:00:00,000 INFO    p2pfleet: started again\n", 0, []),
        (f"2027-01-02 10:00:00,000 WARNING p2pfleet: a peer says: {SEGFAULT}\n", 0, []),
    ],
)
def test_doctor_tells_only_of_a_recent_crash_at_the_end_of_a_log(
    folder: Path, end: str, age_s: int, causes: list[str]
) -> None:
    (log := folder / "client.log").write_text(f"2027-01-01 10:00:00,000 INFO    p2pfleet: a\n{end}")
    os.utime(log, (0, log.stat().st_mtime - age_s))
    assert [one.seen.partition("(")[2][:-1] for one in crashes(CheckContext(folder))] == causes
