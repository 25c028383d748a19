"""Forced tokens, whole choices and tree attention, beside plain onnxruntime."""

import json

import numpy as np
import pytest
from msgspec.structs import replace

from p2pfleet.core.wire.generation import prompt_bundle, with_draft
from p2pfleet.sandbox.inside.generation import packer, whole_choices
from p2pfleet.sandbox.inside.generation.masks import read_masks
from p2pfleet.sandbox.inside.generation.tree_cache import Request
from p2pfleet.sandbox.inside.generation.whole_choices import ChoiceScores
from p2pfleet.sandbox.inside.units import ModelError
from p2pfleet.tasks.masks import Masks
from p2pfleet.tasks.masks.spellings import usual_spellings
from tests.generation import masked
from tests.generation.masked import CHOICES, CHOSEN, ENDS, JSON, spelled, with_masks
from tests.generation.tiny import LAYOUTS, Plain, decoder, tokens_of
from tests.support.generation.groups import Grouped, steps  # noqa: F401
from tests.support.generation.labels import calls, entry, model, same
from tests.support.generation.loop import Loop
from tests.support.generation.masks import GREEDY, PROMPTS, SAMPLED, arrays
from tests.support.generation.prompts import trained

__all__ = ["calls"]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_only_decisions_take_a_call_and_have_a_sketch(layout):
    loop, plain = Loop(model(layout), GREEDY), Plain(decoder())
    assert {"masks", "masks_2"} <= {*loop.model.needs}
    for prompt in PROMPTS:
        found = arrays(loop(prompt_bundle(prompt, mask=JSON)))
        tokens = masked.greedy_json(plain, prompt, 2)
        assert found["tokens"].tolist() == tokens
        decided = found["sketch"].any(1)
        assert decided.sum() == len(loop.calls) == (2 if spelled("2")[0] in tokens else 3)
        rows = plain.step([*prompt, *tokens[:-1]])[0][-len(tokens) :]
        sketch = rows.reshape(len(rows), 4, -1).max(2) - rows[range(len(rows)), tokens][:, None]
        assert found["sketch"][decided] == pytest.approx(sketch[decided], abs=1e-4)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_choice_has_the_probability_of_all_its_spellings(layout):
    inputs, plain = [prompt_bundle(one, mask=CHOSEN) for one in PROMPTS], Plain(decoder())
    for prompt, output in zip(PROMPTS, Grouped(model(layout), GREEDY)(inputs), strict=True):
        found, expected = arrays(output)["probabilities"], masked.whole_probabilities(plain, prompt)
        assert found == pytest.approx(expected, abs=1.5e-4)
        assert found[-1] == pytest.approx(expected[-1], rel=2e-4)
        assert tokens_of(output) == [*spelled(CHOICES[expected[:-1].argmax()]), ENDS[0]]


def test_a_choice_does_not_win_by_its_first_token():
    scores = ChoiceScores(*read_masks(entry((1, -2, 2, 3))), prunes=True)
    after = {(): [0, 1, 9, 0], (1,): [8, 1, 1, 0], (2,): [0, 99, 0, 1], (2, 3): [1, 0, 0, 0]}
    for node, weights in after.items():
        scores.see(node, np.log(np.float32(weights) + 1e-20))
    assert np.exp(scores.weights()) == pytest.approx([0.08, 0.009])


@pytest.mark.parametrize(
    ("prunes", "unread"), [(True, [[(1,)]]), (False, [[(1,)], [(2,), (2, 3)]])]
)
def test_only_greedy_decoding_skips_negligible_spellings(prunes, unread):
    scores = ChoiceScores(*read_masks(entry((1, -2, 2, 3))), prunes)
    scores.see((), np.float32([0, 10, 0, 0]))
    assert scores.unread() == unread
    scores.see((1,), np.float32([0, 10, 0, 0]))  # the favourite would not end here
    assert scores.unread() == [[(2,), (2, 3)]]


def test_choices_that_differ_in_case_keep_their_own_spellings():
    assert usual_spellings(["us", "US", "new york"]) == [
        ["us"], ["US"], ["new york", "New york", "New York"],
    ]  # fmt: skip


@pytest.mark.parametrize(
    "text", [entry(forced=1), entry(forced=4), entry((1, -2, 1)), entry([1] * 65)], ids=range(4)
)
def test_a_malformed_mask_is_refused(text):
    with pytest.raises(ModelError, match="malformed"):
        read_masks(text)


@pytest.mark.parametrize("kind", ["bytes", "pieces"])
def test_forced_tokens_are_the_tokenizers_own(kind):
    tokenizer, value = trained(kind), {"rating": 3, "tags": ["café", "日本語 😀"], "on": None}
    masks = Masks(tokenizer, [0])
    masks.schema({"const": value})
    loop = Loop(with_masks(decoder(), masks.encoded().decode()), replace(GREEDY, end_tokens=(0,)))
    *tokens, _ = tokens_of(loop(prompt_bundle([1], mask=0)))
    own = tokenizer.encode("\x02" + json.dumps(value, ensure_ascii=False)).ids
    assert (json.loads(tokenizer.decode(tokens)), loop.calls) == (value, [])
    assert tokens == own[-len(tokens) :]


def test_no_token_is_forced_where_a_longer_one_would_decide():
    tokenizer = trained("bytes")
    masks = Masks(tokenizer, [0])
    masks.schema({"enum": [{"rating": 1}, {"rat": 1}]})
    (mask,), state = read_masks(masks.encoded().decode()), 0
    for token in tokenizer.encode('{"rating": 1}').ids:
        assert mask.forces(state) in (-1, token)
        state = mask.after(state, token)


