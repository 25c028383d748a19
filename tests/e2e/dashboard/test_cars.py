"""The Network page publishes a job on a testnet, and drives a car off while the job runs."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.node.signals import Interruptions
from p2pfleet.ui import example_job
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.e2e import local
from tests.e2e.dashboard.conftest import headline, press
from tests.support.browser.dashboard import check_layout, visit
from tests.support.waiting import wait_until
from tests.ui.browser import MISSING, find_chromium

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(find_chromium() is None, reason=MISSING)]

NAMES = ("Laptop in the library", "Desktop in the physics lab", "Car in the garage", "Old tower")
CAR, LIAR = NAMES[2:]
DAY_MS = 86_400_000


@pytest.fixture
def network(tmp_path, monkeypatch):
    monkeypatch.setattr(example_job, "LASTS_S", 0.0)  # one unit for each volunteer
    made = local.local_network(tmp_path / "net")
    try:
        made.up(4, 1, Interruptions(), while_we_live=True, cars=1, names=NAMES)
        yield made
    finally:
        made.down(Interruptions())


@pytest.mark.long
def test_a_car_drives_off_during_a_job_and_computes_again_when_parked(network, page, tmp_path):
    first, second, car, liar = (ControlClient(network.folder(number)) for number in range(4))
    peers = [node.peer for node in network.nodes]
    publisher = ControlClient(tmp_path / "publisher")
    vertex = page.locator(".vertex").filter(has_text=CAR)
    graph = page.locator(".graph")
    discovery = page.get_by_role("region", name="Discovery and gossip").get_by_role("row")

    def publish():
        sent = []
        page.on("request", lambda one: sent.append(one.url))
        with page.expect_response("**/api/actions/publish") as answer:
            page.get_by_role("button", name="Publish a job").dblclick()
        assert sum(one.endswith("/publish") for one in sent) == 1
        return answer.value.json()["job"]

    def voters(job):
        """Wait for a job's end, and return its units and each volunteer's accepted votes."""
        view = local.finished(publisher, job)
        assert (view["state"], view["settled"]) == ("completed", view["units"])
        shares = publisher.call("account", job=job)["shares"]
        return view["units"], {one["peer"]: one["votes"] for one in shares if one["votes"]}

    with serving(Fleet(tmp_path / "publisher", network)) as served:
        visit(page, f"{served.url}#page=jobs", 1280)
        expect(headline(page)).to_have_text("No publisher is running.")
        page.get_by_role("link", name="Show the testnet").click()
        expect(headline(page)).to_have_text("4 of 4 nodes are up.")
        expect(vertex).to_contain_text("parked80")
        expect(vertex.get_by_role("img", name="car")).to_be_visible()
        expect(discovery.nth(2)).to_contain_text(f"bootstrap address: {NAMES[0]}")

        # Only the car claims units, and it cannot finish them before it leaves.
        for node in (first, second, liar):
            node.call("pause")
        with local.sandboxes_stopped(car):
            job = publish()
            wait_until("the car has claims", lambda: publisher.call("job", job=job)["running"])
            expect(vertex).to_contain_text("computing")
            expect(graph).to_have_attribute("aria-label", "5 nodes with 10 connections")
            expect(graph.locator(".hop")).to_have_count(4)
            press(page, f"Drive off {CAR}")
            expect(vertex).to_contain_text("driving")
            wait_until("it has no connection", lambda: not car.call("peers"))
        executed = car.call("status")["executed"]
        assert "the car is being driven" in vertex.get_attribute("title")
        expect(graph).to_have_attribute("aria-label", "5 nodes with 6 connections")
        # Gossip may have reached a node through the car, whose arrows have gone too.
        sources = [node.call("job", job=job)["heard"]["from"] for node in (first, second, liar)]
        expect(graph.locator(".hop")).to_have_count(sum(one != peers[2] for one in sources))

        for node in (first, liar):  # with only two volunteers, the liar is sure to get a unit
            node.call("resume")
        expect(page.locator(".vertex.caught")).to_have_text(f"{LIAR}caught lying")
        liar.call("pause")
        second.call("resume")
        _, votes = voters(job)
        assert votes.keys() <= {peers[0], peers[1]}
        assert votes[peers[0]] > 0
        assert car.call("status")["executed"] == executed

        second.call("pause")  # so a quorum needs the car
        press(page, f"Park {CAR}")
        expect(vertex).to_contain_text("parked")
        units, votes = voters(again := publish())
        assert votes == {peers[0]: units, peers[2]: units}
        assert car.call("status")["executed"] >= executed + units
        heard = first.call("job", job=again)["heard"]
        source = "publisher" if heard["from"] not in peers else NAMES[peers.index(heard["from"])]
        expect(discovery.nth(2).get_by_role("cell").last).to_contain_text(f": {source}")

        for button in ("Publish a job", f"Drive off {CAR}", f"Kill {LIAR}"):
            expect(page.get_by_role("button", name=button)).to_be_in_viewport(ratio=1)
        for width in (1280, 360):
            page.set_viewport_size({"width": width, "height": 800})
            check_layout(page, "cars")

        page.get_by_role("list", name="Controls").get_by_role("link", name=CAR).click()
        expect(page.get_by_text("whose clock runs 60 times as fast")).to_be_visible()
        car.call("pause", for_ms=DAY_MS)
        assert DAY_MS / 2 < car.call("status")["resumes_ms"] <= DAY_MS
        page.goto("about:blank")

    assert not publisher.alive()
    assert local.p2pfleet("testnet", "status", "--dir", network.directory).returncode == 0
