"""Tasks on pairs of texts: rerank, classify with two columns, and zero-shot labels."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from p2pfleet import P2pfleetError
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.rerank import Rerank
from p2pfleet.tasks.task import Task
from tests.support.jobs.task_inputs import close, modules
from tests.tasks.tiny import (
    WORDS,
    pair_logits,
    pair_model,
    run,
    sigmoid,
    softmax,
    text_model,
    write,
)

PAIRS = [("red", "cat dog"), ("blue green", "cat dog"), ("cat dog", "red")] * 6
NLI = ["contradiction", "neutral", "ENTAILMENT"]
IDENTITY = "torch.nn.modules.linear.Identity"
MODEL = "config_sentence_transformers.json"
BART = {"architectures": ["BartForSequenceClassification"], "is_encoder_decoder": True}


@pytest.mark.parametrize(
    ("config", "saved", "activation"),
    [
        ({}, {}, sigmoid),
        ({"sbert_ce_default_activation_function": IDENTITY}, {}, np.asarray),
        ({"sentence_transformers": {"activation_fn": IDENTITY}}, {}, np.asarray),
        (
            {"sbert_ce_default_activation_function": IDENTITY},
            {"model_type": "CrossEncoder", "activation_fn": "torch.nn.modules.activation.Tanh"},
            np.tanh,
        ),
    ],
)
def test_rerank_applies_the_stated_activation(
    tmp_path: Path, config: Any, saved: Any, activation: Any
) -> None:
    model = write(pair_model(tmp_path / "m", ["LABEL_0"], **config), {MODEL: saved})
    close(run(Rerank(), model, PAIRS).rows, [activation(pair_logits(*one)[:1]) for one in PAIRS])


def test_the_longer_text_of_a_pair_is_truncated(tmp_path: Path) -> None:
    model = pair_model(tmp_path / "m", ["LABEL_0"])
    found = run(Rerank(), model, [("red", "cat " * 20), ("dog " * 20, "blue"), ("red", "cat " * 8)])
    kept = [("red", "cat " * 8), ("dog " * 8, "blue"), ("red", "cat " * 8)]
    close(found.rows, [sigmoid(pair_logits(*one)[:1]) for one in kept])
    assert found.files.warnings == (
        "2 pairs were truncated to 12 tokens (see the column 'truncated').",
    )


def test_classify_takes_pairs_from_tuples_or_two_columns(tmp_path: Path) -> None:
    model = pair_model(tmp_path / "m", NLI)
    expected = [softmax(pair_logits(*one)[:3]) for one in PAIRS]
    table = pa.table({"b": [b for _, b in PAIRS], "a": [a for a, _ in PAIRS]})
    found = run(Classify(column="a", pair="b"), model, table)
    close(found.rows, expected)
    assert not found.files.assumptions
    *rows, single = run(Classify(), model, [*PAIRS, "ab"]).rows
    close(rows, expected)
    assert single == "expected a pair of texts"


@pytest.mark.parametrize("labels", [NLI, ["LABEL_0"]])
def test_a_likely_pair_model_with_one_text_gets_a_warning(tmp_path: Path, labels: Any) -> None:
    (warning,) = run(Classify(), pair_model(tmp_path / "m", labels), ["red"]).files.assumptions
    assert "pairs of texts" in warning


@pytest.mark.parametrize("batch", ["batch", 1, 2])
@pytest.mark.parametrize(("classes", "yes", "no"), [(NLI, 2, 0), (NLI[::-1], 0, 2)])
def test_zero_shot_scores_are_those_of_entailment(
    tmp_path: Path, batch: int | str, classes: list[str], yes: int, no: int
) -> None:
    model, labels = pair_model(tmp_path / "m", classes, batch), ["red", "green blue", "dog"]
    texts = ["cat", "dog red", "blue " * 20] * 7

    def logits(text: str) -> Any:
        # Only the text is truncated, to what three special tokens and the hypothesis leave.
        cut = [" ".join(text.split()[: 8 - len(label.split())]) for label in labels]
        return np.stack([pair_logits(a, f"é {b}") for a, b in zip(cut, labels, strict=True)])

    found = run(Classify(labels="red, green blue,dog", template="é {}"), model, texts)
    close(found.rows, [softmax(logits(text)[:, yes]) for text in texts])
    assert "7 texts were truncated" in found.files.warnings[0]
    apart = [sigmoid(logits(text)[:, yes] - logits(text)[:, no]) for text in texts]
    close(run(Classify(labels=labels, template="é {}", multi_label=True), model, texts).rows, apart)
    close(run(Classify(labels="red", template="é {}"), model, texts).rows, [a[:1] for a in apart])


def test_a_long_hypothesis_is_not_truncated(tmp_path: Path) -> None:
    task = Classify(labels=["red " * 7, "cat"], template="{}")
    (found,) = run(task, pair_model(tmp_path / "m", NLI), ["dog " * 8]).rows
    logits = pair_logits("dog dog", "red " * 7), pair_logits("dog " * 8, "cat")
    close([found], [softmax(np.stack(logits)[:, 2])])


@pytest.mark.parametrize("task", [Classify(), Classify(labels="red,cat", template="{}")])
def test_rows_of_a_bart_unit_have_equally_many_end_tokens(tmp_path: Path, task: Task) -> None:
    model = pair_model(tmp_path / "m", NLI, eos_token_id=9, **BART)  # the end token is "dog"
    found = run(task, model, ["cat red", "cat dog", "blue red", "red red"] * 8)
    codes = [one["tokens"][:, :, 0] for one in found.units]
    ids = [(one - 1) % len(WORDS) * (one > 0) for one in codes]
    assert any((one == 9).any() for one in ids)
    assert all(len(set((one == 9).sum(1))) == 1 for one in ids)
    assert max(len(one["tokens"]) for one in found.units) > 2


def test_an_end_token_that_only_some_pairs_keep_fails_its_row(tmp_path: Path) -> None:
    model = pair_model(tmp_path / "m", NLI, eos_token_id=9, **BART)
    task = Classify(labels="red,cat cat", template="{}")
    assert "end token" in run(task, model, ["red", "red " * 7 + "dog"]).rows[1]


def test_a_classifier_that_reads_the_last_position_gets_no_padding(tmp_path: Path) -> None:
    config = {"architectures": ["GPT2ForSequenceClassification"], "model_type": "gpt2"}
    found = run(Classify(), pair_model(tmp_path / "m", ["a", "b"], **config), ["red", "é é"] * 13)
    assert all(one["tokens"].all() for one in found.units)


@pytest.mark.parametrize(
    ("task", "labels", "files", "words"),
    [
        (Rerank(), NLI, {}, "3 scores"),
        (Rerank(), ["a"], {MODEL: {"activation_fn": "mine.Tanh"}}, "mine.Tanh"),
        (Rerank(), ["a"], {MODEL: {"model_type": "CrossEncoder"}, **modules("Dense")}, "Dense"),
        (Classify(), ["a"], {MODEL: {"activation_fn": IDENTITY}}, "pairs of texts"),
        (Classify(labels="red"), ["bad", "good"], {}, "entailment"),
        (Classify(labels="red " * 9, template="{}"), NLI, {}, "no room"),
    ],
)
def test_unsuitable_models_are_refused_by_name(
    tmp_path: Path, task: Task, labels: list[str], files: Any, words: str
) -> None:
    with pytest.raises(P2pfleetError, match=words):
        run(task, write(pair_model(tmp_path / "m", labels), files), ["red"])


def test_options_for_own_labels_are_refused_once_the_model_is_known(tmp_path: Path) -> None:
    """An adapter's head would take both."""
    model = text_model(tmp_path / "m", pooled="logits")
    with pytest.raises(P2pfleetError, match="applies only with"):
        run(Classify(multi_label=True), model, ["red"])
    with pytest.raises(P2pfleetError, match="does not apply to pairs"):
        run(Classify(labels="a"), model, PAIRS)


def test_an_export_that_lost_its_token_types_is_refused_for_pairs(tmp_path: Path) -> None:
    model = text_model(tmp_path / "m", pooled="logits")
    write(model, {"config.json": {"type_vocab_size": 2}})
    assert run(Classify(), model, ["red"]).files.count == 1
    with pytest.raises(P2pfleetError, match="token_type_ids"):
        run(Classify(), model, PAIRS)


@pytest.mark.parametrize(
    "options",
    [
        *({"labels": labels} for labels in ("", "a,a", ["a", 1], {"a", "b"}, 3, "\udcff")),
        *({"labels": "a", "template": text} for text in ("none", "{} {}", "{label}", "{", 1)),
        {"template": "{}"},
        {"chunk": True, "pair": "b"},
    ],
)
def test_options_that_would_be_ignored_or_misread_are_refused(options: Any) -> None:
    with pytest.raises(P2pfleetError):
        Classify(**options)
