"""Each setting of a model is honoured, refused by name, or assumed with a warning."""

from __future__ import annotations

import json
from math import erf
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from safetensors.numpy import save_file

from p2pfleet import P2pfleetError
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from tests.support.jobs.task_inputs import (
    DENSE,
    MEAN,
    MODEL,
    POOLING,
    SENTENCE,
    TEXTS,
    close,
    modules,
)
from tests.support.models.hub import hub  # noqa: F401
from tests.tasks.tiny import (
    STEPS,
    WORDS,
    node,
    picture_model,
    run,
    sigmoid,
    softmax,
    text_model,
    tokens_of,
    unit,
    write,
)

WEIGHT, RESIDUAL = np.random.default_rng(2).normal(size=(2, 3, 4)).astype(np.float16)
BIAS = np.array([0.5, -1, 0], np.float32)
PROMPT = {MODEL: {"prompts": {"query": "dog cat "}, "default_prompt_name": "query"}}


def dense_model(folder: Path, **config: Any) -> Path:
    write(text_model(folder), MEAN | modules("Pooling", "Dense", "Normalize"))
    write(folder, {DENSE: {"in_features": 4, "out_features": 3, **config}})
    tensors = {"linear.weight": WEIGHT, "linear.bias": BIAS, "residual.weight": RESIDUAL}
    save_file(tensors, folder / "2_Dense/model.safetensors", {"format": "pt"})
    return folder


@pytest.mark.parametrize(
    ("config", "layer"),
    [
        ({}, lambda x: np.tanh(WEIGHT @ x + BIAS)),
        ({"bias": False, "activation_function": "torch.nn.Identity"}, lambda x: WEIGHT @ x),
        ({"use_residual": True}, lambda x: np.tanh(WEIGHT @ x + BIAS) + RESIDUAL @ x),
        (
            {"activation_function": "torch.nn.modules.activation.GELU"},
            lambda x: np.array([y * (1 + erf(y / 2**0.5)) / 2 for y in WEIGHT @ x + BIAS]),
        ),
    ],
)
def test_dense_is_applied_in_the_graph(tmp_path: Path, config: Any, layer: Any) -> None:
    model = dense_model(tmp_path / "m", **config)
    expected = [layer(tokens_of(text).mean(0)) for text in TEXTS]
    close(run(Embed(), model, TEXTS).rows, [unit(one) for one in expected])
    close(run(Embed(normalize=False), model, TEXTS).rows, expected)


def test_dense_weights_that_are_damaged_or_pickled_are_refused(tmp_path: Path) -> None:
    model = dense_model(tmp_path / "m")
    weights = model / "2_Dense/model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-30])
    with pytest.raises(P2pfleetError, match="2_Dense"):
        run(Embed(), model, ["red"])
    weights.rename(weights.with_name("pytorch_model.bin"))
    with pytest.raises(P2pfleetError, match=r"no 2_Dense/model\.safetensors"):
        run(Embed(), model, ["red"])


def test_truncate_dim_cuts_the_normalised_vector(tmp_path: Path) -> None:
    files = MEAN | modules("Pooling", "Normalize") | {MODEL: {"truncate_dim": 2}}
    model, mean = write(text_model(tmp_path / "m"), files), tokens_of("red").mean(0)
    close(run(Embed(), model, ["red"]).rows, [unit(mean)[:2]])
    close(run(Embed(normalize=True), model, ["red"]).rows, [unit(mean[:2])])


@pytest.mark.parametrize("pooled", ["", "sentence_embedding"])
def test_the_prompt_is_left_out_even_if_the_graph_pools(tmp_path: Path, pooled: str) -> None:
    pooling = {"pooling_mode": ["cls", "max", "mean", "weightedmean"], "include_prompt": False}
    model = write(text_model(tmp_path / "m", pooled=pooled), MEAN | PROMPT | {POOLING: pooling})

    def expected(x: Any) -> Any:
        return np.concatenate([x[0], x.max(0), x.mean(0), np.average(x, 0, np.arange(len(x)) + 4)])

    close(run(Embed(), model, TEXTS).rows, [expected(tokens_of(text)[1:]) for text in TEXTS])


def test_a_graph_that_can_only_pool_the_prompt_is_refused(tmp_path: Path) -> None:
    model = text_model(tmp_path / "m", pooled="sentence_embedding")
    graph = onnx.load(model / "model.onnx")
    del graph.graph.output[0]
    onnx.save(graph, model / "model.onnx")
    write(model, MEAN | PROMPT | {POOLING: {"include_prompt": False}})
    with pytest.raises(P2pfleetError, match="include_prompt"):
        run(Embed(), model, ["red"])


@pytest.mark.parametrize(
    ("files", "text", "tokens"),
    [
        ({SENTENCE: {"do_lower_case": True}}, "RED", "red"),
        ({"sentence_roberta_config.json": {"max_seq_length": 3}}, "red cat", "red"),
        ({"tokenizer_config.json": {"max_len": 3, "truncation_side": "left"}}, "red cat", "cat"),
        (
            {"tokenizer_config.json": {"added_tokens_decoder": {"8": {"content": "cat"}}}},
            "redcat",
            "red cat",
        ),
        (PROMPT, "red", "dog cat red"),
        ({MODEL: {"prompts": {"query": None}, "default_prompt_name": "query"}}, "red", "red"),
    ],
)
def test_settings_change_the_tokens(tmp_path: Path, files: Any, text: str, tokens: str) -> None:
    model = write(text_model(tmp_path / "m"), MEAN | files)
    close(run(Embed(), model, [text]).rows, [tokens_of(tokens).mean(0)])


