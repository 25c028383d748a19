"""Masks and choices in the child's loop, beside plain onnxruntime."""

from __future__ import annotations

import struct

import numpy as np
import pytest
from msgspec.structs import replace

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.wire.generation import UnitDecoding, prompt_bundle
from p2pfleet.models.generation.decoder import FEW_LOGITS_ENTRY
from p2pfleet.publishing.node.submit.generation.trial import CHOICES_TOLERANCE
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.runtime.executor.signature import check_answer
from p2pfleet.sandbox.inside.generation.choices import ChoiceTree
from p2pfleet.sandbox.inside.generation.mask_format import MASKS_BYTES_MAX, MASKS_MAX
from p2pfleet.sandbox.inside.units import ModelError
from tests.generation import masked
from tests.generation.masked import CHOICES, CHOSEN, ENDS, JSON, REASONED, spelled, with_masks
from tests.generation.tiny import LAYOUTS, Plain, decoder, prepared, prompt_files, tokens_of
from tests.generation.tiny_model import END, tokenizer
from tests.support.generation.groups import Grouped
from tests.support.generation.loop import Loop
from tests.support.generation.masks import GREEDY, PROMPTS, SAMPLED, arrays, packed
from tests.support.jobs.publisher import publisher, running  # noqa: F401


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_masked_answer_is_the_greedy_one_and_its_sketch_is_of_all_logits(layout):
    loop, plain = Loop(with_masks(decoder(layout)), GREEDY), Plain(decoder(layout))
    for prompt in PROMPTS[:4]:
        found = arrays(loop(prompt_bundle(prompt, mask=JSON)))
        tokens = masked.greedy_json(plain, prompt)
        assert found["tokens"].tolist() == tokens
        rows = plain.step([*prompt, *tokens[:-1]])[0][-len(tokens) :]
        sketch = rows.reshape(len(rows), 4, -1).max(2) - rows[range(len(rows)), tokens][:, None]
        assert found["sketch"] == pytest.approx(sketch, abs=1e-4)
        assert tokens_of(loop(prompt_bundle(prompt))) == plain.greedy(prompt, 40, ENDS)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("marked", [with_masks, lambda model: model + FEW_LOGITS_ENTRY])
def test_a_model_with_masks_or_few_logits_computes_at_most_32_rows_of_them_in_a_call(
    layout, marked, monkeypatch
):
    loop = Loop(marked(prepared(decoder(layout))), Decoding(80))
    reader, rows, prompt = loop.model._texts, [], PROMPTS[0] * 50
    run = reader._run

    def counting(*given):
        found = run(*given)
        rows.append(found[0].shape[1])
        return found

    monkeypatch.setattr(reader, "_run", counting)
    right = loop(prompt_bundle(prompt))
    assert (tokens_of(right), set(rows)) == (Plain(decoder(layout)).greedy(prompt, 80), {1})
    rows.clear()
    checked = loop(prompt_bundle(prompt), tokens_of(right))
    assert (verdict(right, checked, CHOICES_TOLERANCE), rows) == ("same", [32, 32, 16])


@pytest.mark.parametrize("decoding", [GREEDY, SAMPLED])
@pytest.mark.parametrize("own", [None, UnitDecoding(700_000, 10**6)])
def test_a_check_takes_one_pass_and_rejects_a_draft_that_ignores_the_mask(decoding, own):
    loop = Loop(with_masks(decoder()), decoding)
    inputs = prompt_bundle(PROMPTS[0], own=own, mask=JSON)
    right, free = loop(inputs), tokens_of(loop(prompt_bundle(PROMPTS[0], own=own)))
    assert verdict(right, loop(inputs, tokens_of(right)), CHOICES_TOLERANCE) == "same"
    assert len(loop.calls) == 1
    for draft in (free, [10**6], [-1]):
        assert tokens_of(loop(inputs, draft)) == tokens_of(right) != free


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("prepare", [bytes, prepared])
def test_choices_get_their_probabilities_and_the_most_probable_is_the_answer(layout, prepare):
    loop, plain = Loop(with_masks(prepare(decoder(layout))), GREEDY), Plain(decoder(layout))
    for prompt in PROMPTS:
        output = loop(prompt_bundle(prompt, mask=CHOSEN))
        found, expected = arrays(output), masked.probabilities(plain, prompt)
        assert found["probabilities"] == pytest.approx(expected, abs=1e-5)
        assert found["probabilities"].sum() == pytest.approx(1)
        assert tokens_of(output) == [*spelled(CHOICES[expected.argmax()]), ENDS[0]]
        assert len(loop.calls) <= 4  # the prompt, "very ", "10", and the answer
        assert sum(loop.calls) <= len(prompt) + 6 + 3 + 10


def test_outputs_have_probabilities_exactly_if_the_model_has_masks():
    for masks, model in enumerate((decoder(), with_masks(decoder()))):
        loop = Loop(model, GREEDY)
        assert ("masks" in loop.model.needs) == masks
        check_answer(loop(prompt_bundle([1], 2)), GREEDY, masks)
        with pytest.raises(Malformed):
            check_answer(loop(prompt_bundle([1], 2)), GREEDY, not masks)


def test_the_most_probable_choice_need_not_begin_with_the_most_probable_token():
    tree = ChoiceTree([(1, 0), (2, 1, 0), (2, 3, 0)], [0])
    tree.see((), np.log(np.float32([9, 0.4, 0.6, 9])))
    assert list(tree.unread()) == [(2, 1)]
    tree.see((2,), np.zeros(4, np.float32))
    assert np.exp(tree.log_probabilities()) == pytest.approx([0.4, 0.3, 0.3])


