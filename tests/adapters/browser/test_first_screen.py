"""From a project's page into a tab, and what the tab asks of the browser. In Chromium."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import numpy as np
import pytest
from onnx import TensorProto, helper

from p2pfleet.adapters.browser import VISITORS_SOCKET
from p2pfleet.ports.tabs import TabFigures
from p2pfleet.ui.public.content import Figures, Tabs
from p2pfleet.ui.public.render import render
from tests.cli import fake_node
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.support.browser.dashboard import check_looks
from tests.support.browser.pages import BATTERY, MATMUL, computes_correctly, page_of
from tests.support.browser.public_page import describe

from .gateway import gateway, loaded, until_ready, work_of
from .real_tab import ENGINE, PHONE, on_first_screen, open_tab, press, tab_browser, threaded_browser

MODEL_BYTES = 10**7
SCREENS = [(360, 740), (360, 620), (740, 360), (773, 601), (1180, 600), (1920, 1080)]
NO_STORAGE = """
const refuse = () => { throw new DOMException("blocked", "SecurityError"); };
for (const name of ["localStorage", "sessionStorage", "indexedDB", "caches"])
  Object.defineProperty(window, name, { get: refuse });
Object.defineProperty(document, "cookie", { get: refuse, set: refuse });
if (navigator.locks) navigator.locks.request = async () => refuse();
"""
FOUR_CORES = 'Object.defineProperty(navigator, "hardwareConcurrency", { value: 4 });'
HELD = "navigator.locks.query().then(({ held }) => held.length)"


@asynccontextmanager
async def project(folder: Path) -> AsyncIterator[tuple]:
    """Yield a gateway, the address of its project's page, and a browser."""
    describe(folder)
    tabs = {"online": 0, "download_bytes": MODEL_BYTES}
    settings = {"visitors": True, "download_bytes": MODEL_BYTES, "engine_folder": ENGINE}
    with fake_node.serving(folder) as node, page_of(folder) as place:
        node.answers["public"] = lambda _: {"online": 0, "jobs": [], "work": None, "visitors": tabs}
        async with (
            gateway(folder / VISITORS_SOCKET, **settings) as there,
            threaded_browser() as browser,
        ):
            yield there, f"http://127.0.0.1:{place[1]}/", browser


async def opened(browser, url: str, script: str = "", changes=None, **context):
    page = await browser.call(open_tab, browser.browser, "about:blank", changes, **context)
    await browser.call(page.add_init_script, script)
    await browser.call(page.goto, url)
    return page


def test_start_and_its_terms_are_on_the_first_screen(tmp_path: Path) -> None:
    longest = describe(tmp_path, name=("Weather logbooks of the Atlantic " * 3)[:80])
    html = render(longest, Figures(0, (), None, Tabs(0, 2**30)), 0, live=True).decode()
    with tab_browser() as browser:
        page = browser.new_page()
        page.set_content(html)
        page.evaluate("document.documentElement.classList.add('knows-battery')")
        for width, height in SCREENS:
            page.set_viewport_size({"width": width, "height": height})
            assert on_first_screen(page, "#start"), (width, height)
            assert on_first_screen(page, "#terms"), (width, height)
            assert page.evaluate("document.documentElement.scrollWidth") == width


def test_a_phone_gets_no_installer_and_a_page_says_that_its_server_is_gone(tmp_path: Path) -> None:
    describe(tmp_path, purpose="Which birds sing here?")
    figures = {
        "online": 1,
        "jobs": [],
        "work": None,
        "visitors": {"online": 2, "download_bytes": 1},
    }
    with tab_browser() as browser:
        with fake_node.serving(tmp_path) as node, page_of(tmp_path) as place:
            node.answers["public"] = lambda _: figures
            url = f"http://127.0.0.1:{place[1]}/"
            phone = open_tab(browser, url, user_agent="Mozilla/5.0 (iPhone)", **PHONE)
            assert on_first_screen(phone, "#start")
            assert not any(one.is_visible() for one in phone.locator("pre").all())
            check_looks(phone, "public-phone", injected="img")
            page = open_tab(browser, url)
            assert any(one.is_visible() for one in page.locator("pre").all())
            assert "Machines online\n3" in page.inner_text("body")
        page.locator("#gone").wait_for()
        assert not page.is_visible("#start")
        assert "right now" not in page.inner_text("body")
        check_looks(page, "public-gone", injected="img")


@guarded(300)
async def test_one_press_starts_without_storage_and_no_link_does(tmp_path: Path) -> None:
    async with project(tmp_path) as (there, secure, browser):
        url = secure.replace("127.0.0.1", "lan.test")
        page = await opened(browser, url, NO_STORAGE + FOUR_CORES, **PHONE)
        start = await browser.call(page.evaluate, "document.getElementById('start').href")
        await browser.call(press, page, "#start")
        await computes_correctly(await loaded(await there.tabs.receive(), work_of(MATMUL)))
        assert await browser.call(page.is_visible, "#plain-http")
        assert not await browser.call(page.is_visible, "#cores")

        async def stays_idle(action, *arguments, **options) -> None:
            await browser.call(action, *arguments, wait_until="networkidle", **options)
            assert await browser.call(page.inner_text, "#state") == "Not started"

        await stays_idle(page.reload)
        for link, referer in (
            (start, None),
            (start, "http://other.test/"),
            (start, f"{url}~somebody/"),
            (start.replace(f"={MODEL_BYTES}", f"={MODEL_BYTES - 1}"), url),
        ):
            await stays_idle(page.goto, link, referer=referer)


