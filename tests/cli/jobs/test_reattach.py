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
from tests.cli.fake_node import DONE, ESTIMATE, JOB, NETWORK, FakeNode, job
from tests.support.cli.embedded_node import EmbeddedNode, FakeApp


@pytest.fixture
def known() -> list[dict[str, Any]]:
    """The jobs in the data folder."""
    return []


@pytest.fixture
def peers(home: Path, monkeypatch: pytest.MonkeyPatch, known: list[Any]) -> list[dict[str, Any]]:
    """The peers of a fake embedded node, which learns of its job only by asking them."""
    connected: list[dict[str, Any]] = FakeNode(home).answers["peers"]({})
    answers = {"estimate": ESTIMATE, "peers": connected, "jobs": known, "account": None}
    usual = EmbeddedNode.call

    async def call(node: EmbeddedNode, method: str, **params: Any) -> Any:
        if method == "recall":
            await trio.sleep(0.02)
            known[:] = known or [DONE] * len(connected)
            return {}
        if "job" in params and not any(one["id"].startswith(params["job"]) for one in known):
            raise P2pfleetError("The job is not known.", "", ExitCode.USAGE)
        return answers[method] if method in answers else await usual(node, method, **params)

    service = SimpleNamespace(
        views=lambda: known, own_jobs=lambda: (known, 0), config=SimpleNamespace(data_dir=home)
    )
    monkeypatch.setattr(EmbeddedNode, "call", call)
    monkeypatch.setattr(EmbeddedNode, "job_service", service, raising=False)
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
    invoke: Invoke, peers: list[Any], known: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    usual = EmbeddedNode.call

    async def call(node: EmbeddedNode, method: str, **params: Any) -> Any:
        assert method not in ("peers", "recall"), "the command waits for the network"
        return await usual(node, method, **params)

    known.append(DONE)
    monkeypatch.setattr(EmbeddedNode, "call", call)
    monkeypatch.setattr(sys.modules["p2pfleet.node.app"], "states", [DONE])
    for words in (("list",), ("show", JOB), ("watch", JOB), ("results", JOB, "--output", "out")):
        result = invoke("job", *words)
        assert result.exit_code == ExitCode.OK, result.output


def test_an_active_job_is_shown_and_cancelled_while_the_network_is_unreachable(
    invoke: Invoke, peers: list[Any], known: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    peers.clear()
    monkeypatch.setattr(reattach, "CONNECT_S", 0.05)
    known.append(job())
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
    assert document(invoke("submit", "model.onnx", "in.npz", "--dry-run", "--json")) == {
        **ESTIMATE,
        "disk": [],
    }
