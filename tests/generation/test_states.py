"""Decoders with states of fixed size, beside plain onnxruntime."""

import numpy as np
import onnx
import pytest
from msgspec.structs import replace

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.wire.generation import prompt_bundle, with_draft
from p2pfleet.sandbox.inside.generation import packer
from p2pfleet.sandbox.inside.generation.state_tree import StateTree
from p2pfleet.sandbox.inside.generation.tree_cache import Request
from p2pfleet.sandbox.inside.units import ModelError
from tests.generation import masked
from tests.generation.masked import CHOSEN, JSON
from tests.generation.tiny import Plain, decoder, prepared, tokens_of
from tests.support.generation.groups import Grouped, steps  # noqa: F401
from tests.support.generation.labels import calls, model, same  # noqa: F401
from tests.support.generation.loop import Loop
from tests.support.generation.masks import GREEDY, SAMPLED, arrays

FORMS = pytest.mark.parametrize(
    ("layout", "states"),
    [("genai", "builder"), ("optimum", "builder"), ("genai", "transformers.js")],
)
RANDOM = np.random.default_rng(5)
PREFIX = RANDOM.integers(0, 256, 50).tolist()


def texts(*lengths):
    return [[*PREFIX, at, *range(100, 100 + length)] for at, length in enumerate(lengths)]


@FORMS
def test_answers_and_corrected_drafts_are_those_of_plain_onnxruntime(layout, states, steps):  # noqa: F811
    graph, prompts = decoder(layout, states=states), texts(3, 215, 0, 20)
    right = [Plain(graph).greedy(one, 12) for one in prompts]
    loop, group = Loop(prepared(graph), Decoding(12)), Grouped(prepared(graph), Decoding(12))
    assert "states" in loop.model.needs
    inputs = list(map(prompt_bundle, prompts))
    assert [tokens_of(loop(one)) for one in inputs] == right
    assert [tokens_of(one) for one in group(inputs, 3)] == right
    assert max(rows for _, rows in steps) == 3
    drafts = np.int32(right) ^ np.eye(12, dtype="i4")[[0, 5, 11, 1]]
    assert [tokens_of(one) for one in map(loop, inputs, drafts, strict=False)] == right
    checks = [with_draft(one, draft.tobytes(), 2000) for one, draft in zip(inputs, drafts)]  # noqa: B905
    assert [tokens_of(one) for one in group(checks, 3)] == right


def test_a_shared_prefix_is_read_twice_and_a_false_draft_repeats_one_chunk():
    graph, lengths = decoder("genai", states="builder"), []
    loop = Loop(prepared(graph), Decoding(2))
    for prompt in texts(3, 3, 3, 3):
        loop(prompt_bundle(prompt), Plain(graph).greedy(prompt, 2))
        lengths.append(loop.calls.copy())
    assert lengths == [[55], [50, 5], [5], [5]]
    loop(prompt_bundle(PREFIX * 12), [0, 0])
    assert loop.calls == [256, 256, 39, 38, 1]
    assert len(loop.model._texts._saved) == 2


def test_a_failed_call_leaves_no_half_changed_state():
    graph = decoder("genai", states="builder")
    loop, right = Loop(prepared(graph), Decoding(4)), Plain(graph).greedy(PREFIX, 8)
    loop(prompt_bundle(PREFIX))
    reader, run = loop.model._texts, loop.model._texts._run
    reader._run = lambda *given: run(*given) and 1 / 0
    with pytest.raises(ZeroDivisionError):
        next(reader.feed([1, 2, 3], 1))
    reader._run, inputs = run, prompt_bundle(PREFIX + right[:4])
    checked = arrays(loop(inputs, right[4:]))["sketch"]
    assert checked == pytest.approx(arrays(loop(inputs))["sketch"], abs=1e-4)


@FORMS
def test_schemas_and_choices_give_the_results_of_plain_onnxruntime(layout, states):
    plain, prompts = Plain(decoder(layout, states=states)), texts(2, 30, 7)
    inputs = [prompt_bundle(one, mask=mask) for mask in (JSON, CHOSEN) for one in prompts]
    outputs = Grouped(model(layout, states=states), GREEDY)(inputs)
    for prompt, json, chosen in zip(prompts, outputs, outputs[3:], strict=False):
        assert tokens_of(json) == masked.greedy_json(plain, prompt, 2)
        expected = masked.whole_probabilities(plain, prompt)
        assert arrays(chosen)["probabilities"] == pytest.approx(expected, abs=1.5e-4)
    loop = Loop(model(layout, states=states), GREEDY)
    assert same(outputs, map(loop, inputs))
    assert loop.calls[0] == len(prompts[-1]) - 1 > 10 > max(loop.calls[1:]), "it is read once"