def test_the_tokenizers_configuration_overrides_its_file(tmp_path: Path) -> None:
    model = write(text_model(tmp_path / "m"), MEAN)
    spec = json.loads((model / "tokenizer.json").read_text())
    flags = {"clean_text": True, "handle_chinese_chars": True, "lowercase": False}
    spec["normalizer"] = {"type": "BertNormalizer", **flags}
    write(model, {"tokenizer.json": spec, "tokenizer_config.json": {"do_lower_case": True}})
    assert run(Embed(), model, ["RED"]).units[0]["tokens"][0, 1, 0] == 1 + WORDS.index("red")


@pytest.mark.parametrize(
    ("files", "words"),
    [
        (modules("Pooling", "LayerNorm"), "LayerNorm"),
        (modules("Dense", "Pooling"), "Dense"),
        ({"modules.json": [{"type": "custom_st.Transformer"}]}, "custom_st"),
        ({POOLING: {"pooling_mode_median": True}}, "pooling_mode_median"),
        ({POOLING: {"pooling_mode": "median"}}, "median"),
        ({DENSE: {"module_input_name": "token_embeddings"}}, "module_input_name"),
        ({DENSE: {"in_features": 5, "out_features": 3}}, "in_features"),
        ({"3_Normalize/config.json": {"module_output_name": "other"}}, "module_output_name"),
        ({SENTENCE: {"processing_kwargs": {"text": {"max_length": 3}}}}, "processing_kwargs"),
        ({SENTENCE: {"modality_config": {"message": {}}}}, "modality_config"),
        ({MODEL: {"model_type": "SparseEncoder"}}, "SparseEncoder"),
        ({MODEL: {"default_prompt_name": "absent", "prompts": {}}}, "absent"),
    ],
)
def test_other_settings_are_refused_by_name(tmp_path: Path, files: Any, words: str) -> None:
    with pytest.raises(P2pfleetError, match=words):
        run(Embed(), write(dense_model(tmp_path / "m"), files), ["red"])


def test_only_what_no_option_states_is_assumed(tmp_path: Path) -> None:
    model = text_model(tmp_path / "m")
    (assumed,) = run(Embed(pooling="cls", max_tokens=9), model, ["red"]).files.assumptions
    assert "assumes vectors of unit length." in assumed
    assert not run(
        Embed(normalize=False, max_tokens=9, pooling="cls"), model, ["red"]
    ).files.assumptions


@pytest.mark.parametrize("files", [{}, modules("Pooling"), {"config.json": {"_name_or_path": "x"}}])
def test_a_pooling_is_never_guessed(tmp_path: Path, files: Any) -> None:
    (write(model := text_model(tmp_path / "m"), files) / POOLING).unlink()
    with pytest.raises(P2pfleetError, match=r"--pooling to mean, cls, max or last"):
        run(Embed(), model, ["red"])
    found = run(Embed(pooling="last", normalize=True), model, ["red"])
    close(found.rows, [unit(tokens_of("red")[-1])])


@pytest.mark.parametrize("reachable", [True, False])
def test_an_export_gets_the_settings_of_its_original(tmp_path, hub, reachable):  # noqa: F811
    settings = modules("Pooling") | {
        POOLING: {"pooling_mode_cls_token": True},
        SENTENCE: {"max_seq_length": 3},
    }
    hub.files |= {name: json.dumps(one).encode() for name, one in settings.items()}
    hub.reachable, model = reachable, text_model(tmp_path / "m")
    (write(model, {"config.json": {"_name_or_path": "org/name"}}) / POOLING).unlink()
    if not reachable:
        with pytest.raises(P2pfleetError, match="does not state its pooling"):
            run(Embed(), model, ["red"])
        return
    found = run(Embed(), model, ["red cat"])
    close(found.rows, [tokens_of("red")[0]])
    assert (found.files.assumptions, found.columns[0]["truncated"]) == ((), True)
    assert hub.downloaded == settings.keys()


@pytest.mark.parametrize(
    ("operators", "expected"),
    [
        (["Softmax", "Flatten"], softmax),
        (["Sigmoid", "Transpose", "Transpose", "Dropout"], sigmoid),
        (["LogSoftmax", "Exp"], softmax),
        (["Softmax", "Log"], softmax),
        (["Sigmoid", "Neg"], lambda x: softmax(-sigmoid(x))),
    ],
)
def test_probabilities_get_no_second_softmax(tmp_path: Path, operators: Any, expected: Any) -> None:
    model = text_model(tmp_path / "m", pooled="logits")
    graph = onnx.load(model / "model.onnx")
    names = ["scores", *map(str, range(len(operators) - 1)), "logits"]
    del graph.graph.node[-1]
    graph.graph.node.extend(
        node(one, [names[at]], [names[at + 1]]) for at, one in enumerate(operators)
    )
    onnx.save(graph, model / "model.onnx")
    close(run(Classify(), model, ["red"]).rows, [expected(tokens_of("red")[1])])


@pytest.mark.parametrize("output", ["image_embeds", "pooler_output"])
def test_a_picture_encoder_gives_its_own_vector(tmp_path: Path, output: str) -> None:
    model, pictures = picture_model(tmp_path / "m", output=output), [np.full((9, 9, 3), 51, "u1")]
    expected = (0.2 - np.array(STEPS["image_mean"])) / STEPS["image_std"]
    close(run(Embed(), model, pictures).rows, [expected])
    close(run(Embed(normalize=True), model, pictures).rows, [unit(expected)])
    for task in (Embed(prefix="a"), Embed(chunk=True), Embed(pooling="cls"), Classify()):
        with pytest.raises(P2pfleetError, match=r"takes pictures|own pooling|no score"):
            run(task, model, pictures)
