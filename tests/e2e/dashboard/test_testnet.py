"""The dashboard in headless Chromium, against a testnet of real nodes."""

from __future__ import annotations

import csv
import json
import tomllib
import zipfile
from contextlib import contextmanager
from types import SimpleNamespace

import httpx
import pytest
from playwright.sync_api import expect
from prometheus_client.parser import text_string_to_metric_families

from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.e2e import local
from tests.e2e.dashboard.conftest import MARKUP, downloaded, headline, press
from tests.support.browser.dashboard import check_layout, started
from tests.support.waiting import PATIENCE_S, wait_until
from tests.ui.browser import MISSING, find_chromium
from tests.ui.proxy import https_proxy

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(find_chromium() is None, reason=MISSING)]

CONFIGURATION = """\
# My laptop.
cpu_percent = 100  # all of it

[energy]
# No limits so far.
based_on = "none"
"""
PAUSED_PUBLISHER = """\
roles = ["publisher"]
listen = ["/ip4/127.0.0.1/tcp/0"]
mdns = false
upnp = false
energy = { based_on = "none", only_plugged = true, dwell_s = 0 }
"""
LIAR, UNITS = 2, 12


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dashboard")
    (folder / "net" / "node-1").mkdir(mode=0o700, parents=True)
    (folder / "net" / "node-1" / "node.toml").write_text(CONFIGURATION)
    with (
        local.running_testnet(folder / "net", 3, liars=1) as testnet,
        local.publisher(folder / "publisher", testnet.network) as publisher,
        started(
            "ui", "--testnet", testnet.directory, "--data-dir", publisher.data_dir, "--no-open",
            "--json",
        ) as server,
    ):  # fmt: skip
        url = json.loads(server.stdout.readline())["url"]
        wait_until("three volunteers", lambda: publisher.client.call("status")["peers"] == 3)
        base, _, token = url.partition("/?token=")
        yield SimpleNamespace(
            folder=folder, testnet=testnet, publisher=publisher, url=url, base=base, token=token
        )


def order(client):
    return client.call("status")["energy"]["order"]


def submit(fleet, name, units):
    folder = fleet.folder / f"job-{units}"
    folder.mkdir()
    answer = fleet.publisher.client.call(
        "submit", model=str(local.affine_model(folder / "model.onnx")), name=name, purpose=MARKUP,
        inputs=[str(path) for path in local.inputs(folder, units)],
    )  # fmt: skip
    return answer["job"]


@contextmanager
def paused(fleet, *numbers):
    for number in numbers:
        fleet.testnet.client(number).call("pause")
    try:
        yield
    finally:
        for number in numbers:
            fleet.testnet.client(number).call("resume")


def test_pause_finish_and_resume_reach_the_node(fleet, page):
    node = fleet.testnet.client(1)
    page.goto(f"{fleet.url}#page=machine&node=1")

    page.get_by_role("button", name="Pause", exact=True).press("Enter")
    expect(headline(page)).to_contain_text("Paused")
    assert node.call("status")["paused"]
    assert fleet.token not in page.url
    expect(page.get_by_role("region", name="Last 24 hours")).to_contain_text("manual")
    page.keyboard.press("Enter")  # the button kept the focus, and is Resume now
    expect(headline(page)).to_contain_text("Idle")
    assert not node.call("status")["paused"]

    page.get_by_label("Length of the pause").select_option(label="4 hours")
    press(page, "Pause for")
    expect(headline(page)).to_contain_text("Paused")
    assert 3.5 < node.call("status")["resumes_ms"] / 3_600_000 <= 4
    press(page, "Resume")
    press(page, "Finish running units, then stop")
    expect(headline(page)).to_contain_text("Paused")
    assert order(node)["kind"] == "finish"
    press(page, "Resume")
    expect(headline(page)).to_contain_text("Idle")
    page.get_by_role("link", name="Settings").click()
    expect(page.get_by_role("region", name="Health checks")).to_contain_text("other checks")


