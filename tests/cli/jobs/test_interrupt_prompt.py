"""Ctrl-C during `submit`, on a terminal: the person says what becomes of the job."""

from __future__ import annotations

import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import p2pfleet
from p2pfleet.cli.jobs.interrupt_prompt import QUESTION
from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import ExitCode
from tests.cli.fake_node import DONE, JOB, KEPT, NETWORK, FakeNode, job

WAITING = "0 of 10 units done"
TIMEOUT_S = 60.0

# With a node of its own, which is a fake; or, as usual, through the one that runs.
EMBEDDED = """
import sys
from p2pfleet.cli.main import main
from tests.cli.fake_node import KEPT, job
from tests.support.cli.embedded_node import FakeApp
app = sys.modules["p2pfleet.node.app"] = FakeApp()
app.states = [job(custody=KEPT)]
main()
"""
THROUGH = "from p2pfleet.cli.main import main; main()"


class Terminal:
    """A command whose user sees ``said`` and can type."""

    def __init__(self, process: subprocess.Popen[bytes], descriptor: int) -> None:
        self.process = process
        self.said = ""
        self._descriptor = descriptor

    def until(self, text: str, times: int = 1) -> None:
        """Read on until ``text`` was said so many times."""
        deadline = time.monotonic() + TIMEOUT_S
        while self.said.count(text) < times:
            assert time.monotonic() < deadline, self.said
            assert self._read(0.2), f"the command exited: {self.said}"

    def _read(self, timeout_s: float) -> bool:
        if not select.select([self._descriptor], [], [], timeout_s)[0]:
            return True
        try:
            data = os.read(self._descriptor, 4096)
        except OSError:  # what a terminal says when nobody is left on it
            return False
        self.said += data.decode().replace("\r\n", "\n")
        return bool(data)

    def interrupt(self) -> None:
        self.process.send_signal(signal.SIGINT)

    def type(self, line: str) -> None:
        os.write(self._descriptor, line.encode())

    def ended(self) -> int:
        """Return the exit code. On a timeout the test fails, and ``terminal`` kills the child."""
        deadline = time.monotonic() + TIMEOUT_S
        while self._read(0.2):
            assert time.monotonic() < deadline, f"the command did not exit: {self.said}"
        return self.process.wait(TIMEOUT_S)


@contextmanager
def terminal(script: str, *arguments: str) -> Iterator[Terminal]:
    ours, theirs = pty.openpty()
    environment = {
        **os.environ, "PYTHONPATH": str(Path(p2pfleet.__file__).parents[1]), "TERM": "dumb",
    }  # fmt: skip
    process = subprocess.Popen(
        [sys.executable, "-c", script, *arguments],
        stdin=theirs, stdout=theirs, stderr=theirs, env=environment,
    )  # fmt: skip
    os.close(theirs)
    try:
        yield Terminal(process, ours)
    finally:
        process.kill()
        process.wait()
        os.close(ours)


@pytest.fixture
def files(home: Path, tmp_path: Path) -> Path:
    (tmp_path / "model.onnx").write_bytes(b"model")
    (tmp_path / "a.npz").write_bytes(b"a")
    save_network(tmp_path / "fake.toml", NETWORK)
    return tmp_path


SUBMIT = ("submit", "model.onnx", "a.npz", "--wait")
ALONE = (*SUBMIT, "--network", "fake.toml")


def test_the_wait_goes_on_until_the_person_detaches(files: Path, node: FakeNode) -> None:
    node.answers["job"] = lambda _: job()
    with terminal(THROUGH, *SUBMIT) as user:
        user.until(WAITING)
        user.interrupt()
        user.until(QUESTION)
        user.type("what?\n")
        user.until(QUESTION, 2)
        user.type("g\n")
        user.until(WAITING, 2)
        user.interrupt()
        user.until(QUESTION, 3)
        user.type("Detach\n")
        assert user.ended() == ExitCode.OK
        assert f"see: p2pfleet job watch {JOB[:12]}" in user.said
    assert node.of("cancel") == []