def test_choices_are_sampled_by_their_probabilities():
    loop = Loop(with_masks(decoder()), replace(GREEDY, temperature_ppm=10**6))
    prompt = min(PROMPTS, key=lambda one: masked.probabilities(Plain(decoder()), one).max())
    outputs = [loop(prompt_bundle(prompt, stream=n, mask=CHOSEN)) for n in range(300)]
    drawn = [tokenizer().decode(tokens_of(one)) for one in outputs]
    shares = [drawn.count(choice) / len(drawn) for choice in CHOICES]
    assert shares == pytest.approx(arrays(outputs[0])["probabilities"], abs=0.08)
    assert max(shares) < 0.8


@pytest.mark.parametrize(("apart", "kept"), [(0.001, True), (0.003, False)])
def test_a_drafted_choice_is_kept_only_within_the_gap(apart, kept):
    loop = Loop(with_masks(decoder(twins=apart), table(choices=(4, END, -1, 5, END))), GREEDY)
    inputs = prompt_bundle(PROMPTS[0], mask=0)
    assert tokens_of(loop(inputs)) == [4, END]
    assert tokens_of(loop(inputs, [5, END])) == [4 + kept, END]


def test_choices_follow_reasoning_unless_that_is_cut_off():
    plain, ended = Plain(decoder()), []
    loop = Loop(with_masks(decoder()), replace(SAMPLED, max_tokens=200))
    for prompt in PROMPTS:
        found = arrays(loop(prompt_bundle(prompt, mask=REASONED)))
        tokens = found["tokens"].tolist()
        ended.append(masked.CLOSING in tokens)
        text = tokens[: tokens.index(masked.CLOSING) + 1] if ended[-1] else tokens
        assert max(text) < 256
        expected = masked.probabilities(plain, prompt + text) if ended[-1] else []
        assert found["probabilities"] == pytest.approx(expected, abs=1e-4)
    assert set(ended) == {True, False}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_group_with_several_masks_answers_as_the_loop_does(layout):
    model, decoding = with_masks(prepared(decoder(layout))), replace(SAMPLED, max_tokens=200)
    inputs = [prompt_bundle(one, mask=mask) for one in PROMPTS[:3] for mask in (0, 1, 2, None)]
    alone = Loop(model, decoding)
    for one, output in zip(inputs, Grouped(model, decoding)(inputs, 7), strict=True):
        assert verdict(output, alone(one), CHOICES_TOLERANCE) == "same"
    assert any(masked.CLOSING in tokens_of(alone(one)) for one in inputs[2::4])


def table(classes=(0, 1), moves=((0, -1),), choices=(), copies=1, after=b""):
    data = struct.pack("<4I", len(classes), len(moves), len(moves[0]), len(choices))
    for values, dtype in ((classes, "<u2"), (moves, "<i2"), (choices, "<i4")):
        data += np.array(values, dtype).tobytes()
    return packed(data * copies + after)


MALFORMED = {
    "no base64": lambda: "é!",
    "no zlib": lambda: "AAAA",
    "a cut stream": lambda: table()[:-4],
    "a class too high": lambda: table(classes=(2,)),
    "a state too high": lambda: table(moves=((1, 0),)),
    "no tokens": lambda: table(classes=()),
    "a byte more": lambda: table(after=b"\0"),
    "huge sizes": lambda: packed(struct.pack("<4I", 1, 2**32 - 1, 2**32 - 1, 0) + bytes(9)),
    "too many": lambda: table(copies=MASKS_MAX + 1),
    "too large": lambda: table(classes=np.zeros(MASKS_BYTES_MAX // 2, "u2")),
    "equal choices": lambda: table(choices=(1, 2, -1, 1, 2)),
    "a choice in another": lambda: table(choices=(1, 2, 3, -1, 5, -1, 1, 2)),
    "a long choice": lambda: table(choices=[1] * 65),
}


@pytest.mark.parametrize("case", MALFORMED)
def test_a_model_with_malformed_masks_does_not_load(case):
    with pytest.raises(ModelError, match="masks are malformed"):
        Loop(with_masks(decoder(), MALFORMED[case]()))


@pytest.mark.parametrize(
    ("text", "mask", "said"),
    [
        (table(), 1, "no mask of that number"),
        (table(), -1, "no mask of that number"),
        ("", 0, "no mask of that number"),
        (table(moves=((-1, -1),)), 0, "allows none"),
        (table(choices=(1, 2, -1, 1, 320)), 0, "does not know"),
        (table(classes=(0,), moves=((1,), (2,), (-1,)), choices=(1, -1, 320)), 0, "does not know"),
    ],
)
def test_a_mask_that_cannot_be_followed_fails_its_prompt(text, mask, said):
    model, inputs = with_masks(prepared(decoder()), text), prompt_bundle([1, 2], mask=mask)
    with pytest.raises(ModelError, match=said):
        Loop(model)(inputs)
    assert Grouped(model)([inputs]) == [None]


def test_masks_change_the_job_that_a_request_resumes_and_a_private_job_warns(publisher):  # noqa: F811
    def drafted(text, **terms):
        file = publisher.files / f"masks-{len(list(publisher.files.iterdir()))}"
        file.write_text(text)
        request = publisher.request(decoder(), decoding=GREEDY, masks=str(file), **terms)
        request = request.changed(inputs=prompt_files(publisher.files, PROMPTS[:1]))
        return publisher.run(publisher.submitter.draft, request)

    first, same, other = (drafted(one) for one in (table(), table(), table(classes=(1, 0))))
    assert first.fingerprint == same.fingerprint != other.fingerprint
    assert "masks" in first.table.needs
    warned = [
        any("not encrypted" in one for one in job.warnings)
        for job in (first, drafted(table(), private=True))
    ]
    assert warned == [False, True]
