"""The decoding loop in real sandboxes, beside plain onnxruntime."""

from __future__ import annotations

import numpy as np
import onnx
import pytest
import trio
from msgspec.structs import replace

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.wire.generation import (
    UnitDecoding,
    draft_of,
    prompt_bundle,
    with_draft,
)
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.publishing.node.submit.generation.trial import SKETCH_TOLERANCE
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.sandbox.inside.generation.loop import CHUNK_TOKENS
from p2pfleet.sandbox.inside.units import ModelError
from p2pfleet.sandbox.pool import open_sandbox
from p2pfleet.sandbox.unconfined import open_unconfined
from p2pfleet.tables.inputs import arrays_from_bundle
from tests.generation.tiny import LAYOUTS, VOCABULARY, Plain, decoder, tokens_of
from tests.support.generation.loop import CONFIG, GREEDY, LIMITS, SAMPLED, Loop

PROMPT = [17, 4, 250, 99, 31]


@pytest.mark.parametrize("opened", [open_sandbox, open_unconfined])
def test_a_sandbox_generates_and_checks_what_plain_onnxruntime_generates(opened):
    async def main():
        async with opened(CONFIG) as sandbox:
            for layout, decoding in zip(
                LAYOUTS * 2, (GREEDY, GREEDY, SAMPLED, SAMPLED), strict=True
            ):
                model, inputs = decoder(layout), prompt_bundle(PROMPT)
                child = await sandbox.load(model, LIMITS, RunOptions(decoding=decoding))
                assert [spec.name for spec in child.signature.outputs] == ["tokens", "sketch"]
                works = [await child.count(prompt_bundle([0] * length)) for length in (10, 20)]
                # Six products in each of two layers, and the output layer.
                assert 1 < works[0] / (10 * 2 * 32 * (12 * 32 + VOCABULARY)) < 1.3
                assert 2 <= works[1] / works[0] < 2.2
                output = (await child.execute(inputs)).outputs
                greedy = tokens_of(output) == Plain(model).greedy(PROMPT, 24)
                assert greedy == (decoding is GREEDY)
                checked = await child.execute(with_draft(inputs, draft_of(output), 2000))
                assert verdict(output, checked.outputs, SKETCH_TOLERANCE) == "same"
                child.kill()

    trio.run(main)


def test_a_unit_has_its_own_sampling_and_stop_sequences():
    loop, sampled = Loop(decoder(), replace(GREEDY, seed=SAMPLED.seed)), Loop(decoder(), SAMPLED)
    right = tokens_of(sampled(prompt_bundle(PROMPT)))

    def unit(*stops, sampling=(900_000, 900_000)):
        return prompt_bundle(PROMPT, own=UnitDecoding(*sampling, stops))

    assert tokens_of(loop(unit())) == right != tokens_of(loop(prompt_bundle(PROMPT)))
    stopping = unit([PROMPT[-1], right[0]], [right[1] ^ 1, right[2]], right[4:6])
    assert tokens_of(loop(stopping)) == right[:6]
    assert (tokens_of(loop(stopping, right)), loop.calls) == (right[:6], [28])
    for bad in (
        unit([1] * 4096),
        *(unit(sampling=one) for one in ((-1, 1), (10**7 + 1, 1), (1, 0))),
    ):
        with pytest.raises(ModelError, match="out of bounds"):
            loop(bad)


def test_killing_a_child_ends_its_answer_in_the_middle():
    async def main():
        async with open_sandbox(CONFIG) as sandbox:
            child = await sandbox.load(decoder(), LIMITS, RunOptions(decoding=Decoding(1000)))
            child.freeze()
            async with trio.open_nursery() as nursery:

                async def answer():
                    with pytest.raises(ExecutionFault, match="killed"):
                        await child.execute(prompt_bundle(PROMPT))

                nursery.start_soon(answer)
                await trio.testing.wait_all_tasks_blocked()
                child.kill()

    trio.run(main)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("decoding", [GREEDY, SAMPLED])
