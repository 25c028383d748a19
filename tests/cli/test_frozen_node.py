"""Commands give up on a node that is frozen, and wait for one that is working."""

from __future__ import annotations

import os
import signal
import socket
import subprocess

import pytest
import trio

from p2pfleet import __version__
from p2pfleet.adapters.control import client
from p2pfleet.adapters.control.server import serve_control
from p2pfleet.adapters.control.socket_path import SOCKET_NAME
from p2pfleet.core.errors import ExitCode
from p2pfleet.installation.build import build_id
from p2pfleet.system.channel import short_path

COMMANDS = [
    ("status",), ("peers",), ("pause",), ("resume",), ("credit",), ("work",), ("machines",),
    ("reputation",), ("job", "list"), ("job", "show", "abcdef12"),
]  # fmt: skip


@pytest.fixture
def frozen(invoke, home, monkeypatch):
    invoke("init")
    monkeypatch.setattr(client, "SILENCE_S", 0.02)
    monkeypatch.setattr(client, "PING_S", 0.02)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        with short_path(home / SOCKET_NAME) as path:
            listener.bind(path)
        listener.listen(4)  # later commands find the backlog full
        yield


def test_no_quick_command_waits_for_a_frozen_node(invoke, frozen):
    for command in COMMANDS:
        result = invoke(*command)
        assert result.exit_code == ExitCode.NO_NODE, (command, result.output)
        assert "did not answer" in result.stderr, command


def test_a_suspended_node_is_named_with_the_command_that_resumes_it(invoke, home, frozen):
    with subprocess.Popen(["sleep", "600"]) as process:
        try:
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
            (home / "lock").write_text(f"{process.pid}\n")
            assert f"kill -CONT {process.pid}" in invoke("status").stderr
        finally:
            process.kill()


def test_a_long_request_is_waited_for_while_the_node_answers_others(tmp_path, monkeypatch):
    monkeypatch.setattr(client, "SILENCE_S", 0.02)
    pings = trio.Semaphore(0)

    async def ping(_):
        pings.release()
        return {"version": __version__, "build": build_id()}

    async def slow(_):
        for _ in range(4):
            await pings.acquire()
        return "done"

    async def main():
        async with serve_control(tmp_path, {"ping": ping, "slow": slow}):
            return await trio.to_thread.run_sync(client.ControlClient(tmp_path).call, "slow")

    assert trio.run(main) == "done"
