"""Decoding many prompts together, beside the loop that decodes one."""

from __future__ import annotations

import numpy as np
import onnx
import pytest
import trio

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import Limits, RunOptions, WeightBlob
from p2pfleet.core.wire.generation import prompt_bundle, with_draft
from p2pfleet.models.generation.decoder import store_decoder
from p2pfleet.publishing.node.submit.generation.trial import SKETCH_TOLERANCE
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.sandbox.inside.generation import caches
from p2pfleet.sandbox.inside.generation.caches import PaddedCache, SharedCache
from p2pfleet.sandbox.pool import open_sandbox
from p2pfleet.sandbox.unconfined import open_unconfined
from p2pfleet.system.descriptors import pid_of
from tests.generation.tiny import LAYOUTS, VOCABULARY, Plain, decoder, prepared
from tests.support.generation.groups import INPUTS, PROMPTS, Grouped, as_alone, steps
from tests.support.generation.loop import CONFIG, GREEDY, LIMITS, SAMPLED, Loop
from tests.weights.conftest import Store

__all__ = ["steps"]


@pytest.mark.parametrize(("layout", "kind"), [("optimum", PaddedCache), ("genai", SharedCache)])
@pytest.mark.parametrize("decoding", [GREEDY, SAMPLED, Decoding(24, tuple(range(0, 320, 20)))])
def test_a_group_gives_each_prompt_the_answer_that_it_gets_alone(layout, kind, decoding, steps):
    assert as_alone(Grouped(prepared(decoder(layout)), decoding)(INPUTS, 4), layout, decoding)
    assert {one for one, _ in steps} == {kind}
    rows = [count for _, count in steps]
    assert max(rows) == 4
    assert rows == sorted(rows, reverse=True), "a finished row is replaced at once"


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_common_prefix_is_read_once_and_only_needed_logits_are_computed(layout):
    child, calls = Grouped(prepared(decoder(layout))), []
    run = child.model._texts._run

    def recording(names, feeds):
        found = run(names, feeds)
        calls.append((feeds["input_ids"].shape[1], found[0].shape[1]))
        return found

    child.model._texts._run = recording
    draft = np.array(Plain(decoder(layout)).greedy(PROMPTS[3], 18), "<i4").tobytes()
    child([*INPUTS[:3], with_draft(INPUTS[3], draft, 2000)])
    by_the_group = layout == "genai"  # the third prompt has a single token of its own
    assert calls == [(7, 1), (40, 1), *[(1, 1)] * (not by_the_group), (9 + 17, 18)]


@pytest.mark.parametrize("decoding", [GREEDY, SAMPLED])
@pytest.mark.parametrize("prefix", [[], [9] * 40])
@pytest.mark.parametrize(
    ("how", "own", "read"),
    [({}, 8, 1), ({}, 9, 12), ({"layout": "optimum"}, 8, 12), ({"states": "builder"}, 8, 12)],
)
def test_prompts_with_few_tokens_of_their_own_are_read_by_the_groups_calls(
    how, own, read, prefix, decoding
):
    """Twelve rows allow eight such tokens. Only a cache without padding and states can be cut."""
    model, reads = decoder(**{"layout": "genai", **how}), []
    child, alone = Grouped(prepared(model), decoding), Loop(model, decoding)
    real = child.model._texts.read
    child.model._texts.read = lambda answer: (reads.append(1), real(answer))
    inputs = [prompt_bundle([*prefix, *range(n, n + own)], 2 + n, n) for n in range(20, 32)]
    for output, one in zip(child(inputs), inputs, strict=True):
        assert verdict(output, alone(one), SKETCH_TOLERANCE) == "same"
    assert len(reads) == read


def test_a_draft_is_checked_in_one_pass_however_short_its_prompt_is(steps):
    model = decoder("genai")
    draft = np.array(Plain(model).greedy([5, 7], 24), "<i4").tobytes()
    checked = [with_draft(prompt_bundle([5, 7]), draft, 2000)] * 8
    Grouped(prepared(model))([prompt_bundle([5, 6]), *checked])
    assert {count for _, count in steps} == {1}


def test_an_unknown_token_in_a_short_prompt_does_not_shrink_the_group():
    child = Grouped(prepared(decoder("genai")))
    outputs = child([prompt_bundle([5, VOCABULARY if n == 4 else n]) for n in range(9)])
    assert [n for n, output in enumerate(outputs) if output is None] == [4]
    assert child.model.group.halved_to == 0


