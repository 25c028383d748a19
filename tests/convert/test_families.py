"""Tiny random models of the popular families, against transformers at its defaults."""

from __future__ import annotations

import json
import shutil
import tempfile
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfleet import P2pfleetError
from p2pfleet.convert import Converter, checked_export, find_model
from p2pfleet.convert.loading import LoadedModel
from p2pfleet.convert.loss import PASSAGE
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import WeightBlob
from p2pfleet.publishing.node.submit.generation.memory import with_one_cache
from p2pfleet.sandbox.inside.generation.names import ADDED, LOGITS_FROM
from p2pfleet.sandbox.inside.generation.sampling import sketch
from p2pfleet.tasks.generate import Generate
from tests.bench.label_accuracy import loaded as with_choices
from tests.convert.families import (
    FAMILIES,
    LONG_TOKENS,
    REFUSED,
    TRACED,
    UNUSED_TENSORS,
    WITH_EXPERTS,
)
from tests.generation.tiny_model import END, chat
from tests.support.generation.labels import calls  # noqa: F401
from tests.support.generation.masks import arrays
from tests.support.models.converter import library
from tests.support.models.families import folder, write_settings

__all__ = ["folder"]

pytestmark = pytest.mark.long


def prompts(family):
    return [chat("user Hello"), chat("user " + (PASSAGE * 20)[: LONG_TOKENS.get(family, 300)])]


@pytest.fixture(scope="module")
def answers(folder):
    """Write the models into the current folder, and return transformers' answers."""
    for family, config in FAMILIES.items():
        write_settings(folder / family, config)
    rows = {family: (prompts(family), UNUSED_TENSORS.get(family, {})) for family in FAMILIES}
    return library("build_and_answer", "", rows)


def answer_and_check(model, family, longest=5000):
    """Return the greedy answers, which must pass the check as drafts."""
    loaded, found = LoadedModel(model.onnx, Decoding(12, (END,))), []
    assert not loaded.model.quantised
    for prompt in (one[:longest] for one in prompts(family)):
        unit = {"prompt": np.int32(prompt), "max_tokens": np.int32(12), "stream": np.int64(0)}
        first = loaded.run(unit)
        checked = loaded.run(unit | {"draft": first["tokens"], "gap": np.float64(0.002)})
        np.testing.assert_array_equal(checked["tokens"], first["tokens"])
        np.testing.assert_allclose(checked["sketch"], first["sketch"], atol=5e-4)
        found.append(first)
    assert LOGITS_FROM.encode() in bytes(loaded.graph), "unused logits are not computed"
    large = with_one_cache(bytes(loaded.graph), [WeightBlob(bytes(32), 2**26)] * 25)
    assert (ADDED.encode() in large) == (family in TRACED), "a large model needs only one cache"
    return found


@pytest.mark.parametrize("family", FAMILIES)
def test_float32_gives_the_greedy_tokens_of_transformers_and_rounds_to_int8(answers, family):
    model = find_model(family, Generate(), Converter())
    for ours, theirs in zip(answer_and_check(model, family, None), answers[family], strict=True):
        assert ours["tokens"].tolist() == theirs["tokens"]
        expected = list(map(sketch, np.float32(theirs["logits"]), theirs["tokens"], strict=False))
        np.testing.assert_allclose(ours["sketch"], expected, atol=2e-3)
    graph = model.onnx.read_bytes()
    assert (b"GroupQueryAttention" in graph) == (family not in TRACED), "the builder's fast graph"
    assert len(graph) < 2**21, "each slot has copies of the graph"
    config = json.loads(model.file("config.json").read_bytes())
    assert config["eos_token_id"] == END
    assert config.get("max_position_embeddings", 2**15) >= 2**15, "the context is not cut"
    for file in model.onnx.parent.iterdir():
        assert tempfile.gettempdir().encode() not in file.read_bytes()
    if family == WITH_EXPERTS:
        with pytest.raises(P2pfleetError, match="of its weights stay in float32"):
            find_model(model.onnx, Generate(), Converter(), "int8")
    else:
        answer_and_check(find_model(model.onnx, Generate(), Converter(), "int8"), family)


