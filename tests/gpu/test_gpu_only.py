"""Models that a tab loads only on the GPU, which is Chromium's software adapter."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.job import RunOptions
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.transcribe import Transcribe
from tests.adapters.browser.gateway import loaded
from tests.adapters.browser.scripted_tab import onnx_compute
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.sound import tiny
from tests.support.generation.gpu import rig
from tests.weights.models import chain, chained

LOGS_ENGINES = {"engine.js": ("constructor() {", "constructor() { console.log('an engine');")}


@pytest.mark.long
@guarded(500)
async def test_it_has_no_second_engine(store, tmp_path):
    x = np.arange(128, dtype=np.float32)[None]
    async with rig(store, LOGS_ENGINES) as there:
        work = await there.work(*store.model(chain(tmp_path, 3, 128)))
        child = await loaded(there.tab, replace(work, gpu_only_bytes=2**29))
        done = await child.execute(models.bundle(x0=x))
        assert (done.outputs, there.tab.gpu) == (models.bundle(x3=chained(x, 3)), True)
    assert there.log.count("an engine") == 1


@pytest.mark.long
@guarded(1800)
async def test_whisper_gives_the_native_result(tmp_path):
    sound = tiny.wav(tmp_path / "in.wav", tiny.bursts(3))
    files = prepare_task(Transcribe(), tiny.whisper(tmp_path / "whisper"), sound, tmp_path)
    graph, (_, item) = files.model.read_bytes(), next(tiny.read_bundles(files.inputs))
    async with rig({}) as there:
        work = replace(await there.work(graph, RunOptions()), gpu_only_bytes=2**30)
        done = await (await loaded(there.tab, work)).execute(item)
    assert verdict(done.outputs, onnx_compute()(graph, item), Tolerance()) == "same"
