"""The browser that a node starts on its own machine."""

from __future__ import annotations

import itertools
import json
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import psutil
import pytest
import trio

from p2pfleet.adapters.browser import chromium, find_chromium, run_chromium
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system import browsers
from tests.sandbox import models
from tests.sandbox.guarded import ended, guarded
from tests.support.waiting import until

from .gateway import fault_of, gateway, loaded, work_of
from .real_tab import ENGINE

installed = pytest.mark.skipif(find_chromium() is None, reason="no Chromium")
PARENT = """
import sys, trio, pathlib
from p2pfleet.adapters.browser import run_chromium
async def main():
    async with run_chromium(sys.argv[1], pathlib.Path(sys.argv[2])):
        await trio.sleep_forever()
trio.run(main)
"""


@pytest.mark.parametrize(("program", "said"), [("nothing", "was found"), ("false", "not start")])
@guarded()
async def test_a_browser_that_does_not_start_is_an_error(program, said, tmp_path, monkeypatch):
    monkeypatch.setenv("CHROMIUM", program)
    with pytest.raises(P2pfleetError, match=said):
        async with run_chromium("http://127.0.0.1/", tmp_path):
            pass


@installed
@pytest.mark.long
@guarded(400)
async def test_it_is_sandboxed_is_restarted_and_ends_with_the_block(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(chromium, "RESTART_S", 0)
    async with gateway(engine_folder=ENGINE) as there:
        async with run_chromium(f"{there.url}#code=hush&start&gpu=force", tmp_path):
            tab = await there.tabs.receive()
            assert tab.secret == "hush"
            child = await loaded(tab, work_of(models.matmul()))
            await child.execute(models.bundle(x=np.ones((1, 16), np.float32)))
            assert tab.gpu
            family = psutil.Process().children(recursive=True)
            lines = {one: " ".join(one.cmdline()) for one in family}
            assert not any("hush" in line or "--no-sandbox" in line for line in lines.values())
            renderers = [one for one in family if "--type=renderer" in lines[one]]
            assert renderers
            for renderer in renderers:
                status = await trio.Path(f"/proc/{renderer.pid}/status").read_text()
                assert "Seccomp:\t2" in status
                assert renderer.uids().effective != 0
                renderer.kill()
            await there.tabs.receive()
            family += psutil.Process().children(recursive=True)
        await until(lambda: all(map(ended, family)))


@installed
@pytest.mark.long
@guarded(400)
async def test_it_ends_when_its_parent_is_killed(tmp_path: Path) -> None:
    async with gateway(engine_folder=ENGINE) as there:
        command = [sys.executable, "-c", PARENT, f"{there.url}#start", str(tmp_path)]
        parent = await trio.lowlevel.open_process(command, stdin=subprocess.DEVNULL)
        try:
            await there.tabs.receive()
            family = psutil.Process(parent.pid).children(recursive=True)
            words = " ".join(family[0].cmdline()).split()
        finally:
            parent.kill()
            await parent.wait()
        await until(lambda: all(map(ended, family)))
    (profile,) = (word.partition("=")[2] for word in words if word.startswith("--user-data-dir="))
    shutil.rmtree(profile)  # root's is temporary, and a killed parent cannot remove it


@installed
@pytest.mark.long
@guarded(400)
async def test_a_hidden_tab_goes_on_and_a_frozen_one_is_noticed(tmp_path: Path) -> None:
    """Without Playwright, whose pages are never hidden and so cannot be frozen."""
    numbers, rules = itertools.count(1), "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"

    async def call(method: str, session: str = "", **params) -> dict:
        order = {"id": next(numbers), "method": method, "params": params}
        order |= {"sessionId": session} if session else {}
        browser.commands.write(json.dumps(order).encode() + b"\0")
        text = b""
        while not text.endswith(b"\0") or b'{"id":%d,' % order["id"] not in text:
            text += await chromium._read(browser.replies)
        return next(m for m in map(json.loads, text.split(b"\0")[:-1]) if "id" in m)["result"]

    with browsers.profile(tmp_path) as (folder, user):
        flags = [*chromium._FLAGS, rules, f"--user-data-dir={folder}", "--log-level=3"]
        browser = browsers.start_browser(find_chromium(), flags, user)
        try:
            async with gateway(engine_folder=ENGINE) as there:
                target = await call("Target.createTarget", url=f"{there.url}#start")
                page = (await call("Target.attachToTarget", flatten=True, **target))["sessionId"]
                tab, work = await there.tabs.receive(), work_of(models.doubling())
                item = models.bundle(x=np.ones(1, np.float32))
                child = await loaded(tab, work)
                await call("Page.setWebLifecycleState", page, state="frozen")
                assert "frozen" in (await fault_of(child.execute(item))).reason
                await call("Page.setWebLifecycleState", page, state="active")
                hidden = await call("Runtime.evaluate", page, expression="document.hidden")
                assert hidden["result"]["value"]
                # Some versions close a frozen page's WebSocket, and the tab then reconnects.
                await until(lambda: any(one.ready for one in there.connected))
                await (await loaded(there.connected[-1], work)).execute(item)
        finally:
            await chromium._stop(browser)
