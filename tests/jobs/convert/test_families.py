"""Tiny random models of the popular families, against transformers at its defaults."""

from __future__ import annotations

import json
import tempfile

import numpy as np
import pytest

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.jobs.convert import Converter, find_model
from p2pfleet.jobs.convert.loading import LoadedModel
from p2pfleet.jobs.convert.loss import PASSAGE
from p2pfleet.jobs.tasks.generate import Generate
from tests.bench.label_accuracy import loaded as with_choices
from tests.generation.test_labels import calls  # noqa: F401
from tests.generation.test_masks import arrays
from tests.generation.tiny_model import END, chat, write_model
from tests.jobs.convert.families import FAMILIES, LONG_TOKENS
from tests.jobs.convert.test_models import library

pytestmark = pytest.mark.long


def prompts(family):
    return [chat("user Hello"), chat("user " + (PASSAGE * 5)[: LONG_TOKENS.get(family, 300)])]


@pytest.fixture(scope="module")
def answers(tmp_path_factory):
    """Write the models into the current folder, and return transformers' answers."""
    folder, python = tmp_path_factory.mktemp("families"), Converter(lambda _: True).python("a test")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        patch.setattr(Converter, "python", lambda *_: python)
        for family, config in FAMILIES.items():
            (write_model(folder / family) / "model.onnx").unlink()
            (folder / family / "config.json").write_text(json.dumps(config))
            path = folder / family / "tokenizer_config.json"
            settings = json.loads(path.read_bytes()) | {"eos_token": "<|end|>"}
            path.write_text(json.dumps(settings | {"tokenizer_class": "PreTrainedTokenizerFast"}))
        yield library("build_and_answer", "", {family: prompts(family) for family in FAMILIES})


def answer_and_check(model, family):
    """Return the greedy answers, which must pass the check as drafts."""
    loaded, found = LoadedModel(model.onnx, Decoding(12, (END,))), []
    assert not loaded.model.quantised
    for prompt in prompts(family):
        unit = {"prompt": np.int32(prompt), "max_tokens": np.int32(12), "stream": np.int64(0)}
        first = loaded.run(unit)
        checked = loaded.run(unit | {"draft": first["tokens"], "gap": np.float64(0.002)})
        np.testing.assert_array_equal(checked["tokens"], first["tokens"])
        np.testing.assert_allclose(checked["sketch"], first["sketch"], atol=5e-4)
        found.append(first["tokens"].tolist())
    return found


@pytest.mark.parametrize("family", FAMILIES)
def test_float32_gives_the_greedy_tokens_of_transformers_and_rounds_to_int8(answers, family):
    model = find_model(family, Generate(), Converter())
    assert answer_and_check(model, family) == answers[family]
    graph = model.onnx.read_bytes()
    assert (b"GroupQueryAttention" in graph) == (family != "gpt2"), "the builder's fast graph"
    assert len(graph) < 2**21, "each slot has copies of the graph"
    for file in model.onnx.parent.iterdir():
        assert tempfile.gettempdir().encode() not in file.read_bytes()
    answer_and_check(find_model(model.onnx, Generate(), Converter(), "int8"), family)


@pytest.mark.parametrize(
    ("family", "precision"), [*((one, "int4") for one in FAMILIES), ("Qwen3-4B", "int8")]
)
def test_rounded_weights_pass_the_check_of_the_conversion_and_of_drafts(answers, family, precision):
    fields = {}
    model = find_model(family, Generate(), Converter(record=fields.__setitem__), precision)
    answer_and_check(model, family)
    assert fields["precision"] == precision
    assert 0 < fields["loss"]["kl_divergence"] < (0.01 if precision == "int8" else 1)
    assert (b"MatMulNBits" in model.onnx.read_bytes()) == (precision == "int4")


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
    assert bool(calls) == (family != "gpt2")
