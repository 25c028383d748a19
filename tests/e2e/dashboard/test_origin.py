"""The dashboard's token stays with its origin, in Chromium."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest
from playwright.sync_api import expect

from tests.e2e.dashboard.conftest import headline, press
from tests.support.waiting import wait_until
from tests.ui.browser import MISSING, find_chromium
from tests.ui.stand_in_program import calls, dashboard

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(not find_chromium(), reason=MISSING)]

SNOOP = """async (base) => {
  const read = (url, options) => fetch(url, { credentials: "include", ...options }).then((answer) => answer.text(), () => "");
  const action = { method: "POST", body: '{"params": {"action": "start"}}', headers: { "Content-Type": "application/json" } };
  const answers = [await read(`${base}/`), await read(`${base}/api/view`), await read(`${base}/api/actions/upkeep`, action)];
  return [document.cookie, document.referrer, window.name, ...Object.values(localStorage), ...Object.values(sessionStorage), ...answers].join("");
}"""  # noqa: E501
BLOCK_STORAGE = 'Object.defineProperty(window, "localStorage", { get() { throw new Error(); } })'


@pytest.fixture
def neighbour():
    """A server on another port, which keeps the headers of every request."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            server.heard.append(dict(self.headers))
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.heard, server.url = [], f"http://127.0.0.1:{server.server_port}/"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def served(tmp_path, monkeypatch):
    with dashboard(tmp_path, monkeypatch) as (found, _):
        yield found


@pytest.fixture
def tab(browser):
    with browser.new_context() as context:
        yield context.new_page()


def is_logged_in(page):
    expect(page.get_by_role("button", name="Start the node")).to_be_visible()


@pytest.mark.parametrize("login", ["printed address", "launcher"])
def test_a_server_on_another_port_gets_nothing_that_opens_the_dashboard(
    tab, served, neighbour, tmp_path, login
):
    tab.goto(served.launch_url if login == "launcher" else served.url)
    is_logged_in(tab)

    tab.evaluate("(url) => location.assign(url)", neighbour.url)
    tab.wait_for_url(neighbour.url)
    assert tab.evaluate(SNOOP, served.listening) == ""
    assert neighbour.heard
    for headers in neighbour.heard:
        assert served.token not in str(headers)
        replayed = headers | {"Host": f"127.0.0.1:{served.port}"}
        answer = httpx.get(f"{served.listening}/api/view", headers=replayed, trust_env=False)
        assert answer.status_code == 401
    assert calls(tmp_path) == []

    other = tab.context.new_page()
    other.goto(f"{served.listening}/?token=wrong")  # which must not log the owner out
    press(other, "Start the node")
    assert wait_until("the start", lambda: calls(tmp_path)) == ["service start --json"]


def test_without_a_login_the_page_says_how_to_get_one(tab, served):
    tab.goto(served.listening)
    expect(headline(tab)).to_contain_text("needs its token")


def test_a_browser_that_blocks_storage_can_log_in(tab, served):
    tab.add_init_script(BLOCK_STORAGE)
    tab.goto(served.url)
    is_logged_in(tab)
