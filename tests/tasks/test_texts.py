"""Tasks on texts: tokenising, batching, pooling and labels."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from p2pfleet import P2pfleetError
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.row_index import read_row_index
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.long_rows import LongRows
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.text import encoder
from p2pfleet.tasks.text.encoder import MAX_CHARACTERS, TextEncoder
from tests.support.jobs.task_inputs import TEXTS, close, modules
from tests.tasks.tiny import (
    TABLE,
    WORDS,
    picture_model,
    run,
    softmax,
    text_model,
    tokens_of,
    unit,
    write,
)

MEANS = [unit(tokens_of(text).mean(0)) for text in TEXTS]


@pytest.fixture
def model(tmp_path: Path) -> Path:
    return text_model(tmp_path / "model")


@pytest.mark.parametrize("opset", [7, 9, 12, 13, 18, 21])
@pytest.mark.parametrize("shape", [("batch", "tokens"), (1, "tokens"), (2, 10)])
def test_any_opset_and_fixed_shape_gives_the_same_vectors(
    tmp_path: Path, opset: int, shape: tuple[int | str, int | str]
) -> None:
    found = run(Embed(), text_model(tmp_path / "m", opset=opset, shape=shape), TEXTS)
    close(found.rows, MEANS)
    (assumed,) = found.files.assumptions
    assert all(word in assumed for word in ("unit length", "limit", "hub name"))
    assert not found.files.warnings
    if opset >= 9:
        assert found.files.units == 7, "a fixed batch size does not make the units smaller"


@pytest.mark.parametrize(
    ("config", "pool"),
    [
        ({"pooling_mode_cls_token": True}, lambda x: x[0]),
        ({"pooling_mode_max_tokens": True}, lambda x: x.max(0)),
        ({"pooling_mode_mean_sqrt_len_tokens": True}, lambda x: x.sum(0) / len(x) ** 0.5),
        ({"pooling_mode": "lasttoken"}, lambda x: x[-1]),
        ({"pooling_mode": "weightedmean"}, lambda x: np.average(x, 0, np.arange(len(x)) + 1)),
        (
            {"pooling_mode_mean_tokens": True, "pooling_mode_cls_token": True},
            lambda x: np.concatenate([x[0], x.mean(0)]),
        ),
    ],
)
@pytest.mark.parametrize("mask", [True, False])
def test_the_models_own_pooling_ignores_padding(
    tmp_path: Path, config: Any, pool: Callable[[Array], Array], mask: bool
) -> None:
    model = text_model(tmp_path / "m", mask=mask, opset=18)
    write(model, {**modules("Pooling"), "1_Pooling/config.json": config})
    found = run(Embed(), model, TEXTS)
    close(found.rows, [pool(tokens_of(text)) for text in TEXTS])
    assert not found.files.notes + found.files.assumptions


def test_options_override_the_model(model: Path) -> None:
    pooling = {"1_Pooling/config.json": {"pooling_mode": "mean"}}
    write(model, {**modules("Pooling", "Normalize"), **pooling})
    close(run(Embed(), model, TEXTS).rows, MEANS)
    found = run(Embed(normalize=False, pooling="max", prefix="dog "), model, ["red"])
    close(found.rows, [tokens_of("dog red").max(0)])


def test_a_dense_module_is_refused_unless_the_graph_contains_it(tmp_path: Path) -> None:
    model = write(text_model(tmp_path / "m"), modules("Pooling", "Dense"))
    with pytest.raises(P2pfleetError, match="module Dense"):
        run(Embed(), model, ["red"])
    text_model(model, pooled="sentence_embedding")
    close(run(Embed(), model, ["cat dog"]).rows, [TABLE[WORDS.index("cat")]])


@pytest.mark.parametrize(
    ("files", "asked", "limit"),
    [
        ({}, None, 12),
        ({"config.json": {"model_type": "roberta", "max_position_embeddings": 12}}, None, 10),
        ({"tokenizer_config.json": {"model_max_length": 10**30}}, None, 12),
        ({"tokenizer_config.json": {"model_max_length": 7}}, None, 7),
        ({"sentence_bert_config.json": {"max_seq_length": 5}}, None, 5),
        ({"sentence_bert_config.json": {"max_seq_length": 5}}, 8, 8),
    ],
)
def test_long_texts_are_truncated_and_counted(
    model: Path, files: Any, asked: int | None, limit: int
) -> None:
    fits = "cat " * (limit - 2)
    found = run(
        Embed(max_tokens=asked), write(model, files), [fits, fits + "dog", fits + "red " * 9]
    )
    close(found.rows, [unit(tokens_of(fits).mean(0))] * 3)
    (warning,) = found.files.warnings
    assert f"2 texts were truncated to {limit} tokens" in warning


def test_a_bert_vocabulary_is_enough(model: Path) -> None:
    (model / "tokenizer.json").unlink()
    (model / "vocab.txt").write_text("\n".join(WORDS) + "\n", "utf-8")
    with pytest.raises(P2pfleetError, match=r"no tokenizer\.json"):
        run(Embed(), model, ["red"])
    write(model, {"config.json": {"model_type": "distilbert"}})
    close(run(Embed(), model, ["RÉD, cat"]).rows, [unit(tokens_of("red [UNK] cat").mean(0))])


def test_unusable_texts_get_an_error_and_the_rest_a_vector(model: Path) -> None:
    bad = [None, float("nan"), " \n", 7, "\ud800", "a" * (MAX_CHARACTERS + 1)]
    found = run(Embed(), model, iter([TEXTS[0], *bad, TEXTS[1]]))
    close([found.rows[0], found.rows[-1]], MEANS[:2])
    words = ("missing", "missing", "empty", "type int", "Unicode", "1,000,000")
    assert all(word in error for word, error in zip(words, found.rows[1:-1], strict=True))
    assert (found.files.count, found.files.failed) == (8, 6)
    assert "item 1" in found.files.warnings[0]


def test_windows_are_sorted_by_length(model: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TextEncoder, "window", 256)
    texts = ["red", "cat dog"] * 128 + [""] + ["blue", "green " * 9] * 127
    found = run(Embed(), model, texts)
    assert found.rows.pop(256) == "the text is empty"
    close(found.rows, [unit(tokens_of(text).mean(0)) for text in texts if text])
    lengths = [one["tokens"].shape[1] for one in found.units]
    assert lengths == [4] * 4 + [3] * 4 + [11] * 4 + [3] * 4
    assert sum((one["tokens"] == 0).any() for one in found.units) <= 1


def test_units_stay_within_the_attention_budget(model: Path) -> None:
    write(model, {"config.json": {"max_position_embeddings": 8192}})
    found = run(Embed(), model, ["cat " * 3000] + ["dog " * 510] * 63)
    assert {one["tokens"].shape[:2] for one in found.units} == {(1, 3002), (4, 512), (3, 512)}
    assert not found.files.warnings


def test_equal_arguments_give_equal_files(model: Path) -> None:
    def content() -> list[bytes]:
        files = run(Embed(), model, TEXTS).files
        return [path.read_bytes() for path in (files.model, files.rows, files.inputs)]

    assert content() == content()


@pytest.mark.parametrize(
    ("last", "problem", "expected"),
    [
        ("Identity", None, softmax),
        ("Softmax", None, softmax),
        ("Identity", "multi_label_classification", lambda x: 1 / (1 + np.exp(-x))),
    ],
)
def test_a_classifier_returns_probabilities(
    tmp_path: Path, last: str, problem: str | None, expected: Callable[[Array], Array]
) -> None:
    model = text_model(tmp_path / "m", pooled="logits", last=last)
    write(model, {"config.json": {"problem_type": problem}})
    found = run(Classify(top=9), model, TEXTS)
    close(found.rows, [expected(tokens_of(text)[1]) for text in TEXTS])
    assert "class numbers" in " ".join(found.files.notes)


@pytest.mark.parametrize(
    ("task", "options", "files", "words"),
    [
        (Classify(), {}, {}, "no score per class"),
        (Embed(), {"pooled": "logits"}, {}, "no embeddings"),
        (Embed(max_tokens=13), {}, {}, "at most 12"),
        (Embed(max_tokens=2), {}, {}, "no room"),
        (Embed(pooling="last"), {"opset": 9}, {}, "opset 11"),
        (Embed(), {"mask": False, "shape": (1, 9)}, {}, "no attention mask"),
        (Embed(), {}, {"config.json": []}, "no JSON object"),
        (Embed(), {}, {"config.json": {"max_position_embeddings": "x"}}, "invalid value"),
        (Embed(), {}, {"tokenizer.json": {"model": 1}}, "cannot be loaded"),
        (Classify(), {"pooled": "logits"}, {"config.json": {"id2label": {"0": "a"}}}, "1 labels"),
    ],
)
def test_unsuitable_models_are_refused_with_a_remedy(
    tmp_path: Path, task: Embed | Classify, options: Any, files: Any, words: str
) -> None:
    with pytest.raises(P2pfleetError, match=words) as caught:
        run(task, write(text_model(tmp_path / "m", **options), files), ["red"])
    assert caught.value.advice


def test_other_files_are_no_text_encoders(tmp_path: Path) -> None:
    model = picture_model(tmp_path / "m")
    with pytest.raises(P2pfleetError, match="no vector per picture"):
        run(Embed(), model, ["red"])
    (model / "model.onnx").write_text("<html>Not found</html>")
    with pytest.raises(P2pfleetError, match="ONNX"):
        run(Embed(), model, ["red"])


@pytest.mark.parametrize(("gib", "limit"), [(2, 2_048), (16, 6_144), (64, 8_192)])
def test_a_text_is_read_as_far_as_model_and_memory_allow_and_is_marked_if_cut(
    model, monkeypatch, gib, limit
):
    memory = SimpleNamespace(total=gib * 2**30)
    monkeypatch.setattr("p2pfleet.tasks.text.encoder.usable_memory", lambda: memory)
    write(model, {"config.json": {"max_position_embeddings": 8192}})
    found = run(Embed(), model, ["cat " * (limit - 2), "dog " * (limit - 1)])
    assert [one["tokens"].shape[1] for one in found.units] == [limit] * 2
    assert [one["truncated"] for one in found.columns] == [None, True]


def test_a_column_of_the_input_keeps_the_name_truncated(model):
    found = run(Embed(column="text"), model, [{"text": "cat " * 20, "truncated": False}])
    assert found.columns[0] | {"text": ""} == {
        "text": "",
        "truncated": False,
        "text_truncated": True,
    }


def test_unusually_long_texts_wait_for_a_later_pass(model, tmp_path):
    write(model, {"config.json": {"max_position_embeddings": 8192}})
    long, texts = LongRows(postpones=True), ["red", "cat " * 2040, "dog " * 2047, "blue"]
    prepared = prepare_task(Embed(max_tokens=8192), model, texts, tmp_path, long_rows=long)
    (rows,) = read_row_index(prepared.rows)
    assert [bool(one) for one in rows.errors.to_pylist()] == [False, False, True, False]
    assert (long.found, prepared.failed) == ([2049], 0)


def test_the_tokenizer_never_holds_many_long_texts(model, monkeypatch):
    sizes, real = [], encoder.tokenised
    monkeypatch.setattr(encoder, "TOKENISED_CHARACTERS", 1_000)
    monkeypatch.setattr(
        encoder, "tokenised", lambda one, texts: sizes.append(len(texts)) or real(one, texts)
    )
    assert run(Embed(), model, [f"{'cat ' * 100}{n}" for n in range(20)]).files.count == 20
    assert max(sizes) == 3
