"""A real tab behind the ``Sandbox`` port, from the parts that a node on Windows uses."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
from msgspec.structs import replace

from p2pfleet.adapters.browser import admission, run_chromium
from p2pfleet.core.model.ids import cid_of
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.node.tabs.backend import OWN_BROWSER, stated
from p2pfleet.ports.sandbox import Sandbox, SandboxJob, SandboxReport
from p2pfleet.ports.tabs import Tab, TabWork
from p2pfleet.sandbox.reader import ModelReader
from tests.adapters.browser.gateway import StoredBytes, gateway, until_ready, work_of
from tests.adapters.browser.real_tab import ENGINE
from tests.runtime.fake_sandbox import REPORT

from . import models
from .warm import EAGER


@asynccontextmanager
async def open_tab() -> AsyncIterator[TabSandbox]:
    """Start Chromium with one tab."""
    with tempfile.TemporaryDirectory() as profile:
        async with (
            gateway(engine_folder=ENGINE) as there,
            run_chromium(f"{there.url}#start&own&gpu=off", Path(profile), gpu=False),
        ):
            tab = await there.tabs.receive()
            await until_ready(tab)
            yield TabSandbox(tab, ModelReader(EAGER, REPORT))


class TabSandbox(Sandbox):
    """``start`` raises ``Unsuited`` for a job that admission keeps from tabs."""

    def __init__(self, tab: Tab, reader: ModelReader) -> None:
        self._tab, self._reader, self._admit = tab, reader, admission(reader)

    @property
    def report(self) -> SandboxReport:
        return stated(OWN_BROWSER, self._reader, trusts_some=False)

    async def admit(
        self, model: bytes, options: RunOptions = PLAIN, needs: tuple[str, ...] = (), **terms: Any
    ) -> TabWork:
        manifest = work_of(models.doubling(), **terms).manifest
        manifest = replace(manifest, model=cid_of(model), model_bytes=len(model))
        return await self._admit(manifest, options, needs, StoredBytes(model))

    async def start(self, model: bytes, limits: Limits, options: RunOptions = PLAIN) -> SandboxJob:
        return self._tab.start(await self.admit(model, options, limits=limits))


class Renderers:
    """Stands for the process of a tab's child, which is a thread in one of the browser's."""

    def __init__(self) -> None:
        family = psutil.Process().children(recursive=True)
        self._all = []
        for one in family:
            with suppress(psutil.NoSuchProcess):
                self._all += [one] * ("--type=renderer" in " ".join(one.cmdline()))

    def cpu_times(self) -> tuple[float]:
        used_s = 0.0
        for one in self._all:
            with suppress(psutil.NoSuchProcess):
                used_s += sum(one.cpu_times()[:2])
        return (used_s,)
