"""Stand-ins for a node's own browser, and for a system without the Linux sandbox."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from p2pfleet import system
from p2pfleet.config import node_file
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node import machine
from p2pfleet.node.agreement import agreement_text as terms
from p2pfleet.node.tabs import devices, own_browser
from p2pfleet.node.tabs.gpu_probe import LIMITS, OPTIONS
from p2pfleet.ports.tabs import GpuAdapter
from p2pfleet.sandbox import selector
from p2pfleet.sandbox.unconfined import UNCONFINED, UnconfinedSandbox
from p2pfleet.system.nurseries import background
from tests.adapters.browser.scripted_tab import ScriptedTab, onnx_compute
from tests.support.node.devices import place_of
from tests.support.waiting import until


class FakeBrowser:
    """Its start and its calls wait for the test."""

    def __init__(self, program: Path) -> None:
        self.program, self.starts, self.calls, self.running = program, 0, 0, False
        self.may_start = self.may_answer = True
        self.fails = False
        self._compute = onnx_compute()

    async def compute(self, model: bytes, inputs: bytes) -> Any:
        self.calls += 1
        await until(lambda: self.may_answer)
        return self._compute(model, inputs)

    @asynccontextmanager
    async def run(self, urls: list[str], *_: Any) -> AsyncIterator[None]:
        self.starts += 1
        await until(lambda: self.may_start)
        if self.fails:
            raise P2pfleetError("The browser did not start.")
        self.running = True
        try:
            async with background() as nursery:
                for url in urls:
                    secret = url.rpartition("code=")[2]
                    nursery.start_soon(ScriptedTab(place_of(url), self.compute, secret=secret).run)
                yield
        finally:
            self.running = False


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"LOOK_S": 0.02, "UPDATE_S": 0.02, "IDLE_S": 600, "STANDBY_S": 600}.items():
        monkeypatch.setattr(own_browser, name, value)


@pytest.fixture
def browser(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeBrowser:
    fake = FakeBrowser(tmp_path / ("chrome.exe" if sys.platform == "win32" else "chromium"))
    fake.program.touch(0o755)
    monkeypatch.setenv("CHROMIUM", str(fake.program))
    monkeypatch.setattr("p2pfleet.node.tabs.own_pages.run_chromium", fake.run)
    monkeypatch.setattr(own_browser, "fetch_engine", dict)
    return fake


CARD = GpuAdapter("a card", software=False)


class NativeTab:
    def __init__(self, sandbox, adapter=CARD, change=bytes):
        self._sandbox, self._change = sandbox, change
        self.adapter = AsyncMock(return_value=adapter)

    def start(self, work):
        self._model = self._change(work.read(0, work.manifest.model_bytes))
        return self

    async def load(self):
        self._child = await self._sandbox.load(self._model, LIMITS, OPTIONS)

    def __getattr__(self, name):
        return getattr(self._child, name)


@pytest.fixture
def leave_linux(monkeypatch: pytest.MonkeyPatch) -> Callable[[], list[bytes]]:
    """After the call, nodes open as on Windows. It returns the models that run unconfined."""
    monkeypatch.setenv("CHROMIUM", "no such browser")
    monkeypatch.setattr(devices, "DEFAULT_DEVICES_PORT", 0)
    unconfined: list[bytes] = []
    start = UnconfinedSandbox.start

    def noting(sandbox: UnconfinedSandbox, model: bytes, *terms: Any) -> Any:
        unconfined.append(model)
        return start(sandbox, model, *terms)

    def leave() -> list[bytes]:
        monkeypatch.setattr(selector, "LINUX", replace(selector.LINUX, available=False))
        monkeypatch.setattr(selector, "BACKENDS", [selector.LINUX, UNCONFINED])
        monkeypatch.setattr(UnconfinedSandbox, "start", noting)
        for module in (system, node_file, machine, terms):
            monkeypatch.setattr(module, "HAS_NAMESPACES", False)
        return unconfined

    return leave