def test_prompts_and_runs_share_calls_and_no_token_is_read_twice(calls, steps):  # noqa: F811
    inputs = [prompt_bundle([7] * 50 + prompt, mask=JSON) for prompt in PROMPTS]
    outputs = Grouped(model(), GREEDY)(inputs)
    decided = [np.flatnonzero(arrays(one)["sketch"].any(1)) for one in outputs]
    read = [50 + sum(6 + one[-1] for one in decided), sum(map(len, decided))]
    assert (np.sum(calls, 0).tolist(), len(calls), steps) == (
        read,
        1 + max(map(len, decided[1:])),
        [],
    )
    calls.clear()
    drafts = (arrays(one)["tokens"].tobytes() for one in outputs)
    assert same(
        Grouped(model(), GREEDY)([*map(with_draft, inputs, drafts, [2000] * 8, strict=False)]),
        outputs,
    )
    assert (np.sum(calls, 0).tolist(), len(calls)) == (read, 2)


def test_no_token_of_a_spelling_is_read_twice(calls, monkeypatch):
    """With this threshold, many spellings are skipped at first and needed later."""
    monkeypatch.setattr(whole_choices, "NEGLIGIBLE", 0.3)
    prompts = [[n, 7, 8] for n in range(24)]
    assert all(Grouped(model(), GREEDY)([prompt_bundle(one, mask=CHOSEN) for one in prompts]))
    tokens, rows = np.sum(calls, 0)
    assert tokens - rows == 2 * len(prompts), "only a prompt's first tokens get no logits"


@pytest.mark.parametrize(
    ("how", "memory", "decoding"),
    [
        ({"layout": "optimum"}, 2**28, GREEDY),
        ({}, 2**28, SAMPLED),
        ({}, 2**17, GREEDY),
        ({"window": {"local_window_size": 60}}, 2**28, GREEDY),
    ],
)
def test_any_draft_in_any_group_gives_the_answer_of_the_reference_loop(how, memory, decoding):
    random = np.random.default_rng(0)
    prompts = [[5] * 9 + random.integers(0, 256, n).tolist() for n in (0, 200, 9)]
    inputs = [prompt_bundle(one, mask=mask) for one in prompts for mask in (0, 1, 2, None)]
    inputs += [prompt_bundle([1], limit, mask=JSON) for limit in (3, 9)]
    right = list(map(Loop(model(prepare=bytes, **how), decoding), inputs))
    child = Grouped(model(**how), decoding, memory)
    assert same(child(inputs, 9), right)
    for change in (0, 1, None):
        drafts = [arrays(one)["tokens"].copy() for one in right]
        for n, at in enumerate(random.integers([len(one) for one in drafts])):
            drafts[n][at] ^= change or 0
            drafts[n] = drafts[n][: at + 1 if change is None else None].tobytes()
        checks = list(map(with_draft, inputs, drafts, [2000] * len(inputs), strict=False))
        assert same(child(checks, 9), right)
        assert same([bytes(child.model.run(memoryview(one), 2**20)) for one in checks], right)
    assert child.model.group._packer._most == packer.CALL_TOKENS, "a call has failed"


def test_choices_follow_reasoning_in_a_group():
    inputs, ended = [prompt_bundle(one, mask=masked.REASONED) for one in PROMPTS[:3]], 0
    outputs = Grouped(model(), replace(SAMPLED, max_tokens=200))(inputs)
    for prompt, output in zip(PROMPTS, outputs, strict=False):
        if masked.CLOSING in (tokens := tokens_of(output)):
            text, ended = prompt + tokens[: tokens.index(masked.CLOSING) + 1], ended + 1
            expected = masked.whole_probabilities(Plain(decoder()), text)
            assert arrays(output)["probabilities"] == pytest.approx(expected, abs=1e-4)
    assert ended


def test_free_text_moves_to_the_group_with_its_cache(calls, steps):  # noqa: F811
    child = Grouped(model(), replace(GREEDY, end_tokens=()))
    reader, lengths = child.model._texts, []
    run = reader._run
    reader._run = lambda names, feeds: lengths.append(feeds["input_ids"].size) or run(names, feeds)
    child([prompt_bundle(one) for one in PROMPTS])
    assert (lengths, max(rows for _, rows in steps)) == ([], 8)


def test_a_bad_prompt_is_set_aside_and_the_others_finish():
    inputs = [prompt_bundle(one, mask=JSON) for one in (*PROMPTS[:3], [10**6])]
    *good, bad = Grouped(model(), GREEDY)(inputs)
    assert bad is None
    assert same(good, map(Loop(model(), GREEDY), inputs[:3]))


def test_calls_stay_within_the_time_limit_of_one_prompt(calls, monkeypatch):
    """A token takes a second, and the limit is 60."""
    monkeypatch.setattr("time.thread_time_ns", lambda: 10**9 * sum(count for count, _ in calls))
    assert all(Grouped(model(), GREEDY)([prompt_bundle(one, mask=JSON) for one in PROMPTS]))
    assert max(calls)[0] == 20


def test_a_tree_gives_each_text_its_own_logits_whatever_is_evicted():
    cache, plain = Grouped(model()).model.group._packer.cache, Plain(decoder())
    random, served = np.random.default_rng(1), 0

    def text(least):
        return random.integers(0, 2, random.integers(least, 7)).tolist()

    for _ in range(60):
        requests = [
            Request(text(1), [tuple(text(0)) for _ in range(n)], [tuple(text(0))])
            for n in (2, 0, 3, 1)
        ]
        for (start, wanted, _), reply in zip(
            requests, cache.call(requests, 16, 4, 22), strict=True
        ):
            for path, logits in zip(wanted, reply.logits, strict=False):
                assert logits == pytest.approx(plain.step([*start, *path])[0][-1], abs=1e-4)
                served += 1
        assert cache.size <= 22
    assert served > 150
