"""The owner and an uptime monitor learn of a host's trouble, without false alarms."""

from __future__ import annotations

import errno
import socket
from types import SimpleNamespace

import httpx
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from p2pfleet import __version__
from p2pfleet.cli.doctor import command
from p2pfleet.config.page import PageConfig
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.core.rules.hosts import Host
from p2pfleet.core.wire.messages import HostHealth, HostState
from p2pfleet.doctor.finding import CheckContext
from p2pfleet.doctor.hosts import hosts
from p2pfleet.node.project.description import Project
from p2pfleet.node.project.web import health, host_probe, host_watch
from p2pfleet.node.project.web.host_probe import Probe
from p2pfleet.ports.network import PageRoute
from p2pfleet.ui.public import app
from tests.core.samples import ALICE, OWNER, PAULA, record, seal, unseal
from tests.support.browser.pages import page_of
from tests.support.browser.public_page import describe
from tests.support.cli.projects import reply, site
from tests.support.core.hosts import HOST, greet, member, states
from tests.support.node.project import SIGNER, signed

__all__ = ["site"]
WELL = HostHealth("ok", 10**10, 5, 2**41, "")


def watching(folder, me=OWNER):
    bench = member(me)
    project = Project(NetworkParameters("a", owner=OWNER), bench.node.consent.description)
    return bench, host_watch.HostWatch(folder, PageConfig(), bench, lambda: project, bool)


def test_only_the_owner_and_the_publishers_get_a_hosts_health():
    bench = member(HOST)
    greet(bench, OWNER)
    assert states(bench.tell(ev.HealthMeasured(WELL)), OWNER)[0].health == WELL
    assert [states(greet(bench, one), one)[0].health for one in (PAULA, ALICE)] == [WELL, None]


@pytest.mark.parametrize(
    ("version", "told", "words"),
    [
        (__version__, WELL, ""),
        ("99.0.0", WELL, ""),
        ("0.5.1", WELL, "sudo p2pfleet upgrade"),
        (__version__, replace(WELL, disk="low"), "nearly full"),
        (__version__, replace(WELL, disk="full"), "disk is full"),
        (__version__, replace(WELL, quota_percent=90), "--disk-mb"),
        (__version__, replace(WELL, renewal="port 80"), "2039-09-07"),
        (__version__, replace(WELL, renewal="a", certificate_ms=0), "no certificate"),
    ],
)
def test_a_connected_hosts_problem_is_named(tmp_path, version, told, words):
    for me in (OWNER, PAULA, ALICE):
        bench, watch = watching(tmp_path, me)
        bench.tell(ev.PeerConnected(HOST))
        its = replace(record(HOST).record, software=f"p2pfleet/{version}")
        bench.tell(ev.HelloReceived(HOST, unseal(seal(its))))
        if told:
            bench.tell(ev.HostStateReceived(HOST, HostState(0, 0, (), told)))
        named = [words in one and "https://a.example" in one for one in watch.trouble()]
        assert named == [True] * bool(words and me != ALICE)


def test_no_alarm_follows_a_start_a_sleep_or_a_time_offline(tmp_path, monkeypatch):
    (bench, watch), found, slept = watching(tmp_path), [], []

    async def probe(_):
        return Probe(found[-1])

    async def run_sync(function, *arguments):
        return function(*arguments)

    sleep = SimpleNamespace(slept=lambda: slept and slept.pop())
    monkeypatch.setattr(host_watch, "probe", probe)
    monkeypatch.setattr(host_watch, "SleepWatch", lambda: sleep)
    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)

    async def after(seconds, state):
        found.append(state)
        await trio.sleep(seconds)
        return " ".join(watch.trouble())

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch.run)
            assert await after(9, "down") == ""
            assert "is down" in await after(4, "down")
            assert await after(600, "unknown") == ""
            assert "If this machine is online" in await after(100, "unreachable")
            slept.append(True)
            assert await after(35, "unreachable") == ""
            assert await after(15, "unreachable")
            greet(bench, HOST)
            assert watch.view()[0]["state"] == "connected"
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("errors", "state"),
    [
        ([socket.gaierror(socket.EAI_AGAIN, "")], "unknown"),
        ([OSError(errno.ENETUNREACH, "")], "unknown"),
        ([OSError(errno.ENETUNREACH, "IPv6"), OSError(errno.ECONNREFUSED, "")], "down"),
        ([OSError(errno.ENETUNREACH, "IPv6"), OSError(errno.EHOSTUNREACH, "")], "unreachable"),
        ([trio.TooSlowError()], "unreachable"),
    ],
)
def test_a_failed_request_is_blamed_on_the_host_only_with_evidence(monkeypatch, errors, state):
    monkeypatch.setattr(host_probe, "main_host", lambda: "192.168.1.5")
    monkeypatch.setattr(host_probe, "configured_proxy", lambda: None)
    assert host_probe.failure(ExceptionGroup("", errors), "https://a.example").state == state


@pytest.mark.parametrize(("status", "words"), [(521, "is down"), (404, "HTTP 404")])
def test_doctor_asks_the_page_without_a_node(site, tmp_path, monkeypatch, status, words):
    project = signed(tmp_path, Host(HOST, site.url).entry, page=site.url)
    site.answer = lambda one: reply(one, project.document, status if "health" in one.path else 200)
    monkeypatch.setattr("p2pfleet.doctor.hosts.current_peer", lambda _: peer_text(SIGNER.peer))
    context = CheckContext(tmp_path, SimpleNamespace(slots=0))
    lines = command._lines(trio.run(hosts, context), context)
    assert (words in lines[0], "needs attention" in lines[-1]) == (True, True)
    assert trio.run(host_probe.probe, PageRoute(HOST, site.url, False)).state == "unknown"


@pytest.mark.parametrize(
    ("total_gb", "free_gb", "disk"),
    [(25, 3, "ok"), (25, 2, "low"), (5, 1, "ok"), (25, 0.1, "full"), (0, 0, "ok")],
)
def test_a_disk_is_judged_by_its_size(tmp_path, monkeypatch, total_gb, free_gb, disk):
    usage = total_gb * 10**9, 0, int(free_gb * 10**9)
    monkeypatch.setattr(health.shutil, "disk_usage", lambda _: usage)
    assert health.measure(tmp_path, PageConfig(), False, 0).disk == disk


def test_the_health_url_answers_get_and_head_and_is_never_cached(tmp_path, monkeypatch):
    describe(tmp_path)
    monkeypatch.setattr(app, "REFRESH_S", 0)
    with (
        page_of(tmp_path, url="https://a.example/voices") as (_, port),
        httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False) as web,
    ):
        expected = {"ok": False, "problems": ["node"], "version": __version__}
        assert web.get("/health").json() == expected
        for said, status in (((), 200), (("quota",), 200), (("disk-low",), 503)):
            monkeypatch.setattr(app, "HEALTH", SimpleNamespace(call_sync=lambda _, s=said: s))
            for one in (web.get("/voices/health/?t=1"), web.head("/health")):
                assert (one.status_code, one.headers["Cache-Control"]) == (status, "no-store")