@pytest.mark.parametrize("layout", LAYOUTS)
def test_without_a_draft_one_prompt_gives_the_bytes_of_the_unprepared_model(layout):
    """Jobs that regenerate rely on it, whatever the child has run before."""
    loop = Loop(prepared(decoder(layout)))
    for inputs, prompt in zip(INPUTS, PROMPTS, strict=False):
        assert loop(inputs) == Loop(decoder(layout))(inputs)
        assert loop.calls[0] == len(prompt)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_false_draft_is_completed_in_the_group(layout):
    drafts = [np.array(Plain(decoder(layout)).greedy(one, 24), "<i4") for one in PROMPTS]
    for at, draft in enumerate(drafts):
        draft[at] ^= 1
    inputs = [with_draft(INPUTS[n], drafts[n].tobytes(), 2000) for n in range(6)]
    assert as_alone(Grouped(prepared(decoder(layout)))(inputs), layout, inputs=INPUTS[:6])


@pytest.mark.parametrize(("layout", "memory"), [("genai", 2**18), ("optimum", 3 * 2**18)])
def test_the_memory_decides_the_size_of_the_group(layout, memory, steps):
    """A position takes 512 bytes, a row 64 of them, and the cache two thirds of the memory."""
    inputs = [prompt_bundle([n] * 20) for n in range(12)]
    assert as_alone(
        Grouped(prepared(decoder(layout)), memory=memory)(inputs), layout, GREEDY, inputs
    )
    assert max(count for _, count in steps) == 5


@pytest.mark.parametrize(("layout", "memory"), [("genai", 2**19), ("optimum", 3 * 2**19)])
@pytest.mark.parametrize("temperature", [0, 700_000])
def test_rows_that_outgrow_the_memory_wait_and_keep_their_answers(
    layout, memory, temperature, steps, monkeypatch
):
    """The cache has about 680 positions: for 3 whole texts of 158, or for 21 of up to 32."""
    decoding, sizes = Decoding(150, temperature_ppm=temperature), []
    for kind in (SharedCache, PaddedCache):

        def step(cache, tokens, shifts=(), real=kind.step):
            logits = real(cache, tokens, shifts)
            held = cache._buffers if layout == "genai" else cache._past
            sizes.append(held[0].shape[0] * held[0].shape[2] / cache._tokens)
            return logits

        monkeypatch.setattr(kind, "step", step)
    inputs = [prompt_bundle([n] * 8, 150 if n % 3 else 20, n) for n in range(24)]
    outputs = Grouped(prepared(decoder(layout)), decoding, memory)(inputs)
    assert as_alone(outputs, layout, decoding, inputs)
    assert max(count for _, count in steps) == 21
    assert 0.9 < max(sizes) <= 1, "the cache uses its memory, and no more"


def test_a_text_that_is_costly_to_read_again_joins_only_with_room_to_grow(steps):
    """Four texts of 158 tokens fit into 682 positions, but not for three more steps."""
    child, reads = Grouped(prepared(decoder("genai")), Decoding(8), 2**19), []
    read = child.model._texts.read
    child.model._texts.read = lambda answer: (reads.append(1), read(answer))
    child([prompt_bundle([n] * 158) for n in range(6)])
    assert len(reads) == 6


def test_ample_memory_is_allocated_once(monkeypatch):
    made, resize = [], caches.resize
    monkeypatch.setattr(caches, "resize", lambda *given: (made.append(given[2:4]), resize(*given)))
    Grouped(prepared(decoder("genai")), Decoding(100))([prompt_bundle([n] * 8) for n in range(6)])
    assert made == [(6, 128)]


@pytest.mark.parametrize(("lengths", "rows"), [([104] * 6, 4), ([230] * 3, 1), ([20, 200], 1)])
def test_a_group_leaves_the_memory_for_reading_a_long_prompt(lengths, rows, steps):
    """The memory holds 1,024 positions, and reading takes three for each of a text."""
    inputs = [prompt_bundle([n] * length) for n, length in enumerate(lengths)]
    outputs = Grouped(prepared(decoder("genai")), memory=2**19)(inputs)
    assert as_alone(outputs, "genai", GREEDY, inputs)
    assert max(count for _, count in steps) == rows


def test_a_small_group_allocates_only_its_own_rows():
    """The trial measures a group of two, and would otherwise fit the job's limit to a full one."""
    child = Grouped(prepared(decoder("genai")))
    for number in range(2):
        child.model.join(number, memoryview(INPUTS[number]))
        child.model.group.advance()
    assert {len(buffer) for buffer in child.model.group._cache._buffers} == {2}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_an_unprepared_model_takes_one_prompt_at_a_time(layout, steps):
    assert as_alone(Grouped(decoder(layout))(INPUTS), layout)
    assert {count for _, count in steps} == {1}


