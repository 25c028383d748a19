"""Adapters, two-tower models and causal rerankers, against their own libraries."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import onnx
import pytest
import soundfile
from huggingface_hub import constants
from PIL import Image

from p2pfleet import P2pfleetError
from p2pfleet.convert import Converter, find_model, proof
from p2pfleet.models import lora
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.rerank import Rerank
from tests.tasks.tiny import run

pytestmark = pytest.mark.long

TEXTS = ["A RED Square", "a blue square, 3/4 <full>!", "Größe 今天 🙂", "very " * 90 + "long"]


@pytest.fixture
def library(tmp_path, monkeypatch):
    """Work in an empty folder with a cache of its own, and return a caller of tuned_models.py."""
    python = Converter(lambda _: True).python("a test")
    peft, cache = Converter().peft(python), tmp_path / "cache" / "p2pfleet"
    cache.mkdir(parents=True)
    (cache / python.parents[1].name).symlink_to(python.parents[1])
    monkeypatch.setenv("HF_HOME", constants.HF_HOME)
    for name in ("cache", "data"):
        monkeypatch.setenv(f"XDG_{name.upper()}_HOME", str(tmp_path / name))
    monkeypatch.setenv("USE_HUB_KERNELS", "NO")
    monkeypatch.chdir(tmp_path)

    def call(function, **rows):
        Path("rows.json").write_text(json.dumps(rows))
        subprocess.run(
            [python, Path(__file__).with_name("tuned_models.py"), function, peft], check=True
        )
        return json.loads(Path("expected.json").read_bytes())

    yield call
    for name in ("cache", "data"):
        shutil.rmtree(tmp_path / name, ignore_errors=True)


def command(task, model, values, column, *options):
    """Run a task on a table with one column, and return a ``column`` of its output."""
    Path("in.jsonl").write_text("".join(json.dumps({"value": one}) + "\n" for one in values))
    words = [task, model, "in.jsonl", *options, "--output", "out.jsonl", "--local"]
    subprocess.run([sys.executable, "-m", "p2pfleet", *words], check=True)
    return [json.loads(line)[column] for line in Path("out.jsonl").read_bytes().splitlines()]


def distance(ours, theirs):
    apart = np.linalg.norm(np.subtract(ours, theirs), axis=1) / np.linalg.norm(theirs, axis=1)
    print(f"RESULT distance {apart.max():.1e}")
    return apart.max()


def test_a_merged_adapter_equals_pefts_unmerged_one_and_a_damaged_one_is_refused(library):
    found = library("adapters", options=lora._FOR_MERGING, text=TEXTS[0])
    print("RESULT", found)
    assert {name: one for name, one in found["distances"].items() if not one < 2e-5} == {}
    assert {words: one for words, one in found["refusals"].items() if words not in one} == {}

    model = find_model("decoder classifier", Classify(), Converter())
    assert distance(run(Classify(), model.onnx, TEXTS[:1]).rows, found["decoder classifier"]) < 1e-4
    (answer,) = command("generate", "multimodal", TEXTS[:1], "answer", "--max-tokens", "12")
    assert answer.strip() == found["multimodal"] != found["its base"]


def test_the_bases_kept_rows_and_onnx_file_are_not_used_for_its_adapter(library):
    name = "sentence-transformers/all-MiniLM-L6-v2"
    base, tuned = library("sentence_adapter", model=name, texts=TEXTS)
    assert distance(base, tuned) > 0.1
    assert distance(command("embed", f"hf:{name}", TEXTS, "embedding"), base) < 1e-4
    assert distance(command("embed", "tuned", TEXTS, "embedding"), tuned) < 1e-4


def test_whisper_transcribes_with_its_adapter(library):
    file = proof.write_sounds(Path())["speech"]
    samples = soundfile.read(file)[0].tolist()
    base, tuned = library("whisper_adapter", model="openai/whisper-tiny", samples=samples)
    options = "--language", "en", "--no-vad", "--mel-bits", "16"
    ours = " ".join(command("transcribe", "tuned", [file], "text", *options))
    print("RESULT", base, "|", tuned, "|", ours)
    assert ours.split() == tuned.split() != base.split()


@pytest.mark.parametrize(
    "name", ["clip", "google/siglip2-base-patch16-224", "google/siglip-base-patch16-224"]
)
def test_both_towers_equal_their_library(library, name):
    pictures, is_real = ["red.png", "blue.png"], name != "clip"
    for file in pictures:
        picture = Image.new("RGB", (320, 240), "white")
        picture.paste(Path(file).stem, (100, 60, 220, 180))
        picture.save(file)
    theirs = library("siglip" if is_real else name, model=name, texts=TEXTS, pictures=pictures)
    model = f"hf:{name}" if is_real else name
    ours = [command("embed", model, values, "embedding") for values in (TEXTS, pictures)]
    assert distance(ours[0], theirs[0]) < 1e-4
    assert distance(ours[1], theirs[1]) < 1e-2
    if is_real:
        texts, seen = (one / np.linalg.norm(one, axis=1, keepdims=True) for one in ours)
        assert (seen @ texts.T).argmax(1).tolist() == [0, 1]


def test_a_causal_reranker_equals_its_library_also_when_truncated(library):
    pairs = [("Which colour?", text) for text in TEXTS]
    expected = library("reranker", pairs=pairs, limit=150)
    model = find_model("reranker", Rerank(), Converter()).onnx
    for name, scores in zip((None, "code"), expected, strict=True):
        ours = run(Rerank(max_tokens=150, prompt_name=name), model, pairs)
        np.testing.assert_allclose(np.ravel(ours.rows), scores, atol=1e-5)
    shapes = [tuple(one.dims) for one in onnx.load(model).graph.initializer]
    assert [one for one in shapes if 264 in one] == [(264, 32)]
    assert (32, 2) in shapes

    with pytest.raises(P2pfleetError, match="no room for the passage"):
        run(Rerank(max_tokens=150), model, [(TEXTS[-1], "a passage")])
    with pytest.raises(P2pfleetError, match="tokens of the model's chat template"):
        run(Rerank(max_tokens=20), model, pairs)
    Path("reranker/chat_template.jinja").write_text("{{ messages[-1].content }}")
    with pytest.raises(P2pfleetError, match="leaves out the query"):
        find_model("reranker", Rerank(), Converter())
