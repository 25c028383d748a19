"""Chromium as a car's screen, paired on the dashboard, and as the node's own browser for a GPU."""

from __future__ import annotations

import io
import re

import psutil
import pytest
import zxingcpp
from PIL import Image
from playwright.sync_api import expect

from p2pfleet.config.devices import DevicesConfig
from p2pfleet.node.tabs import own_browser
from p2pfleet.resources import resource_path
from p2pfleet.testnet.demo.answers import compare
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.adapters.browser.real_tab import CACHE, ENGINE, shows, start_tab
from tests.e2e.dashboard.conftest import press
from tests.e2e.local import document, finished
from tests.e2e.small_network import small_network
from tests.sandbox.guarded import ended, guarded
from tests.support.browser.dashboard import check_layout, visit
from tests.support.e2e.cars import CAR, broker, tesla  # noqa: F401
from tests.support.node.devices import completes, submit, two_nodes
from tests.support.waiting import until, wait_until
from tests.ui.browser import MISSING, find_chromium

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.skipif(find_chromium() is None, reason=MISSING),
    pytest.mark.skipif(not ENGINE.is_dir(), reason="no engine for tabs: run `make fetch`"),
]
DIGITS = resource_path("testnet", "jobs", "digits")


@pytest.fixture(autouse=True)
def _engine(monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(CACHE))


def test_a_cars_screen_is_paired_computes_stops_on_a_drive_and_is_removed(
    tmp_path, browser, page, broker, tesla  # noqa: F811
):  # fmt: skip
    with small_network(tmp_path / "net") as net:
        car = net.volunteer(CAR % broker.port, devices_only=True)
        tesla.parks()
        with serving(Fleet(car.node.data_dir)) as served:
            visit(page, f"{served.url}#page=settings", 360)
            press(page, "Pair a device")
            picture = Image.open(io.BytesIO(page.locator("svg.qr").screenshot()))
            check_layout(page, "pairing")
            (code,) = zxingcpp.read_barcodes(picture)
            screen = start_tab(browser, code.text)
            card = page.get_by_role("region", name="Your devices")
            expect(card).to_contain_text("Ready")
            expect(card.locator("svg.qr")).to_have_count(0)

            job = net.submit(DIGITS / "digits.onnx", [DIGITS / "digits.npz"], split="0:50")
            wait_until("the tab computes", lambda: car.status()["executed"])
            tesla.say(shift_state="D")
            shows(screen, "detail", "the car is being driven")
            expect(card).to_contain_text("Paused")
            tesla.parks()
            screen.reload()
            screen.click("#start")
            assert finished(net.owner.client, job)["state"] == "completed"
            results = tmp_path / "results"
            document("job", "results", job, "--output", results, "--data-dir", net.owner.data_dir)
            assert compare(results, DIGITS, 50).equal
            assert net.records()[car.peer][1] == 0
            assert not car.children()
            (device,) = document("devices", "--data-dir", car.node.data_dir)["paired"]
            assert device["units"] >= 36

            visit(page, f"{served.url}#page=settings", 1152)
            expect(card).to_contain_text(str(device["units"]))
            check_layout(page, "devices")
            card.get_by_role("button", name=re.compile("Remove")).click()
            shows(screen, "detail", "removed")
            expect(card.get_by_role("table")).to_have_count(0)
            screen.context.close()
            page.goto("about:blank")


@pytest.mark.long
@pytest.mark.parametrize("only", [True, False])
@guarded(300)
async def test_the_nodes_own_browser_without_a_gpu_computes_only_if_nothing_else_may(
    tmp_path, monkeypatch, caplog, only
):
    caplog.set_level("INFO")
    settings = {"devices": DevicesConfig(gpu=True, only=only), "slow_s": 0.1}
    async with two_nodes(tmp_path, **settings) as (publisher, volunteer, _):
        view = volunteer.machine.browser.view
        monkeypatch.setattr(own_browser, "IDLE_S", 600)
        volunteer.machine.tabs.slots.browser.ask()  # or the native slot could finish first
        await until(lambda: (view()["tabs"] and view()["state"] == "ready") or view()["problem"])
        if view()["problem"]:
            pytest.skip(view()["problem"])
        browsers = [one for one in psutil.Process().children() if "--headless" in one.cmdline()]
        await completes(publisher, await submit(publisher, tmp_path, batch=1))
        assert (view()["units"] >= 24, "skips job" in caplog.text) == (only, not only)
        assert "software adapter" in view()["probe"]["verdict"]
    assert browsers
    assert all(map(ended, browsers))
