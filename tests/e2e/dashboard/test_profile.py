"""The owner makes a running node a car, and a computer again, at a phone's width."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from p2pfleet.config.editing import set_keys
from p2pfleet.config.node_file import load_config
from p2pfleet.ui import pages
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.e2e.dashboard.conftest import press
from tests.e2e.local import document, node, p2pfleet
from tests.support.browser.dashboard import check_layout, visit
from tests.support.cli.machine import project
from tests.ui.browser import MISSING, find_chromium

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(find_chromium() is None, reason=MISSING)]


@pytest.fixture
def member(tmp_path):
    home, link = tmp_path / "home", project(tmp_path, page="http://127.0.0.1:9")
    document("join", link, "--agree", "--data-dir", home)
    set_keys(home, {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False})
    return home


@pytest.mark.long
def test_a_node_becomes_a_car_and_back(page, member, monkeypatch) -> None:
    monkeypatch.setattr(pages, "_doctor", lambda _: [])

    def pauses_for_driving() -> bool:
        return load_config(None, data_dir=member).energy.pause_on_drive

    with node(member, "run", "--data-dir", member) as running, serving(Fleet(member)) as served:
        running.client.call("configure", min_soc_pct=20, daily_mb=500)
        visit(page, served.url, 375)
        card = page.get_by_role("region", name="Kind of machine")
        page.get_by_role("link", name="Settings", exact=True).click()
        press(page, "Set it up as a car…")
        expect(card).to_contain_text("Pauses below 60 % charge")
        expect(card).to_contain_text("energy.min_soc_pct")
        card.get_by_text("The whole agreement").click()
        check_layout(page, "profile")
        assert not pauses_for_driving()
        press(page, "Agree, and apply the car's rules")
        expect(page.locator("#toast")).to_contain_text("The node restarts")
        page.get_by_role("link", name="Settings", exact=True).click()
        expect(card).to_contain_text("A computer in or beside a car")
        values = running.client.call("settings")["values"]
        assert (values["min_soc_pct"], values["daily_mb"]) == (60, 500)

        press(page, "It is no longer in a car…")
        expect(card).to_contain_text("no longer pauses for driving")
        press(page, "Cancel")
        press(page, "It is no longer in a car…")
        expect(card).to_contain_text("no longer pauses for driving")
        assert pauses_for_driving()
        press(page, "Agree, and remove the car's rules")
        expect(card).to_contain_text("A desktop, laptop or server")
        assert running.client.call("settings")["values"]["pause_on_drive"] is False


def test_a_node_that_reads_another_file_is_not_said_to_have_changed(member, tmp_path) -> None:
    text = (member / "node.toml").read_text()
    (tmp_path / "other.toml").write_text(text)

    with node(member, "run", "--data-dir", member, "--profile", tmp_path / "other.toml"):
        done = p2pfleet("profile", "vehicle", "--agree", "--data-dir", member)

    assert (done.returncode, "other.toml" in done.stderr) == (2, True)
    assert (member / "node.toml").read_text() == text
