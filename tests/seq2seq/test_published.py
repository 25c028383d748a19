"""Published encoder-decoder models, against transformers' greedy answers."""

from __future__ import annotations

import pytest

from p2pfleet import Client
from p2pfleet.convert.loss import PASSAGE
from tests.support.models.converter import library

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
