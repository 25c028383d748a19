"""The node's own browser runs only while there is work, and is restarted after an update."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
import trio

from p2pfleet.adapters.browser import find_chromium, headless_shell
from p2pfleet.config.devices import DevicesConfig
from p2pfleet.core.model.energy import Preferences
from p2pfleet.node.tabs import own_browser
from p2pfleet.runtime.views.idle import idle_reason
from tests.adapters.browser.real_tab import CACHE, ENGINE
from tests.sandbox.guarded import ended, guarded
from tests.support.browser.download_server import NEW, OLD, Google, google  # noqa: F401
from tests.support.node.devices import completes, submit, two_nodes
from tests.support.node.own_browser import _short_waits, browser
from tests.support.waiting import until

__all__ = ["_short_waits", "browser"]

pytestmark = pytest.mark.e2e
IN_BROWSER = {"devices": DevicesConfig(browser=True), "energy": Preferences(dwell_s=0)}
CHROMIUM = find_chromium()


def held(volunteer: Any) -> set[int]:
    jobs = volunteer.job_service.driver.node.jobs.values()
    return {unit for job in jobs if job.volunteer for unit in job.volunteer.held}


@guarded()
async def test_it_starts_for_a_job_before_any_claim_and_stops_without_work(
    tmp_path, browser, monkeypatch
) -> None:
    async with two_nodes(tmp_path, **IN_BROWSER) as (publisher, volunteer, _):
        view, node = volunteer.machine.browser.view, volunteer.job_service.driver.node
        await until(lambda: view()["state"] == "ready")
        await submit(publisher, tmp_path, tolerance=False, audit=0)
        await until(lambda: "compared exactly" in idle_reason(node))
        assert "compared exactly" in (await volunteer.call("status"))["reason"]
        assert (browser.starts, view()["tabs"]) == (0, 0)

        browser.may_start = False
        job = await submit(publisher, tmp_path, batch=1)
        await until(lambda: browser.starts)
        assert "wait for the browser" in (await volunteer.call("status"))["reason"]
        assert not held(volunteer)
        browser.may_start = True
        await completes(publisher, job)
        monkeypatch.setattr(own_browser, "IDLE_S", 0.2)
        await until(lambda: not browser.running and not view()["tabs"])
        assert (browser.starts, view()["state"], view()["units"]) == (1, "ready", 24)


@guarded()
async def test_an_open_job_without_units_does_not_keep_it_running(tmp_path, browser, monkeypatch):
    """The job waits for a second volunteer."""
    async with two_nodes(tmp_path, **IN_BROWSER) as (publisher, volunteer, _):
        await submit(publisher, tmp_path, batch=1, quorum=2, audit=0)
        await until(lambda: browser.calls and not held(volunteer))
        monkeypatch.setattr(own_browser, "IDLE_S", 0.2)
        await until(lambda: not browser.running and not volunteer.machine.tabs.slots.present)
        (job,) = volunteer.job_service.driver.node.jobs.values()
        await until(lambda: job.volunteer.slots == 1)
        assert job.volunteer.open
        assert not volunteer.machine.tabs.slots.browser.waiting


@pytest.mark.parametrize("then", ["starts", "is slow", "fails"])
@guarded()
async def test_a_pause_stops_it_and_claims_wait_only_for_a_prompt_start(
    tmp_path, browser, monkeypatch, then
) -> None:
    monkeypatch.setattr(own_browser, "RETRY_S", 0.2)
    async with two_nodes(tmp_path, **IN_BROWSER) as (publisher, volunteer, _):
        browser.may_answer = False
        job = await submit(publisher, tmp_path, batch=1)
        await until(lambda: browser.calls)
        await volunteer.call("pause")
        await until(lambda: not browser.running and not volunteer.machine.tabs.slots.present)
        assert volunteer.machine.browser.view()["state"] == "paused"
        browser.may_answer, browser.may_start = True, False
        if then == "is slow":
            monkeypatch.setattr(own_browser, "STANDBY_S", 0.1)
        await volunteer.call("resume")
        await until(lambda: browser.starts == 2)
        if then == "is slow":
            await until(lambda: volunteer.machine.tabs.lacking and not held(volunteer))
        else:
            await until(lambda: held(volunteer))
        browser.fails, browser.may_start = then == "fails", True
        if browser.fails:
            await until(lambda: not held(volunteer))
            assert "did not start" in (await volunteer.call("status"))["reason"]
            browser.fails = False
        await completes(publisher, job)
        assert volunteer.machine.browser.problem is None


@guarded()
async def test_it_is_restarted_at_the_end_of_its_lifetime(tmp_path, browser, monkeypatch) -> None:
    monkeypatch.setattr(own_browser, "LIFETIME_S", 0.1)
    async with two_nodes(tmp_path, **IN_BROWSER) as (publisher, _, _):
        await submit(publisher, tmp_path, batch=1)
        await until(lambda: browser.starts > 1)


@guarded()
async def test_an_update_restarts_it_between_calls_and_it_keeps_its_claims(tmp_path, browser):
    async with two_nodes(tmp_path, **IN_BROWSER) as (publisher, volunteer, _):
        tabs, browser.may_answer = volunteer.machine.tabs.slots.present, False
        job = await submit(publisher, tmp_path, batch=1)
        await until(lambda: browser.calls and len(held(volunteer)) > 1)
        claimed, browser.may_start = held(volunteer), False
        browser.program.write_text("a newer version")
        await until(lambda: not tabs or tabs[0].closing)
        await trio.sleep(5 * own_browser.LOOK_S)
        assert browser.running
        browser.may_answer = True
        await until(lambda: browser.starts == 2 and volunteer.machine.executed == 1)
        assert len(claimed - held(volunteer)) == 1
        browser.may_start = True
        await completes(publisher, job)
        assert (browser.starts, browser.calls) == (2, 24)


def browsers(flag: str = "--headless") -> list[psutil.Process]:
    found = []
    for child in psutil.Process().children():
        with suppress(psutil.NoSuchProcess):
            found += [child] * (flag in child.cmdline())
    return found


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None or not ENGINE.is_dir(), reason="run `make fetch`")
@guarded(400)
async def test_a_downloaded_browser_is_updated_and_leaves_no_process(
    tmp_path: Path,
    google: Google,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The archive's program starts the installed Chromium."""

    async def runs(version: str) -> list[psutil.Process]:
        await until(lambda: browsers(f"--{version}"))
        await until(lambda: any(slot.ready for slot in volunteer.machine.tabs.slots.present))
        (main,) = browsers()
        return [main, *main.children(recursive=True)]

    monkeypatch.setenv("XDG_CACHE_HOME", str(CACHE))
    monkeypatch.setattr(own_browser, "UPDATE_S", 0.5)
    google.release(OLD, f'#!/bin/sh\nexec "{CHROMIUM}" --{OLD} "$@"')
    async with two_nodes(tmp_path, **IN_BROWSER) as (publisher, volunteer, _):
        await until(lambda: volunteer.machine.browser.view()["state"] == "ready")
        assert (google.kept(), browsers()) == ([OLD], [])
        job = await submit(publisher, tmp_path, batch=1)
        family = await runs(OLD)
        google.release(NEW, f'#!/bin/sh\nexec "{CHROMIUM}" --{NEW} "$@"')
        monkeypatch.setattr(headless_shell, "ASK_S", 0)
        family += await runs(NEW)
        await completes(publisher, job)
        await volunteer.call("pause")
        await until(lambda: all(map(ended, family)))
