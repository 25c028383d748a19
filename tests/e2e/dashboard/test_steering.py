"""An owner steers a task from the dashboard, with a real host and real volunteers."""

from __future__ import annotations

import signal
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import expect

from p2pfleet.evidence.task_summary import summary_of
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.e2e.dashboard.conftest import MARKUP, headline, press
from tests.e2e.hosted_locally import LocalProject
from tests.e2e.local import p2pfleet
from tests.reuse.commands import TEXTS, assert_right, vectors
from tests.support.browser.dashboard import check_layout, visit
from tests.support.e2e.hosted_jobs import detach, job_files
from tests.support.waiting import wait_until
from tests.tasks import tiny
from tests.ui.browser import MISSING, find_chromium

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(find_chromium() is None, reason=MISSING)]
INPUT = f"{MARKUP}.txt"
DAY_MS = 86_400_000


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with LocalProject(tmp_path) as found:
        yield found


def detached_task(project, *options):
    tiny.text_model(Path("model"))
    Path(INPUT).write_text("\n".join(TEXTS[:200]))
    return project.owner("embed", "model", INPUT, "--own-cores", 0, "--detach", *options)["job"]


@contextmanager
def dashboard(project, page, address):
    with serving(Fleet(project.laptop)) as served:
        visit(page, f"{served.url}#{address}", 1280)
        yield
        page.goto("about:blank")


def check_widths(page, name):
    for width in (360, 1280):
        page.set_viewport_size({"width": width, "height": 800})
        check_layout(page, name)


def buttons(page):
    return page.locator(".hero .buttons > button")


@pytest.mark.long
def test_a_task_is_paused_changed_and_resumed_and_gets_all_its_rows(project, page):
    job, main = detached_task(project)["id"], page.locator("main")
    with dashboard(project, page, f"page=job&job={job}"):
        expect(main).to_contain_text(INPUT)
        expect(main).to_contain_text("Unknown, because no node is running here")
        check_widths(page, "stored-tasks")

        laptop = project.run(project.laptop)
        expect(main).to_contain_text("No finished row")
        expect(main).to_contain_text(INPUT)
        check_widths(page, "task")
        press(page, "Pause")
        expect(headline(page)).to_have_text("embed model: paused.")
        expect(buttons(page)).to_have_text(["Download report", "Resume", "Cancel job"])
        page.get_by_role("combobox", name="Priority").select_option("high")
        page.get_by_label("Days until expiry").fill("2")
        press(page, "Change")
        expect(main).to_contain_text("2 d after it is resumed")
        check_widths(page, "task-paused")

        press(page, "Resume")
        view = wait_until(
            "its new part",
            lambda: (one := laptop.client.call("job", job=job)).get("expires_ms") and one,
        )
        assert view["priority"] == "high"
        assert view["expires_ms"] - view["notice_ms"] == DAY_MS // 2
        for name in ("ann", "bob"):
            project.volunteer(name)
        expect(headline(page)).to_have_text("embed model: done.")
        expect(buttons(page)).to_have_text(["Download report"])
    project.owner("job", "results", job, "--output", "out.parquet")
    assert_right(vectors(), TEXTS[:200])


@pytest.mark.long
def test_a_near_expiry_and_the_rows_at_stake_are_shown_while_the_host_is_away(project, page):
    job, main, asked = detached_task(project)["id"], page.locator("main"), []
    page.on("dialog", lambda dialog: asked.append(dialog.message))
    project.hosts[0].stop()
    laptop = project.run(project.laptop)
    page.clock.set_system_time(laptop.client.call("job", job=job)["expires_ms"] / 1000 - 180_030)
    with dashboard(project, page, "page=jobs"):
        expect(main).to_contain_text("Unknown, because the project's host cannot be reached")
        expect(main).to_contain_text("It expires in 2 d")
        check_widths(page, "tasks-expiring")
        page.get_by_role("link", name="embed model").click()
        press(page, "Cancel job")
        expect(headline(page)).to_have_text("embed model: cancelled.")
        expect(main).to_contain_text("Up to 200 rows are at stake, because the project's host")
        assert "up to 200 rows are at stake" in asked[0]
        check_widths(page, "task-at-stake")
        press(page, "Retry missing units")
        page.wait_for_url(lambda url: job not in url)
        assert "deleted and computed again: up to 200 rows" in asked[1]


@pytest.mark.long
def test_after_the_expiry_the_page_says_that_results_are_kept(project, page):
    job = detached_task(project)
    page.clock.set_system_time(job["expires_ms"] / 1000 + 7 * 86_400)
    with dashboard(project, page, "page=jobs"):
        stored = page.get_by_role("region", name="Your jobs")
        expect(stored).to_contain_text("It has expired. Its finished results are kept")
        expect(stored).to_contain_text("Finished results are kept until")
        expect(stored).to_contain_text(f"job results {job['id'][:12]}")
        check_widths(page, "tasks-expired")


def test_a_task_that_is_being_collected_or_has_expired_offers_only_what_it_allows(project, page):
    """The node's view is altered on its way, since a real collection may end at any moment."""
    job, changes = detached_task(project)["id"], {}
    project.run(project.laptop)

    def alter(route):
        found = route.fetch().json()
        if job := found.get("job") and found["job"] | changes:
            found["job"] = job | {"summary": summary_of(job)}
        route.fulfill(json=found)

    left = {"rows": 150, "at_stake": 150, "out_of_reach": "", "halted": True, "obstacle": ""}
    rows = {"total": 200, "computed": 50, "settled": 50}
    changes.update(collecting=True, steerable=False, uncollected=left, rows=rows)
    page.route("**/api/view?*", alter)
    with dashboard(project, page, f"page=job&job={job}"):
        expect(headline(page)).to_contain_text("collecting the results")
        expect(page.locator("main")).to_contain_text("50 rows checked, about 150 to go")
        bar = page.get_by_role("progressbar", name="Results collected")
        expect(bar).to_have_attribute("aria-valuemax", "200")
        expect(buttons(page)).to_have_text(["Download report"])
        check_widths(page, "collecting")
        changes.update(state="expired", collecting=False, steerable=True, uncollected=None)
        expect(buttons(page)).to_have_text(["Download report", "Resume"])
        page.unroute_all(behavior="wait")


@pytest.mark.long
def test_a_frozen_volunteer_is_shown_as_silent(project, page, tmp_path):
    model, files = job_files(tmp_path, units=400, rows=4)
    job = detach(project, model, files, "--own-cores", 0, "--lease-s", 10)
    laptop, ann = project.run(project.laptop), project.volunteer("ann", cpu_percent=5)
    peer = ann.client.call("ping")["peer"]
    project.callback(ann.process.send_signal, signal.SIGCONT)
    wait_until("it holds units", lambda: laptop.client.call("job", job=job)["running"])
    assert laptop.client.call("job", job=job)["silent"] == []
    ann.process.send_signal(signal.SIGSTOP)
    with dashboard(project, page, f"page=job&job={job}"):
        expect(page.get_by_role("region", name="Volunteers")).to_contain_text("Silent")
        expect(buttons(page)).to_have_text(["Download report", "Cancel job"])
        assert page.get_by_role("region", name="Priority and expiry").count() == 0
        check_widths(page, "silent")
        assert f"{peer} holds" in p2pfleet("job", "show", job, "--data-dir", project.laptop).stdout
        listed = p2pfleet("project", "volunteers", "--data-dir", project.laptop).stdout
        assert "holds units, and has been silent" in listed
