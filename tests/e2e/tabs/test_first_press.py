"""A stranger's phone computes for a project that was made with the quick start's commands."""

from __future__ import annotations

import json
import re
import shlex
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import sync_playwright

from p2pfleet.testnet.netns import Internet
from tests.adapters.browser.real_tab import CACHE, PATIENCE_MS, PHONE, needs_tabs, press, shows
from tests.e2e.hosts import wants_hosts
from tests.e2e.local import affine_model, inputs
from tests.e2e.machine import Machine
from tests.e2e.tabs.gateway import submit_digits, wrong_digits
from tests.support.browser.visitors import items
from tests.support.waiting import wait_until
from tests.ui.browser import find_chromium

pytestmark = [pytest.mark.e2e, pytest.mark.long, wants_hosts]

GUIDE = Path(__file__).parents[3] / "docs" / "quick-start.md"
BLOCK_SITE_DATA = {"profile": {"default_content_setting_values": {"cookies": 2}}}


def test_one_press_on_a_phone_that_blocks_storage(tmp_path: Path, monkeypatch) -> None:
    needs_tabs()
    monkeypatch.setenv("XDG_CACHE_HOME", str(CACHE))  # it has the engine
    monkeypatch.chdir(tmp_path)
    Path("about.md").write_text("Which birds sing?")
    (typed,) = re.findall(
        r"(?m)^    p2pfleet (project new .*)\n    p2pfleet run$", GUIDE.read_text()
    )
    Path("profile/Default").mkdir(parents=True)
    Path("profile/Default/Preferences").write_text(json.dumps(BLOCK_SITE_DATA))
    with Internet() as internet, ExitStack() as stack:
        owner = Machine(internet.host("owner"), tmp_path, stack)
        link = owner.type(*shlex.split(typed))["link"]
        node = owner.run()
        wait_until("the page", lambda: "project page: listening" in node.log())

        program = tmp_path / "chromium"
        command = shlex.join(internet.host("phone").command([find_chromium()]))
        program.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        program.chmod(0o700)
        browsers = stack.enter_context(sync_playwright()).chromium
        phone = browsers.launch_persistent_context("profile", executable_path=program, **PHONE)
        page = stack.enter_context(phone).pages[0]
        page.set_default_timeout(PATIENCE_MS)
        page.goto(link)
        press(page, "#start")
        shows(page, "state", "Waiting for work")
        assert page.evaluate("try { !sessionStorage } catch (e) { e.name }") == "SecurityError"

        job = submit_digits(node, quorum=1, own_cores=0)
        wrong, basis = wrong_digits(node, job, tmp_path / "results")
        assert (wrong, basis["settled"]) == (0, 36)
        assert items(page) >= 36 - basis["executed"] >= 18

        # With default options the owner computes too, so this job must take it minutes.
        before, model = items(page), affine_model(tmp_path / "slow.onnx", layers=1000, width=512)
        (rows,) = inputs(tmp_path / "rows", 1, rows=16_000, width=512)
        node.client.call("submit", name="slow", model=str(model), inputs=[str(rows)], split="0:16")
        wait_until("the tab computes beside the owner", lambda: items(page) > before, 300)
