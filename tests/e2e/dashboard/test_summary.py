"""Commands and pages show the same state and counts of a task, with and without a node."""

from __future__ import annotations

import json
import signal
import subprocess
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from playwright.sync_api import expect

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.local.cache import local_publishers
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.server import serving
from tests.e2e.dashboard.conftest import headline, press
from tests.e2e.hosted_locally import LocalProject
from tests.e2e.local import COMMAND, document, p2pfleet, sandboxes_stopped
from tests.generation.tiny_model import write_model
from tests.support.browser.dashboard import check_looks, visit
from tests.support.waiting import PATIENCE_S, wait_until
from tests.ui.browser import MISSING, find_chromium

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(find_chromium() is None, reason=MISSING)]
ROWS = 300
TASK = "generate", "model", "in.txt", "--max-tokens", "100", "--output", "out.jsonl"
WORDS = {"paused": "Paused", "cancelled": "Cancelled", "completed": "Done"}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "laptop"))
    monkeypatch.setenv("P2PFLEET_LOCAL_DIR", str(tmp_path / "local"))
    write_model(Path("model"))
    Path("in.txt").write_text("".join(f"say {row}\n" for row in range(ROWS)))


@contextmanager
def running(*options):
    with subprocess.Popen([*COMMAND, *TASK, *options], stderr=subprocess.DEVNULL) as command:
        try:
            yield command
        finally:
            command.terminate()


def counts(summary):
    return [summary[one] for one in ("state", "done", "final", "total", "input", "output")]


class Views:
    """Everything that shows the task ``job``."""

    def __init__(self, page, url, job):
        self.page, self.url, self.job = page, url, job

    def agree(self, state, live):
        """Compare the commands, the pages and the written rows, and return the summary."""
        page, job = self.page, self.job
        visit(page, f"{self.url}#page=jobs", 1280)
        line = page.locator("article.job").filter(has_text=job[:12])
        expect(line).to_contain_text(WORDS.get(state, ""))
        # The page first: a command would start a node of its own.
        view = page.evaluate("import('./session.js').then((s) => s.request('api/view?page=jobs'))")
        (shown,) = (one["summary"] for one in view["jobs"] + view["local_jobs"] if one["id"] == job)
        text = f"{shown['done']:,} of {ROWS} rows"
        expect(line).to_contain_text(text)
        check_looks(page, f"jobs-{state}-{live}")
        line.get_by_role("link").click()
        expect(page.locator(".hero")).to_contain_text(text)
        expect(headline(page)).to_contain_text(WORDS.get(state, "").lower())
        expect(page.get_by_role("button", name="Download report")).to_have_count(live)
        check_looks(page, f"job-{state}-{live}")

        status = json.loads(p2pfleet("status", "--json").stdout).get("unfinished", [])
        found = [document("job", "show", job[:12]), *document("job", "list"), *status]
        others = [one["summary"] for one in found if one["id"] == job]
        assert len(others) == (3 if state in ("active", "paused") else 2)
        assert [counts(one) for one in others] == [counts(shown)] * len(others)
        assert (shown["state"], shown["total"]) == (state, ROWS)
        table = Path(f"{state}-{live}.jsonl")
        p2pfleet("job", "results", job[:12], "--so-far", "--output", table)
        rows = map(json.loads, table.read_text().splitlines()) if table.exists() else ()
        assert sum(not row["error"] for row in rows) == shown["final"]
        return shown


def task_of(client):
    return next((job for job in client.call("jobs") if job["state"] == "active"), None)


def has_rows(client):
    job = client.alive() and task_of(client)
    return job and job["summary"]["done"] and job


def public_page_agrees(project, page, summary, state):
    with page.context.browser.new_page() as public:
        public.goto(project.link.partition("#")[0])
        expect(public.locator(".job")).to_contain_text(f"for {summary['final']} of {ROWS} prompts")
        expect(public.locator(".job .state")).to_contain_text(state)
        check_looks(public, f"public-{summary['state']}", injected="img")


