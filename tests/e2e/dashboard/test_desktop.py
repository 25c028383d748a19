"""The dashboard of a desktop that owns a closed network, in Chromium, against its real node."""

from __future__ import annotations

import json
import os
import secrets
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from playwright.sync_api import expect

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.data_dir import join_network
from p2pfleet.node.owner.records import folder_key
from p2pfleet.node.project import sign_project
from p2pfleet.node.projects import apply_projects, leave, make_place
from p2pfleet.runtime.crypto.membership import read_invitation
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.e2e import local
from tests.e2e.dashboard.conftest import MARKUP, headline, press
from tests.e2e.local import wait_until
from tests.ui.browser import MISSING, find_chromium

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(find_chromium() is None, reason=MISSING)]

TITLE = f"Bird calls {MARKUP}"
PURPOSE = f"We count <b>birds</b> by their calls. {MARKUP}\n\nThe results are open."
LOOPBACK = 'listen = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\nupnp = false\nagreed = true\n'
DESKTOP = f"""{LOOPBACK}
roles = ["volunteer", "publisher"]
slots = 1
total_memory_mb = 1024
memory_mb = 1024

[energy]
based_on = "none"
dwell_s = 0
stale_after_s = 86400
idle_before_running_s = 86400

[[telemetry]]
kind = "replay"
file = "sensors.jsonl"
rate = 1
"""
SENSORS = {"utc_ms": 1773100800000, "cpu_celsius": 72, "idle_s": 1, "is_on_battery": False}
WIDTHS = pytest.mark.parametrize("width", [1152, 360])


@pytest.fixture(scope="module")
def desk(tmp_path_factory):
    home = tmp_path_factory.mktemp("desk") / "home"
    home.mkdir(mode=0o700)
    key = folder_key(home)
    lab = NetworkParameters("lab", owner=key.peer, puzzle_bits=0, votes_a_subnet=0, closed=True)
    join_network(home, NetworkFile(lab, swarm_key=secrets.token_bytes(32)))
    about = {"purpose": PURPOSE, "contact": "birds@example.org", "page": "http://127.0.0.1:9"}
    sign_project(home, lab, key, 1, name=TITLE, **about)
    (home / "node.toml").write_text(DESKTOP)
    (home / "sensors.jsonl").write_text(json.dumps(SENSORS) + "\n")
    with local.node(home, "run", "--data-dir", home) as node, serving(Fleet(home)) as served:
        yield SimpleNamespace(home=home, call=node.client.call, url=served.url)


def visit(page, url, width):
    page.set_viewport_size({"width": width, "height": 800})
    page.goto(url)


def check_layout(page, name):
    """Nothing is wider than the window, and no text became markup. PICTURES names a folder."""
    width = page.viewport_size["width"]
    assert page.evaluate("document.documentElement.scrollWidth") == width
    assert page.locator("main img, main b").count() == 0
    if folder := os.environ.get("PICTURES"):
        page.screenshot(path=Path(folder) / f"{name}-{width}.png", full_page=True)


@WIDTHS
def test_each_limit_changes_the_running_node(desk, page, width):
    before, pid = desk.call("settings"), desk.call("ping")["pid"]
    cores = min(2, before["machine"]["cores"])
    visit(page, f"{desk.url}#page=machine", width)

    def choose(label, value, holds):
        page.get_by_label(label, exact=True).select_option(value)
        wait_until(f"{label} is in force", lambda: holds(desk.call("status")))

    try:
        choose("Cores", str(cores), lambda status: status["slots"] == cores)
        choose("Memory", "512", lambda status: status["limits"]["total_memory_mb"] == 512)
        choose("Data a day", "250", lambda status: status["traffic_today"]["limit_mb"] == 250)
        expect(page.get_by_role("region", name="Now")).to_contain_text("of 250 MB")
        choose("Heat", "65", lambda status: status["energy"]["code"] == "cpu_hot")
        expect(headline(page)).to_contain_text("Paused")
        choose("Heat", "false", lambda status: not status["paused"])

        page.get_by_label("Only when I am away").check()
        wait_until("it waits", lambda: desk.call("status")["energy"]["code"] == "user_active")
        page.get_by_label("Your name").fill(MARKUP)
        press(page, "Save name")
        wait_until("it is named", lambda: desk.call("status")["display_name"] == MARKUP)
        expect(page.get_by_role("region", name="Project")).to_contain_text("<b>birds</b>")
        expect(page.get_by_role("heading", name=TITLE)).to_be_visible()
        check_layout(page, "machine")
        page.get_by_label("Only when I am away").uncheck()
        wait_until("it runs", lambda: not desk.call("status")["paused"])
        assert desk.call("ping")["pid"] == pid
    finally:
        keys = ("slots", "total_memory_mb", "daily_mb", "run_if_user_active", "display_name")
        desk.call("configure", **{key: before["values"][key] for key in keys})
    expect(page.get_by_label("Memory", exact=True)).to_have_value("1024")


