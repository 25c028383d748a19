"""Guards of the dashboard's actions that start the node, leave, upgrade and uninstall."""

import json
import subprocess
import sys
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import httpx
import psutil
import pytest

from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.ui import server
from p2pfleet.ui.access import PAGE_HEADER
from p2pfleet.ui.fleet import Fleet
from tests.support.waiting import wait_until
from tests.ui.login import token_in
from tests.ui.stand_in_program import OFFER, REQUESTS, calls, dashboard

ROUTE = "/api/actions/upkeep"


def logged_in(served):
    headers = {PAGE_HEADER: served.token}
    return httpx.Client(base_url=served.listening, headers=headers, trust_env=False, timeout=60)


@pytest.fixture
def owner(tmp_path, monkeypatch):
    with dashboard(tmp_path, monkeypatch) as (served, upkeep), logged_in(served) as client:
        client.upkeep = upkeep
        client.ask = lambda **params: client.post(ROUTE, json={"params": params}).status_code
        yield client


def shown(owner, field):
    return wait_until(field, lambda: owner.get("/api/view").json()["upkeep"]["operation"][field])


def test_an_upgrade_installs_only_what_was_shown(owner, tmp_path):
    digest = OFFER["digest"]
    assert owner.ask(action="upgrade", digest=digest) == 400
    assert owner.ask(action="upgrade", source="https://other.invalid") == 400
    owner.ask(action="upgrade")
    assert shown(owner, "result") == OFFER
    assert owner.ask(action="upgrade", digest="e" * 64) == 400
    (tmp_path / "hold").touch()
    owner.ask(action="upgrade", digest=digest)
    try:
        assert shown(owner, "lines") == ["downloading"]
        assert (owner.ask(action="uninstall"), owner.ask(action="close")) == (400, 400)
    finally:
        (tmp_path / "hold").unlink()
    assert owner.upkeep.upgraded.wait(60)
    assert calls(tmp_path) == ["upgrade --check --json", f"upgrade --yes --expect={digest} --json"]


@pytest.mark.parametrize("delete", [False, True])
def test_data_is_deleted_only_by_an_answer_to_the_question(owner, tmp_path, delete):
    assert owner.ask(action="uninstall", delete_data=delete) == 400
    owner.ask(action="uninstall")
    shown(owner, "result")
    assert owner.ask(action="uninstall", delete_data="no") == 400
    owner.ask(action="uninstall", delete_data=delete)
    shown(owner, "result")
    assert calls(tmp_path)[1:] == [f"uninstall --yes{' --delete-data' * delete} --json"]


def test_the_launcher_does_not_open_an_earlier_visits_offer(owner):
    owner.ask(action="upgrade")
    shown(owner, "result")
    owner.post("/api/launch", json={})
    assert owner.upkeep.operation is None


def test_a_failed_or_crashed_command_is_no_success(owner, tmp_path):
    owner.ask(action="upgrade")
    digest = shown(owner, "result")["digest"]
    (tmp_path / "upgrade").write_text('{"error": {"message": "Disk full.", "advice": "Free it."}}')
    owner.ask(action="upgrade", digest=digest)
    assert (shown(owner, "error"), owner.upkeep.upgraded.is_set()) == ("Disk full. Free it.", False)
    (tmp_path / "service").unlink()
    owner.ask(action="start")
    assert "exit code 1" in shown(owner, "error")
    assert owner.ask(action="leave", network="--data-dir=other") == 400


def test_another_page_begins_nothing_even_with_the_token(owner):
    foreign = [{"Origin": one} for one in ("https://other.invalid", "http://127.0.0.1:1", "null")]
    foreign += [{"Host": "other.invalid"}, {"Content-Type": "text/plain"}]
    for route, params in [("/api/launch", {}), *((ROUTE, one) for one in REQUESTS)]:
        for headers in foreign:
            assert owner.post(route, json={"params": params}, headers=headers).status_code == 403
        assert owner.get(route, params={"params": json.dumps(params)}).status_code == 404
        without = owner.post(route, json={"params": params}, headers={PAGE_HEADER: ""})
        assert without.status_code == 401
    assert owner.upkeep.operation is None


@pytest.mark.parametrize("how", ["listen", "proxy", "token", "testnet"])
def test_a_shared_dashboard_offers_none_of_them(tmp_path, monkeypatch, how):
    options = {"public_url": "https://home.invalid/"} if how == "proxy" else {}
    if how == "listen":  # loopback counts as an address that others reach
        address = SimpleNamespace(is_loopback=False, is_unspecified=False)
        monkeypatch.setattr(server, "ipaddress", SimpleNamespace(ip_address=lambda _: address))
    elif how == "token":
        monkeypatch.setenv(server.TOKEN_VARIABLE, "prometheus" * 2)
    elif how == "testnet":
        options = {"fleet": Fleet(tmp_path, LocalNetwork(tmp_path / "net", print))}
    with dashboard(tmp_path, monkeypatch, **options) as (served, _), logged_in(served) as client:
        assert client.get("/api/view").json()["upkeep"] is None
        assert {client.post(ROUTE, json={"params": one}).status_code for one in REQUESTS} == {403}


UPGRADING = """
import sys, p2pfleet.ui.upkeep as upkeep, p2pfleet.cli.main as cli
script = '''[ $1 = ui ] && exec "$0" -m p2pfleet.cli.main "$@"; echo '{"digest": "d"}' '''
upkeep.program = lambda: ["sh", "-c", script, sys.executable]
cli.main()
"""


@pytest.mark.long
def test_a_dashboard_in_a_terminal_keeps_its_address_over_an_upgrade(tmp_path):
    command = [sys.executable, "-c", UPGRADING, "ui", "--no-open", "--data-dir", tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as ui, ExitStack() as stack:
        stack.callback(ui.terminate)
        url = ui.stdout.readline().strip()
        client = stack.enter_context(httpx.Client(base_url=url.partition("/?")[0], trust_env=False))
        client.headers[PAGE_HEADER] = token_in(client.get(url))
        client.post(ROUTE, json={"params": {"action": "upgrade"}})
        client.post(ROUTE, json={"params": {"action": "upgrade", **shown(client, "result")}})

        def upgraded():
            with suppress(httpx.TransportError, ValueError):
                return client.get("/api/view").json()["upkeep"]["operation"]["result"] == {}

        wait_until("the next server reports the upgrade", upgraded)
        assert UPGRADING not in psutil.Process(ui.pid).cmdline(), "the old version stays in use"