@pytest.mark.long
def test_a_changed_preference_is_in_the_file_and_in_force(fleet, page):
    node, file = fleet.testnet.client(1), fleet.testnet.directory / "node-1" / "node.toml"
    stranger = fleet.testnet.client(0).call("ping")["peer"]
    pid = node.call("ping")["pid"]
    page.goto(f"{fleet.url}#page=settings&node=1")
    try:
        expect(page.get_by_label("Work for publishers that I have not chosen")).to_be_checked()
        page.get_by_label("Another publisher").fill("not a peer id")
        press(page, "Save")
        expect(page.get_by_role("alert").last).to_contain_text("work.allow")
        assert file.read_text() == CONFIGURATION
        wait_until("the browser logs the refusal", lambda: page.title() and page.errors)
        assert "status of 400" in page.errors.pop()

        page.get_by_label("Processor share").fill("40")
        page.get_by_label("Another publisher").fill(stranger)
        page.get_by_label("Work for that publisher").select_option(label="Never")
        press(page, "Save")
        wait_until("the share", lambda: node.call("status")["limits"]["cpu_percent"] == 40)
        expect(page.get_by_role("button", name="Save", exact=True)).to_have_count(0)
        saved = tomllib.loads(file.read_text())
        assert (saved["cpu_percent"], saved["work"]) == (40, {"deny": [stranger]})
        assert all(text in file.read_text() for text in ("# My laptop.", "# all of it", "# No lim"))
        allowed = {one["peer"]: one["allowed"] for one in node.call("work")["publishers"]}
        assert allowed[stranger] is False

        expect(page.get_by_label(f"Work for {stranger}")).to_have_value("deny")
        expect(page.get_by_label("Price limit")).to_have_count(0)  # no source has prices
        node.call("configure", max_price_per_kwh=0.25)
        page.get_by_role("link", name="Machine").click()
        expect(page.get_by_text("energy.max_price_per_kwh needs")).to_be_visible()
        expect(page.get_by_role("region", name="Now")).to_contain_text("Price per kWhUnknown")
        assert node.call("status")["paused"]
        page.get_by_role("link", name="Settings").click()
        page.get_by_label("Price limit").fill("")
        page.keyboard.press("Enter")
        expect(page.get_by_label("Price limit")).to_have_count(0)
        press(page, "Add hours")
        press(page, "Save")
        expect(page.get_by_role("button", name="Save", exact=True)).to_have_count(0)
        window = tomllib.loads(file.read_text())["energy"]["windows"][0]
        assert (window["start"], window["end"], len(window["days"])) == ("22:00", "06:00", 7)
        assert node.call("ping")["pid"] == pid
    finally:
        node.call("configure", cpu_percent=100, deny=[], windows=[], max_price_per_kwh=False)
    assert node.call("status")["limits"]["cpu_percent"] == 100
    assert not node.call("status")["paused"]


@pytest.mark.long
def test_a_limit_that_pauses_a_publisher_is_shown_and_lifted(fleet, page, tmp_path):
    home = tmp_path / "home"
    home.mkdir(mode=0o700)
    (home / "node.toml").write_text(PAUSED_PUBLISHER)
    with (
        local.node(home, "run", "--data-dir", home, "--network", fleet.testnet.network),
        serving(Fleet(home)) as served,
    ):
        page.goto(f"{served.url}#page=machine")
        expect(headline(page)).to_contain_text("Paused: no data on whether the car is plugged in")
        page.get_by_role("link", name="Change this limit").click()
        page.get_by_label("Only when plugged in").click()
        expect(headline(page)).to_have_text("This node does not compute for others.")
        assert page.get_by_label("Cores").count() == 0
        page.goto("about:blank")


def follow_the_liar_to_its_vote(fleet, page, job):
    """Go from the liar's reputation to the unit that lowered it, on the page and with commands."""
    liar, here = (
        fleet.testnet.client(LIAR).call("ping")["peer"],
        ("--data-dir", fleet.publisher.data_dir),
    )
    (record,) = local.document("reputation", liar[-6:], *here)
    catch = [one for one in record["changes"] if one["effect"] == "lowered"][-1]
    found = local.document("unit", "show", catch["job"], str(catch["unit"]), *here)
    (vote,) = (one for one in found["signers"] if one["peer"] == liar)
    assert (found["job"], found["valid"], found["audit"]) == (job, True, "contradicted")
    assert (vote["signature"], vote["answer"] != found["digest"]) == ("valid", True)

    card = page.get_by_role("region", name="Certificate of a unit")
    row = card.get_by_role("row").filter(has=page.get_by_title(liar))
    expect(row).to_contain_text("Valid")  # by default a unit with a dissenting vote
    other = (catch["unit"] + 1) % UNITS
    card.get_by_label("Unit", exact=True).fill(str(other))
    page.keyboard.press("Enter")
    expect(card).to_contain_text(f"Unit {other}: Final")
    page.get_by_text("What changed each reputation").click()
    changes = page.locator(f'details [data-key="{liar}"] p')
    changes.filter(has_text="lowered").first.get_by_role("link").click()
    expect(card).to_contain_text(f"Unit {catch['unit']}: Final")
    expect(card).to_contain_text("Valid certificate")
    expect(row).to_contain_text(vote["answer"][:8])
    expect(card.get_by_text("got a different answer")).to_contain_text(f"node {LIAR}:")
    page.goto(f"{fleet.base}/#page=network&job={job}&unit={UNITS}")
    expect(card).to_contain_text(f"numbered from 0 to {UNITS - 1}")
    assert page.locator("main img").count() == 0


