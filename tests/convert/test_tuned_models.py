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

from p2pfleet import Client, P2pfleetError
from p2pfleet.convert import Converter, find_model, proof
from p2pfleet.models import lora
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.rerank import Rerank
from p2pfleet.tasks.task import prepare_task
from tests.e2e.small_network import small_network
from tests.generation.networks import volunteer
from tests.generation.seeing import pixels
from tests.support.models.processors import here, older_cpu  # noqa: F401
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


@pytest.mark.parametrize("name", ["clip", "google/siglip-base-patch16-224"])
def test_own_labels_for_pictures_get_the_scores_of_the_library(library, name):
    pictures, labels = ["red.png", "blue.png"], ["a red square", "a blue square", "a dog"]
    for file in pictures:
        picture = Image.new("RGB", (224, 224), "white")
        picture.paste(Path(file).stem, (50, 50, 170, 170))
        picture.save(file)
    shares, alone = map(
        np.array, library("picture_labels", model=name, texts=labels, pictures=pictures)
    )
    words = "classify", name if name == "clip" else f"hf:{name}", pictures
    given = "--labels", ",".join(labels)
    assert command(*words, "label", *given) == [labels[at] for at in shares.argmax(1)]
    assert command(*words, "score", *given) == pytest.approx(shares.max(1), abs=1e-3)
    if name != "clip":
        found = command(*words, "score", *given, "--multi-label")
        assert found == pytest.approx(alone.max(1), abs=1e-3)


def test_a_new_head_on_a_decoder_gets_its_labels_from_the_user_or_a_warning(library):
    logits = np.array(library("new_head", texts=TEXTS[:3]))
    model = find_model("stance", Classify(), Converter())
    (assumed,) = prepare_task(Classify(), model, TEXTS[:3], Path()).assumptions
    assert "assumed to be 'negative', 'neutral', 'positive'" in assumed
    words, given = ("classify", "stance", TEXTS[:3]), ("--labels", "for,against,none")
    assert command(*words, "label", *given) == [given[1].split(",")[at] for at in logits.argmax(1)]
    found = command(*words, "score", *given, "--multi-label")
    assert found == pytest.approx(1 / (1 + np.exp(-logits.max(1))), abs=1e-4)


@here
def test_qwen3_5_sees_pictures_of_two_shapes_on_two_numeric_classes(library, older_cpu, tmp_path):  # noqa: F811
    for seed, size in enumerate([(420, 200), (150, 500), (90, 90)]):
        Image.fromarray(pixels(seed)).resize(size).save(f"{seed}.png")
    pairs = [("0.png", "1.png"), ("1.png", "0.png"), ("2.png", "1.png"), ("0.png", "2.png")]
    expected, rows = library("seeing", pictures=pairs), [{"a": a, "b": b} for a, b in pairs]
    assert len(set(map(tuple, expected))) == len(pairs)
    with small_network(tmp_path / "net") as net:
        honest = volunteer(net), volunteer(net, package=older_cpu)
        assert len({one.status()["sandbox"]["numeric_class"] for one in honest}) == 2
        place = net.folder / "network.toml", net.owner.data_dir
        with Client(*place, quorum=2, own_cores=0, audit=1.0) as client:
            found = client.generate("qwen", rows, prompt="{a} or {b}", max_tokens=24)
            assert [list(one.tokens) for one in found] == expected
            assert [net.records()[one.peer] for one in honest] == [(4, 0)] * 2
            client.generate("qwen", rows, prompt="{a} or {b}", choices=["x", "y"], precision="int8")
        assert [net.records()[one.peer][1] for one in honest] == [0, 0]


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
