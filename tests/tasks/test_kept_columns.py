"""The results have the input's rows, index, types and metadata."""

from __future__ import annotations

import json
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import soundfile
from pandas.testing import assert_frame_equal

from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.tables.inputs import units_from_files
from p2pfleet.tables.inputs.formats import write_table_input
from p2pfleet.tables.inputs.row_index import RowIndexWriter
from p2pfleet.tables.outputs.cell_text import plain_text
from p2pfleet.tables.outputs.joined import write_joined
from p2pfleet.tables.outputs.periods import with_periods
from p2pfleet.tables.outputs.result_rows import JobInputs
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from tests.generation.tiny_model import write_model
from tests.sound import tiny
from tests.support.generation.prompts import inputs
from tests.support.jobs.task_inputs import read
from tests.tasks.echo import echo, score
from tests.tasks.tiny import text_model

OUT = Path("out.parquet")
TEXTS = ["red cat", "blue dog"]
TYPED = pd.DataFrame(
    {
        "id": pd.array([2**60 + 1, None], "Int64"),
        "grade": pd.Categorical(["high", "low"], ["low", "high"], ordered=True),
        "month": pd.period_range("2020-01", periods=2, freq="M"),
    },
    [9, 4],
)


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def add_evidence(path):
    with zipfile.ZipFile(f"{path}.evidence", "w") as archive:
        signed = {"sha256": "00", "columns": [{"name": "score"}, {"name": "error"}]}
        archive.writestr("report.json", json.dumps({"file": signed}))


def check_typed(rows):
    assert_frame_equal(pd.read_parquet(OUT)[TYPED.columns], TYPED.iloc[rows])


def test_chunks_repeat_the_index_and_keep_the_types(tmp_path):
    frame = TYPED.assign(text=["red cat blue dog", "cat"])
    tiny.computed(
        Embed(column="text", chunk=True, max_tokens=4), text_model(tmp_path / "m"), frame, OUT
    )
    check_typed([0, 0, 1])


def test_windows_of_sound_do_so_too(tmp_path):
    soundfile.write("a.wav", np.full(6000, 0.1), 1000)
    model = tiny.birds(tmp_path / "m.onnx")
    tiny.computed(Embed(column="path", rate=1000), model, TYPED.assign(path="a.wav"), OUT)
    check_typed([0, 0, 1, 1])


def test_several_answers_do_so_too(tmp_path):
    write_model(model := tmp_path / "m")
    files = prepare_task(Generate(prompt="In {month}", n=2, temperature=1), model, TYPED, tmp_path)
    write_joined(OUT, "parquet", [], False, inputs(files.units, files.rows))
    check_typed([0, 0, 1, 1])


def test_submit_keeps_the_index_and_types(tmp_path):
    spec = TensorSpec("x", "float32", (None, 1))
    path = write_table_input(TYPED.assign(x=[1.0, 2.0]), tmp_path)
    with RowIndexWriter(tmp_path / "rows") as rows:
        list(units_from_files([path], ModelSignature((spec,), (spec,)), rows=rows))
    write_joined(OUT, "parquet", [(0, {"y": np.ones(2)})], False, JobInputs(1, row_index=rows.path))
    check_typed([0, 1])


def test_a_renamed_column_keeps_its_type_and_does_not_give_it_to_the_result():
    echo(TYPED.rename(columns={"id": "score"}).assign(text=TEXTS), OUT)
    found = pd.read_parquet(OUT)
    assert (found["input_score"][9], found["score"][9]) == (2**60 + 1, score("red cat"))
    assert found["score"].dtype == np.float32


@pytest.mark.parametrize(
    "labels", [[0, 1], [0.5, 2.0], pd.MultiIndex.from_tuples([("a", "x"), ("b", "y")]),
               pd.MultiIndex.from_tuples([("a", 1), ("a", 2)], names=["p", "q"])],
)  # fmt: skip
def test_column_names_need_not_be_strings(labels):
    frame = pd.DataFrame(zip(TEXTS, [1, 2], strict=True), [9, 4], labels)
    frame.to_parquet("in.parquet")
    for source in frame, "in.parquet":
        echo(source, OUT, None)
        found = pd.read_parquet(OUT)
        assert_frame_equal(found.iloc[:, :2], frame, check_column_type=False)
        assert found["score"][4] == score("blue dog")