def test_a_job_goes_from_zero_to_done_and_its_liar_is_marked(fleet, page, tmp_path):
    page.goto(f"{fleet.url}#page=jobs")
    with paused(fleet, 1):
        with paused(fleet, 0, LIAR):
            job = submit(fleet, MARKUP, UNITS)
            page.get_by_role("link", name=MARKUP).click()
            expect(headline(page)).to_have_text(f"{MARKUP}: waiting.")
            expect(page.get_by_role("progressbar")).to_have_attribute("aria-valuenow", "0")
            expect(page.get_by_role("button", name="Unit 0: open")).to_be_visible()
        # With only two volunteers, the liar is sure to get a unit.
        volunteers = page.get_by_role("region", name="Volunteers")
        caught = volunteers.get_by_role("row").filter(has_text="Caught lying")
        expect(caught).to_contain_text(f"node {LIAR}")

    expect(headline(page)).to_have_text(f"{MARKUP}: done.")
    expect(page.get_by_role("progressbar")).to_have_attribute("aria-valuenow", str(UNITS))
    expect(page.get_by_role("button", name=f"Unit {UNITS - 1}: final")).to_be_visible()
    expect(caught).to_have_count(1)
    assert page.locator("main img").count() == 0

    with downloaded(page, "Download results", tmp_path).open(encoding="utf-8-sig") as table:
        assert {row["unit"] for row in csv.DictReader(table)} == set(map(str, range(UNITS)))
    page.get_by_label("Format of the results").select_option("zip")
    zipfile.ZipFile(downloaded(page, "Download results", tmp_path)).extractall(tmp_path)
    publisher = ("--publisher", fleet.publisher.client.call("ping")["peer"])
    for proof in (tmp_path / f"job-{job[:12]}", downloaded(page, "Download report", tmp_path)):
        checked = local.p2pfleet("verify", proof, *publisher)
        assert checked.returncode == 0, checked.stdout + checked.stderr

    page.get_by_role("link", name="Network").click()
    expect(headline(page)).to_contain_text("1 was caught lying")
    expect(page.locator(".vertex.caught")).to_contain_text(f"node {LIAR}caught lying")
    expect(page.locator(".line.caught")).to_have_count(1)
    follow_the_liar_to_its_vote(fleet, page, job)
    page.route("**/api/view?*", lambda _: None)  # the click comes before the node is drawn
    page.get_by_label("Node", exact=True).select_option("0")
    page.get_by_role("link", name="Jobs").click()
    page.unroute("**/api/view?*")
    expect(page.get_by_role("region", name="Other publishers' jobs")).to_contain_text(MARKUP)
    assert page.locator("main img").count() == 0


def test_results_that_wait_for_their_lot_are_counted_apart(fleet, page):
    page.goto(fleet.url)
    summary = {"state": "active", "noun": "row", "total": 900, "exact": True, "left_s": 30}
    text, (_, state) = page.evaluate(
        """async (job) => {
            const { progressText, jobState } = await import("./jobs.js");
            return [progressText(job), jobState(job)];
        }""",
        {"summary": summary | {"done": 500, "final": 100}},
    )
    assert text == "500 of 900 rows · 100 final"
    assert state.endswith("left, plus checks")


@pytest.mark.parametrize(("nodes", "names"), [(1, 1), (16, 16), (40, 0)])
def test_the_graph_has_room_for_long_names_and_leaves_them_out_of_a_crowd(
    fleet, page, nodes, names
):
    page.goto(fleet.url)
    view = page.evaluate("import('./session.js').then((s) => s.request('api/view?page=network'))")
    peers = [f"peer-{number}" for number in range(nodes)]
    seen = {"address": "", "roles": [], "software": "", "found_by": "dht"}
    car = view["members"][1] | {"kind": "car", "car": {"place": "parked", "charge_pct": 100}}
    view["members"] = [
        car | {
            "key": peer, "peer": peer, "name": f"Car in the garage of house {number}",
            "peers": [seen | {"peer": other} for other in peers[number + 1 : number + 4]],
        }
        for number, peer in enumerate(peers)
    ]  # fmt: skip
    page.route("**/api/view?*", lambda asked: asked.fulfill(json=view | {"reputation": []}))

    expect(page.locator(".vertex.car")).to_have_count(nodes)
    expect(page.locator(".vertex .name")).to_have_count(names)
    for width in (1280, 360):
        page.set_viewport_size({"width": width, "height": 800})
        check_layout(page, f"graph-{nodes}")

    # Its peers may list a car for a while after it has left.
    for member in view["members"][1:]:
        member["car"] = {"place": "away", "charge_pct": 50}
    expect(page.get_by_role("group", name="with 0 connections")).to_be_visible()