@pytest.mark.parametrize(
    ("family", "precision"),
    [*((one, "int4") for one in FAMILIES if one != WITH_EXPERTS), ("Qwen3-4B", "int8")],
)
def test_rounded_weights_pass_the_check_of_the_conversion_and_of_drafts(answers, family, precision):
    fields = {}
    model = find_model(family, Generate(), Converter(record=fields.__setitem__), precision)
    answer_and_check(model, family)
    assert fields["precision"] == precision
    assert 0 < fields["loss"]["kl_divergence"] < (0.01 if precision == "int8" else 1)
    assert (b"MatMulNBits" in model.onnx.read_bytes()) == (precision == "int4")


def test_an_output_layer_of_its_own_is_used_although_the_configuration_ties_it(answers, tmp_path):
    changed = shutil.copytree(family := "Qwen3.5-9B-text", tmp_path / "tied")
    config = FAMILIES[family] | {"tie_word_embeddings": True}
    (changed / "config.json").write_text(json.dumps(config))
    found = answer_and_check(find_model(changed, Generate(), Converter()), family)
    assert [one["tokens"].tolist() for one in found] == [one["tokens"] for one in answers[family]]


@pytest.fixture
def refusal(folder, tmp_path, monkeypatch):
    """Return a function that gives the refusal of a config.json, and fails if weights are read."""
    monkeypatch.setattr(checked_export, "stage_weights", lambda *_: pytest.fail("fetched"))

    def refused(config, precision=None):
        (write_settings(tmp_path / "model", config) / "model.safetensors").write_text("0")
        with pytest.raises(P2pfleetError) as error:
            find_model(tmp_path / "model", Generate(), Converter(), precision)
        assert "hf:" in error.value.advice
        assert "Error" not in error.value.message
        return error.value.message

    return refused


@pytest.mark.parametrize("family", REFUSED)
def test_other_families_are_refused_before_their_weights_are_fetched(refusal, family):
    config, words = REFUSED[family]
    assert words in refusal(config)


@pytest.mark.parametrize(
    ("family", "changes", "precision", "words"),
    [
        (WITH_EXPERTS, {}, "int4", "its experts cannot be rounded to int4"),
        ("Qwen3-4B", {"intermediate_size": 1000}, "int8", "width is not divisible by 32"),
        (WITH_EXPERTS, {"moe_intermediate_size": 2**20}, None, "at least 19.8 GB of memory"),
        ("Qwen3-4B", {"intermediate_size": 2**26}, "int4", "at least 25.2 GB of memory"),
    ],
)
def test_what_cannot_be_rounded_or_held_is_refused_before_its_weights_are_fetched(
    refusal, monkeypatch, family, changes, precision, words
):
    monkeypatch.setattr(checked_export, "usable_memory", lambda: SimpleNamespace(total=16e9))
    assert words in refusal(FAMILIES[family] | changes, precision)


@pytest.mark.parametrize("family", FAMILIES)
def test_tree_attention_gives_the_probabilities_of_single_texts(answers, family, calls):  # noqa: F811
    """The last text is longer than the model's sliding window or its short rotary table."""
    texts = [PASSAGE[at:][: 20 + at] for at in range(0, 200, 25)]
    texts.append((PASSAGE * 5)[: LONG_TOKENS.get(family, 300)])
    folder = find_model(family, Generate(), Converter()).onnx.parent
    model, units = with_choices(folder, texts, ["ab", "ac", "d"], "after")
    alone = [arrays(bytes(model.run(memoryview(one), 2**20)))["probabilities"] for one in units]
    assert not calls
    for number, unit in enumerate(units):
        model.join(number, memoryview(unit))
    while model.group.busy:
        model.group.advance()
    for number, expected in enumerate(alone):
        assert model.group.finished[number].outputs()[2] == pytest.approx(expected, rel=1e-3)
    assert bool(calls) == (family not in TRACED)
