"""Models whose behaviour depends on the text's length, beside one pass over the whole text."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfleet.core.wire.generation import prompt_bundle, with_draft
from p2pfleet.models import ModelSource
from p2pfleet.models.generation.decoder import store_decoder
from p2pfleet.models.generation.long_texts import repaired, short_tokens, usable_context
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from tests.generation.tiny import LAYOUTS, Plain, decoder, prompt_files, tokens_of
from tests.generation.tiny_model import write_model
from tests.support.generation.groups import Grouped, steps  # noqa: F401
from tests.support.generation.long_texts import (
    ANSWER,
    LENGTHS,
    PHI,
    SHORT_TOKENS,
    TEXT,
    answers,
    greedy,
    phi,
    write,
)
from tests.support.generation.loop import Loop
from tests.support.jobs.publisher import publisher, running  # noqa: F401

INPUTS = [prompt_bundle(TEXT[:length]) for length in LENGTHS]


@pytest.fixture(params=LAYOUTS)
def path(request, tmp_path):
    return write(tmp_path, phi(request.param), config=PHI)


def test_an_unrepaired_model_is_right_only_while_the_text_is_short(path):
    loop = Loop(path.read_bytes(), ANSWER)
    right = [tokens_of(loop(one)) == answer for one, answer in zip(INPUTS, answers(), strict=True)]
    assert [n for n, same in zip(LENGTHS, right, strict=True) if same][:3] == [40, 280, 293]


def test_the_reference_loop_reads_a_text_again_when_it_turns_long(path):
    loop = Loop(repaired(path.read_bytes(), path), ANSWER)
    assert [tokens_of(loop(one)) for one in INPUTS] == answers()
    loop(INPUTS[2])
    assert loop.calls == [256, 40, 1, 1, 1, 1, 256, 45, 1, 1]


def test_a_draft_is_checked_on_both_sides_of_the_limit(path):
    loop = Loop(store_decoder(path, None)[0], ANSWER)
    for inputs, answer in zip(INPUTS, answers(), strict=True):
        assert tokens_of(loop(inputs, answer)) == answer
        assert len(loop.calls) <= 4, "nothing is generated"
    for wrong in range(ANSWER.max_tokens):
        draft = [token ^ (at == wrong) for at, token in enumerate(answers()[2])]
        assert tokens_of(loop(INPUTS[2], draft)) == answers()[2]


def test_short_and_long_rows_take_turns_in_a_group(path, steps):  # noqa: F811
    assert [*map(tokens_of, Grouped(store_decoder(path, None)[0], ANSWER)(INPUTS))] == answers()
    assert max(rows for _, rows in steps) >= 3


@pytest.mark.parametrize(
    ("rows", "audited"), [(40, SHORT_TOKENS + 2), (SHORT_TOKENS + 1, SHORT_TOKENS)]
)
def test_a_row_never_borrows_a_prefix_with_the_other_rotary_factors(path, rows, audited):
    """An audit between two steps leaves its own text in the reader."""
    model, inputs = store_decoder(path, None)[0], prompt_bundle(TEXT[:rows], 4)
    child = Grouped(model, ANSWER).model
    child.join(0, memoryview(inputs))
    child.group.advance()
    child.run(memoryview(prompt_bundle(TEXT[:audited], 1)), 2**20)
    for number in range(1, 6):
        child.join(number, memoryview(inputs))
    child.group.advance()
    assert len(child.group._rows) == 2, "neither has to leave and be read again"
    while child.group.busy:
        child.group.advance()
    first, second = (child.group.finished[number] for number in (0, 1))
    assert first.tokens == second.tokens
    np.testing.assert_allclose(first.sketch, second.sketch, atol=1e-3)


def test_a_draft_that_fails_beyond_the_limit_spoils_no_short_row(path):
    draft = np.array([*answers()[2][:6], answers()[2][6] ^ 1], "<i4").tobytes()
    outputs = Grouped(store_decoder(path, None)[0], ANSWER)(
        [INPUTS[0], with_draft(INPUTS[2], draft, 2000), INPUTS[3]]
    )
    assert [*map(tokens_of, outputs)] == [answers()[at] for at in (0, 2, 3)]


def test_a_repair_changes_nothing_for_short_texts_and_is_made_once(path):
    model = repaired(path.read_bytes(), path)
    assert short_tokens(model) == SHORT_TOKENS
    assert repaired(model, path) == model
    # Releases do not know the new input, and leave it at its default.
    before, after = (Plain(one).step(TEXT[:SHORT_TOKENS])[0] for one in (path.read_bytes(), model))
    assert np.array_equal(before, after)


@pytest.mark.parametrize(
    ("layout", "changes", "context"),
    [
        ("genai", {}, 1024),
        ("optimum", {}, 1024),
        ("optimum", {"rope_theta": 10_000.0}, SHORT_TOKENS),
        ("optimum", {"model_type": "llama"}, SHORT_TOKENS),
        ("optimum", {"rope_scaling": {"long_factor": "x"}}, SHORT_TOKENS),
        ("optimum", {"rope_scaling": {"type": "yarn", "factor": 4}}, 1024),
    ],
)
def test_the_context_ends_where_a_graph_cannot_be_repaired(tmp_path, layout, changes, context):
    model, notes = ModelSource(write(tmp_path, phi(layout), config=PHI | changes), "phi"), []
    assert usable_context(model, 1024, notes) == context
    assert ["300 tokens instead of 1,024" in one for one in notes] == [True] * (context < 1024)


BUILT = {"model": {"type": "mistral", "decoder": {"sliding_window": {"window_size": 20}}}}


@pytest.mark.parametrize(
    ("attributes", "files"),
    [
        ({"local_window_size": -1}, {"config": {"model_type": "phi3", "sliding_window": 20}}),
        ({"local_window_size": -1}, {"genai_config": BUILT}),
        ({"local_window_size": 20, "sliding_window_cache": 1}, {}),
    ],
)
def test_the_builders_attention_gets_its_window_and_a_whole_cache(tmp_path, attributes, files):
    model = store_decoder(write(tmp_path, decoder("genai", window=attributes), **files), None)[0]
    windowed = Plain(decoder("genai", window={"local_window_size": 20}))
    wanted = [greedy(lambda _: windowed, length) for length in LENGTHS[:4]]
    assert wanted[0] != Plain(decoder("genai")).greedy(TEXT[:40], ANSWER.max_tokens)
    assert [*map(tokens_of, Grouped(model, ANSWER)(INPUTS[:4]))] == wanted


@pytest.mark.parametrize(
    "config",
    [
        {"model_type": "qwen2", "sliding_window": 20, "use_sliding_window": False},
        {"model_type": "phi3", "sliding_window": 262_144, "max_position_embeddings": 131_072},
        {"model_type": "mistral", "sliding_window": None},
        [],
    ],
)
def test_a_window_that_does_not_apply_leaves_the_model_as_it_is(tmp_path, config):
    model = decoder("genai")
    assert repaired(model, write(tmp_path, model, config=config)) == model


def request_for(publisher, length, **terms):  # noqa: F811
    request = publisher.request(phi("genai"), decoding=ANSWER, **terms)
    return request.changed(inputs=prompt_files(publisher.files, [TEXT[:5], TEXT[:length]]))


@pytest.mark.parametrize(
    ("length", "terms", "needed"),
    [(293, {}, False), (294, {}, True), (294, {"tolerance": False}, True)],
)
def test_only_a_job_with_a_long_text_keeps_releases_away(publisher, length, terms, needed):  # noqa: F811
    found = publisher.run(publisher.submitter.draft, request_for(publisher, length, **terms))
    assert ("long_rope" in found.table.needs) == needed
    assert bool(found.options.decoding.gap_ppm) == (not terms), "it passes its own check"


def test_a_large_model_has_few_logits(publisher, monkeypatch):  # noqa: F811
    request, submitter = request_for(publisher, 20), publisher.submitter
    request = request.changed(model=publisher.request(decoder("genai")).model)
    small = publisher.run(submitter.draft, request)
    monkeypatch.setattr("p2pfleet.models.generation.decoder.FEW_LOGITS_BYTES", -1)
    large = publisher.run(submitter.draft, request)
    assert set(large.table.needs) - set(small.table.needs) == {"few_logits"}


def test_a_row_beyond_what_a_graph_gets_right_has_an_error_with_the_limit(tmp_path):
    folder = write_model(tmp_path / "model", template=None)
    path = write(folder, decoder(), config=PHI)
    files = prepare_task(Generate(), ModelSource(path, "phi"), ["a", "a" * 300], tmp_path)
    assert files.failed == 1
    assert "context of 300" in " ".join(files.warnings)
    assert "longrope" in " ".join(files.notes)
