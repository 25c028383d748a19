"""Commands that start a temporary publisher when no node runs in the data folder."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from p2pfleet.cli.jobs import reattach, waiting
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.output import Output
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import join_network
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import DONE, ESTIMATE, JOB, NETWORK, OTHER, job
from tests.cli.jobs.test_submit import EmbeddedNode, FakeApp


@pytest.fixture
def peers(home: Path, monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """The peers of a fake embedded node, which learns of its job only by asking them."""
    connected: list[dict[str, Any]] = [{"peer": OTHER, "software": "p2pfleet/0.1.0"}]
    known: list[dict[str, Any]] = []

    async def recall(_: EmbeddedNode) -> None:
        await trio.sleep(0.02)
        known[:] = [DONE] if connected else []

    async def estimate(_: EmbeddedNode, __: object) -> dict[str, Any]:
        return ESTIMATE

    async def account(_: EmbeddedNode, __: object) -> None:
        await trio.lowlevel.checkpoint()

    def find_job(_: EmbeddedNode, text: str) -> bytes:
        if not any(one["id"].startswith(text) for one in known):
            raise P2pfleetError("The job is not known.", "", ExitCode.USAGE)
        return bytes.fromhex(JOB)

    for name, method in {
        "recall": recall, "estimate": estimate, "peers": lambda _: connected,
        "jobs": lambda _: known, "own_jobs": lambda _: (known, 0),
        "find_job": find_job, "account": account,
    }.items():  # fmt: skip
        monkeypatch.setattr(EmbeddedNode, name, method, raising=False)
    monkeypatch.setitem(sys.modules, "p2pfleet.node.app", FakeApp())
    monkeypatch.setattr(waiting, "POLL_S", 0.01)
    monkeypatch.setattr(reattach, "SETTLE_S", 0.0)
    join_network(home, NETWORK)
    make_identity(Output(), home, NETWORK)
    return connected


def test_jobs_are_listed_from_the_network(invoke: Invoke, peers: list[Any]) -> None:
    assert document(invoke("job", "list", "--json")) == [DONE]


def test_results_are_collected_from_the_network(
    invoke: Invoke, peers: list[Any], tmp_path: Path
) -> None:
    result = invoke("job", "results", JOB[:8], "--output", "out", "--json")
    assert result.exit_code == ExitCode.OK, result.output
    assert document(result)["job"] == DONE
    assert (tmp_path / "out" / "report.json").exists()


@pytest.mark.parametrize(
    ("auditing_s", "waited_s"), [(0, 20), (300, 310), (10**6, reattach.AUDITING_S)]
)
def test_collecting_waits_for_the_audits_of_a_lot(monkeypatch, auditing_s, waited_s):
    clock = SimpleNamespace(now=-10)

    async def call(method, **_):
        await trio.lowlevel.checkpoint()
        clock.now += 10
        return job(open=0, certified=10, auditing=clock.now < auditing_s)

    monkeypatch.setattr(waiting, "POLL_S", 0)
    monkeypatch.setattr(reattach, "time", SimpleNamespace(monotonic=lambda: clock.now))
    trio.run(reattach._catch_up, SimpleNamespace(call=call), JOB, Output())
    assert clock.now == waited_s


def test_without_peers_there_are_no_results(
    invoke: Invoke, peers: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    peers.clear()
    monkeypatch.setattr(reattach, "FIND_S", 0.1)
    assert invoke("job", "results", JOB, "--output", "out").exit_code == ExitCode.NO_PEERS


def test_a_stored_job_that_has_ended_needs_no_peers(
    invoke: Invoke, peers: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def forbidden(_: EmbeddedNode) -> None:
        raise AssertionError("the command waits for the network")

    monkeypatch.setattr(EmbeddedNode, "peers", forbidden)
    monkeypatch.setattr(EmbeddedNode, "own_jobs", lambda _: ([DONE], 0))
    monkeypatch.setattr(EmbeddedNode, "find_job", lambda *_: bytes.fromhex(JOB))
    monkeypatch.setattr(EmbeddedNode, "job", lambda *_: DONE)
    for words in (("list",), ("show", JOB), ("watch", JOB), ("results", JOB, "--output", "out")):
        result = invoke("job", *words)
        assert result.exit_code == ExitCode.OK, result.output


def test_an_active_job_is_shown_and_cancelled_while_the_network_is_unreachable(
    invoke: Invoke, peers: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    peers.clear()
    monkeypatch.setattr(reattach, "CONNECT_S", 0.05)
    monkeypatch.setattr(EmbeddedNode, "find_job", lambda *_: bytes.fromhex(JOB))
    monkeypatch.setattr(sys.modules["p2pfleet.node.app"], "states", [job()])
    shown = invoke("job", "show", JOB, "--json")
    assert document(shown)["state"] == "active"
    assert reattach.STALE in shown.stderr
    cancelled = invoke("job", "cancel", JOB, "--json")
    assert document(cancelled)["state"] == "cancelled"
    assert "no other node answered" in cancelled.stderr


def test_a_dry_run_needs_no_running_node(invoke: Invoke, peers: list[Any], tmp_path: Path) -> None:
    for name in ("model.onnx", "in.npz"):
        (tmp_path / name).write_bytes(b"x")
    assert document(invoke("submit", "model.onnx", "in.npz", "--dry-run", "--json")) == ESTIMATE
