"""Open a tab in headless Chromium and press Start.

In a test without trio::

    with tab_browser() as browser:
        page = start_tab(browser, url)

With trio, where Playwright gets a thread of its own::

    async with threaded_browser() as browser:
        page = await browser.start_tab(url)
        await browser.call(page.reload)

The node must find the engine: give it ``engine_folder=ENGINE``, or ``XDG_CACHE_HOME=CACHE``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from playwright.sync_api import Browser, Page, Route, expect

from p2pfleet.adapters.browser import engine
from p2pfleet.adapters.browser.site import SCRIPT
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system.nurseries import background
from tests.debian import NoProgram
from tests.ui.browser import MISSING, chromium, find_chromium

CACHE = Path(__file__).parents[3] / ".cache"
ENGINE = CACHE / "p2pfleet" / "browser"
PATIENCE_MS = 120_000
PHONE = {"viewport": {"width": 360, "height": 740}, "is_mobile": True, "has_touch": True}
Changes = dict[str, tuple[str, str]]
"""For a module of the script, a text and its replacement."""


def fetch() -> None:
    """Download the engine. Raises :class:`NoProgram`."""
    try:
        engine.fetch_engine(ENGINE)
    except P2pfleetError as error:
        raise NoProgram(str(error)) from None


def needs_tabs() -> None:
    """Skip the test without Chromium or the engine."""
    if find_chromium() is None:
        pytest.skip(MISSING)
    if not (ENGINE / engine.VERSION).is_dir():
        pytest.skip("the engine for tabs is missing: run `make fetch`")
    # Every gateway in this process would unpack and hash the files again.
    attempts = engine._attempts.setdefault(ENGINE, engine._Attempts())
    attempts.unstored = attempts.unstored or engine.cached_engine(ENGINE)


@contextmanager
def tab_browser(webgpu: bool = False) -> Iterator[Browser]:
    """Yield a browser, or skip the test. With ``webgpu`` it has the software adapter.

    A tab uses that adapter only if its address has ``#gpu=force``. Names that end in ``.test``
    lead to loopback, and are no secure context.
    """
    needs_tabs()
    with chromium("--enable-unsafe-webgpu" if webgpu else "--disable-gpu") as browser:
        yield browser


def open_tab(browser: Browser, url: str, changes: Changes | None = None, **context: Any) -> Page:
    """Open ``url`` in a profile of its own, with ``changes`` to the script."""
    page = browser.new_context(**context).new_page()
    page.set_default_timeout(PATIENCE_MS)
    for name, (old, new) in (changes or {}).items():
        source = (SCRIPT / name).read_text(encoding="utf-8")
        assert old in source, f"{name} does not have {old!r}"

        def serve(route: Route, _: object, body: str = source.replace(old, new)) -> None:
            isolated = {"Cross-Origin-Embedder-Policy": "require-corp"}
            route.fulfill(body=body, content_type="text/javascript", headers=isolated)

        page.context.route(f"**/script-*/{name}", serve)
    page.goto(url)
    return page


def start_tab(browser: Browser, url: str, changes: Changes | None = None, **context: Any) -> Page:
    """As :func:`open_tab`, then press Start, on a tab's page or on a project's.

    Playwright serves a changed module only while one of its calls is waiting, such as
    ``page.wait_for_timeout``. :func:`threaded_browser` sees to that.
    """
    page = open_tab(browser, url, changes, **context)
    page.click("#start")
    return page


def on_first_screen(page: Page, selector: str) -> bool:
    """Whether all of an element is visible without scrolling."""
    box, screen = page.locator(selector).bounding_box(), page.viewport_size
    return box["y"] >= 0 and box["y"] + box["height"] <= screen["height"]


def press(page: Page, selector: str) -> None:
    """Touch an element of the first screen. Playwright's own ``click`` would scroll to it."""
    assert on_first_screen(page, selector)
    box = page.locator(selector).bounding_box()
    with page.expect_navigation():
        page.touchscreen.tap(box["x"] + box["width"] / 2, box["y"] + box["height"] / 2)


def shows(page: Page, part: str, text: Any) -> None:
    """Wait until the element with the id ``part`` contains a text or a pattern."""
    expect(page.locator(f"#{part}")).to_contain_text(text, timeout=PATIENCE_MS)


class ThreadedBrowser:
    browser: Browser

    def __init__(self, thread: ThreadPoolExecutor) -> None:
        self._thread = thread

    async def call(self, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Call a function of Playwright in its thread."""
        return await trio.to_thread.run_sync(
            self._thread.submit(function, *args, **options).result, abandon_on_cancel=True
        )

    async def start_tab(self, url: str, changes: Changes | None = None, **context: Any) -> Page:
        return await self.call(start_tab, self.browser, url, changes, **context)

    async def shows(self, page: Page, part: str, text: Any) -> None:
        await self.call(shows, page, part, text)

    async def serve_changes(self) -> None:
        while True:
            await self.call(lambda: [context.cookies() for context in self.browser.contexts])
            await trio.sleep(0.2)


@asynccontextmanager
async def threaded_browser(webgpu: bool = False) -> AsyncIterator[ThreadedBrowser]:
    with ThreadPoolExecutor(1) as thread:
        threaded, stack = ThreadedBrowser(thread), ExitStack()
        try:
            threaded.browser = await threaded.call(stack.enter_context, tab_browser(webgpu))
            async with background() as nursery:
                nursery.start_soon(threaded.serve_changes)
                yield threaded
        finally:
            with trio.CancelScope(shield=True):
                await threaded.call(stack.close)