def test_a_model_that_fails_on_several_rows_goes_on_with_fewer():
    model = onnx.load_from_string(decoder())
    model.graph.input[0].type.tensor_type.shape.dim[0].dim_value = 1
    child = Grouped(prepared(model.SerializeToString()))
    assert as_alone(child(INPUTS), "optimum")
    assert child.model.group.halved_to == 1


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_bad_unit_is_set_aside_and_the_others_finish(layout):
    bad = [prompt_bundle([]), b"x", prompt_bundle([VOCABULARY])]
    outputs = Grouped(prepared(decoder(layout)))([*INPUTS[:2], *bad, *INPUTS[2:4]])
    assert outputs[2:5] == [None] * 3
    assert as_alone(outputs[:2] + outputs[5:], layout, inputs=INPUTS[:4])


def test_a_unit_beyond_its_processor_time_is_set_aside():
    child = Grouped(prepared(decoder()), Decoding(1000), cpu_ms=1)
    assert child([prompt_bundle([1])]) == [None]


def test_only_generation_with_drafts_packs_separate_weights():
    def packs(decoding, blobs):
        options = RunOptions(decoding=decoding, weights=(WeightBlob(bytes(32), 2**26),) * blobs)
        return type(CONFIG)(memory_bytes=2**33).terms(Limits(2**33, 1, 1), 1, options).prepack

    assert packs(GREEDY, 31)
    assert not packs(GREEDY, 32), "release 0.2.0 fitted their limit without a packed copy"
    assert not packs(Decoding(24, gap_ppm=0), 1)
    assert not packs(None, 1)


@pytest.mark.parametrize("opened", [open_sandbox, open_unconfined])
def test_units_join_and_leave_the_group_of_a_sandbox(opened):
    async def main():
        async with opened(CONFIG) as sandbox:
            options = RunOptions(decoding=Decoding(900))
            child = await sandbox.load(prepared(decoder("genai")), LIMITS, options)
            assert list(await child.advance({0: prompt_bundle([1]), 1: INPUTS[1]})) == [1]
            # Unit 0 is now another prompt, and unit 12 is too large to travel in a message.
            running, outputs = dict(enumerate([*INPUTS, prompt_bundle([1] * 20_000)])), {}
            while running:
                for number, execution in (await child.advance(running)).items():
                    outputs[number] = execution and execution.outputs
                    del running[number]
            assert outputs.pop(12) is None
            assert as_alone([outputs[n] for n in range(12)], "genai", options.decoding)

    trio.run(main)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_an_audit_between_two_steps_changes_no_answer_of_the_group(layout, monkeypatch):
    child, audits = Grouped(prepared(decoder(layout))), []
    advance = child.model.group.advance

    def interrupted():
        advance()
        audits.append(bytes(child.model.run(memoryview(INPUTS[0]), 2**20)))

    monkeypatch.setattr(child.model.group, "advance", interrupted)
    assert as_alone(child(INPUTS[:6], 4), layout, inputs=INPUTS[:6])
    assert as_alone(audits[-1:], layout, inputs=INPUTS[:1])


def test_onnxruntime_keeps_no_memory_plan_for_each_length_of_a_call():
    session = Grouped(prepared(decoder("genai"))).model._engine._model.session
    assert not session.get_session_options().enable_mem_pattern


def test_sampling_from_a_large_vocabulary_reuses_its_memory(tmp_path):
    """One array of float64 over this vocabulary has 273 pages, and a token needs a dozen."""
    (path := tmp_path / "model.onnx").write_bytes(decoder("genai", vocabulary=140_000))
    model, weights, _ = store_decoder(path, (store := Store()).keep)
    options = RunOptions(decoding=Decoding(100, temperature_ppm=700_000), weights=weights)

    async def faults():
        async with open_sandbox(CONFIG, store.__getitem__) as sandbox:
            child = await sandbox.load(model, Limits(2**29, 60_000, 2**20), options)
            stat, counts = trio.Path(f"/proc/{pid_of(child._child._pidfd)}/stat"), []
            for _ in range(2):
                await child.execute(prompt_bundle([1, 2]))
                counts.append(int((await stat.read_text()).split()[9]))
            return counts[1] - counts[0]

    assert trio.run(faults) < 100 * 27
