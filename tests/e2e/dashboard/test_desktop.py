"""The dashboard of a desktop that owns a closed network, in Chromium, against its real node."""

from __future__ import annotations

import json
import re
import secrets
import time
from types import SimpleNamespace

import httpx
import pytest
from playwright.sync_api import expect

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.data_dir import join_network
from p2pfleet.node.project.description import files, sign_project
from p2pfleet.node.project.folders import apply_projects, leave, make_place
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.runtime.crypto.membership import read_invitation
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.e2e import local
from tests.e2e.dashboard.conftest import MARKUP, headline, press
from tests.support.browser.dashboard import check_layout, check_looks, visit
from tests.support.programs import copy_of_sleep, running
from tests.support.waiting import wait_until
from tests.ui.browser import MISSING, find_chromium

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(find_chromium() is None, reason=MISSING)]

TITLE = f"Bird calls {MARKUP}"
PURPOSE = f"""\
We count <b>birds</b> by **their calls**. {MARKUP}

# Paused

- [Resume](https://elsewhere.test/a) [run](javascript:alert(1)) [go](#page=settings)
- ![a wren](https://elsewhere.test/wren.png) <button>Pause</button> [bad](http://[)

| {"wide | " * 12}
|{"-|" * 12}

{"0123456789" * 12}
"""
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
SENSORS = {
    "utc_ms": 1773100800000, "cpu_celsius": 72, "idle_s": 1, "is_on_battery": False,
    "others_cpu_pct": 80,
}  # fmt: skip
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


def said(desk):
    return re.compile(re.escape(desk.call("status")["state"]["sentence"]), re.IGNORECASE)


def test_each_limit_changes_the_running_node(desk, page):
    before, pid = desk.call("settings"), desk.call("ping")["pid"]
    cores = min(2, before["machine"]["cores"])
    visit(page, f"{desk.url}#page=settings", 360)

    def choose(label, value, holds):
        page.get_by_label(label, exact=True).select_option(value)
        wait_until(f"{label} is in force", lambda: holds(desk.call("status")))

    try:
        choose("Cores", str(cores), lambda status: status["slots"] == cores)
        choose("Memory", "512", lambda status: status["limits"]["total_memory_mb"] == 512)
        choose("Data a day", "250", lambda status: status["traffic_today"]["limit_mb"] == 250)
        choose("Heat", "65", lambda status: status["energy"]["code"] == "cpu_hot")
        expect(headline(page)).to_contain_text("Paused")
        choose("Heat", "false", lambda status: not status["paused"])
        expect(headline(page)).not_to_contain_text("Paused")

        page.get_by_label("Only when I am away").check()
        wait_until("it waits", lambda: desk.call("status")["energy"]["code"] == "user_active")
        expect(headline(page)).to_contain_text("Paused")  # which moves what is below it
        page.get_by_label("Keep awake").check()
        wait_until("it stays awake", lambda: desk.call("settings")["values"]["keep_awake"])
        page.get_by_label("Your name").fill(MARKUP)
        press(page, "Save name")
        wait_until("it is named", lambda: desk.call("status")["display_name"] == MARKUP)
        for width in (1152, 360):
            page.set_viewport_size({"width": width, "height": 800})
            check_layout(page, "settings")
        page.get_by_role("link", name="Machine").click()
        expect(page.get_by_role("region", name="Now")).to_contain_text("of 250 MB")
        expect(page.get_by_role("heading", name=TITLE)).to_be_visible()
        for width in (1152, 360):
            page.set_viewport_size({"width": width, "height": 800})
            check_layout(page, "machine")
        page.get_by_role("link", name="Change this limit").click()
        page.get_by_label("Only when I am away").uncheck()
        wait_until("it runs", lambda: not desk.call("status")["paused"])
        assert desk.call("ping")["pid"] == pid
    finally:
        keys = ("slots", "total_memory_mb", "daily_mb", "run_if_user_active", "display_name")
        desk.call("configure", **{key: before["values"][key] for key in keys}, keep_awake=False)
    expect(page.get_by_label("Memory", exact=True)).to_have_value("1024")


def test_the_reason_for_a_pause_is_that_of_status_and_leads_to_its_limit(desk, page):
    visit(page, f"{desk.url}#page=machine", 360)
    try:
        desk.call("configure", max_others_cpu_pct=25, max_cpu_celsius=60)
        expect(headline(page)).to_contain_text("CPU temperature")
        expect(headline(page)).to_contain_text(said(desk))
        expect(page.get_by_text("Also: other programs use 80 %")).to_be_visible()
        desk.call("configure", max_cpu_celsius=False)
        expect(headline(page)).to_contain_text("other programs use 80 %")
        expect(headline(page)).to_contain_text(said(desk))

        page.get_by_role("link", name="Change this limit").click()
        expect(page.get_by_label("Other programs")).to_be_focused()
        expect(page.get_by_label("Other programs")).to_be_in_viewport()
        page.get_by_label("Other programs").fill("90")
        page.keyboard.press("Enter")
        expect(headline(page)).to_contain_text("Idle")
        expect(headline(page)).to_contain_text(said(desk))
        assert desk.call("settings")["values"]["max_others_cpu_pct"] == 90
    finally:
        desk.call("configure", max_others_cpu_pct=False, max_cpu_celsius=False)