def test_any_draft_leads_to_the_right_answer(layout, decoding):
    loop, inputs = Loop(decoder(layout), decoding), prompt_bundle(PROMPT)
    output = loop(inputs)
    right = tokens_of(output)
    assert loop.calls == [5] + [1] * 23
    for draft, calls in (
        (right, [28]),
        ([*right, 1, 2, 3], [28]),
        (right[:10], [14] + [1] * 14),
        ([*right[:20], right[20] ^ 1, *right[21:]], [28, 1, 1, 1]),
        ([*right[:23], right[23] ^ 1], [28]),
        ([right[0] ^ 1, *right[1:]], [28] + [1] * 23),
        ([-1, *right[1:]], [28] + [1] * 23),
        ([2**31 - 1, *right[1:]], [28, 5] + [1] * 23),
    ):
        assert verdict(loop(inputs, draft), output, SKETCH_TOLERANCE) == "same"
        assert loop.calls == calls


@pytest.mark.parametrize(("below", "kept"), [(0.0015, True), (0.0025, False)])
def test_a_draft_is_kept_only_within_the_gap(below, kept):
    loop, inputs = Loop(decoder(twins=below)), prompt_bundle(PROMPT)
    right = tokens_of(loop(inputs))
    draft = [*right[:-1], right[-1] + 1]
    assert tokens_of(loop(inputs, draft)) == (draft if kept else right)


def test_an_answer_ends_at_an_end_token_or_at_the_lower_of_two_limits():
    right = Plain(decoder()).greedy(PROMPT, 24)
    end = right[9]
    loop = Loop(decoder(), Decoding(24, (VOCABULARY, end)))
    ended = right[: right.index(end) + 1]
    assert tokens_of(loop(prompt_bundle(PROMPT))) == ended
    assert tokens_of(loop(prompt_bundle(PROMPT), right)) == ended
    assert tokens_of(loop(prompt_bundle(PROMPT), [end])) == ended
    loop = Loop(decoder())
    assert tokens_of(loop(prompt_bundle(PROMPT, 3), right)) == right[:3]
    assert tokens_of(loop(prompt_bundle(PROMPT, 1000))) == right


def test_the_seed_and_the_stream_each_change_a_sampled_answer():
    def answer(seed, stream):
        decoding = Decoding(24, temperature_ppm=10**6, seed=seed)
        return tuple(tokens_of(Loop(decoder(), decoding)(prompt_bundle(PROMPT, stream=stream))))

    assert len({answer(1, 0), answer(1, 0), answer(2, 0), answer(1, 1), answer(1, -1)}) == 4


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_long_prompt_is_read_in_chunks(layout):
    prompt = np.random.default_rng(0).integers(0, VOCABULARY, 2 * CHUNK_TOKENS - 10).tolist()
    loop, inputs = Loop(decoder(layout)), prompt_bundle(prompt)
    output = loop(inputs)
    assert tokens_of(output) == Plain(decoder(layout)).greedy(prompt, 24)
    assert verdict(loop(inputs, tokens_of(output)), output, SKETCH_TOLERANCE) == "same"
    assert loop.calls == [CHUNK_TOKENS, CHUNK_TOKENS, 13]


def test_the_sketch_of_one_token_exposes_a_quantised_copy():
    inputs = prompt_bundle(PROMPT, 1)
    honest, cheap = Loop(decoder())(inputs), Loop(decoder(bits=8))(inputs)
    assert tokens_of(honest) == tokens_of(cheap)
    assert arrays_from_bundle(honest, 2**20)["sketch"].shape == (1, 4)
    assert verdict(cheap, honest, SKETCH_TOLERANCE) != "same"


@pytest.mark.parametrize(
    "inputs", [prompt_bundle([]), prompt_bundle([-1]), prompt_bundle(PROMPT, 0), b"\x90", b"x"]
)
def test_a_bad_prompt_is_an_input_fault_with_or_without_a_draft(inputs):
    for draft in (None, [1]):
        with pytest.raises(ModelError) as raised:
            Loop(decoder())(inputs, draft)
        assert raised.value.kind == "input"


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("input_ids", "ids", "no input 'input_ids'"),
        ("past_key_values.", "past.", "no KV cache"),
        ("attention_mask", "mask", "takes the input 'mask'"),
        ("present.1.key", "key", "no output 'present.1.key'"),
    ],
)
def test_a_model_that_is_no_decoder_is_refused_with_the_remedy(old, new, reason):
    text = onnx.printer.to_text(onnx.load_from_string(decoder(vocabulary=8)))
    model = onnx.parser.parse_model(text.replace(old, new)).SerializeToString()
    with pytest.raises(ModelError, match=f"{reason}.*text-generation-with-past"):
        Loop(model)
