"""The tab's script in Chromium, against the real server."""

from __future__ import annotations

import hashlib
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import numpy as np
import pytest
from nacl import bindings

from p2pfleet.adapters.browser import child as child_module
from p2pfleet.core.model.job import Exact, Limits, RunOptions
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.task import prepare_task
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.sandbox.models import NUMPY_TYPES, bundle
from tests.support.browser.pages import BATTERY, MATMUL, ROWS, computes_correctly
from tests.support.models.echo import TEXTS, echo_model
from tests.support.waiting import until

from . import scripted_tab
from .gateway import MIB, StoredBytes, fault_of, gateway, loaded, until_ready, work_of
from .real_tab import ENGINE, open_tab, threaded_browser

ONE = bundle(x=np.ones(1, np.float32))


@guarded(300)
async def test_a_tab_on_plain_http_from_start_to_stop() -> None:
    async with (
        gateway(engine_folder=ENGINE, title="<b>{{boot}}", download_bytes=90_400_000) as there,
        threaded_browser() as browser,
    ):
        page = await browser.call(open_tab, browser.browser, "about:blank")
        asked: list[str] = []
        await browser.call(page.context.on, "request", lambda request: asked.append(request.url))
        url = there.url.replace("127.0.0.1", "lan.test")
        await browser.call(page.goto, f"{url}#code=once&start", wait_until="networkidle")
        await browser.shows(page, "notice", "up to 87 MiB")
        assert await browser.call(page.inner_text, "h1") == "<b>{{boot}}"
        assert not await browser.call(page.evaluate, "isSecureContext")
        assert (len(asked), there.connected) == (1, [])

        await browser.call(page.click, "#start")
        tab = await there.tabs.receive()
        assert (tab.secret, tab.download_bytes) == ("once", 90_400_000)
        assert tab.browser == "Headless Chrome on Linux"
        tab.remember("for good")
        point = bindings.crypto_scalarmult_ed25519_base_noclamp(hashlib.sha256().digest())
        assert await tab.solve(b"p" * 51, point, 11) == scripted_tab.solve(b"p" * 51, point, 11)

        stored = StoredBytes(MATMUL)
        work = work_of(MATMUL, RunOptions(full_optimization=True), name="Rows <i>\u202e")
        counted = msgspec.structs.replace(work, read=stored.read)
        await computes_correctly(await loaded(tab, counted))
        await browser.shows(page, "items", "2")

        child = await loaded(tab, work_of(models.identity_of_all_dtypes()))
        for length in (0, 200, 70_000):
            values = {dtype: (np.arange(length) % 100).astype(dtype) for dtype in NUMPY_TYPES}
            done = await child.execute(bundle(**{f"in_{k}": v for k, v in values.items()}))
            assert done.outputs == bundle(**{f"out_{k}": v for k, v in values.items()})

        child = await loaded(tab, work_of(models.blow_up()))
        fault = await fault_of(child.execute(bundle(x=np.ones(1, np.float32), n=np.array([2**27]))))
        assert fault.kind == "unsuited"
        await browser.shows(page, "problem", "more memory")

        await browser.call(page.reload)
        await browser.call(page.click, "#start")
        tab = await there.tabs.receive()
        assert tab.secret == "for good"
        child = await loaded(tab, counted)
        await computes_correctly(child)
        assert stored.pieces == [stored.size]
        assert {urlsplit(one).netloc for one in asked} == {urlsplit(url).netloc}

        await browser.call(page.click, "#stop")
        await until(lambda: not there.connected)
        assert (await fault_of(child.execute(ROWS[0]))).kind == "killed"