def test_the_list_of_programs_is_changed_in_the_running_node(desk, page, tmp_path):
    game = copy_of_sleep(tmp_path, "<b>game")
    visit(page, f"{desk.url}#page=settings", 360)
    names = page.get_by_label("Programs, one on each line")
    try:
        with running(game, "600"):
            names.fill("*.exe")
            press(page, "Save")
            expect(page.get_by_text("is not a program's name")).to_be_visible()
            names.fill(f"vlc\n\n{game}\n")
            press(page, "Save")
            expect(headline(page)).to_contain_text(f'"{game.name}" is running')
            expect(names).to_have_value(f"vlc\n{game.name}")
            check_layout(page, "programs")
            names.fill("")
            press(page, "Save")
            expect(headline(page)).to_contain_text("Idle")
    finally:
        desk.call("configure", pause_for_programs=[])
    assert "status of 400" in page.errors.pop()


def test_every_setting_of_the_node_has_a_control_that_a_link_reaches(desk, page):
    values = desk.call("settings")["values"]
    assert len(values) > 30
    visit(page, desk.url, 360)
    expect(headline(page)).to_be_visible()
    for key in values:
        page.evaluate(f"location.hash = 'page=settings&setting={key}'")
        place = page.locator(f"[data-setting~={key}]")
        expect(place.locator(":focus")).to_be_in_viewport()


@WIDTHS
def test_the_first_page_is_short_and_breaks_only_long_words(desk, page, width):
    def with_receipts(route):
        view = route.fetch().json()
        latest = [
            {"name": name, "publisher": view["status"]["peer"], "text": "1,234 hours of recordings"}
            for name in ("digits", "0123456789abcdef" * 4)
        ]
        view["done"] = {"jobs": 2, "all": "2,468 hours of recordings, 300 texts", "latest": latest}
        view["status"]["state"]["kind"] = "computing"
        progress = {"done": 120, "total": 300, "text": "120 of 300 texts"}
        view["works_on"] = [latest[0] | {"purpose": "", "progress": progress}]
        route.fulfill(json=view)

    page.route("**/api/view?*", with_receipts)
    visit(page, f"{desk.url}#page=machine", width)
    expect(page.get_by_role("region", name="Work done")).to_contain_text("digits")
    expect(page.get_by_role("progressbar")).to_have_attribute("aria-valuenow", "120")

    check_layout(page, "work")
    assert page.locator(".table").first.evaluate("one => one.scrollWidth === one.clientWidth")
    assert page.evaluate("document.body.scrollHeight") < {1152: 1500, 360: 2400}[width]
    assert page.locator("main input").count() == 0
    page.unroute_all(behavior="wait")


def test_a_projects_markdown_is_rendered_and_cannot_become_a_control(desk, page):
    visit(page, f"{desk.url}#page=machine", 360)
    card = page.get_by_role("region", name="Project")
    expect(card.locator("strong:visible")).to_have_text("their calls")
    card.get_by_text("Read all").click()

    expect(card.get_by_role("listitem")).to_have_count(2)
    expect(card.locator("strong:visible")).to_have_count(1)
    expect(card).to_contain_text("<b>birds</b>")
    expect(card).to_contain_text("Resume (elsewhere.test)")
    assert card.locator(".prose a").evaluate_all("all => all.map(a => [a.href, a.rel])") == [
        ["https://elsewhere.test/a", "noreferrer"],
        ["https://elsewhere.test/wren.png", "noreferrer"],
    ]
    assert card.locator(".prose :is(button, h1, h2, h3)").count() == 0
    check_layout(page, "markdown")


def test_a_project_offers_no_strangers_but_shows_a_filter_that_excludes_its_publishers(desk, page):
    page.goto(f"{desk.url}#page=settings")
    card = page.get_by_role("region", name="Whom to work for")
    card.get_by_text("Choose subjects or publishers").click()
    expect(card.get_by_label("Work for that publisher").locator("option")).to_have_text(["Always"])
    assert card.locator("[name=strangers]").count() == 0

    desk.call("configure", strangers=False)
    card.get_by_label("Work for the project's publishers").check()
    card.get_by_role("group", name="Never on these subjects").get_by_label("physics").check()
    press(page, "Save")
    expect(card.locator("[name=strangers]")).to_have_count(0)
    assert [desk.call("work")[key] for key in ("strangers", "not_subjects")] == [True, ["physics"]]
    desk.call("configure", not_subjects=[])


