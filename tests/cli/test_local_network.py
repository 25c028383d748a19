"""macOS's Local Network permission, imitated by sockets that fail as they do without it."""

from __future__ import annotations

import errno
import plistlib
import socket
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from p2pfleet.adapters.telemetry import broker, http_client
from p2pfleet.core.model.ids import peer_text
from p2pfleet.doctor import local_network as check
from p2pfleet.doctor.finding import CheckContext, Finding
from p2pfleet.service import login_service
from p2pfleet.system import local_network
from p2pfleet.system.login import LaunchAgent
from tests.adapters.network.harness import identity, node, trio_test
from tests.cli.conftest import Invoke, document
from tests.support.waiting import until

SETTING = "Privacy & Security > Local Network"
NO_ROUTE = OSError(errno.EHOSTUNREACH, "No route to host")


def system(patch: pytest.MonkeyPatch, name: str, release: str) -> None:
    patch.setattr(local_network, "sys", SimpleNamespace(platform=name, base_prefix=sys.base_prefix))
    patch.setattr(local_network, "platform", SimpleNamespace(release=lambda: release))


@pytest.fixture(autouse=True)
def denied(monkeypatch: pytest.MonkeyPatch) -> None:
    async def connect(*_: Any) -> None:
        raise OSError(*NO_ROUTE.args)

    system(monkeypatch, "darwin", "24.1.0")
    monkeypatch.setattr(trio._socket._SocketType, "connect", connect)
    monkeypatch.setattr(local_network, "_warned", [])


def test_only_its_own_symptoms_are_put_down_to_it(monkeypatch: pytest.MonkeyPatch):
    unknown, refused = socket.gaierror(8, "unknown"), OSError(errno.ECONNREFUSED, "refused")
    assert local_network.may_be_denied(NO_ROUTE, "192.168.1.9")
    assert local_network.may_be_denied(unknown, "homeassistant.local")
    assert not local_network.may_be_denied(unknown, "example.org")
    assert not local_network.may_be_denied(NO_ROUTE, "11.0.0.1")
    assert not local_network.may_be_denied(ExceptionGroup("", [NO_ROUTE, refused]), "nas")
    for other in (("darwin", "23.6.0"), ("linux", "24.1")):
        system(monkeypatch, *other)
        assert not local_network.may_be_denied(NO_ROUTE, "192.168.1.9")


@trio_test()
async def test_sensors_name_the_setting():
    async with http_client.client() as asking:
        with pytest.raises(http_client.NoAnswer) as raised:
            await http_client.ask(asking, "http://127.0.0.1:8123", dict)
    assert SETTING in raised.value.advice
    assert SETTING in broker._unreached(broker.Broker(host="127.0.0.1"), NO_ROUTE).advice


@trio_test()
async def test_a_node_logs_the_setting_once(caplog: pytest.LogCaptureFixture):
    peers = tuple(f"/ip4/127.0.0.1/tcp/{n}/p2p/{peer_text(identity(n)[0])}" for n in (2, 3))
    with caplog.at_level("DEBUG", "p2pfleet"):
        async with node(1, peers):
            await until(lambda: caplog.text.count("dialling") >= 2)
    assert caplog.text.count(SETTING) == 1


def test_join_names_the_setting(invoke: Invoke):
    assert SETTING in " ".join(invoke("join", "http://127.0.0.1:8742", "--agree").stderr.split())


@pytest.mark.parametrize(
    ("host", "peers", "answers", "level", "seen"),
    [
        ("192.168.1.9", 0, "ok", "warning", "this command reaches"),
        ("192.168.1.9", None, "problem", "warning", "do not answer"),
        ("192.168.1.9", 2, "ok", "unknown", "cannot be tested"),
        ("11.0.0.1", 0, "ok", "unknown", "cannot be tested"),
    ],
)
def test_doctor_compares_itself_with_the_node(host, peers, answers, level, seen):
    config = SimpleNamespace(bootstrap=(f"/ip4/{host}/tcp/4741",))
    context = CheckContext(Path(), config, None if peers is None else {"peers": peers})
    (found,) = check.permission(context, Finding("bootstrap", answers, ""))
    assert (found.level, seen in found.seen, SETTING in found.advice) == (level, True, True)


def test_doctor_lists_the_check(invoke: Invoke):
    assert "local network" in [
        one["check"] for one in document(invoke("doctor", "--json"))["checks"]
    ]


def test_the_agent_names_pythons_app_and_install_explains_the_question(
    invoke: Invoke, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    agent = LaunchAgent(tmp_path / "LaunchAgents", 501, "true")
    assert "AssociatedBundleIdentifiers" not in agent.definition(Path("python"), [])
    (app := tmp_path / "Resources" / "Python.app" / "Contents").mkdir(parents=True)
    (app / "Info.plist").write_bytes(plistlib.dumps({"CFBundleIdentifier": "org.python.python"}))
    monkeypatch.setattr(local_network.sys, "base_prefix", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(login_service, "START_S", 0.0)
    monkeypatch.setattr(login_service, "login_item", lambda _: agent)
    invoke("init")
    assert SETTING in invoke("service", "install", "--agree").stderr
    stored = plistlib.loads(agent.file.read_bytes())
    assert stored["AssociatedBundleIdentifiers"] == ["org.python.python"]
