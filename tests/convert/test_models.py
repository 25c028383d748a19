"""Models with safetensors weights, named as users name them, against their own libraries.

The caches start empty, so the first test installs the converter. ``-s`` shows the figures.
"""

from __future__ import annotations

import csv
import json
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import openpyxl
import pyarrow.parquet
import pytest
from PIL import Image

from p2pfleet import Client, P2pfleetError
from p2pfleet.convert.checkpoint import MODEL_TYPES
from tests.support.models.converter import in_converter, library

pytestmark = [pytest.mark.e2e, pytest.mark.long]

# From the Python language reference: sentences, and whole sections that exceed every limit.
SECTIONS = [" ".join(topics[name].split()) for name in sorted(topics)]
SENTENCES = [one for one in re.split(r"(?<=[.?!]) ", " ".join(SECTIONS)) if 30 < len(one) < 300]
TEXTS = [
    "The home side won the cup final after extra time.",
    "Parliament rejected the budget, and the minister resigned.",
    "A dull, lifeless film that I could not wait to leave.",
    "Все счастливые семьи похожи друг на друга.",
    "学而时习之，不亦说乎？",
    "Struck </s> out, and [SEP] apart.",
    *[one[:8000] for one in SECTIONS if len(one) > 8000][:2],
    *SENTENCES[::60][:32],
]


@pytest.fixture(scope="module", autouse=True)
def empty_caches(tmp_path_factory):
    folder = tmp_path_factory.mktemp("caches")
    with pytest.MonkeyPatch.context() as patch:
        for name in ("XDG_CACHE_HOME", "HF_HOME", "P2PFLEET_DATA_DIR"):
            patch.setenv(name, str(folder / name))
        yield
    shutil.rmtree(folder)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def p2pfleet(line):
    """Run a command on a local network, and return the rows of its output."""
    start, words = time.monotonic(), line.split()
    subprocess.run(
        [Path(sys.executable).with_name("p2pfleet"), *words, "--local", "--yes"], check=True
    )
    print(f"RESULT {time.monotonic() - start:.0f} s: {line}")
    if words[-1].endswith(".parquet"):
        return pyarrow.parquet.read_table(words[-1]).to_pylist()
    with open(words[-1], encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file) if words[-1].endswith(".csv") else map(json.loads, file))


