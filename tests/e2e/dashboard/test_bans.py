"""A project's owner bans a volunteer and a block of visitors, on real nodes."""

from __future__ import annotations

import os
from types import SimpleNamespace
from unittest.mock import patch

import httpx
import pytest
from playwright.sync_api import expect

from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.project import make_project
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.adapters.browser.real_tab import CACHE, ENGINE, start_tab
from tests.adapters.browser.scripted_tab import onnx_compute
from tests.e2e import local
from tests.e2e.dashboard.conftest import MARKUP, press
from tests.e2e.local import document, local_network
from tests.e2e.tabs.gateway import GATEWAY, scripted_tabs, submit_digits, wrong_digits
from tests.ports import free_port
from tests.support.browser.dashboard import check_layout, visit
from tests.support.waiting import wait_until
from tests.ui.browser import MISSING, find_chromium

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.skipif(find_chromium() is None, reason=MISSING),
    pytest.mark.skipif(not ENGINE.is_dir(), reason="no engine for tabs: run `make fetch`"),
]


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """An owner that serves visitors, and the volunteers ``MARKUP`` (0) and Bodhi (1)."""
    port = free_port()
    network = local_network(tmp_path_factory.mktemp("bans") / "net")
    url, interruptions = f"http://127.0.0.1:{port}", Interruptions()
    home = make_project(network, 2, name="Birds", page=url)
    (home / "node.toml").write_text(GATEWAY.format(port=port) + "page_proxies = []\n")
    try:
        network.up(2, 0, interruptions, while_we_live=True, names=[MARKUP, "Bodhi"])
        with (
            patch.dict(os.environ, XDG_CACHE_HOME=str(CACHE)),  # it has the engine
            local.node(home, "run", "--data-dir", home, "--network", network.network_file) as node,
        ):
            wait_until("the page", lambda: "project page: listening" in node.log())
            wait_until("both names", lambda: len(node.client.call("names")) == 2)
            yield SimpleNamespace(network=network, gateway=node, url=url)
    finally:
        network.down(interruptions)


def command(project, *words):
    return document("project", *words, "--data-dir", project.gateway.data_dir)


def public_page(project) -> str:
    try:
        return httpx.get(project.url, trust_env=False).raise_for_status().text
    except httpx.HTTPError:
        return ""


def test_a_banned_volunteer_is_told_counts_for_nothing_and_returns(project, tmp_path):
    node = project.gateway

    def bodhi():
        return project.network.ask(1, "status")

    wrong_digits(node, submit_digits(node, 300), tmp_path / "first")
    wait_until("the page names it", lambda: "Bodhi" in public_page(project))
    assert command(project, "ban", "Bodhi")["banned"]["peer"] == bodhi()["peer"]
    wait_until("the name has gone", lambda: "Bodhi" not in (public_page(project) or "Bodhi"))

    node.stop()
    node.start()
    job = submit_digits(node, quorum=2)
    wait_until("it knows why", lambda: "banned" in bodhi()["reason"])
    wait_until("the other one votes", lambda: node.client.call("job", job=job)["votes"])
    view, executed = node.client.call("job", job=job), bodhi()["executed"]
    assert (view["certified"], view["settled"]) == (0, 0)

    command(project, "unban", "Bodhi")
    wrong, basis = wrong_digits(node, job, tmp_path / "second")
    assert (wrong, basis["settled"]) == (0, 36)
    assert bodhi()["executed"] - executed >= 18
    wait_until("the name is back", lambda: "Bodhi" in public_page(project))


def test_a_volunteers_dashboard_offers_nothing_that_only_publishers_can_use(project, page):
    with serving(Fleet(project.network.folder(1))) as served:
        visit(page, f"{served.url}#page=jobs", 360)
        expect(page.get_by_text("does not list this node as a publisher")).to_be_visible()
        assert page.get_by_text("p2pfleet submit").count() == 0
        check_layout(page, "volunteer-jobs")
        page.get_by_role("link", name="Network").click()
        expect(page.get_by_role("region", name="Peers")).to_be_visible()
        assert page.get_by_text("Reputation").count() == 0
        page.goto("about:blank")


@pytest.mark.long
def test_the_dashboard_bans_and_unbans_a_block_and_a_volunteer(project, browser, page):
    addresses = ["11.0.0.1", "11.0.0.2", "2a00:1:2:3::4"]
    with (
        scripted_tabs(project, [onnx_compute()] * 3, addresses) as tabs,
        serving(Fleet(project.gateway.data_dir)) as served,
    ):
        blocks = command(project, "volunteers")["blocks"]
        assert [(one["block"], one["tabs"]) for one in blocks] == [
            ("11.0.0.0/24", 2),
            ("2a00:1:2::/48", 1),
        ]
        visit(page, f"{served.url}#page=network", 360)
        card = page.get_by_role("region", name="Volunteers")
        press(page, "Ban the visitors from 11.0.0.0/24")
        wait_until("both are dismissed", lambda: all("banned" in tab.refused for tab in tabs[:2]))
        assert not tabs[2].refused

        card.get_by_role("button", name=f"Ban {MARKUP}").click()
        expect(card.get_by_role("button", name=f"Unban {MARKUP}")).to_be_visible()
        expect(card.get_by_label("IP address")).to_be_hidden()
        card.get_by_text("Ban by name").click()
        card.get_by_label("IP address").fill("127.0.0.9")
        card.get_by_label("Reason").fill(MARKUP)
        press(page, "Ban")
        expect(card).to_contain_text("127.0.0.0/24")
        for width in (360, 1280):
            page.set_viewport_size({"width": width, "height": 800})
            check_layout(page, "bans")
        assert [one["reason"] for one in command(project, "bans")["bans"]] == [MARKUP, "", ""]
        assert "11.0.0" not in (public_page(project) or "11.0.0")

        visitor = start_tab(browser, f"{project.url}/tab/")
        expect(visitor.locator("body")).to_contain_text("has banned visitors from your network")
        visitor.close()
        for who in ("the visitors from 127.0.0.0/24", "the visitors from 11.0.0.0/24", MARKUP):
            button = card.get_by_role("button", name=f"Unban {who}")
            button.click()
            expect(button).to_have_count(0)
        visitor = start_tab(browser, f"{project.url}/tab/")
        wait_until("it is admitted", lambda: len(command(project, "volunteers")["blocks"]) == 3)
        visitor.close()
    assert command(project, "bans") == {"bans": []}