@pytest.mark.parametrize(("memory", "decoding"), [(2**28, SAMPLED), (2**18, GREEDY)])
def test_any_draft_in_a_tree_gives_the_answer_of_the_reference_loop(memory, decoding, calls):  # noqa: F811
    inputs = [prompt_bundle(one, mask=mask) for one in texts(0, 200, 9) for mask in (0, 1, 2, None)]
    right = list(map(Loop(model(prepare=bytes, states="builder"), decoding), inputs))
    child = Grouped(model(states="builder"), decoding, memory)
    assert same(child(inputs, 9), right)
    for change in (0, 1):
        drafts = [arrays(one)["tokens"].copy() for one in right]
        for number, draft in enumerate(drafts):
            draft[5 * number % len(draft)] ^= change
        checks = list(
            map(with_draft, inputs, map(bytes, drafts), [2000] * len(inputs), strict=False)
        )
        assert same(child(checks, 9), right)
        assert same([bytes(child.model.run(memoryview(one), 2**20)) for one in checks], right)
    assert calls
    assert child.model.group._packer._most == packer.CALL_TOKENS, "a call has failed"


@pytest.mark.parametrize(("rows", "together"), [(8, 8), (64, 64), (8, 1)])
def test_choices_take_few_more_calls_and_tokens_than_without_states(rows, together, calls):  # noqa: F811
    inputs, costs = [prompt_bundle(one, mask=CHOSEN) for one in texts(*[20, 35] * (rows // 2))], []
    for states in (None, "builder"):
        child = Grouped(model(states=states), GREEDY)
        child.model._texts._run = None  # every call is one of the tree
        calls.clear()
        assert all(child(inputs, together))
        costs.append(np.array([len(calls), sum(tokens for tokens, _ in calls)]))
    assert all(costs[1] <= [3, 1.3] * costs[0])


def test_a_long_draft_is_read_once(calls):  # noqa: F811
    child = Grouped(model(states="builder"), replace(GREEDY, max_tokens=150, end_tokens=()))
    draft = Plain(decoder(states="builder")).greedy(PREFIX, 150)
    (output,) = child([with_draft(prompt_bundle(PREFIX), np.int32(draft).tobytes(), 2000)])
    assert (tokens_of(output), sum(tokens for tokens, _ in calls)) == (draft, 199)


@pytest.mark.parametrize("most", [3, 6])
def test_a_tree_gives_each_text_its_own_logits_within_its_limits(most):
    cache = StateTree(Grouped(model(states="builder")).model._engine, most)
    plain, random, served = Plain(decoder(states="builder")), np.random.default_rng(1), 0

    def text(least):
        return random.integers(0, 2, random.integers(least, 5)).tolist()

    for _ in range(80):
        requests = [
            Request([7] * random.choice([0, 9]) + text(1), [tuple(text(0)) for _ in range(n)])
            for n in (2, 0, 3, 1)
        ]
        for (start, wanted, _), reply in zip(
            requests, cache.call(requests, 16, 4, 30), strict=True
        ):
            for path, logits in zip(wanted, reply.logits, strict=False):
                assert logits == pytest.approx(plain.step([*start, *path])[0][-1], abs=1e-4)
                served += 1
        assert cache.size <= 30
        assert len(cache._states[0]) <= most + 1
    assert served > 120


def test_the_states_of_its_rows_count_in_the_memory_of_a_group(steps):  # noqa: F811
    """The cache has 341 positions. A row takes 32, and its states as much as 10."""
    inputs = [prompt_bundle([n], 9) for n in range(12)]
    Grouped(prepared(decoder("genai", states="builder")), memory=2**18)(inputs)
    assert max(rows for _, rows in steps) == 8


def test_a_state_with_a_second_reader_is_not_overwritten_in_place():
    graph = onnx.load_from_string(decoder("genai", states="builder"))
    assert Loop(prepared(graph.SerializeToString())).model._texts.in_place
    graph.graph.node.append(onnx.helper.make_node("Neg", ["past.0.conv"], ["late"]))
    assert not Loop(prepared(graph.SerializeToString())).model._texts.in_place


def test_a_state_without_a_fixed_size_is_refused():
    graph = onnx.load_from_string(decoder("genai", states="builder"))
    graph.graph.input[2].type.tensor_type.shape.dim[2].dim_param = "any"
    with pytest.raises(ModelError, match="fixed size"):
        Loop(graph.SerializeToString())
