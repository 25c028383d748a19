"""Tree attention on a GPU: with a fake tab, and in the long tests on the software adapter."""

import numpy as np
import pytest

from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.models.editor import GraphEditor
from p2pfleet.node.tabs import gpu_probe
from p2pfleet.sandbox.inside.generation import packer, remote_engine
from p2pfleet.sandbox.inside.generation.names import BIAS
from p2pfleet.sandbox.inside.generation.remote_graph import TABLE_ROWS
from p2pfleet.sandbox.inside.generation.tree_cache import Request, TreeCache
from p2pfleet.sandbox.inside.units import ModelError
from tests.adapters.browser.gateway import fault_of, until_ready
from tests.generation import masked, tiny
from tests.generation.masked import CHOSEN, JSON
from tests.gpu import attention
from tests.gpu.fake_tab import FakeTab
from tests.sandbox.guarded import guarded
from tests.support.generation.gpu import rig, together
from tests.support.generation.groups import Grouped
from tests.support.generation.labels import calls, model, same  # noqa: F401
from tests.support.generation.long_texts import TEXT, phi, write
from tests.support.generation.loop import Loop
from tests.support.generation.masks import GREEDY

LABELS = [prompt_bundle([5, 6, 7, *range(n, n + 17)], mask=CHOSEN) for n in range(32)]
MIXED = [
    *LABELS[:3],
    prompt_bundle(TEXT[:30], mask=JSON),
    prompt_bundle(TEXT[:310], mask=CHOSEN),  # beyond the window and the short rotary factors
    *(prompt_bundle([*TEXT[:length], 1], 12) for length in (4, 35)),  # these join the group
]
BEYOND_THE_TABLES = prompt_bundle([1] * (tiny.POSITIONS + 1), 1)


def graph_of(kind):
    if kind == "narrow":
        return tiny.decoder("genai", window={"local_window_size": 30})
    return phi("genai") if kind == "longrope" else attention.decoder(kind)


def test_choices_take_as_few_calls_as_natively_and_few_of_them_copy(calls):  # noqa: F811
    expected, native = Grouped(model(), GREEDY, cpu_ms=10**9)(LABELS), len(calls)
    tab = FakeTab(model(), GREEDY)
    assert same(tab(LABELS), expected)
    assert len(tab.calls) == native
    assert 0 < sum(copies > 0 for *_, copies in tab.calls) < native / 4
    assert len(tab.buffers) == 2 * tiny.LAYERS


@pytest.mark.parametrize("kind", [*attention.KINDS, "longrope", "narrow"])
def test_each_kind_of_attention_gives_the_answers_of_the_reference_loop(kind, calls):  # noqa: F811
    graph = masked.with_masks(tiny.prepared(graph_of(kind)), masked.encoded(2))
    tab = FakeTab(graph, GREEDY)
    calls.clear()
    assert same(tab(MIXED), map(Loop(graph, GREEDY), MIXED))
    assert bool(calls) == (kind != "narrow")
    assert tab.model.group._packer._most == packer.CALL_TOKENS, "a call has failed"


@pytest.mark.parametrize("tokens", [(1,), (2, 3), range(4, 32), range(32, 257)], ids=str)
@pytest.mark.parametrize("ignored", [BIAS, TABLE_ROWS])
def test_a_gpu_is_refused_if_any_kernel_ignores_bias_or_positions(ignored, tokens):
    def fault(feeds, _):
        if feeds["input_ids"].size in tokens:
            feeds[ignored][:] = 0 if ignored == BIAS else range(len(feeds[ignored]))

    with pytest.raises(ModelError, match="wrongly: with tree attention"):
        FakeTab(model(), GREEDY, fault)


def test_a_gpu_that_compacts_the_cache_wrongly_is_refused():
    def fault(feeds, operations):
        if feeds[BIAS].any():
            operations[:] = [one for one in operations if one[0] != "copy" or not one[4]]

    with pytest.raises(ModelError, match="wrongly: with tree attention"):
        FakeTab(model(), GREEDY, fault)


def test_compiling_shaders_does_not_count_as_slowness(monkeypatch):
    """The time limit is used up by the first call of each shape, and then by every call."""
    shapes, every_call = set(), []
    monkeypatch.setattr(
        remote_engine.RemoteEngine, "clock_ns", lambda _: 10**15 * (len(shapes) + len(every_call))
    )
    FakeTab(model(), GREEDY, lambda feeds, _: shapes.add(feeds["input_ids"].shape))
    with pytest.raises(ModelError, match="too slow"):
        FakeTab(model(), GREEDY, lambda feeds, _: every_call.append(feeds))


def test_a_model_with_states_is_refused():
    with pytest.raises(ModelError, match="with states"):
        FakeTab(model(states="builder"), GREEDY)


def test_a_text_beyond_the_rotary_tables_gets_no_answer():
    assert FakeTab(model(), GREEDY)([BEYOND_THE_TABLES]) == [None]


def test_a_node_with_an_overlong_key_is_replaced_whole():
    editor = GraphEditor(model())
    field = editor.nodes("GroupQueryAttention")[0].field
    editor.changes[field.head] = [b"\x8a\x00", field.whole()[1:]]
    tab = FakeTab(b"".join(editor.pieces()), GREEDY)
    assert same(tab(LABELS[:2]), Grouped(model(), GREEDY)(LABELS[:2]))


def test_a_call_stays_within_the_limits_of_a_tab(monkeypatch):
    monkeypatch.setattr(remote_engine, "LOGITS_BYTES", 40 * 4 * tiny.VOCABULARY)
    tab = FakeTab(model(), GREEDY)
    for request in (Request([1] * 600, [()]), Request([2], [(n,) for n in range(200)])):
        TreeCache(tab.model._engine).call([request], 512, 128, 1024)
    assert tab.calls == [(256, 1, 0), (41, 40, 0)]


@pytest.mark.parametrize("group", [FakeTab, Grouped])
def test_buffers_are_reused_within_the_slots_and_shrink_after_a_long_text(group):
    cache, widths = TreeCache(group(model(), GREEDY).model._engine), []
    cache.engine.spare_slots //= 8
    plain, buffers = tiny.Plain(tiny.decoder()), []
    for token, length in enumerate((20, 9, 990, 20)):
        text = np.random.default_rng(token).integers(0, 256, length).tolist()
        while not (logits := cache.call([Request(text, [()])], 256, 1, 991)[0].logits):
            pass
        assert logits[0] == pytest.approx(plain.step(text)[0][-1], abs=1e-4)
        buffers.append(cache._buffers[0])
        widths.append(buffers[-1].shape[2])
    assert buffers[0] is buffers[1]
    assert widths[2:] == [991, widths[0]]


@pytest.mark.long
@pytest.mark.parametrize("kind", [*attention.KINDS, "longrope"])
@guarded(900)
async def test_webgpu_gives_the_native_answers(store, tmp_path, kind):
    async with rig(store) as there:
        child, native = await there.decoders(write(tmp_path, graph_of(kind)), masks=True)
        assert same(await together(child, MIXED), native(MIXED))
        assert "cos_cache" in (await fault_of(child.execute(BEYOND_THE_TABLES))).reason


@pytest.mark.long
@guarded(900)
async def test_webgpu_passes_the_whole_probe(store, monkeypatch):
    monkeypatch.setenv(gpu_probe.SOFTWARE_VARIABLE, "1")
    async with rig(store) as there:
        await until_ready(there.tab)
        found = await gpu_probe.probe(there.tab, there.sandbox)
        print(found)
        assert found["passed"]
