"""A published token classifier, and tiny ones with published tokenizers, against transformers."""

from __future__ import annotations

import shutil
from contextlib import chdir
from pathlib import Path

import pytest
from safetensors.numpy import load_file, save_file

from p2pfleet.convert import Converter, find_model
from p2pfleet.tasks.entities import FindEntities
from tests.entities.tiny import among_liars, write_table
from tests.masked_cpus.package import build
from tests.sound.tiny import computed
from tests.support.models.converter import library
from tests.support.models.processors import here, older_cpu

__all__ = ["older_cpu"]

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

NER = "dslim/bert-base-NER"
TOKENIZERS = {
    "roberta": "FacebookAI/roberta-base",
    "xlm-roberta": "FacebookAI/xlm-roberta-base",
    "deberta-v2": "FacebookAI/xlm-roberta-base",
    "distilbert": "distilbert/distilbert-base-uncased",
}
# Without WordPiece, the pipeline takes punctuation for a part of the word before it.
WORDS = ["Groenlinks praat over Schiphol", "Zoë Saldaña met Wolfgang Schäuble in São Paulo", "Hi"]
TEXTS = [
    *WORDS,
    "🙂 Jose\u0301 Marti\u0301nez left Siemens.\r\nHe lives in New York 🗽.",
    " ".join(f"On day {day}, Max Mustermann flew to Rio de Janeiro." for day in range(90)),
]


def assert_equal(model, texts, expected):
    rows = [row for row in computed(FindEntities(), model.onnx.parent, texts) if row["label"]]
    theirs = [(at, *one) for at, found in enumerate(expected) for one in found]
    assert len(theirs) > len(texts)
    assert [(row["document"], row["text"], row["end"], row["label"]) for row in rows] == [
        (at, texts[at][start:end].strip(), end, label) for at, start, end, label, _ in theirs
    ]
    assert [row["score"] for row in rows] == pytest.approx([one[-1] for one in theirs], abs=3e-4)


@pytest.fixture(scope="module")
def tiny(tmp_path_factory):
    """Write the models into the current folder, and return transformers' entities."""
    folder, python = tmp_path_factory.mktemp("models"), Converter(lambda _: True).python("the test")
    with chdir(folder):
        found = library("build_and_tag", "", {k: (one, WORDS) for k, one in TOKENIZERS.items()})
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
            patch.setattr(Converter, "python", lambda *_: python)
            yield found


def test_the_published_model_gives_the_pipelines_entities(tmp_path):
    model = find_model(f"hf:{NER}", FindEntities(), Converter(lambda _: True))
    with chdir(tmp_path):
        assert_equal(model, TEXTS, library("entities", NER, TEXTS))


@here
@pytest.mark.e2e
def test_it_runs_on_two_classes_and_a_liar_is_caught(tmp_path, older_cpu):
    model = find_model(f"hf:{NER}", FindEntities(), Converter(lambda _: True))
    packages = {"native": build("native", tmp_path / "native"), "avx": older_cpu}
    source = write_table(tmp_path / "articles.csv", TEXTS)
    rows = among_liars(tmp_path, packages, f"hf:{NER}", source)
    own = computed(FindEntities(column="text"), model.onnx.parent, source)
    assert [row["text"] for row in rows] == [row["text"] or "" for row in own]
    assert [row["text"] for row in rows].count("Max Mustermann") == 90


@pytest.mark.parametrize("kind", TOKENIZERS)
def test_a_conversion_gives_the_pipelines_entities(tiny, kind):
    assert_equal(find_model(kind, FindEntities(), Converter()), WORDS, tiny[kind])


@pytest.mark.parametrize(("factor", "status"), [(1, "passed"), (1.01, "failed")])
def test_a_published_file_is_checked_by_its_logits(tiny, factor, status):
    export, fields = find_model("distilbert", FindEntities(), Converter()).onnx, {}
    folder = shutil.copytree("distilbert", Path(status))
    (folder / "onnx").mkdir()
    for file in export.parent.glob("model.onnx*"):
        shutil.copy(file, folder / "onnx")
    tensors = load_file(folder / "model.safetensors")
    tensors["classifier.weight"] *= factor  # which keeps every best label
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})

    find_model(folder, FindEntities(), Converter(record=fields.__setitem__))

    assert fields["model_check"]["status"] == status
