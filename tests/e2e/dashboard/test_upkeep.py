"""Start, Leave, Upgrade and Uninstall in Chromium. tests/packaging runs the real commands."""

import pytest
from playwright.sync_api import expect

from p2pfleet.installation.layout import Installation
from tests.e2e.dashboard.conftest import headline, press
from tests.support.browser.public_page import hosted
from tests.support.waiting import wait_until
from tests.ui.browser import MISSING, find_chromium
from tests.ui.stand_in_program import NETWORK, OFFER, REQUESTS, calls, dashboard

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.skipif(not find_chromium(), reason=MISSING),
]

SEND = """async ([url, params]) => {
  const body = JSON.stringify({ params }), type = "application/json";
  const options = { method: "POST", credentials: "include", body, headers: { "Content-Type": type } };
  await fetch(url, options).catch(() => {});
  await fetch(url, { ...options, mode: "no-cors" }).catch(() => {});
  await fetch(url, { ...options, mode: "no-cors", referrerPolicy: "no-referrer", body: new Blob([body], { type }) }).catch(() => {});
}"""  # noqa: E501


def test_a_stopped_node_needs_no_terminal(page, tmp_path, monkeypatch):
    with dashboard(tmp_path, monkeypatch) as (served, upkeep):
        page.goto(served.url)
        press(page, "Start the node")
        wait_until("the start", lambda: calls(tmp_path) and not upkeep.busy)
        press(page, "Leave stars")
        expect(page.get_by_text("Your name may stay")).to_be_visible()
        press(page, "Close")
        press(page, "Upgrade…")
        expect(page.locator("dd")).to_contain_text([OFFER["source"], "0.6.1", "0.6.0"])
        press(page, "Cancel")
        press(page, "Uninstall…")
        press(page, "Uninstall and keep the data")
        expect(headline(page)).to_have_text("p2pfleet is uninstalled.")
        page.goto("about:blank")
    assert calls(tmp_path) == [
        "service start --json", f"leave {NETWORK.id.hex()}", "upgrade --check --json",
        "uninstall --dry-run --json", "uninstall --yes --json",
    ]  # fmt: skip


def test_a_newer_release_is_announced_and_leads_to_the_upgrade(page, tmp_path, monkeypatch):
    ours = Installation(tmp_path / "prefix")
    ours.environment.mkdir(parents=True)
    monkeypatch.setattr("p2pfleet.ui.upkeep.own_installation", lambda: ours)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path))
    monkeypatch.setattr("p2pfleet.ui.release_check.__version__", "0.6.0")
    with dashboard(tmp_path, monkeypatch) as (served, _):
        page.set_viewport_size({"width": 360, "height": 700})
        page.goto(served.url)
        notice = page.locator("section", has_text="p2pfleet 0.6.1 is available.")
        expect(notice).to_be_visible()
        page.screenshot(path=tmp_path / "release.png")
        notice.get_by_role("button", name="Upgrade…").click()
        expect(headline(page)).to_have_text("Install this version?")
        page.goto("about:blank")
    assert calls(tmp_path) == ["upgrade --check --json"] * 2


@pytest.mark.parametrize("host", ["127.0.0.1", "other.test"], ids=["another port", "another site"])
def test_another_page_in_the_same_browser_triggers_nothing(browser, tmp_path, monkeypatch, host):
    (www := tmp_path / "www").mkdir()
    with (
        dashboard(tmp_path, monkeypatch) as (served, upkeep),
        hosted(www, "127.0.0.1") as site,
        browser.new_context() as context,
    ):
        own, other, url = (
            context.new_page(),
            context.new_page(),
            f"{served.listening}/api/actions/upkeep",
        )
        own.goto(served.url)
        (www / "index.html").write_text(
            f'<iframe src="{served.listening}/"></iframe>'
            f'<form method="post" enctype="text/plain" action="{url}"><button>Send</button>'
            """<input name='{"params": {"action": "uninstall"}, "node": "' value='"}'></form>"""
        )
        other.goto(site.replace("127.0.0.1", host))
        assert other.frames[1].locator("#page").count() == 0
        for request in REQUESTS:
            other.evaluate(SEND, [url, request])
        with other.expect_response(url) as answer:
            press(other, "Send")
        assert (answer.value.status, upkeep.operation, calls(tmp_path)) == (403, None, [])
        press(own, "Upgrade…")
        assert wait_until("the own page's request", lambda: calls(tmp_path)) == [
            "upgrade --check --json"
        ]
