"""A command that meets a running node of another release works, or says to restart the node."""

from __future__ import annotations

import json
import socket
from pathlib import Path
from typing import Any

import pytest
import trio

from p2pfleet import __version__
from p2pfleet.adapters.control.client import STABLE_METHODS, ControlClient, NodeGone
from p2pfleet.adapters.control.server import serve_control
from p2pfleet.adapters.control.socket_path import SOCKET_NAME
from p2pfleet.core.errors import ExitCode, P2pfleetError, for_caller, option
from p2pfleet.installation.build import build_id
from p2pfleet.system.channel import short_path
from tests.cli.fake_node import JOB, PEER, serving

# Releases 0.1.0 and 0.2.0 send no version.
OTHERS = pytest.mark.parametrize("ping", [{"pid": 1}, {"pid": 1, "version": "9.0.0"}])


@OTHERS
@pytest.mark.parametrize("method", ["submit", "job", "cancel", "results", "a_future_method"])
def test_a_job_request_is_not_sent_to_another_release(
    tmp_path: Path, ping: dict[str, Any], method: str
) -> None:
    with serving(tmp_path) as node:
        node.answers["ping"] = lambda _: ping
        with pytest.raises(P2pfleetError, match=ping.get("version", "unknown version")) as refused:
            ControlClient(tmp_path).call(method, job=JOB)
    assert "Restart the node" in refused.value.advice
    assert refused.value.code == ExitCode.USAGE
    assert node.requests == [("ping", {})]


@OTHERS
def test_the_owner_controls_a_node_of_any_release(tmp_path: Path, ping: dict[str, Any]) -> None:
    assert {"status", "stop", "pause"} <= set(STABLE_METHODS)
    with serving(tmp_path) as node:
        node.answers |= {"ping": lambda _: ping, "stop": lambda _: {}}
        client = ControlClient(tmp_path)
        assert client.alive()
        assert client.call("status")["peer"] == PEER
        assert client.call("stop") == {}


def test_a_stopping_node_answers_what_it_has_begun_and_begins_nothing_else(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfleet.adapters.control.server.DRAIN_S", 600)
    begun, refused, got = trio.Event(), trio.Event(), {}

    async def status(_: Any) -> str:
        begun.set()
        await refused.wait()
        return "done"

    async def ask(method: str) -> None:
        try:
            got[method] = await trio.to_thread.run_sync(ControlClient(tmp_path, 600).call, method)
        except NodeGone as error:
            got[method] = error.code
            refused.set()

    async def main() -> None:
        methods = {"status": status, "peers": pytest.fail}
        async with trio.open_nursery() as nursery, serve_control(tmp_path, methods):
            nursery.start_soon(ask, "status")
            await begun.wait()
            nursery.start_soon(ask, "peers")

    trio.run(main)
    assert got == {"status": "done", "peers": ExitCode.NO_NODE}


def test_only_stop_succeeds_when_the_node_ends_before_its_reply(tmp_path: Path) -> None:
    async def main(method: str) -> Any:
        async def end(_: Any) -> None:
            serving_scope.cancel()

        async def serve(task_status: Any) -> None:
            with serving_scope:
                async with serve_control(tmp_path, {method: end}):
                    task_status.started()
                    await trio.sleep_forever()

        serving_scope = trio.CancelScope()
        async with trio.open_nursery() as nursery:
            await nursery.start(serve)
            try:
                return await trio.to_thread.run_sync(ControlClient(tmp_path).call, method)
            except P2pfleetError as error:
                return error.message

    assert trio.run(main, "stop") == {}
    assert "stopped before it had answered" in trio.run(main, "status")


def test_errors_name_options_as_the_caller_writes_them(tmp_path: Path) -> None:
    async def ping(_: Any) -> dict[str, str]:
        return {"version": __version__, "build": build_id()}

    async def spell(_: Any) -> str:
        return option("cpu_s", 9)

    def calls() -> list[Any]:
        with for_caller(keywords=True):
            found = [ControlClient(tmp_path).call("spell")]
        found.append(ControlClient(tmp_path).call("spell"))
        with socket.socket(socket.AF_UNIX) as raw, short_path(tmp_path / SOCKET_NAME) as path:
            raw.connect(path)
            # A request of release 0.2.0, and three that are malformed or unknown.
            raw.sendall(b'{"method":"spell","params":{}}\n[]\n{"method":"\xff"}\n{"method":"x"}\n')
            with raw.makefile("rb") as lines:
                return found + [json.loads(next(lines)) for _ in range(4)]

    async def main() -> list[Any]:
        with for_caller(keywords=True):  # the node itself may run inside a Python program
            async with serve_control(tmp_path, {"ping": ping, "spell": spell}):
                with for_caller(keywords=False):
                    return await trio.to_thread.run_sync(calls)

    python, command, old, *bad = trio.run(main)
    assert (python, command, old) == ("cpu_s=9", "--cpu-s 9", {"result": "--cpu-s 9"})
    assert [one["error"]["code"] for one in bad] == [1, 1, 2]
