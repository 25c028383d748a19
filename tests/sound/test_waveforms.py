"""classify and embed on sound, against plain onnxruntime."""

from __future__ import annotations

import csv

import numpy as np
import onnx.parser
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from p2pfleet import P2pfleetError
from p2pfleet.core.errors import for_caller
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.task import prepare_task
from tests.sound.tiny import birds, computed, wav
from tests.support.models.waveforms import NAMES, RATE, SIZE, noise, plain
from tests.tasks.tiny import text_model, write


@pytest.fixture
def model(tmp_path):
    return birds(tmp_path / "model" / "birds.onnx")


@pytest.mark.parametrize(
    ("shape", "opset"), [(("n", SIZE), 17), ((1, SIZE), 11), ((4, SIZE), 13), (("n", 1, SIZE), 20)]
)
@pytest.mark.parametrize("overlap", [0, 1.3])
def test_detections_are_those_of_plain_onnxruntime(tmp_path, shape, opset, overlap):
    model, hop = birds(tmp_path / "m" / "birds.onnx", shape, opset), SIZE - round(overlap * RATE)
    (tmp_path / "m" / "labels.txt").write_text("\r\n".join(NAMES) + "\r\n", "utf-8-sig")
    sounds = {"a.wav": noise(100_500), "b.flac": noise(700, 1), "c/d.wav": noise(SIZE, 2) // 500}
    expected = []
    for name, samples in sounds.items():
        wav(tmp_path / "in" / name, samples, RATE)
        for at, scores in enumerate(1 / (1 + np.exp(-plain(model, samples, hop)))):
            span = at * hop / RATE, min(len(samples), at * hop + SIZE) / RATE
            best = [n for n in np.argsort(-scores) if scores[n] >= 0.4]
            expected += [
                (name, *span, NAMES[n], pytest.approx(scores[n], abs=1e-5), None) for n in best
            ]

    rows = computed(Classify(rate=RATE, overlap=overlap, min_score=0.4), model, tmp_path / "in")

    assert list(rows[0]) == ["file", "start", "end", "label", "score", "error"]
    assert [tuple(row.values()) for row in rows] == expected
    assert 100.5 in {row["end"] for row in rows}


def test_overlapping_windows_are_not_sent_twice(model, tmp_path):
    path = wav(tmp_path / "a.wav", noise(2_000_000), RATE)
    files = prepare_task(Classify(rate=RATE, overlap=2), model, path, tmp_path)
    assert files.count == 1_998
    assert files.inputs.stat().st_size < 1.1 * path.stat().st_size


def test_a_softmax_needs_a_configuration_that_asks_for_it(model, tmp_path):
    path, task = wav(tmp_path / "a.wav", noise(SIZE), RATE), Classify(rate=RATE, min_score=0)
    assert sum(row["score"] for row in computed(task, model, path)) != pytest.approx(1, abs=0.1)
    write(model.parent, {"config.json": {"problem_type": "single_label_classification"}})
    assert sum(row["score"] for row in computed(task, model, path)) == pytest.approx(1)


def test_embeddings_keep_a_tables_columns_and_a_damaged_file_costs_its_row(model, tmp_path):
    samples = noise(7_000)
    data = wav(tmp_path / "a.wav", samples, RATE).read_bytes()
    (tmp_path / "cut.wav").write_bytes(data[: 44 + 2 * 3_500])
    (tmp_path / "t.csv").write_text("site,start,path\n1,x,a.wav\n2,y,no.wav\n3,z,cut.wav\n")

    rows = computed(Embed(rate=RATE), model, tmp_path / "t.csv")

    np.testing.assert_allclose(
        [row["embedding"] for row in rows[:3]], plain(model, samples, SIZE, "embeddings"), atol=1e-5
    )
    assert [(row["input_start"], row["start"], row["end"]) for row in rows[2:]] == [
        ("x", 6, 7), ("y", 0, None), ("z", 0, 3), ("z", 3, 3.5), ("z", 3.5, None),
    ]  # fmt: skip
    assert "No such file" in rows[3]["error"]
    assert rows[6]["embedding"] is None
    assert all(words in rows[6]["error"] for words in ("truncated", "(after 3.5 s)"))


def test_a_data_sets_embedded_audio_is_read_and_not_repeated(model, tmp_path):
    data = wav(tmp_path / "a.wav", noise(7_000), RATE).read_bytes()
    table = pa.table(
        {"id": pa.array(["x"], pa.string_view()), "audio": [{"bytes": data, "path": "a"}]}
    )
    rows = computed(Classify(rate=RATE), model, table)
    assert [(row["id"], row["end"], "audio" in row) for row in rows] == [
        ("x", n, False) for n in (3, 6, 7)
    ]


def test_a_window_without_a_result_has_a_row(model, tmp_path):
    path = wav(tmp_path / "a.wav", noise(9_000), RATE)
    (row,) = computed(Classify(rate=RATE, min_score=1), model, path, skip=[1])
    assert (row["start"], row["end"], row["label"], row["error"]) == (
        3,
        6,
        None,
        "unit 1 has no result",
    )


@pytest.mark.parametrize(("least", "count"), [(1, 0), (0, 15)])
@pytest.mark.parametrize("form", ["csv", "jsonl", "parquet", "npz"])
def test_every_format_holds_any_number_of_detections(model, tmp_path, form, least, count):
    path, to = wav(tmp_path / "a.wav", noise(9_000), RATE), tmp_path / f"out.{form}"
    written = computed(Classify(rate=RATE, min_score=least, labels=NAMES), model, path, to)
    assert written.rows == (3, 0)
    read = {
        "csv": lambda: [
            row["label"] for row in csv.DictReader(to.read_text("utf-8-sig").splitlines())
        ],
        "jsonl": lambda: to.read_text().splitlines(),
        "parquet": lambda: pq.read_table(to)["score"],
        "npz": lambda: np.load(to)["score"],
    }
    assert len(read[form]()) == count


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({}, "Set --rate"), ({"rate": 5}, "--rate cannot be 5"),
        ({"rate": RATE, "window": 2}, "takes 3,000 samples"),
        ({"rate": RATE, "overlap": 3}, "--overlap"), ({"overlap": -1}, "--overlap cannot"),
        ({"min_score": 25}, "between 0 and 1"), ({"min_score": np.nan}, "between 0 and 1"),
        ({"rate": RATE, "labels": "a,b"}, "has 5 classes"),
        ({"rate": RATE, "labels": "missing.txt"}, "has 5 classes"),
        ({"rate": RATE, "chunk": True}, "takes sound"),
    ],
)  # fmt: skip
def test_wrong_options_are_refused_with_the_remedy(model, tmp_path, options, words):
    with pytest.raises(P2pfleetError, match=words):
        computed(Classify(**options), model, wav(tmp_path / "a.wav", noise(SIZE), RATE))