@pytest.mark.long
@guarded(300)
async def test_a_started_tab_keeps_the_browser_and_a_phones_screen_awake() -> None:
    async with gateway(engine_folder=ENGINE) as there, threaded_browser() as browser:
        page = await opened(browser, there.url, BATTERY, **PHONE)

        async def holds(web_locks: int, screen_locks: int) -> None:
            while await browser.call(page.evaluate, f"Promise.all([{HELD}, locks])") != [
                web_locks,
                screen_locks,
            ]:
                await browser.call(page.wait_for_timeout, 50)

        await holds(0, 0)
        await browser.call(page.click, "#start")
        await holds(1, 1)
        await browser.call(page.evaluate, "plug(false)")
        await holds(1, 0)
        await browser.call(page.uncheck, "#battery")
        await holds(1, 1)
        await browser.call(page.click, "#stop")
        await holds(0, 0)

        assert await browser.call(page.is_checked, "#gpu")
        safari = await opened(browser, there.url, "delete Navigator.prototype.userAgentData;")
        assert not await browser.call(safari.is_checked, "#gpu")
        assert not await browser.call(safari.is_checked, "#awake")
        assert not await browser.call(safari.evaluate, "crossOriginIsolated"), "it is no visitor"


@pytest.mark.long
@guarded(300)
async def test_a_visitors_screen_stays_on_only_while_there_is_work(tmp_path: Path) -> None:
    async with project(tmp_path) as (there, url, browser):
        brief = {"main.js": ("AWAKE_TICKS = 30", "AWAKE_TICKS = 1")}
        page = await opened(browser, url, BATTERY, brief, **PHONE)
        await browser.call(press, page, "#start")
        tab = await there.tabs.receive()
        await until_ready(tab)
        tab.show("It <b>generates</b> text.", "No open job suits this tab")
        await browser.shows(page, "state", "No open job suits this tab")
        await browser.shows(page, "detail", "It <b>generates</b> text.")
        assert await browser.call(page.evaluate, "[locks, awake.checked]") == [0, True]
        for _ in range(2):
            child = await loaded(tab, work_of(MATMUL))
            while await browser.call(page.evaluate, "locks") != 1:
                await computes_correctly(child)
            while await browser.call(page.evaluate, "locks") != 0:
                await browser.call(page.wait_for_timeout, 50)
        assert await browser.call(page.inner_text, "#state") == "No open job suits this tab"


def layers() -> bytes:
    """A convolution, a matrix product and a softmax, large enough to be split among threads."""
    random = np.random.default_rng(1).standard_normal
    nodes = [
        helper.make_node("Conv", ["x", "kernel"], ["features"], pads=[1] * 4),
        helper.make_node("MatMul", ["features", "matrix"], ["scores"]),
        helper.make_node("Softmax", ["scores"], ["y"]),
    ]
    weights = {"kernel": random((32, 16, 3, 3), np.float32), "matrix": random((64, 64), np.float32)}
    x, y = ("x", TensorProto.FLOAT, [1, 16, 64, 64]), ("y", TensorProto.FLOAT, [1, 32, 64, 64])
    return models.model(nodes, [x], [y], weights)


@pytest.mark.parametrize("threads_start", [True, False])
@guarded(300)
async def test_more_cores_give_the_same_bytes_under_the_same_key(tmp_path, threads_start) -> None:
    item = models.bundle(x=np.random.default_rng(2).standard_normal((1, 16, 64, 64), np.float32))
    line = "limitMemory(job.memory);"
    changes = None if threads_start else {"worker.js": (line, f"{line} self.Worker = undefined;")}
    async with project(tmp_path) as (there, url, browser):
        page = await opened(browser, url, FOUR_CORES, changes)
        await browser.call(page.click, "#start")
        child = await loaded(await there.tabs.receive(), work_of(layers()))
        alone = await child.execute(item)
        await browser.call(page.select_option, "#cores", "3")
        assert (await child.execute(item)).outputs == alone.outputs
        assert len(there.connected) == 1
        if threads_start:
            await browser.shows(page, "device", "3 cores")
            await browser.call(page.wait_for_timeout, 1)
            assert sum("ort.wasm" in worker.url for worker in page.workers) == 2
            await browser.call(page.click, "#stop")
            while page.workers:
                await browser.call(page.wait_for_timeout, 50)
        else:
            await browser.shows(page, "cores-note", "uses one")
            assert await browser.call(page.input_value, "#cores") == "1"


@guarded(300)
async def test_a_tab_still_shows_what_it_computed_under_earlier_keys() -> None:
    async with gateway(engine_folder=ENGINE) as there, threaded_browser() as browser:
        page = await browser.start_tab(there.url)
        tab, shown = await there.tabs.receive(), []
        for key, did in enumerate(["9 texts", "8 prompts", "7 texts", "6 texts", "5 texts"]):
            tab.remember(f"key{key}")
            tab.show_figures(TabFigures("about 1 item", "", 0))
            tab.show_figures(TabFigures(did, "", 0))
            await browser.shows(page, "did", did)
            shown.append(await browser.call(page.inner_text, "#did"))
        await browser.call(page.reload)
        await browser.call(page.focus, "#start")
        await browser.call(page.keyboard.press, "Enter")
        tab = await there.tabs.receive()
        tab.remember("after a restart")
        tab.show_figures(TabFigures("4 texts", "", 0))
        await browser.shows(page, "did", "5 texts, then 4 texts")
        assert await browser.call(page.evaluate, "document.activeElement.id") == "stop"
    assert shown[:2] == ["9 texts", "9 texts, then 8 prompts"]
    assert shown[-1] == "8 prompts, then 7 texts, then 6 texts, then 5 texts, and more before that"
