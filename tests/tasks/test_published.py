"""Published models on real volunteers give what their own libraries compute.

The first run installs torch, transformers and optimum into ``.cache/tasks``, and downloads and
exports the models there.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfleet import Client
from p2pfleet.publishing.node.results.answers import AnswerStream

pytestmark = [pytest.mark.long, pytest.mark.e2e]

FOLDER = Path(__file__).parents[2] / ".cache" / "tasks"
TORCH = "torch==2.16.0"
REFERENCE = ("onnx", "onnxscript", "sentence-transformers==6.3.0", "scikit-image", "onnxruntime")
OPTIMUM = {
    "resnet50-optimum": ("microsoft/resnet-50", "image-classification"),
    "sst2-optimum": (
        "distilbert/distilbert-base-uncased-finetuned-sst-2-english", "text-classification",
    ),
}  # fmt: skip


def call(*command: str | Path) -> None:
    subprocess.run(command, cwd=FOLDER, check=True, timeout=3000)


@pytest.fixture(scope="module")
def answers() -> Any:
    """What the reference libraries computed. The exported models are then in ``FOLDER``."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    if not (FOLDER / "answers.json").exists():
        call(sys.executable, "-m", "venv", "ref")
        call("ref/bin/pip", "install", "--quiet", TORCH, *REFERENCE)
        call("ref/bin/python", "-P", Path(__file__).with_name("reference.py"))
    for name, (model, task) in OPTIMUM.items():
        if not (FOLDER / name / "model.onnx").exists():
            # optimum needs an older transformers, so it gets a layer on top of the first set.
            call(sys.executable, "-m", "venv", "opt")
            (below,), (above,) = (FOLDER.glob(f"{e}/lib/*/site-packages") for e in ("ref", "opt"))
            (above / "ref.pth").write_text(f"{below}\n")
            call("opt/bin/pip", "install", "--quiet", TORCH, "optimum-onnx==0.1.0")
            call("opt/bin/optimum-cli", "export", "onnx", "--model", model, "--task", task, name)
    return json.loads((FOLDER / "answers.json").read_text())


@pytest.fixture(scope="module")
def client(answers: Any) -> Iterator[Client]:
    with Client.local(nodes=2) as opened:
        yield opened


def test_minilm_matches_sentence_transformers(
    client: Client, answers: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes: dict[int, int] = {}
    read = AnswerStream.read

    def counting(stream: AnswerStream, answer: Any, *others: Any) -> Any:
        sizes[answer.unit] = answer.length
        return read(stream, answer, *others)

    monkeypatch.setattr(AnswerStream, "read", counting)
    found = client.embed("hf:Xenova/all-MiniLM-L6-v2", answers["sentences"])
    assert found.shape == (2000, 384)
    np.testing.assert_allclose(np.linalg.norm(found, axis=1), 1, atol=1e-5)
    cosines = (found.astype(float) * np.load(FOLDER / "embeddings.npy")).sum(axis=1)
    per_row = sum(sizes.values()) / len(found)
    print(f"lowest cosine {cosines.min():.7f}; {per_row:.1f} bytes a row; {len(sizes)} units")
    assert cosines.min() > 0.9999
    assert 384 * 4 <= per_row < 1.05 * 384 * 4


@pytest.mark.parametrize("exporter", ["torch", "optimum"])
def test_resnet_matches_transformers(client: Client, answers: Any, exporter: str) -> None:
    found = client.classify(FOLDER / f"resnet50-{exporter}", FOLDER / "pictures", top=3)
    expected = answers["pictures"]
    same = sum(list(one.labels) == [e["label"] for e in expected[one.file]] for one in found)
    off = max(abs(one.score - expected[one.file][0]["score"]) for one in found)
    print(f"{len(found)} pictures; the same three labels for {same}; scores within {off:.1e}")
    assert {one.file: one.label for one in found} == {
        file: best[0]["label"] for file, best in expected.items()
    }
    assert off < 0.02


@pytest.mark.parametrize("exporter", ["torch", "optimum"])
def test_distilbert_matches_transformers(client: Client, answers: Any, exporter: str) -> None:
    expected = answers["sentiments"]
    found = client.classify(FOLDER / f"sst2-{exporter}", list(expected))
    off = max(abs(one.score - e["score"]) for one, e in zip(found, expected.values(), strict=True))
    print(f"{len(found)} sentences; scores within {off:.1e}")
    assert [one.label for one in found] == [one["label"] for one in expected.values()]
    assert off < 1e-4