@pytest.mark.parametrize("name", ["rate", "overlap", "window", "min_score"])
def test_a_model_for_texts_refuses_the_options_for_sound(tmp_path, name):
    task = Classify(**{name: RATE if name == "rate" else 1})
    with for_caller(keywords=True), pytest.raises(P2pfleetError, match=f"Omit {name}"):
        prepare_task(task, text_model(tmp_path / "m", pooled="logits"), ["red"], tmp_path)


def prepared(folder, samples, classes, **options):
    """Prepare a job for a model that has only the shapes of a classifier."""
    text = f"""<ir_version: 8, opset_import: ["": 13]>
    shapes (float[1, {samples}] audio) => (float[1, {classes}] logits) {{
        peak = ReduceMax(audio)
        shape = Constant<value = int64[2] {{1, {classes}}}>()
        logits = Expand(peak, shape)
    }}"""
    onnx.save(onnx.parser.parse_model(text), folder / "shapes.onnx")
    sound = wav(folder / "a.wav", noise(SIZE), RATE)
    return prepare_task(Classify(**options), folder / "shapes.onnx", sound, folder)


@pytest.mark.parametrize("classes", [5, 6_522])
def test_a_wrong_rate_is_never_answered_with_a_window(tmp_path, classes):
    with pytest.raises(P2pfleetError, match="--rate 48000") as error:
        prepared(tmp_path, 144_000, classes, rate=32_000, window=3)
    assert [word for word in ("4.5", "window") if word in str(error.value)] == []


def test_the_window_is_blamed_only_where_the_rate_is_known(tmp_path):
    with pytest.raises(P2pfleetError, match="Omit --window"):
        prepared(tmp_path, 144_000, 6_522, rate=48_000, window=9)
    write(tmp_path, {"preprocessor_config.json": {"sampling_rate": 48_000}})
    with pytest.raises(P2pfleetError, match="Omit --window"):
        prepared(tmp_path, 144_000, 5, window=9)


@pytest.mark.parametrize(
    ("samples", "classes", "rate", "window", "told"),
    [
        (144_000, 6_522, 48_000, None, ""), (144_000, 6_522, 16_000, None, "warning"),
        (144_000, 5, 32_000, None, "warning"), (144_000, 5, 32_000, 4.5, "warning"),
        ("n", 11_560, 48_000, 3, "warning"), ("n", 11_560, 32_000, 3, ""),
        (144_000, 5, 16_000, None, "note"), (15_600, 5, 16_000, None, "note"),
        ("n", 5, 48_000, 3, "note"),
    ],
)  # fmt: skip
def test_a_rate_that_may_be_wrong_is_reported(tmp_path, samples, classes, rate, window, told):
    files = prepared(tmp_path, samples, classes, rate=rate, window=window)
    texts = {"warning": str(files.assumptions), "note": str(files.notes)}
    assert "".join(kind for kind, text in texts.items() if f"--rate {rate}" in text) == told
    assert "--window" not in str(texts)