def test_pandas_reads_the_results_of_a_frame_that_it_could_not_save():
    lists = pd.array([[1], []], pd.ArrowDtype(pa.list_(pa.int64())))
    more = {"sparse": pd.arrays.SparseArray([0, 1]), "bins": pd.cut([1, 2], 2), "z": [1j, 2]}
    frame = pd.DataFrame({"text": TEXTS, "mixed": [1, "a"], "lists": lists, **more})
    frame.attrs["source"] = "survey"
    echo(frame.rename(columns={"z": "mixed"}), OUT)
    found = pd.read_parquet(OUT)
    assert list(found) == ["text", "mixed", "lists", "sparse", "bins", "mixed", "score", "error"]
    assert found.attrs == frame.attrs


def test_other_metadata_is_kept_unless_it_lists_the_columns():
    metadata = {"licence": "CC0", "org.apache.spark.sql.parquet.row.metadata": "{}", "pandas": "["}
    schema = pa.schema([pa.field("text", pa.string(), metadata={"lang": "en"})], metadata)
    echo(pa.table([TEXTS], schema=schema), OUT)
    found = pq.read_schema(OUT)
    assert (found.metadata, found[0].metadata) == ({b"licence": b"CC0"}, {b"lang": b"en"})


@pytest.mark.parametrize("freq", ["Y", "Y-JUN", "Q", "Q-MAR", "2M", "W", "W-WED", "D", "h", "s"])
def test_periods_are_written_as_pandas_prints_them(freq):
    periods = pd.PeriodIndex(["2020-08-15 09:00", "1960-01-01", None], freq=freq)
    array = pa.array(periods.array)
    kind = {"name": "pandas.period", "metadata": array.type.__arrow_ext_serialize__()}
    field = pa.field("p", pa.int64(), metadata={f"ARROW:extension:{k}": v for k, v in kind.items()})
    for one in array, with_periods(array.storage, field):
        assert plain_text(one).to_pylist() == [*map(str, periods[:2]), None]


@pytest.mark.parametrize(
    ("name", "content", "cells", "line"),
    [
        ("a.csv", 'text\n""\na\n""\nb\n""\n', ["", "a", "", "b", ""], None),
        ("a.csv", 'id,text\n1,a\n"",""\n""\n2,b\n', ["a", "", "", "b"], None),
        ("a.csv", "id,text\n1,a\n\n2,b\n,\n", ["a", "b"], None),
        ("a.csv", "id,text\n1,a\n,\n2,b\n", ["a", "b"], 3),
        ("a.tsv", "id\ttext\n\t\n1\ta\n2\tb\n", ["a", "b"], 2),
        ("a.csv", "text\na\n\nb\n", ["a", "b"], 3),
        ("a.txt", "a\n \nb\n", ["a", "b"], 2),
        ("a.txt", "a\nb\n\n", ["a", "b"], None),
        ("a.jsonl", '{"text":"a"}\n\n{}\nnull\n{"text":""}\n', ["a", None, None, ""], None),
    ],
)
def test_a_missing_value_is_a_row_and_a_spacer_that_moves_rows_warns(name, content, cells, line):
    Path(name).write_text(content)
    found, warning = read(name)
    assert found == cells
    assert f"line {line})" in warning if line else not warning


def test_a_missing_first_value_is_a_row_without_a_header_too():
    Path("a.csv").write_text('""\n1.5\n2.5\n')
    assert read("a.csv", "column_1")[0] == ["", "1.5", "2.5"]


def test_an_empty_row_of_a_sheet_warns():
    pd.DataFrame({"text": ["a", None, "b"]}).to_excel("a.xlsx", index=False)
    assert "row 3)" in read("a.xlsx")[1]


def test_a_task_hears_of_a_spacer_after_the_first_batch():
    Path("a.txt").write_text("a\n" * 5000 + "\nb\n")
    (warning,) = echo("a.txt", OUT)
    assert "line 5001" in warning


@pytest.mark.parametrize("name", ["out.csv", "out.tsv"])
def test_only_our_own_output_loses_its_apostrophes(name):
    texts = ["@ann my flight", "- a book", "'=1", "'tis so", "-5", "'-5"]
    echo(pa.table({"text": texts, "-id": texts}), Path(name))
    cells, warning = read(name)
    assert cells == ["'@ann my flight", "'- a book", "''=1", *texts[3:]]
    assert f"{name}.evidence" in warning
    add_evidence(name)
    assert read(name) == read(name, "-id") == (texts, "")
    Path(name).write_text("text\n'@ann\n")
    assert read(name) == (["'@ann"], "")