def write_csv(name, header, rows):
    with open(name, "w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([header, *rows])


def assert_same_vectors(found, expected):
    found, expected = np.array(found), np.array(expected)
    lengths = np.linalg.norm(found, axis=1), np.linalg.norm(expected, axis=1)
    cosine = ((found * expected).sum(1) / (lengths[0] * lengths[1])).min()
    off = np.abs(lengths[0] / lengths[1] - 1).max()
    print(f"RESULT {len(found)} vectors; lowest cosine {cosine:.7f}; lengths within {off:.1e}")
    assert cosine > 0.9999
    assert off < 1e-3


def assert_same_labels(rows, expected, tolerance):
    off = max(abs(float(a["score"]) - b["score"]) for a, b in zip(rows, expected, strict=True))
    print(f"RESULT {len(rows)} rows; scores within {off:.1e}")
    assert [row["label"] for row in rows] == [one["label"] for one in expected]
    assert off < tolerance


@pytest.fixture(scope="module")
def photos(tmp_path_factory):
    """The sample pictures of scikit-image that have no transparent parts."""
    folder = tmp_path_factory.mktemp("photos")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target"]
    subprocess.run([*pip, folder / "package", "scikit-image"], check=True)
    for path in (folder / "package/skimage/data").glob("*.[pj][np]g"):
        with Image.open(path) as picture:
            if picture.mode in ("RGB", "L"):
                shutil.copy(path, folder)
    shutil.rmtree(folder / "package")
    return folder


def test_a_folder_is_converted_with_all_its_settings_and_missing_weights_are_refused():
    expected = library("build_and_embed", "tiny", TEXTS)
    with Client.local(nodes=2) as client:
        assert_same_vectors(client.embed("tiny", TEXTS, install_converter=True), expected)
        config = json.loads(Path("tiny/config.json").read_text())
        Path("tiny/config.json").write_text(json.dumps(config | {"num_hidden_layers": 2}))
        with pytest.raises(P2pfleetError, match="weights lack 16 tensors"):
            client.embed("tiny", TEXTS)


def test_the_listed_model_types_are_those_of_the_pinned_transformers():
    listed = in_converter("-c", "import transformers; print(*transformers.CONFIG_MAPPING)")
    assert set(MODEL_TYPES.read_text().split()) == set(listed.decode().split())


@pytest.mark.parametrize(
    "model",
    [
        "sentence-transformers/all-mpnet-base-v2",
        "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
        "intfloat/e5-small-v2",
    ],
)
def test_text_embeddings(model):
    book = openpyxl.Workbook()
    for row in [("id", "abstract"), *enumerate(TEXTS)]:
        book.active.append(row)
    book.save("papers.xlsx")
    rows = p2pfleet(f"embed hf:{model} papers.xlsx --column abstract --output vectors.parquet")
    assert_same_vectors([row["embedding"] for row in rows], library("sentences", model, TEXTS))


def test_reranking():
    model = "cross-encoder/ms-marco-MiniLM-L6-v2"
    pairs = [(query, text) for query in ("Who won the cup?", TEXTS[6]) for text in TEXTS[:20]]
    write_csv("pairs.csv", ("question", "text"), pairs)
    rows = p2pfleet(f"rerank hf:{model} pairs.csv --query question --passage text --output s.csv")
    off = np.abs(
        np.array([float(r["score"]) for r in rows]) - library("cross_encoder", model, pairs)
    )
    print(f"RESULT {len(rows)} pairs; scores within {off.max():.1e}")
    assert off.max() < 1e-3


@pytest.mark.parametrize(
    ("model", "function", "options", "count"),
    [
        ("facebook/bart-large-mnli", "zero_shot", "--labels sport,politics,science", 7),
        ("distilbert/distilbert-base-uncased-finetuned-sst-2-english", "text_labels", "", 40),
    ],
)
def test_text_labels(model, function, options, count):
    write_csv("posts.csv", ("text",), zip(TEXTS[:count]))
    rows = p2pfleet(f"classify hf:{model} posts.csv {options} --output topics.csv")
    assert_same_labels(rows, library(function, model, TEXTS[:count]), 1e-3)


@pytest.mark.parametrize("model", ["google/vit-base-patch16-224", "timm/resnet18.a1_in1k"])
def test_picture_labels(photos, model):
    rows = p2pfleet(f"classify hf:{model} {photos} --output labels.csv")
    files = [str(photos / row["file"]) for row in rows]
    assert_same_labels(rows, library("picture_labels", model, files), 0.02)


def test_picture_embeddings(photos):
    model = "facebook/dinov2-small"
    rows = p2pfleet(f"embed hf:{model} {photos} --output vectors.parquet")
    expected = library("picture_vectors", model, [str(photos / row["file"]) for row in rows])
    assert_same_vectors([row["embedding"] for row in rows], expected)


@pytest.mark.parametrize("model", ["distilbert/distilgpt2", "HuggingFaceTB/SmolLM2-135M-Instruct"])
def test_greedy_text(model):
    prompts = ["Write the words BEGIN, MIDDLE, END and AGAIN.", *(one[:2500] for one in TEXTS[:12])]
    prompts = [one for one in prompts if "</s>" not in one]
    Path("prompts.jsonl").write_text("".join(json.dumps({"prompt": p}) + "\n" for p in prompts))
    rows = p2pfleet(
        f"generate hf:{model} prompts.jsonl --stop END --max-tokens 32 --output a.jsonl"
    )
    expected = library("greedy", model, prompts)
    print(f"RESULT {len(rows)} answers; {sum('END' in one for one in expected)} reach END")
    assert [row["answer"] for row in rows] == [one.partition("END")[0] for one in expected]
