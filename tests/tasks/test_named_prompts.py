"""A retrieval model's named prompts are applied on request, and mentioned otherwise."""

from __future__ import annotations

import pytest

from p2pfleet import P2pfleetError
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.rerank import Rerank
from tests.support.jobs.task_inputs import MEAN, MODEL, POOLING, batch_file, close
from tests.tasks.tiny import (
    pair_logits,
    pair_model,
    picture_model,
    run,
    sigmoid,
    text_model,
    tokens_of,
    write,
)

PROMPTS = {"query": "dog cat ", "passage": "blue ", "document": ""}


def encoder(folder, default=None, prompts=PROMPTS):
    settings = {"prompts": prompts, "default_prompt_name": default}
    return write(text_model(folder / "m"), MEAN | {MODEL: settings})


def notes(outcome):
    return " ".join(note for note in outcome.files.notes if "prompt" in note)


@pytest.mark.parametrize(
    ("default", "options", "tokens", "note"),
    [
        (None, {}, "red", "none is applied"),
        ("query", {}, "dog cat red", "default, 'query', is applied"),
        ("query", {"prompt_name": "passage"}, "blue red", ""),
        ("query", {"prompt_name": "document"}, "red", ""),
        ("query", {"prefix": "green "}, "green red", ""),
    ],
)
def test_the_chosen_prompt_replaces_the_default(tmp_path, default, options, tokens, note):
    outcome = run(Embed(**options), encoder(tmp_path, default), ["red"])

    close(outcome.rows, [tokens_of(tokens).mean(0)])
    assert outcome.files.warnings + outcome.files.assumptions == ()
    if note:
        assert all(one in notes(outcome) for one in (note, "'dog cat '", "--prompt-name"))
    else:
        assert not notes(outcome)


def test_empty_prompts_are_not_mentioned(tmp_path):
    assert not notes(run(Embed(), encoder(tmp_path, None, {"query": "", "document": ""}), ["red"]))


@pytest.mark.parametrize(("name", "first"), [("passage", 1), ("document", 0)])
def test_the_chosen_prompt_is_left_out_of_the_pooling(tmp_path, name, first):
    model = write(encoder(tmp_path, "query"), {POOLING: {"include_prompt": False}})
    close(run(Embed(prompt_name=name), model, ["red"]).rows, [tokens_of("red")[first:].mean(0)])


def test_a_batch_file_gets_the_prompt(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    outcome = run(Embed(prompt_name="query"), encoder(tmp_path), batch_file({"input": "red"}))
    close(outcome.rows, [tokens_of("dog cat red").mean(0)])
    assert outcome.columns[0]["prompt_tokens"] == 5


def test_a_reranker_puts_the_prompt_before_the_query(tmp_path):
    model = write(pair_model(tmp_path / "m", ["score"]), {MODEL: {"prompts": PROMPTS}})
    found = run(Rerank(prompt_name="passage"), model, [("red", "cat")])
    close(found.rows, [sigmoid(pair_logits("blue red", "cat")[:1])])
    assert "'passage'" in notes(run(Rerank(), model, [("red", "cat")]))


def test_a_name_that_would_be_ignored_is_refused(tmp_path):
    for model, words in (
        (encoder(tmp_path / "a", None, {"passage": "blue "}), "one of 'passage'"),
        (encoder(tmp_path / "b", None, {"query": "", "document": ""}), "names none.*--prefix"),
        (text_model(tmp_path / "c"), "names none"),
        (picture_model(tmp_path / "d"), "takes pictures"),
    ):
        with pytest.raises(P2pfleetError, match=words):
            run(Embed(prompt_name="query"), model, ["red"])
    for options in ({"prompt_name": "query", "prefix": "a"}, {"prompt_name": 1}):
        with pytest.raises(P2pfleetError, match="--prompt-name"):
            Embed(**options)
