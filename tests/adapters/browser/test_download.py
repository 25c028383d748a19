"""A tab in Chromium downloads its model once, over a line that stalls or breaks."""

from __future__ import annotations

import sys
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import trio

from p2pfleet.adapters.browser import VISITORS_SOCKET
from p2pfleet.core.model.job import Limits
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.support.browser.pages import page_of
from tests.support.browser.public_page import describe

from .gateway import MIB, fault_of, gateway, loaded, work_of
from .real_tab import ENGINE, threaded_browser
from .scripted_tab import onnx_compute

MB = 10**6
LIMITS = Limits(memory_bytes=1024 * MIB, cpu_ms=60_000, output_bytes=MIB)


@dataclass
class Line:
    """Counts what goes to the tab. After each ``every`` bytes it stalls, or else breaks."""

    stall_s: float = 0
    every: int = sys.maxsize
    traffic: int = 0
    troubles: int = 0
    url: str = ""

    async def carry(self, place, tab):
        async def copy(source, target):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    await target.send_all(data)
                    self.traffic += len(data) * (target is tab)
                    if self.traffic // self.every > self.troubles:
                        self.troubles += 1
                        if not self.stall_s:
                            break
                        await trio.sleep(self.stall_s)
            nursery.cancel_scope.cancel()

        async with tab, await trio.open_tcp_stream(*place) as node, trio.open_nursery() as nursery:
            nursery.start_soon(copy, tab, node)
            nursery.start_soon(copy, node, tab)


@asynccontextmanager
async def visitor(folder, line, agreed):
    """Give the node's side and the page of a visitor who has pressed Start behind ``line``."""
    describe(folder)
    settings = {"visitors": True, "engine_folder": ENGINE, "download_bytes": agreed}
    with page_of(folder) as place:
        async with (
            gateway(folder / VISITORS_SOCKET, **settings) as there,
            threaded_browser() as browser,
        ):
            serve = partial(trio.serve_tcp, partial(line.carry, place), 0, host="127.0.0.1")
            (listener,) = await there.nursery.start(serve)
            page = await browser.start_tab(
                f"http://127.0.0.1:{listener.socket.getsockname()[1]}/tab"
            )
            yield there, partial(browser.shows, page)


async def check_result(child, model, size):
    row = models.bundle(x=np.full((1, size), 1 / size, np.float32))
    found, right = (await child.execute(row)).outputs, onnx_compute()(model, row)
    np.testing.assert_allclose(models.arrays(found)["y"], models.arrays(right)["y"], rtol=1e-3)


@pytest.mark.long
@guarded(600)
async def test_90_mb_take_under_100_mb_through_stalls_of_10_s(tmp_path):
    model, line = models.matmul(4744), Line(stall_s=10, every=20 * MB)
    assert len(model) >= 90 * MB
    async with visitor(tmp_path, line, agreed=100 * MB) as (there, _):
        child = await loaded(await there.tabs.receive(), work_of(model, limits=LIMITS))
        await check_result(child, model, 4744)
    print(f"{line.traffic:,} bytes for a model of {len(model):,}")
    assert line.troubles == 4
    assert line.traffic < 100 * MB


@guarded(300)
async def test_a_download_goes_on_after_a_reconnection(tmp_path):
    model, line = models.matmul(1500), Line()
    work = work_of(model, limits=LIMITS)
    async with visitor(tmp_path, line, agreed=50 * MB) as (there, _):
        tab = await there.tabs.receive()
        await loaded(tab, work_of(models.matmul(16)))  # so that it has the engine
        line.traffic, line.every = 0, 6 * MB
        assert (await fault_of(loaded(tab, work))).kind == "killed"
        line.every = sys.maxsize
        await check_result(await loaded(await there.tabs.receive(), work), model, 1500)
    assert line.traffic < len(model) + 2 * MB


@guarded(300)
async def test_a_visitor_does_not_download_more_for_a_job_than_it_agreed_to(tmp_path):
    model, line = models.matmul(1500), Line()
    work = work_of(model, limits=LIMITS)
    async with visitor(tmp_path, line, agreed=len(model) + MB) as (there, shows):
        tab = await there.tabs.receive()
        await loaded(tab, work_of(models.matmul(16)))
        line.traffic, line.every = 0, 6 * MB
        await fault_of(loaded(tab, work))
        line.every = sys.maxsize
        tab = await there.tabs.receive()
        await loaded(tab, work_of(models.matmul(8)))  # replaces what has arrived
        assert (await fault_of(loaded(tab, work))).kind == "unsuited"
        await shows("problem", "exceed the agreed size")
    assert line.traffic < len(model)