@pytest.mark.long
@guarded(300)
async def test_work_moves_on_from_a_tab_that_hangs_freezes_pauses_or_closes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with gateway(engine_folder=ENGINE) as there, threaded_browser() as browser:
        page = await browser.call(open_tab, browser.browser, "about:blank")
        await browser.call(page.add_init_script, BATTERY)
        await browser.call(page.goto, f"{there.url}#start")
        tab = await there.tabs.receive()
        endless = models.counting_loop(None)

        with monkeypatch.context() as patch:
            patch.setattr(child_module, "WALL_GRACE_S", 8)  # longer than silence is tolerated
            child = await loaded(tab, work_of(endless, limits=Limits(64 * MIB, 1, MIB)))
            assert (await fault_of(child.execute(ONE))).kind == "wall"
        await browser.shows(page, "problem", "took longer than 8 s")
        await computes_correctly(await loaded(tab, work_of(MATMUL)))

        assert await browser.call(page.evaluate, "locks") == 0
        await browser.call(page.check, "#awake")
        assert await browser.call(page.evaluate, "locks") == 1

        async def interrupted(*action) -> None:
            child = await loaded(tab, work_of(endless))
            there.nursery.start_soon(browser.call, *action)
            assert (await fault_of(child.execute(ONE))).kind == "killed"

        await interrupted(page.evaluate, "plug(false)")
        await browser.shows(page, "state", "Paused")
        await browser.call(page.evaluate, "plug(true)")

        cdp = await browser.call(page.context.new_cdp_session, page)
        await browser.call(cdp.send, "Debugger.enable")
        await interrupted(cdp.send, "Debugger.pause")
        await browser.call(cdp.send, "Debugger.resume")
        await computes_correctly(await loaded(tab, work_of(MATMUL)))

        tab.link.close()
        tab = await there.tabs.receive()
        await interrupted(page.reload)
        tab = await there.tabs.receive()
        await interrupted(page.close)
        await until_ready(tab, False)


def erring_after(runs: int) -> dict[str, tuple[str, str]]:
    """Make the GPU's outputs wrong by 0.001, from this run on."""
    line = "const values = await (terms.decoder ? decode(tensors) : session.run(feedsOf(tensors)));"
    wrong = f"""if (ort.env.webgpu.adapter || await ort.env.webgpu.device) {{
        self.runs = (self.runs ?? 0) + 1;
        if (self.runs > {runs}) values.y.data[5] += 0.001;
    }}"""
    return {"worker.js": (line, line + wrong)}


@pytest.mark.long
@guarded(600)
async def test_the_gpu_decodes_token_codes(tmp_path: Path) -> None:
    model = echo_model(tmp_path / "model", 17, ("b", "t"), pad=4, last=30_521)
    files = prepare_task(Embed(), model, TEXTS, tmp_path)
    graph, (_, item) = files.model.read_bytes(), next(read_bundles(files.inputs))
    async with gateway(engine_folder=ENGINE) as there, threaded_browser(webgpu=True) as browser:
        await browser.start_tab(f"{there.url}#gpu=force")
        tab = await there.tabs.receive()
        done = await (await loaded(tab, work_of(graph))).execute(item)
        assert (tab.gpu, done.outputs) == (True, scripted_tab.onnx_compute()(graph, item))


@pytest.mark.long
@guarded(600)
async def test_the_gpu_is_used_only_while_it_agrees() -> None:
    work = work_of(MATMUL)
    async with gateway(engine_folder=ENGINE) as there, threaded_browser(webgpu=True) as browser:
        forced = f"{there.url}#gpu=force"
        page = await browser.start_tab(forced)
        tab = await there.tabs.receive()
        await computes_correctly(await loaded(tab, work), ROWS)
        assert tab.gpu
        await browser.shows(page, "device", "GPU")
        await computes_correctly(await loaded(tab, work_of(MATMUL, comparison=Exact())))
        assert not tab.gpu

        # The trial takes two runs. Then the first item is checked, and the third.
        for honest_runs, honest_items in ((0, 0), (2, 0), (4, 2)):
            await browser.call(page.close)
            page = await browser.start_tab(forced, erring_after(honest_runs))
            tab = await there.tabs.receive()
            child = await loaded(tab, work)
            for number, row in enumerate(ROWS):
                await computes_correctly(child, [row])
                assert tab.gpu == (number < honest_items)
            await browser.shows(page, "gpu-note", "wrong result")
            await computes_correctly(await loaded(tab, work))
            assert not tab.gpu

        # Unforced, the software adapter is tried if it does not admit what it is, and is slower.
        await browser.call(page.close)
        page = await browser.start_tab(there.url, {"gpu.js": ("isFallbackAdapter", "nothing")})
        tab = await there.tabs.receive()
        child = await loaded(tab, work)
        await computes_correctly(child)
        await browser.shows(page, "gpu-note", "slower")
        await computes_correctly(child)
        assert not tab.gpu