@pytest.mark.long
def test_a_job_is_cancelled_and_retried_from_the_page(fleet, page):
    with paused(fleet, 0, 1, LIAR):
        job = submit(fleet, "small", 2)
        page.goto(f"{fleet.url}#page=job&job={job}")
        press(page, "Cancel job")
        expect(headline(page)).to_have_text("small: cancelled.")
        assert fleet.publisher.client.call("job", job=job)["state"] == "cancelled"
        press(page, "Retry missing units")
        page.wait_for_url(lambda url: job not in url)
        press(page, "Cancel job")
        (retry,) = fleet.publisher.client.call("job", job=job)["retries"]
        assert local.finished(fleet.publisher.client, retry)["state"] == "cancelled"
        expect(headline(page)).to_have_text("small: cancelled.")

    press(page, "Retry missing units")
    expect(headline(page)).to_contain_text(": done.")
    assert job not in page.url


def test_the_page_works_behind_nginx_with_https_under_a_path(fleet, page, tmp_path):
    job = submit(fleet, "proxied", 1)
    with https_proxy(tmp_path, Fleet(fleet.publisher.data_dir)) as url:
        page.goto(f"{url}#page=job&job={job}")
        expect(headline(page)).to_have_text("proxied: done.")
        assert page.url == f"{url.partition('?')[0]}#page=job&job={job}"
        page.reload()
        assert page.context.cookies() == []
        with downloaded(page, "Download results", tmp_path).open(encoding="utf-8-sig") as table:
            assert {row["unit"] for row in csv.DictReader(table)} == {"0"}
        page.goto("about:blank")


def test_requests_without_the_token_or_from_elsewhere_are_refused(fleet):
    bearer = {"Authorization": f"Bearer {fleet.token}"}
    with httpx.Client(base_url=fleet.base, trust_env=False, timeout=PATIENCE_S) as client:

        def pause(**headers):
            return client.post(
                "/api/actions/pause", json={"node": "1"}, headers=headers
            ).status_code

        assert pause() == 401
        assert pause(**bearer, Host="attacker.example") == 403
        assert pause(**bearer, Origin="http://attacker.example") == 403
        assert order(fleet.testnet.client(1))["kind"] == "auto"
        assert client.get("/metrics").status_code == 401
        text = client.get("/metrics", headers=bearer).text

    families = {family.name: family for family in text_string_to_metric_families(text)}
    assert all(name.startswith("p2pfleet_") for name in families)
    up = {sample.labels["node"]: sample.value for sample in families["p2pfleet_up"].samples}
    assert up == {"own": 1, "0": 1, "1": 1, "2": 1}


@pytest.mark.long
def test_a_testnet_node_is_frozen_killed_and_restarted(fleet, page):
    node = fleet.testnet.client(LIAR)
    before = node.call("ping")
    page.goto(fleet.url)
    row = (
        page.get_by_role("region", name="Nodes").get_by_role("row").filter(has_text=f"node {LIAR}")
    )
    expect(headline(page)).to_contain_text("4 of 4 nodes are up")

    press(page, f"Freeze node {LIAR}")
    expect(row).to_contain_text("Frozen")
    press(page, f"Thaw node {LIAR}")
    assert node.call("ping") == before
    press(page, f"Kill node {LIAR}")
    expect(row).to_contain_text("Stopped")
    assert not node.alive()
    press(page, f"Restart node {LIAR}")
    expect(headline(page)).to_contain_text("4 of 4 nodes are up")

    after = node.call("ping")
    assert after["peer"] == before["peer"]
    assert after["pid"] != before["pid"]


def test_the_page_outlives_the_node_and_fits_a_phone(fleet, page):
    page.set_viewport_size({"width": 360, "height": 740})
    for address in ("page=machine&node=1", "page=settings&node=1", "page=network", "page=jobs"):
        page.goto("about:blank")
        page.goto(f"{fleet.url}#{address}")
        expect(headline(page)).to_be_visible()
        assert page.evaluate("document.documentElement.scrollWidth") == 360, address

    fleet.publisher.stop()
    expect(headline(page)).to_have_text("No node is running.")
    expect(page.locator("code")).to_contain_text(f"p2pfleet run --data-dir {fleet.folder}")
    fleet.publisher.start()
    expect(headline(page)).to_contain_text("job")


@pytest.mark.long
def test_the_demo_is_shown_live_until_ctrl_c(page):
    with started("demo", "--ui", "--no-open", "--nodes", "3", "--json") as demo:
        lines = []
        while lines[-1:] not in (["}\n"], [""]):
            lines.append(demo.stdout.readline())
        found = json.loads("".join(lines))
        assert found["ok"]
        page.goto(found["url"])
        expect(page.get_by_role("progressbar")).to_have_attribute("aria-valuenow", "36")
        page.goto("about:blank")
        wait_until(
            "the project page shows the job",
            lambda: "Results for 36 items" in httpx.get(found["page"], trust_env=False).text,
        )
