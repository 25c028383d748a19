"""Published encoder-decoder models, against transformers' greedy answers."""

from __future__ import annotations

import pytest

from p2pfleet import Client
from p2pfleet.convert.loss import PASSAGE
from tests.seq2seq.network import two_classes_and_a_cheat, with_a_cheat
from tests.support.models.converter import library
from tests.support.models.processors import here, older_cpu

__all__ = ["older_cpu"]

pytestmark = pytest.mark.long

SENTENCES = ["The train is late.", "Zoë paid 3,50 € for a café au lait 🙂", PASSAGE[:300]]


@pytest.mark.parametrize(
    ("model", "texts"),
    [
        ("google-t5/t5-small", [f"translate English to German: {one}" for one in SENTENCES]),
        ("google/flan-t5-small", [f"Translate to French: {one}" for one in SENTENCES]),
        ("facebook/bart-large-cnn", [PASSAGE[:1500], SENTENCES[1]]),
    ],
)
@pytest.mark.filterwarnings("ignore:.*the token limit cut")
def test_answers_equal_those_of_transformers(tmp_path, monkeypatch, model, texts):
    monkeypatch.chdir(tmp_path)
    with Client.local() as client:
        found = client.generate(f"hf:{model}", texts, install_converter=True)
    assert [one.text for one in found] == library("translations", model, texts)


@here
@pytest.mark.e2e
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("model", "prompt", "word"),
    [
        ("google-t5/t5-small", "translate English to German: {text}", "Zug"),
        ("facebook/bart-large-cnn", "{text}", "train"),
    ],
)
def test_two_classes_agree_and_a_cheat_is_caught(tmp_path, older_cpu, model, prompt, word):
    (source := tmp_path / "in.txt").write_text("\n".join(SENTENCES[::2]), "utf-8")
    words = f"hf:{model}", source, "--prompt", prompt, "--yes"
    with two_classes_and_a_cheat(tmp_path, older_cpu, memory_mb=6144, total_memory_mb=8192) as net:
        assert word in with_a_cheat(net, "other-source", *words)[0]["answer"]
