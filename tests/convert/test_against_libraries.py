"""Named prompts, an auto_map and a published ONNX file, with the real converter and tiny models."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from p2pfleet import P2pfleetError
from p2pfleet.convert import Converter, find_model
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.rerank import Rerank
from tests.tasks.tiny import run, write

pytestmark = pytest.mark.long

ROWS = ["Who wrote it?", "word " * 30]
LEFTOVER = {"AutoConfig": "configuration_bert.BertConfig", "AutoModel": "modeling_bert.BertModel"}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = write(tmp_path_factory.mktemp("models"), {"rows.json": ROWS})
    python = Converter(lambda _: True).python("the test")
    script = Path(__file__).with_name("tiny_library_models.py")
    variables = os.environ | {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "NO"}
    subprocess.run([python, "-I", script], cwd=folder, env=variables, check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        patch.setattr(Converter, "python", lambda *_: python)
        yield folder


def with_auto_map(folder, file, auto_map):
    write(folder, {file: json.loads((folder / file).read_bytes()) | {"auto_map": auto_map}})
    return folder


def changed(models, name, to, change):
    shutil.copytree(models / name, to)
    tensors = load_file(to / "model.safetensors")
    save_file(tensors | change(tensors), to / "model.safetensors", {"format": "pt"})
    return to


def test_named_prompts_give_the_librarys_results_despite_a_leftover_auto_map(models, tmp_path):
    expected = json.loads((models / "expected.json").read_bytes())
    pairs = [(row, "an answer") for row in ROWS]
    for name, task, rows in (("encoder", Embed, ROWS), ("reranker", Rerank, pairs)):
        folder = with_auto_map(
            shutil.copytree(models / name, tmp_path / name), "config.json", LEFTOVER
        )
        with_auto_map(folder, "tokenizer_config.json", ["tokenization_bert.BertTokenizer", None])
        for module in ("configuration", "modeling", "tokenization"):
            (folder / f"{module}_bert.py").write_text("raise SystemExit('its own code was run')")
        converted = find_model(folder, task(), Converter()).onnx.parent
        for prompt, values in expected[name]:
            found = run(task(prompt_name=prompt), converted, rows).rows
            np.testing.assert_allclose(np.squeeze(found), values, atol=1e-5)
        assert not np.allclose(expected[name][0][1], expected[name][1][1], atol=1e-3)


def test_own_code_under_the_librarys_names_is_refused(models, tmp_path):
    extra = {"encoder.layer.0.attention.self.layer_norm_q.weight": np.ones(16, np.float32)}
    larger = changed(models, "encoder", tmp_path / "larger", lambda _: extra)
    qwen = shutil.copytree(models / "qwen", tmp_path / "qwen")
    tokenizer = shutil.copytree(models / "encoder", tmp_path / "tokenizer")
    for folder, file, auto_map, words in (
        (larger, "config.json", LEFTOVER, "uses the tensor encoder.layer.0"),
        (qwen, "config.json", {"AutoModel": "modeling_qwen2.Qwen2Model"}, "makes an encoder"),
        (tokenizer, "tokenizer_config.json", ["tokenization_vit.ViTTokenizer"], "ViTTokenizer"),
    ):
        with pytest.raises(P2pfleetError, match=words):
            find_model(with_auto_map(folder, file, auto_map), Embed(), Converter())


def test_a_published_file_passes_only_beside_its_own_weights(models, tmp_path):
    export = find_model(models / "encoder", Embed(), Converter()).onnx
    name = "encoder.layer.0.output.dense.weight"
    for factor, status in ((1, "passed"), (1.1, "failed")):
        folder, fields = tmp_path / status, {}
        changed(models, "encoder", folder, lambda old, by=factor: {name: old[name] * by})
        for file in export.parent.glob("model.onnx*"):
            shutil.copy(file, folder)

        found = find_model(folder, Embed(), Converter(record=fields.__setitem__))

        assert fields["model_check"]["status"] == status
        assert (found.onnx.parent == folder) == (status == "passed")


@pytest.mark.parametrize("name", ["binary", "timm"])
def test_a_classifier_that_names_no_labels_passes(models, tmp_path, name):
    folder, fields = shutil.copytree(models / name, tmp_path / name), {}
    assert (
        not {"id2label", "label_names"} & json.loads((folder / "config.json").read_bytes()).keys()
    )
    for file in find_model(folder, Classify(), Converter()).onnx.parent.glob("model.onnx*"):
        shutil.copy(file, folder)

    find_model(folder, Classify(), Converter(record=fields.__setitem__))

    assert fields["model_check"]["status"] == "passed"