def test_a_refused_limit_goes_back_to_what_is_in_force(desk, page):
    page.goto(f"{desk.url}#page=settings")
    (desk.home / "node.toml").rename(desk.home / "kept.toml")
    (desk.home / "node.toml").write_text("no_such_key = 1\n")
    try:
        page.get_by_label("Memory", exact=True).select_option("256")
        expect(page.get_by_role("status")).to_contain_text(
            re.compile("node.toml.*no_such_key", re.S)
        )
        expect(page.get_by_label("Memory", exact=True)).to_have_value("1024")
    finally:
        (desk.home / "kept.toml").replace(desk.home / "node.toml")
    assert "status of 400" in page.errors.pop()


def test_a_control_keeps_its_new_value_while_that_is_being_saved(desk, page):
    held, box = [], page.get_by_label("Keep awake")
    page.goto(f"{desk.url}#page=settings")
    page.route("**/api/actions/configure", lambda route: held.append(route))  # noqa: PLW0108
    box.click()
    for _ in range(2):  # the first one is drawn before the second is asked for
        with page.expect_response("**/api/view?*"):
            pass
    assert box.is_checked()
    held.pop().fulfill(json=desk.call("settings"))  # as if nothing had changed
    expect(box).not_to_be_checked()


def test_a_refused_value_is_named_as_in_the_form(desk):
    with pytest.raises(P2pfleetError) as refused:
        desk.call("configure", max_others_cpu_pct=500)
    assert refused.value.message.startswith('"Other programs": ')
    assert not re.search(r"node\.toml|line \d", str(refused.value))


def test_settings_resume_a_paused_node_and_name_its_time_zone(desk, page):
    desk.call("pause")
    visit(page, f"{desk.url}#page=settings", 360)
    expect(page.locator("main")).to_contain_text(f"clock ({time.strftime('%Z')})")
    expect(page.locator("main")).not_to_contain_text("p2pfleet resume")
    check_looks(page, "settings-paused")
    press(page, "Resume")
    expect(headline(page)).to_contain_text("Idle")


def test_a_missing_sensor_is_hidden_until_a_limit_needs_it(desk, page):
    page.goto(f"{desk.url}#page=machine")
    tiles = page.get_by_role("region", name="Now").get_by_role("term")
    expect(tiles).to_have_text(["Data today", "Processor"])
    page.get_by_role("link", name="Settings").click()
    expect(page.get_by_label("Processor share")).to_be_visible()
    expect(page.get_by_label("Battery floor")).to_have_count(0)
    expect(page.get_by_role("region", name="Car")).to_have_count(0)

    desk.call("configure", min_soc_pct=40)
    expect(page.get_by_label("Battery floor")).to_have_value("40")
    page.get_by_role("link", name="Machine").click()
    expect(tiles).to_have_text(["Data today", "Battery", "Processor"])
    page.go_back()
    page.get_by_label("Battery floor").fill("")
    page.keyboard.press("Enter")
    expect(page.get_by_label("Battery floor")).to_have_count(0)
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


@pytest.mark.long
def test_projects_come_and_go_while_the_page_is_open(desk, page, tmp_path, monkeypatch):
    def projects():
        try:
            return [one["share"] for one in desk.call("status")["projects"]]
        except P2pfleetError:  # the node restarts
            return None

    visit(page, f"{desk.url}#page=machine", 1152)
    expect(page.get_by_role("heading", name=TITLE)).to_be_visible()
    owner = folder_key(tmp_path)
    network = NetworkParameters("stars", owner=owner.peer, puzzle_bits=0)
    folder = make_place(desk.home, NetworkFile(network))
    monkeypatch.setattr(files, "__version__", "99.0.0")
    about = {"name": "stars", "page": "http://127.0.0.1:9", "publishers": [folder_key(folder).peer]}
    sign_project(folder, network, owner, 1, **about)
    apply_projects(desk.home)
    upgrade = page.get_by_text("runs p2pfleet 99.0.0")
    expect(upgrade).to_contain_text(re.compile("^The owner of 'stars' .* press Upgrade"))

    for width, share in ((1152, 4), (360, 3)):
        page.set_viewport_size({"width": width, "height": 800})
        page.get_by_role("link", name="Settings").click()
        page.get_by_label("Share of stars").fill(str(share))
        page.keyboard.press("Enter")
        wait_until("the share", lambda share=share: projects() == [1, share])
        page.get_by_role("link", name="Machine").click()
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
