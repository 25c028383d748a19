"""From texts to entities in one process: words, offsets, windows and labels."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import pyarrow as pa
import pytest
from onnx import numpy_helper

from p2pfleet import P2pfleetError
from p2pfleet.convert import Converter, find_model
from p2pfleet.tables.inputs.row_index import ROW_ERROR, OutputRows
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.entities import FindEntities
from p2pfleet.tasks.entities.spans import entity_columns
from p2pfleet.tasks.rerank import Rerank
from tests.entities.tiny import LABELS, TAGS, tagger
from tests.sound.tiny import computed
from tests.support.jobs.pdf_files import book
from tests.support.models import checkpoints
from tests.tasks.tiny import pair_model, picture_model, run, text_model, write

KINDS = "wordpiece", "unigram", "bytes"
SCORE = np.exp(6) / (np.exp(6) + 4)
STORY = "Ann Lee met Mustermann in New York and Ann saw Paris . " * 9


@pytest.fixture
def model(tmp_path):
    return tagger(tmp_path / "m")


def names(model, text, **options):
    rows = computed(FindEntities(**options), model, [text])
    assert [row["error"] for row in rows] == [None] * len(rows)
    found = [row for row in rows if row["label"]]
    assert [text[row["start"] : row["end"]] for row in found] == [row["text"] for row in found]
    return [(row["text"], row["label"]) for row in found]


def test_every_text_keeps_a_row_with_its_other_columns(model):
    texts = ["Ann Lee in Paris", "met and saw", None, "\u200b", "Ann bad", "Ann Ann"]
    rows = computed(
        FindEntities(column="body"), model, pa.table({"id": [*"abcdef"], "body": texts})
    )
    assert list(rows[0]) == ["id", "document", "text", "label", "score", "start", "end", "error"]
    assert rows[0]["score"] == pytest.approx(SCORE, abs=3e-4)
    assert [tuple(row[key] for key in row if key != "score") for row in rows] == [
        ("a", 0, "Ann Lee", "PER", 0, 7, None),
        ("a", 0, "Paris", "LOC", 11, 16, None),
        ("b", 1, None, None, None, None, None),
        ("c", 2, None, None, None, None, "the value is missing"),
        ("d", 3, None, None, None, None, None),
        ("e", 4, None, None, None, None, "the model's output is not a finite number"),
        ("f", 5, "Ann", "PER", 0, 3, None),
        ("f", 5, "Ann", "PER", 4, 7, None),
    ]


@pytest.mark.parametrize("kind", KINDS)
def test_names_are_whole_words_without_spaces_or_punctuation(tmp_path, kind):
    model = tagger(tmp_path / "m", kind)
    text = "  🙂🙂 Mustermann, Jose\u0301 met\r\nAnn  Lee in 👩‍🔬 Paris.\r\n"
    people = [(name, "PER") for name in ("Mustermann", "Jose\u0301", "Ann  Lee")]
    assert names(model, text) == [*people, ("Paris", "LOC")]
    pieces = names(model, "Mustermann", aggregation="simple")
    assert pieces == [("Must", "PER"), ("erman", "LOC")]


@pytest.mark.parametrize("kind", KINDS[:2])
def test_a_sentence_without_spaces_is_not_one_word(tmp_path, kind):
    assert names(tagger(tmp_path / "m", kind), "住在北京在住") == [("北京", "LOC")]


def test_a_lone_space_token_carries_the_label_of_its_word(tmp_path):
    model = tagger(tmp_path / "m", "unigram", tags=TAGS | {"▁": "B-PER", "京": "O"})
    assert names(model, "in 北 and") == [("北", "PER")]


@pytest.mark.parametrize("kind", KINDS)
def test_no_window_size_cuts_or_doubles_a_name(tmp_path, kind):
    model, short = tagger(tmp_path / "m", kind), STORY[: len(STORY) // 9]
    expected = names(model, short) * 9
    assert len(expected) == 45
    for limit, overlap in (3, None), (4, 1), (7, 1), (8, 3), (9, None), (13, 5), (None, None):
        assert names(model, STORY, max_tokens=limit, chunk_overlap=overlap) == expected


def test_a_name_of_several_windows_is_one_entity(model):
    name = "Ann" + " Lee" * 40
    assert names(model, f"in {name} in", max_tokens=10) == [(name, "PER")]


def test_the_windows_of_a_text_are_read_together(model, monkeypatch):
    monkeypatch.setattr("p2pfleet.tables.outputs.result_rows._BATCH_ROWS", 3)
    rows = computed(FindEntities(max_tokens=6), model, [STORY * 3, STORY * 4, STORY])
    assert np.bincount([row["document"] for row in rows]).tolist() == [135, 180, 45]


def test_a_text_with_a_missing_window_gets_an_error_and_no_entities(model):
    rows = computed(FindEntities(), model, [STORY, "Ann"], skip=[1])
    assert [(row["text"], row["error"]) for row in rows] == [
        (None, "unit 1 has no result"), ("Ann", None),
    ]  # fmt: skip


def voted(*windows):
    """Return the columns of ten words in two windows of seven, with these label numbers."""
    data = f'["a b c d e f g h i j",10,0,{[*range(10)]},{[*range(0, 20, 2)]},{[*range(1, 20, 2)]}]'
    values = np.empty(2, object)
    for at, window in enumerate(windows):
        angles = np.array([*map(int, window)]) * 2 * np.pi / len(LABELS)
        values[at] = np.stack([np.cos(angles), np.sin(angles), angles * 0 + 0.9], 1).ravel()
    about = {"labels": LABELS, "room": 7, "overlap": 4}
    return entity_columns(about, OutputRows(values, np.ones(2, bool), [data, None]))


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("0000001", "0001200", ["g h"]),
        ("0000001", "0000000", []),  # the first window does not see where it ends
        ("0000000", "1000000", []),
        ("0012000", "3000000", ["c d"]),
        ("0000001", "0001000", ["g"]),
        ("0001100", "1200000", ["d e"]),
        ("0000100", "0120000", ["e f"]),
        ("0000122", "1220000", ["e f"]),
    ],
)
def test_a_window_that_sees_both_ends_of_a_name_decides(first, second, expected):
    assert list(filter(None, voted(first, second)["text"])) == expected


def test_an_output_that_is_too_short_fails_its_text():
    (error,) = voted("0010000", "000")[ROW_ERROR]
    assert error.startswith("malformed output")


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        (["PER", "PER", "LOC", "LOC"], [("Ann Lee", "PER"), ("New York", "LOC")]),
        (["I-X", "I-X", "B-X", "I-X"], [("Ann Lee", "X"), ("New York", "X")]),
        (["S-X", "B-X", "E-X", "I-X"], [("Ann", "X"), ("Lee New", "X"), ("York", "X")]),
        (["B_X", "L_X", "U_X", "U_X"], [("Ann Lee", "X"), ("New", "X"), ("York", "X")]),
        (["E-MAIL", "E-MAIL", "O", "B-A-B"], [("Ann Lee", "E-MAIL"), ("York", "A-B")]),
    ],
)
def test_schemes_of_labels(tmp_path, tags, expected):
    text = "Ann Lee New York"
    own = dict(zip(text.split(), tags, strict=True))
    assert names(tagger(tmp_path / "m", tags=own, labels=sorted({*tags, "O"})), text) == expected


def test_a_token_takes_six_bytes_however_many_labels_there_are(tmp_path):
    labels = ["O", *(f"B-{number}" for number in range(999))]
    tags = {word: labels[-1 - 83 * at] for at, word in enumerate(TAGS) if word.isascii()}
    model = tagger(tmp_path / "m", tags=tags, labels=labels)
    assert names(model, " ".join(tags)) == [(word, tag[2:]) for word, tag in tags.items()]
    assert run(FindEntities(), model, ["Ann Lee"]).rows[0].nbytes == 4 * 6


def test_either_winner_of_a_near_tie_gives_nearly_the_same_bytes(model):
    def tipped(by):
        graph = onnx.load(tagger(model) / "model.onnx")
        table = numpy_helper.to_array(graph.graph.initializer[0]) + np.float32([0, by, 0, 0, 0])
        graph.graph.initializer[0].CopyFrom(numpy_helper.from_array(table, "table"))
        onnx.save(graph, model / "model.onnx")
        return names(model, "t7"), run(FindEntities(), model, ["t7"]).rows[0]

    (one, codes), (other, other_codes) = tipped(1e-4), tipped(-1e-4)
    assert (one, other) == ([("t7", "PER")], [("t7", "LOC")])
    np.testing.assert_allclose(codes, other_codes, atol=1e-3)


@pytest.mark.parametrize(
    "export", [{"opset": 11}, {"opset": 20}, {"shape": (2, "tokens")}, {"shape": (1, 16)}]
)
def test_other_exports_give_the_same(model, tmp_path, export):
    assert names(tagger(tmp_path / "other", **export), STORY) == names(model, STORY)


def test_files_and_pages_are_texts(model, tmp_path):
    (folder := tmp_path / "papers").mkdir()
    book(folder / "a.pdf", "Ann Lee", "met in Paris")
    (folder / "b.txt").write_bytes(b"\r\n in\r\nNew York")
    rows = computed(FindEntities(), model, folder)
    assert [(Path(row["file"]).name, row["page"], row["text"]) for row in rows] == [
        ("a.pdf", 1, "Ann Lee"), ("a.pdf", 2, "Paris"), ("b.txt", 1, "New York"),
    ]  # fmt: skip
    assert (folder / "b.txt").read_text()[rows[2]["start"] : rows[2]["end"]] == "New York"


def test_models_of_the_wrong_kind_and_a_large_overlap_are_refused(model, tmp_path):
    unnamed = write(tagger(tmp_path / "unnamed"), {"config.json": {}})
    others = text_model(tmp_path / "e"), pair_model(tmp_path / "c", ["a"]), picture_model(tmp_path)
    for task, folder, words in (
        *((FindEntities(), other, "no label per token") for other in others),
        (FindEntities(), unnamed, "does not name the labels"),
        (FindEntities(chunk_overlap=32), model, "Give 31 or less"),
        *((other(), model, "entities") for other in (Classify, Embed, Rerank)),
    ):
        with pytest.raises(P2pfleetError, match=words):
            run(task, folder, ["Ann"])


def test_an_adapter_must_name_its_labels(tmp_path):
    base = write(tmp_path / "base", checkpoints.model("BertForTokenClassification"))
    files = checkpoints.adapter(task_type="TOKEN_CLS", base_model_name_or_path=str(base))
    with pytest.raises(P2pfleetError, match="does not name the labels"):
        find_model(write(tmp_path / "adapter", files), FindEntities(), Converter())


def test_a_model_without_the_label_o_gets_a_warning(model):
    write(model, {"config.json": {"id2label": {at: f"LABEL_{at}" for at in range(5)}}})
    (warning,) = run(FindEntities(), model, ["Ann"]).files.assumptions
    assert "no label 'O'" in warning
