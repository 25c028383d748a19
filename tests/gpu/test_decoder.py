"""The decoding loop with its model on Chromium's software adapter, beside the native one."""

from __future__ import annotations

import re

import numpy as np
import pytest
from msgspec.structs import replace

from p2pfleet.core.wire.generation import draft_of, prompt_bundle, with_draft
from p2pfleet.models import reading
from p2pfleet.ports.tabs import Unsuited
from tests.adapters.browser.gateway import fault_of, loaded
from tests.generation import masked, tiny
from tests.gpu.support import FAULTY_ATTENTION, VERBOSE, int4
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.support.generation.gpu import LIMITS, SAMPLED, rig, together
from tests.support.generation.groups import PROMPTS
from tests.support.generation.labels import same
from tests.support.generation.long_texts import PHI, TEXT, phi, write
from tests.weights.models import chain, chained

PLAIN = [prompt_bundle(PROMPTS[at], length) for at, length in ((1, 2), (0, 5), (4, 4))]


def placements(log):
    """Return the operators of each execution provider, from the engine's verbose log."""
    found, provider = {}, None
    for line in log:
        if heading := re.search(r"placed on \[(\w+)\]", line):
            provider = found.setdefault(heading[1], set())
        elif node := re.search(r"VerifyEachNodeIsAssignedToAnEp\] +(\w+) \(", line):
            provider.add(node[1])
    return found


@guarded(500)
async def test_an_int4_model_with_separate_weights_gives_the_native_answers(
    store, tmp_path, monkeypatch
):
    monkeypatch.setattr(reading, "MAX_FOLDED_DECODER_BYTES", 0)
    async with rig(store, VERBOSE) as there:
        child, native = await there.decoders(int4(tmp_path), masks=True)
        assert len(store) > 1
        inputs = [
            *PLAIN,
            *(prompt_bundle(PROMPTS[1], mask=m) for m in (masked.JSON, masked.CHOSEN)),
        ]
        inputs += [prompt_bundle(PROMPTS[at], 12) for at in (0, 1)]  # these leave the tree
        right = draft_of(native([PLAIN[1]])[0])
        inputs += [with_draft(PLAIN[1], one, SAMPLED.gap_ppm) for one in (right, right[:4] * 5)]
        assert same(await together(child, inputs), native(inputs))
        assert there.tab.gpu

        # A processor fails on a token beyond the vocabulary, so the GPU must not answer either.
        unknown = with_draft(PLAIN[1], np.int32([tiny.VOCABULARY] * 2).tobytes(), 1)
        assert draft_of((await child.execute(unknown)).outputs) == right
        assert await together(child, [beyond := prompt_bundle([1, tiny.VOCABULARY], 1)]) == [None]
        assert (await fault_of(child.execute(beyond))).kind == "unsuited"
    placed = placements(there.log)
    print(placed)
    large = {"MatMulNBits", "MatMul", "GroupQueryAttention", "DequantizeLinear"}
    assert large <= placed["WebGpuExecutionProvider"]
    assert not large & placed["CPUExecutionProvider"]


ATTENTION = {"local_window_size": 42, "rotary_interleaved": 1, "smooth_softmax": 1}


@pytest.mark.long
@pytest.mark.parametrize(
    "kind", ["optimum", "large", *ATTENTION, "longrope-genai", "longrope-optimum"]
)
@guarded(500)
async def test_other_decoders_give_the_native_answers(store, tmp_path, kind, monkeypatch):
    inputs = PLAIN
    if kind == "large":
        monkeypatch.setattr("p2pfleet.models.generation.decoder.FEW_LOGITS_BYTES", -1)
        kind = "optimum"
    if kind.startswith("longrope"):
        path = write(tmp_path, phi(kind.partition("-")[2]), config=PHI)
        inputs = [prompt_bundle(TEXT[:length], 5) for length in (40, 298, 320)]
    elif kind in ATTENTION:
        path = int4(tmp_path, window={kind: ATTENTION[kind]})
    else:
        path = write(tmp_path, tiny.decoder(kind))
    async with rig(store) as there:
        child, native = await there.decoders(path)
        assert same(await together(child, inputs), native(inputs))


OUT_OF_BOUNDS = {"kv_cache.js": ("to + i * toStride", "to + 2 ** 30")}
TOO_LARGE = {
    "device.js": ("limitBuffers(job.gpu_memory)", ""),
    "kv_cache.js": ("{ size, usage", "{ size: device.limits.maxBufferSize, usage"),
}
NO_DEVICE = {"device.js": (".filter(allowed)", '.concat("unknown")')}
LITTLE_MEMORY = {"device.js": ("limitBuffers(job.gpu_memory)", "limitBuffers(50_000)")}


@pytest.mark.parametrize(
    ("script", "changes", "why"),
    [
        (LITTLE_MEMORY, {}, "more memory on the GPU"),
        pytest.param(None, {"adapter": "another"}, "not the one", marks=pytest.mark.long),
        pytest.param(TOO_LARGE, {}, "too little memory", marks=pytest.mark.long),
        pytest.param(NO_DEVICE, {}, "cannot be opened", marks=pytest.mark.long),
        pytest.param(OUT_OF_BOUNDS, {}, "the GPU failed", marks=pytest.mark.long),
    ],
)
@guarded(500)
async def test_a_failure_of_the_device_gives_no_result(store, tmp_path, script, changes, why):
    async with rig(store, script) as there:
        fault = await fault_of(there.decoders(int4(tmp_path), **changes))
        assert fault.kind == "unsuited"
        assert why in fault.reason


@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "cpu_ms", "why"), [(FAULTY_ATTENTION, 200_000, "wrongly"), (None, 1, "too slow")]
)
@guarded(500)
async def test_the_jobs_own_model_is_tried_first(store, tmp_path, script, cpu_ms, why):
    async with rig(store, script) as there:
        with pytest.raises(Unsuited, match=why):
            await there.decoders(int4(tmp_path), replace(LIMITS, cpu_ms=cpu_ms))


@pytest.mark.long
@guarded(500)
async def test_any_model_may_have_separate_weights(store, tmp_path):
    x = np.arange(128, dtype=np.float32)[None]
    async with rig(store) as there:
        work = await there.work(*store.model(chain(tmp_path, 3, 128)))
        for gpu_bytes in (0, 2**28):
            child = await loaded(there.tab, replace(work, gpu_bytes=gpu_bytes))
            done = await child.execute(models.bundle(x0=x))
            assert done.outputs == models.bundle(x3=chained(x, 3))
            assert there.tab.gpu == bool(gpu_bytes)


@pytest.mark.long
@guarded(500)
async def test_finished_answers_leave_nothing_on_the_gpu(store, tmp_path):
    """The caches of these answers add up to several times the memory."""
    script = {"device.js": ("limitBuffers(job.gpu_memory)", "limitBuffers(2 ** 21)")}
    async with rig(store, script) as there:
        child, _ = await there.decoders(int4(tmp_path))
        for token in range(30):
            assert all(await together(child, [prompt_bundle([*PROMPTS[4], token], 2)] * 2))
