"""Training on real nodes, and the trained folder in ``classify``."""

from __future__ import annotations

import json
from itertools import product
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from p2pfleet import Client, JobWarning
from tests.e2e import local
from tests.masked_cpus.package import build
from tests.support.e2e.liars import with_a_liar
from tests.support.models.processors import here, older_cpu
from tests.tasks.tiny import picture_model, text_model, tokens_of, unit

__all__ = ["older_cpu"]

pytestmark = pytest.mark.e2e

MINILM = "hf:sentence-transformers/all-MiniLM-L6-v2"
COLOURS = "red", "green", "blue"
TEXTS = [f"{c} {c} {c} {' '.join(r)}" for r in product(("cat", "dog"), repeat=3) for c in COLOURS]
TABLE = pd.DataFrame({"text": TEXTS, "Topic": [text.split()[0] for text in TEXTS]})
TABLE["text"] += [" é" * (at // 3 % 4) for at in range(len(TEXTS))]


def test_more_labels_cost_only_their_rows_and_the_folder_has_no_texts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command = "train", text_model(tmp_path / "m"), "in.csv", "--label", "topic", "--local"
    command += "--output", "topics"
    TABLE.assign(Topic=TABLE["Topic"].where(TABLE.index < 18)).to_csv("in.csv", index=False)
    local.document(*command, "--dry-run", cwd=tmp_path)
    assert not Path("topics").exists()
    first = local.document(*command, cwd=tmp_path)
    assert (first["trained"]["rows"], first["rows"]["failed"]) == (18, 6)
    assert "row 19: it has no label" in first["warnings"][-1]
    TABLE.to_csv("in.csv", index=False)
    Path("topics/README.md").write_text("mine")
    second = local.document(*command, cwd=tmp_path)
    assert (second["reused"], second["trained"]["rows"]) == (18, 24)
    assert (second["trained"]["accuracy"], second["trained"]["baseline"]) == (1, 1 / 3)
    assert local.document("verify", "topics-vectors.parquet", cwd=tmp_path)["problems"] == []
    assert Path("topics/README.md").read_text() == "mine"
    assert not any(b"red red" in one.read_bytes() for one in Path("topics").iterdir())
    words = "classify", "topics", "in.csv", "--column", "text", "--local", "--output", "out.csv"
    done = local.p2pfleet(*words, cwd=tmp_path)
    assert "not checked" not in done.stderr
    assert pd.read_csv("out.csv")["label"].tolist() == TABLE["Topic"].tolist()


@pytest.mark.parametrize("shape", [("batch", "tokens"), (2, "tokens")])
def test_a_number_is_learnt_with_the_prefix_and_limit_of_its_training(tmp_path, shape):
    texts = [" ".join(one) for one in product(("red", "green", "cat", "é"), repeat=4)]
    values = [5e4 * unit(tokens_of("dog " + " ".join(t.split()[:3])).mean(0))[0] for t in texts]
    rows = pd.DataFrame({"text": texts, "price": values})
    how = {"label": "price", "number": True, "prefix": "dog ", "max_tokens": 6}
    model = text_model(tmp_path / "m", shape=shape)
    with Client.local() as client, pytest.warns(JobWarning, match="truncated|assumes"):  # noqa: PT031
        trained = client.train(model, rows, output=tmp_path / "new", **how)
        found = client.classify(trained.folder, texts)
    assert trained.error < trained.baseline / 20
    assert {one.label for one in found} == {"price"}
    assert [one.score for one in found] == pytest.approx(values, abs=200)


@pytest.mark.filterwarnings("ignore:the image processor")
def test_pictures_take_their_labels_from_their_folders(tmp_path):
    random, paths = np.random.default_rng(0), []
    for (at, name), number in product(enumerate(COLOURS[:2]), range(8)):
        pixels = random.integers(0, 99, (9, 9, 3), np.uint8)
        pixels[..., at] += 99
        paths.append(tmp_path / "photos" / name / f"{number}.png")
        paths[-1].parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(paths[-1])
    model = picture_model(tmp_path / "m", output="pooler_output")
    with Client.local() as client:
        trained = client.train(model, tmp_path / "photos", output=tmp_path / "new")
        found = client.classify(trained.folder, paths)
    assert [one.label for one in found] == [path.parent.name for path in paths]
    assert json.loads((trained.folder / "training.json").read_text())["accuracy"] == 1


@pytest.mark.long
@here
@pytest.mark.parametrize("model", ["", MINILM])
def test_two_classes_agree_on_private_rows_and_a_liar_is_caught(tmp_path, older_cpu, model):
    TABLE.to_csv(tmp_path / "in.csv", index=False)
    packages = {"native": build("native", tmp_path / "native"), "avx": older_cpu}
    words = "train", model or text_model(tmp_path / "m"), tmp_path / "in.csv", "--label", "topic"
    words += "--private", "--output", tmp_path / "new"
    with_a_liar(tmp_path, packages, words, tmp_path / "new-vectors.parquet")
    assert json.loads((tmp_path / "new/training.json").read_text())["accuracy"] == 1