def test_a_refused_limit_goes_back_to_what_is_in_force(desk, page):
    page.goto(f"{desk.url}#page=machine")
    (desk.home / "node.toml").rename(desk.home / "kept.toml")
    (desk.home / "node.toml").write_text("no_such_key = 1\n")
    try:
        page.get_by_label("Memory", exact=True).select_option("256")
        expect(page.get_by_role("status")).to_contain_text("no_such_key")
        expect(page.get_by_label("Memory", exact=True)).to_have_value("1024")
    finally:
        (desk.home / "kept.toml").replace(desk.home / "node.toml")
    assert "status of 400" in page.errors.pop()


def test_a_missing_sensor_is_hidden_until_a_limit_needs_it(desk, page):
    page.goto(f"{desk.url}#page=machine")
    tiles = page.get_by_role("region", name="Now").get_by_role("term")
    expect(tiles).to_have_text(["Data today", "Processor"])
    expect(page.get_by_label("Processor share")).to_be_visible()
    expect(page.get_by_label("Battery floor")).to_have_count(0)

    desk.call("configure", min_soc_pct=40)
    expect(tiles).to_have_text(["Data today", "Battery", "Processor"])
    expect(page.get_by_label("Battery floor")).to_have_value("40")
    page.get_by_label("Battery floor").fill("")
    press(page, "Save")
    expect(tiles).to_have_text(["Data today", "Processor"])
    assert not desk.call("status")["paused"]


def test_the_owner_invites_and_removes_a_member_who_cannot_do_so(desk, page, tmp_path):
    network, guest = desk.call("status")["network"]["id"], tmp_path / "guest"
    visit(page, f"{desk.url}#page=network", 360)
    card = page.get_by_role("region", name="Members")
    page.get_by_label("Name of the new member").fill(MARKUP)
    press(page, "Invite")
    _, *command = page.get_by_label("Command for the new member").input_value().split()
    guest.mkdir(mode=0o700)
    (guest / "node.toml").write_text(f'{LOOPBACK}roles = ["publisher"]\n')
    local.document(*command, "--agree", "--data-dir", guest)

    with local.node(guest, "run", "--data-dir", guest) as node, serving(Fleet(guest)) as served:
        peer = node.client.call("ping")["peer"]
        expect(card.get_by_role("row").filter(has_text="Remove")).to_contain_text(
            f"{MARKUP}✓Connected"
        )
        expect(page.get_by_role("region", name="Peers")).to_contain_text(MARKUP)
        check_layout(page, "members")
        page.set_viewport_size({"width": 1152, "height": 800})
        check_layout(page, "members")

        base, _, token = served.url.partition("/?token=")
        bearer = {"Authorization": f"Bearer {token}"}
        with httpx.Client(base_url=base, headers=bearer, trust_env=False, timeout=60) as client:
            view = client.get("/api/view", params={"page": "network"}).json()
            assert (view["status"]["peers"], view["roster"]) == (1, None)
            owner = desk.call("ping")["peer"]
            assert view["names"][owner]["name"] in (TITLE, "the owner of lab")
            for name, params in (("invite", {}), ("remove", {"who": peer})):
                body = {"params": {"network": network, **params}}
                refusal = client.post(f"/api/actions/{name}", json=body).json()
                assert "belongs to" in refusal["error"]["message"]

        card.get_by_role("button", name="Remove").click()
        expect(card).to_contain_text("no other member")
        wait_until("it is disconnected", lambda: desk.call("status")["peers"] == 0)

    card.get_by_role("button", name="Withdraw").click()
    expect(card.get_by_role("row")).to_have_count(0)
    key = peer_text(read_invitation(command[-1]).invitation.key)
    assert {one["peer"] for one in desk.call("members") if not one["admitted"]} == {peer, key}


def test_projects_come_and_go_while_the_page_is_open(desk, page):
    def projects():
        try:
            return [one["share"] for one in desk.call("status")["projects"]]
        except P2pfleetError:  # the node restarts
            return None

    visit(page, f"{desk.url}#page=machine", 1152)
    expect(page.get_by_role("heading", name=TITLE)).to_be_visible()
    folder = make_place(desk.home, NetworkFile(NetworkParameters("stars", puzzle_bits=0)))
    apply_projects(desk.home)

    for width, share in ((1152, 4), (360, 3)):
        page.set_viewport_size({"width": width, "height": 800})
        page.get_by_label("Share of stars").fill(str(share))
        page.keyboard.press("Enter")
        wait_until("the share", lambda share=share: projects() == [1, share])
        stars = page.get_by_role("article").filter(has_text="stars")
        expect(stars).to_contain_text(f"{100 * share // (share + 1)} %")
        check_layout(page, "projects")

    stars.get_by_role("link", name="Network").click()
    own = ControlClient(folder).call("ping")["peer"]
    expect(page.get_by_role("region", name="Peers")).to_contain_text(own[-6:])
    expect(page.get_by_role("region", name="Members")).to_have_count(0)
    check_layout(page, "second-network")
    page.get_by_role("link", name="Jobs").click()
    expect(page.locator("code")).to_contain_text(str(folder))

    leave(desk.home, folder)
    expect(page.get_by_label("Project", exact=True).and_(page.locator("select"))).to_have_count(0)
    page.get_by_role("link", name="Machine").click()
    expect(page.get_by_role("heading", name=TITLE)).to_be_visible()
    page.goto("about:blank")