def test_leaving_before_the_job_is_kept_does_not_promise_that_it_is(
    files: Path, node: FakeNode
) -> None:
    node.answers["job"] = lambda _: job(custody={**KEPT, "kept": 0})
    with terminal(THROUGH, "submit", "model.onnx", "a.npz", "--detach") as user:
        user.until("files kept by")
        user.interrupt()
        user.until(QUESTION)
        user.type("d\n")
        assert user.ended() == ExitCode.OK
        assert "may go offline" not in user.said


def test_the_job_is_cancelled_if_the_person_says_so(files: Path, node: FakeNode) -> None:
    node.answers["job"] = lambda _: job(state="cancelled" if node.of("cancel") else "active")
    with terminal(THROUGH, *SUBMIT) as user:
        user.until(WAITING)
        user.interrupt()
        user.until(QUESTION)
        user.type("c\n")
        assert user.ended() == ExitCode.FAILED
        assert "(cancelled)" in user.said
    assert node.of("cancel") == [{"job": JOB, "wait": False}]


@pytest.mark.parametrize("script", [THROUGH, EMBEDDED])
def test_a_second_interruption_is_not_asked_about(
    files: Path, request: pytest.FixtureRequest, script: str
) -> None:
    if script == THROUGH:
        request.getfixturevalue("node").answers["job"] = lambda _: job()
    with terminal(script, *(SUBMIT if script == THROUGH else ALONE)) as user:
        user.until(WAITING)
        user.interrupt()
        user.until(QUESTION)
        user.interrupt()
        assert user.ended() == ExitCode.INTERRUPTED
        assert "Traceback" not in user.said


def test_an_interruption_right_after_the_question_is_not_lost(files: Path, node: FakeNode) -> None:
    """The C-level handler runs, in another thread, without interrupting any read."""
    script = """
import signal, threading
from p2pfleet.cli.output import Output
note = Output.note
def interrupt():
    signal.pthread_kill(threading.get_ident(), signal.SIGINT)
def note_and_interrupt(self, text):
    note(self, text)
    if "to detach" in text:
        threading.Timer(0.3, interrupt).start()
Output.note = note_and_interrupt
"""
    with terminal(script + THROUGH, *SUBMIT) as user:
        user.until(WAITING)
        user.interrupt()
        assert user.ended() == ExitCode.INTERRUPTED


def test_results_are_written_if_the_job_ends_during_the_prompt(files: Path, node: FakeNode) -> None:
    with terminal(THROUGH, *SUBMIT, "--output", "out") as user:
        user.until(WAITING)
        user.interrupt()
        user.until(QUESTION)
        node.answers["job"] = lambda _: DONE
        user.type("d\n")
        assert user.ended() == ExitCode.OK
    assert [name for name, _ in node.requests if name in ("results", "fetched")] == [
        "results", "fetched",
    ]  # fmt: skip


def test_sigterm_asks_nothing(files: Path) -> None:
    with terminal(EMBEDDED, *ALONE) as user:
        user.until(WAITING)
        user.process.send_signal(signal.SIGTERM)
        assert user.ended() == ExitCode.INTERRUPTED
        assert QUESTION not in user.said


def test_an_own_node_goes_on_while_the_question_stands(files: Path) -> None:
    with terminal(EMBEDDED, *ALONE) as user:
        user.until(WAITING)
        user.interrupt()
        user.until(QUESTION)
        user.type("g\n")
        user.until(WAITING, 2)
        user.interrupt()
        user.until(QUESTION, 2)
        user.type("d\n")
        assert user.ended() == ExitCode.OK
        assert "may go offline" in user.said


def test_the_job_of_an_own_node_is_cancelled_before_it_ends(files: Path) -> None:
    with terminal(EMBEDDED, *ALONE) as user:
        user.until(WAITING)
        user.interrupt()
        user.until(QUESTION)
        user.type("c\n")
        assert user.ended() == ExitCode.FAILED
        assert "(cancelled)" in user.said
