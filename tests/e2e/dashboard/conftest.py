"""A browser, a page that must end without errors, and steps that the dashboard's tests share."""

import httpx
import pytest
from playwright.sync_api import expect

from tests.support.waiting import PATIENCE_S
from tests.ui.browser import chromium

MARKUP = "<img src=x onerror=alert(1)>"
expect.set_options(timeout=PATIENCE_S * 1000)


@pytest.fixture(scope="module")
def browser():
    with chromium() as found:
        yield found


@pytest.fixture
def page(browser):
    """A page that must end without an error, an alert, or a request to another host."""
    opened = browser.new_page(locale="en-GB", ignore_https_errors=True)
    opened.set_default_timeout(PATIENCE_S * 1000)
    opened.errors, hosts = [], set()
    opened.on("console", lambda said: said.type == "error" and opened.errors.append(said.text))
    opened.on("pageerror", lambda error: opened.errors.append(str(error)))
    opened.on("response", lambda got: got.status == 400 and print(got.url, got.text()))
    opened.on("request", lambda request: hosts.add(httpx.URL(request.url).netloc))
    opened.on(
        "dialog",
        lambda dialog: (dialog.type == "confirm" or opened.errors.append("alert"), dialog.accept()),
    )
    yield opened
    errors = list(opened.errors)
    opened.close()
    assert errors == []
    assert len(hosts) == 1


def headline(page):
    return page.get_by_role("heading", level=1)


def press(page, name):
    page.get_by_role("button", name=name, exact=True).click()


def downloaded(page, button, folder):
    with page.expect_download() as download:
        press(page, button)
    download.value.save_as(folder / download.value.suggested_filename)
    return folder / download.value.suggested_filename
