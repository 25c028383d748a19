"""The dashboard of a machine without a native sandbox: its work, its GPU and its trust."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace
from playwright.sync_api import expect

from p2pfleet.config.devices import DevicesConfig
from p2pfleet.config.node_file import load_config
from p2pfleet.node.app import open_node
from p2pfleet.node.data_dir import join_network
from p2pfleet.node.project.description import put_project
from p2pfleet.node.tabs.own_browser import OwnBrowser
from p2pfleet.ports.gpus import FoundGpus
from p2pfleet.runtime.executor.gpu_slots import Gpu, NativeGpus
from p2pfleet.ui import pages
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.core.samples import BOB
from tests.e2e.dashboard.conftest import MARKUP, press
from tests.e2e.local import p2pfleet
from tests.node.trusting import Owner
from tests.sandbox.guarded import guarded
from tests.support.browser.dashboard import check_layout, visit
from tests.support.node.devices import config
from tests.support.node.own_browser import leave_linux  # noqa: F401
from tests.ui.browser import MISSING, chromium, find_chromium

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(find_chromium() is None, reason=MISSING)]


@guarded(300)
async def test_trust_is_given_and_ended(tmp_path, leave_linux, monkeypatch) -> None:  # noqa: F811
    monkeypatch.undo()  # the installed browser shows the page
    monkeypatch.setattr(OwnBrowser, "run", staticmethod(trio.sleep_forever))
    monkeypatch.setattr(pages, "_doctor", lambda _: [])
    leave_linux()
    owner, folder = Owner(tmp_path / "p"), tmp_path / "v"
    join_network(folder, owner.network)
    put_project(folder, owner.lists(owner.peer, BOB, download_mb=2000, memory_mb=2000), None)

    def use() -> None:
        assert f"{MARKUP} did not pass" in p2pfleet("status", "--data-dir", folder).stdout
        with chromium() as browser, serving(Fleet(folder)) as served:
            page = browser.new_page()
            page.on("dialog", lambda dialog: dialog.accept())
            visit(page, served.url, 360)
            expect(page.locator("main")).to_contain_text("no GPU has passed")
            check_layout(page, "abilities")
            page.get_by_role("link", name="Trust the project").click()
            expect(page.get_by_role("region", name="GPU")).to_contain_text(MARKUP)
            expect(page.get_by_role("region", name="GPU")).to_contain_text("75 % of the work")
            expect(page.get_by_role("region", name="GPU")).to_contain_text("It did not pass")
            expect(page.get_by_role("region", name="GPU")).to_contain_text(f"cuda:0 ({MARKUP})")
            expect(page.get_by_role("region", name="GPU")).to_contain_text("25 % of the work")
            check_layout(page, "trust")
            card = page.get_by_role("region", name="Trust")
            press(page, "Trust these publishers")
            expect(card).to_contain_text("No sandbox")
            assert node.machine.trusted == {owner.peer, BOB}
            press(page, "End the trust")
            expect(card).to_contain_text("Not trusted")
            assert not node.machine.trusted
            press(page, "Turn the GPU off")
            expect(page.locator("#toast")).to_contain_text("Saved")

    (folder / "node.toml").write_text("gpu = true\n")
    theirs = replace(config(folder, devices=DevicesConfig(gpu=True)), network=owner.network)
    async with open_node(theirs) as node:
        node.machine.browser.probe = {"adapter": MARKUP, "passed": False, "verdict": "it errs"}
        node.machine.tabs.slots.all_units, node.machine.tabs.slots.browser.gpu_units = 4, 3
        node.machine.workers.gpus = native = NativeGpus(None, node.machine.trusts)
        native.found, native.present = FoundGpus("2.4"), [Gpu("cuda:0", MARKUP, units=1)]
        await trio.to_thread.run_sync(use)
    assert not load_config(None, data_dir=folder).devices.gpu