def test_a_local_task(page):
    with serving(Fleet(default_data_dir())) as served:
        with running("--local", "--own-cores", "1") as command:
            client = ControlClient(wait_until("its folder", local_publishers)[0])
            views = Views(page, served.url, wait_until("rows", lambda: has_rows(client))["id"])
            with sandboxes_stopped(client):  # or it could end before the page has loaded
                visit(page, f"{served.url}#page=job&job={views.job[:12]}", 1280)
                expect(headline(page)).not_to_contain_text("waiting")
                press(page, "Pause")
                wait_until("a pause", lambda: task_of(client).get("paused"))
            wait_until("its results", lambda: "collecting" not in task_of(client))
            paused = views.agree("paused", live=1)
            assert 0 < paused["final"] < ROWS
            command.send_signal(signal.SIGSTOP)
            try:
                page.reload()
                expect(page.locator(".hero")).to_contain_text("continue it with 'fg'")
                assert "continue it with 'fg'" in p2pfleet("job", "list").stdout
            finally:
                command.send_signal(signal.SIGCONT)
            command.terminate()
            command.wait(PATIENCE_S)
        assert counts(views.agree("paused", live=0)) == counts(paused)
        expect(page.locator(".hero")).to_contain_text("run that again")
        for words in (("list",), ("show", views.job)):
            said = p2pfleet("job", *words).stdout
            assert ("run that again" in said, "uncollected" in said) == (True, False)
        assert "Run the command again" in p2pfleet("job", "resume", views.job).stderr
        assert "volunteers" not in p2pfleet("job", "cancel", views.job[:12]).stderr
        assert views.agree("cancelled", live=0)["final"] == paused["final"]
        views.job = document(*TASK, "--local")["job"]["id"]
        completed, lasted_s = (
            views.agree("completed", live=0),
            document("job", "show", views.job)["lasted_s"],
        )
        assert completed["final"] == ROWS
        assert completed["rate"] * lasted_s == pytest.approx(ROWS - paused["final"]), (
            "not reused rows"
        )
        page.goto("about:blank")


def test_a_published_task(page, tmp_path):
    with LocalProject(tmp_path) as project, serving(Fleet(project.laptop)) as served:
        terms = "--own-cores", "0", "--audit", "0.1"
        views = Views(page, served.url, project.owner(*TASK[:-2], *terms, "--detach")["job"]["id"])
        views.agree("active", live=0)
        laptop = project.run(project.laptop)
        views.agree("active", live=1)
        helpers = [project.volunteer(name, cpu_percent=20) for name in ("ann", "bob")]
        wait_until("rows", lambda: has_rows(laptop.client))
        with sandboxes_stopped(*(one.client for one in helpers)):
            project.owner("job", "pause", views.job)
        paused = views.agree("paused", live=1)
        assert 0 < paused["final"] < ROWS
        public_page_agrees(project, page, paused, "%")
        laptop.stop()
        assert counts(views.agree("paused", live=0)) == counts(paused)
        project.owner("job", "cancel", views.job)
        cancelled = views.agree("cancelled", live=0)
        laptop.start()
        assert views.agree("cancelled", live=1) == cancelled
        public_page_agrees(project, page, cancelled, "Stopped")

        views.job = project.owner(*TASK, *terms)["job"]["id"]
        completed = views.agree("completed", live=1)
        assert (completed["final"], completed["volunteers"]) == (ROWS, len(helpers))
        assert completed["rate"] > 0
        cell = partial(laptop.client.call, "certificate", job=views.job, followed=True)
        assert {cell(unit=unit)["state"] for unit in range(0, ROWS, 10)} == {"settled"}
        laptop.stop()
        assert views.agree("completed", live=0) == completed

        page.locator(".map .cell").last.click()
        card = page.get_by_role("region", name="Certificate of a unit")
        expect(card).to_contain_text(": Final.")
        expect(card).to_contain_text("Valid certificate")
        expect(page.get_by_role("region", name="Reputation over time")).to_contain_text(
            "2 volunteers"
        )
        check_looks(page, "stored-network")
        page.goto("about:blank")
        assert project.owner("project", "export", tmp_path / "site")["figures"]
        exported = (tmp_path / "site" / "index.html").read_text()
        assert f"Results for {ROWS} prompts" in exported
        assert f"Results for {cancelled['final']} of {ROWS} prompts" in exported
