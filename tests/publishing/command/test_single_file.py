"""Results in one file, joined to the job's inputs and read back as users read them."""

from __future__ import annotations

import json
import os
from datetime import date
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from safetensors.numpy import load_file

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.publishing.command.single_file import JobResults
from p2pfleet.publishing.records.task_record import Part, Record
from p2pfleet.tables.inputs.row_index import row_index_path
from p2pfleet.tables.outputs import result_rows
from tests.support.jobs.results import JOB, RETRY, Job, Place

F32 = np.float32
TABLES = pytest.mark.parametrize("form", ["parquet", "csv", "tsv", "jsonl"])


@pytest.fixture
def job(tmp_path: Path) -> Job:
    return Job(tmp_path)


@pytest.fixture
def embedded(job: Job) -> Job:
    """Six scattered rows: one unreadable, one in a failed unit, one in an open unit."""
    padded = np.array([[3, 3.5], [0, 0.5], [9, 9]], F32)
    job.units({"embedding": padded}, "out of memory", {"embedding": F32([[1, 1.5]] * 3)}, None)
    places: list[Place] = [(0, 1), (2, 0), "line 4 is cut off", (0, 0), (1, 0), (3, 0)]
    ids = {"id": ["007", "1e3", None, "a\nb", 'é,"', "x\ty"]}
    job.rows(("papers.csv", ids, places), task={"kind": "embed"})
    return job


ERRORS = [
    None, None, "line 4 is cut off", None, "part1: unit 1 failed: out of memory",
    "unit 3 is not finished: the job is cancelled",
]  # fmt: skip


@TABLES
@pytest.mark.parametrize("batch", [2, 100])
def test_embeddings_are_in_input_order(
    embedded: Job, form: str, batch: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(result_rows, "_BATCH_ROWS", batch)
    assert embedded.read(form, "embedding") == {
        "id": ["007", "1e3", None, "a\nb", 'é,"', "x\ty"],
        "embedding": [[0, 0.5], [1, 1.5], None, [3, 3.5], None, None],
        "error": ERRORS,
    }
    assert embedded.notes == []


def test_pandas_reads_embeddings_with_failed_rows(embedded: Job) -> None:
    frame = pd.read_parquet(embedded.write("parquet"))
    vectors = np.stack(frame[frame.error.isna()].embedding)
    assert (vectors.dtype, vectors[:, 0].tolist()) == (F32, [0, 1, 3])
    assert pd.read_csv(embedded.write("csv"), dtype=str).id[4] == 'é,"'
    assert embedded.results().table() == pq.read_table(embedded.write("parquet"))
    assert embedded.row_counts() == (6, 3)


def test_embeddings_in_arrays_have_nan_for_failed_rows(embedded: Job) -> None:
    found = embedded.arrays()
    expected = [0, 1, np.nan, 3, np.nan, np.nan]
    np.testing.assert_array_equal(np.array(found["embedding"])[:, 0], expected)
    np.testing.assert_array_equal(
        load_file(embedded.write("safetensors"))["embedding"][:, 0], expected
    )
    assert found["id"] == ["007", "1e3", "", "a\nb", 'é,"', "x\ty"]
    assert found["error"] == [error or "" for error in ERRORS]


@TABLES
@pytest.mark.parametrize("bad", [np.nan, -np.inf, 1e300])
def test_a_row_that_is_not_finite_has_an_error(job: Job, form: str, bad: float) -> None:
    job.units({"embedding": [[1, 2], [3, bad]]})
    job.rows(("a.csv", {"id": ["a", "b"]}, [(0, 1), (0, 0)]), task={"kind": "embed"})
    found = job.read(form, "embedding")
    assert found["embedding"] == [None, [1, 2]]
    assert ["finite" in str(error) for error in found["error"]] == [True, False]
    list((results := job.results()).batches())
    assert (job.row_counts(), results.counts.rows) == ((2, 1), (2, 1))
    np.testing.assert_array_equal(job.arrays()["embedding"], [[np.nan] * 2, [1, 2]])


def test_nan_in_the_padding_of_a_batch_is_no_error(job: Job) -> None:
    job.units({"embedding": F32([[1, 2], [np.nan] * 2])})
    job.rows(("a.csv", {"id": ["a"]}, [(0, 0)]), task={"kind": "embed"})
    assert job.results().table()["embedding"].type == pa.list_(pa.float32(), 2)
    assert job.row_counts() == (1, 0)


def test_each_part_has_its_own_names_and_description(job: Job) -> None:
    indexes = {}
    for part, labels, top in ((JOB, "ab", 1), (RETRY, "cd", 2)):
        job.node.add(part, [{"scores": F32([[0.25, 0.75]])}, "broken"], ["x", labels])
        job.index = indexes[part] = row_index_path(job.root, part)
        task = {"kind": "classify", "labels": list(labels), "top": top}
        job.rows(("a.csv", {"id": list(labels)}, [(1, 0), (0, 0)]), task=task)
    parts = [{"job": part, "units": 2, "state": "completed"} for part in indexes]
    Record("", "", (Part(JOB, 2, 2), Part(RETRY, 2, 4)), task=JOB).save(job.index.parent)
    view = {**job.node.scan(JOB), "units": 4, "parts": parts}
    job.node.scan = lambda job: view
    found = job.read("parquet")
    assert (found["label"], found["score_2"]) == ([None, "b", None, "d"], [None] * 3 + [0.25])
    assert found["error"][::2] == ["ab: unit 1 failed: broken", "cd: unit 3 failed: broken"]


def test_subtitles_are_refused_for_other_tasks_and_for_several_recordings(embedded: Job) -> None:
    with pytest.raises(P2pfleetError, match="only the command transcribe"):
        embedded.results().check(embedded.root / "a.srt", "srt")
    data = {"p2pfleet.data": [json.dumps([at, "a.wav", 0, 1, None]) for at in range(2)]}
    task = {"kind": "transcribe", "subtitles": None, "end": 1, "first_stamp": 2}
    embedded.rows(("", data, [(0, 0), (1, 0)]), task=task)
    with pytest.raises(P2pfleetError, match="there are several"):
        embedded.results().check(embedded.root / "a.srt", "srt")


def test_half_precision_embeddings_become_float32(job: Job) -> None:
    job.units({"embedding": np.array([[0.5, 2]], np.float16)})
    job.rows(("a.csv", {"id": ["a"]}, [(0, 0)]), task={"kind": "embed"})
    column = job.results().table()["embedding"]
    assert (column.type, column.to_pylist()) == (pa.list_(pa.float32(), 2), [[0.5, 2]])


def test_a_retry_fills_in_its_rows(embedded: Job) -> None:
    embedded.units({"embedding": F32([[4, 4.5]])}, "too slow", retry_of=[1, 3])
    found = embedded.read("parquet")
    assert found["embedding"][4] == [4, 4.5]
    assert found["error"][4:] == [None, "part3: unit 3 failed: too slow"]

    embedded.id = RETRY
    assert embedded.read("parquet")["unit"] == [0, 1]
    assert "only the retried units" in embedded.notes[0]


def test_a_twice_retried_unit_stands_where_it_stood(job: Job) -> None:
    job.units({"y": [10]}, "late", {"y": [12]}, "late", "late")
    job.units({"y": [11]}, "late", "late", retry_of=[1, 3, 4])
    job.node.add("ef" * 32, [{"y": [13]}, {"y": [14]}], retry_of={"job": RETRY, "units": [1, 2]})
    results = job.results()
    assert results.write(job.root / "all", "npz").items == 5
    assert [view["id"] for view in results.views] == [JOB, RETRY, "ef" * 32]
    found = job.arrays()
    assert (found["y"], found["y.unit"]) == ([10, 11, 12, 13, 14], [0, 1, 2, 3, 4])


def test_a_retry_replaces_a_result_that_came_late(job: Job) -> None:
    job.units({"y": [1, 1]}, {"y": [2]}, {"y": [3]})
    job.units({"y": [7]}, retry_of=[0])
    assert job.arrays()["y"] == job.read("parquet")["y"] == [7, 2, 3]


def test_a_removed_retry_is_left_out(embedded: Job) -> None:
    embedded.node.note(JOB, retry=RETRY)
    assert embedded.read("parquet")["error"] == ERRORS


def test_the_items_of_batches_are_in_order(job: Job) -> None:
    one = [{"y": [item]} for item in range(11)]
    units = [one[:3], [one[3], "input: no", one[5]], one[6:9], "no agreement", None, one[9:]]
    job.node.add(JOB, units, [f"scan{item}" for item in range(17)], batching=Batching(17, 3))
    job.node.change(JOB, 2, state="certified")
    found, errors = job.arrays(), job.read("parquet")["error"]
    assert (found["y"], found["y.unit"]) == ([0, 1, 2, 3, 5, 9, 10], [0, 1, 2, 3, 5, 15, 16])
    assert errors[4] == "scan4: unit 4 failed: input: no"
    assert [item for item in range(17) if "no agreement" in (errors[item] or "")] == [9, 10, 11]
    unfinished = [item for item in range(17) if "not finished" in (errors[item] or "")]
    assert unfinished == [6, 7, 8, 12, 13, 14]


def test_an_evicted_or_damaged_output_stops_the_file(job: Job) -> None:
    job.units(*({"y": [number]} for number in range(5)))
    stored = Path(job.node.answers[JOB][3].path)
    stored.write_bytes(stored.read_bytes()[:-1] + b"x")
    with pytest.raises(P2pfleetError, match=r"unit 3 .* damaged") as caught:
        job.write("csv")
    assert caught.value.code == ExitCode.DAMAGED
    job.node.change(JOB, 3, path="")
    with pytest.raises(P2pfleetError, match="unit 3 is no longer stored"):
        job.write("csv")
    assert not (job.root / "out.csv").exists()


def test_an_output_that_was_moved_is_located_again(job: Job) -> None:
    job.units({"y": [0]}, {"y": [1]})
    path = job.node.answers[JOB][1].path
    job.node.change(JOB, 1, path=f"{path}.before")

    def call(method: str, **params: Any) -> Any:
        if params.get("again"):
            job.node.change(JOB, 1, path=path)
        return job.node.call(method, **params)

    assert JobResults(SimpleNamespace(call=call), job.root, JOB).table()["y"].to_pylist() == [0, 1]


@TABLES
def test_the_best_labels_are_columns(job: Job, form: str) -> None:
    scores = F32([[0.125, 0.25, 0.625], [0.5, 0.5, 0], [np.nan] * 3])
    job.units({"scores": scores})
    columns = {"label": list("abcd"), "input_label": list("efgh"), "error": list("ijkl")}
    task = {"kind": "classify", "labels": ["cat", "dog", "owl"], "top": 2}
    job.rows(("x", columns, [(0, 1), "not a picture", (0, 0), (0, 2)]), task=task)

    found = job.read(form)

    assert list(found) == [
        "input_input_label", "input_label", "input_error", "label", "score", "label_2", "score_2",
        "error",
    ]  # fmt: skip
    assert list(found.values())[:3] == list(columns.values())
    assert found["label"] == ["cat", None, "owl", None]
    assert found["label_2"] == ["dog", None, "dog", None]
    assert [float(found[name][2]) for name in ("score", "score_2")] == [0.625, 0.25]
    assert "'label' is written as 'input_input_label'" in job.notes[0]
    assert job.arrays()["label"] == ["cat", "", "owl", ""]


@TABLES
@pytest.mark.parametrize(
    "task", [None, {"kind": "embed"}, {"kind": "classify", "labels": ["a", "b"], "top": 2}]
)
def test_a_job_without_any_result_has_its_table(job: Job, form: str, task: Any) -> None:
    job.units("broken")
    assert job.read(form)["file"] == ["part0"]
    job.rows(("a.csv", {"id": ["1", "2"]}, [(0, 0), (0, 1)]), task=task)
    found = job.read(form)
    assert (found["id"], found["error"]) == (["1", "2"], ["part0: unit 0 failed: broken"] * 2)
    assert job.arrays()["id" if task else "failed.id"] == ["1", "2"]


@TABLES
def test_array_files_are_named(job: Job, form: str) -> None:
    job.units({"y": [[1, 2], [3, 4]]}, "broken", {"y": [[5, 6]]}, names=["zebra", "ant", "bee"])
    assert list(job.read(form, "unit", "y").items()) == [
        ("unit", [0, 0, 1, 2]),
        ("y", [[1, 2], [3, 4], None, [5, 6]]),
        ("file", ["zebra", "zebra", "ant", "bee"]),
        ("error", [None, None, "ant: unit 1 failed: broken", None]),
    ]
    assert job.arrays() == {
        "y": [[1, 2], [3, 4], [5, 6]],
        "y.unit": [0, 0, 2],
        "unit.file": ["zebra", "ant", "bee"],
        "unit.error": ["", "ant: unit 1 failed: broken", ""],
    }
    assert set(load_file(job.write("safetensors"))) == {"y", "y.unit"}


def test_arrays_of_a_table_describe_the_same_rows(job: Job) -> None:
    job.units({"y": [30, 10]}, "broken")
    columns = {"n": [2**60 + 1, 2, 3, 4], "gap": [2**60 + 1, None, None, 4], "y": list("abcd")}
    job.rows(("a.parquet", columns, [(0, 1), (1, 0), (0, 0), "empty"]))
    found = job.arrays()
    assert (found["y"], found["y.unit"], found["row"]) == ([10, 30], [0, 0], [0, 2])
    assert (found["n"], found["gap"]) == ([2**60 + 1, 3], [str(2**60 + 1), ""])
    assert found["input_y"] == ["a", "c"]
    assert (found["failed.row"], found["failed.y"]) == ([1, 3], ["b", "d"])
    assert found["failed.error"] == ["part1: unit 1 failed: broken", "empty"]


def test_one_long_text_does_not_pad_all_others(job: Job) -> None:
    texts = ["é" * 100_000, *["a"] * 999]
    job.units({"y": np.arange(1000)})
    job.rows(("a.csv", {"text": texts}, [(0, row) for row in range(1000)]))
    assert job.write("npz").stat().st_size < 2**20
    found = job.arrays()
    start, end = found["text.offsets"][:2]
    assert bytes(found["text.utf8"][start:end]).decode() == texts[0]
    assert "text.utf8" in job.notes[0]


def test_the_columns_of_the_input_keep_their_types(job: Job) -> None:
    table = pa.record_batch({
        "day": [date(2024, 2, 29), None],
        "at": pa.array([1, None], pa.timestamp("ns")),
        "price": [Decimal("-1.10"), None],
        "kind": pa.array(["a", None]).dictionary_encode(),
        "tags": [["x", None], None],
        "more": [{"a": [1.5], "b": "é"}, None],
        "pairs": pa.array([[("k", 1)], None], pa.map_(pa.string(), pa.int8())),
        "raw": [b"\xff", None],
        "any": pa.array(['{"NaN":\n[1, NaN]}', '"=1"'], pa.json_()),
        "yes": [True, None],
    })  # fmt: skip
    job.units({"y": [1, 2]})
    job.rows(("a.parquet", table, [(0, 0), (0, 1)]))

    assert pq.read_table(job.write("parquet")).select(table.schema.names) == pa.table(table)
    found = job.read("jsonl")
    assert [found[name][0] for name in table.schema.names] == [
        "2024-02-29", "1970-01-01 00:00:00.000000001", -1.1, "a", ["x", None],
        {"a": [1.5], "b": "é"}, [["k", 1]], "/w==", {"NaN": [1, "NaN"]}, True,
    ]  # fmt: skip
    assert {found[name][1] for name in table.schema.names} == {None, "=1"}
    cells = job.read("csv", "more")
    assert (cells["more"], cells["price"]) == (found["more"], ["-1.10", None])
    assert cells["any"][1] == "'=1"
    assert job.arrays()["day"] == ["2024-02-29", ""]


@TABLES
def test_tables_with_different_columns_and_array_files(job: Job, form: str) -> None:
    job.units({"y": [0]}, {"y": [1]}, {"y": [2, 3]}, {"y": [4]}, {"y": [5]})
    job.rows(
        ("a.csv", {"id": [None]}, ["empty"]),
        ("a.csv", {"id": ["007"], "unit": ["kg"]}, [(1, 0)]),
        ("b.parquet", {"id": [8], "city": ["Oslo"]}, [(3, 0)]),
    )
    found = job.read(form, "y", "unit")
    assert found["file"] == ["part0", "a.csv", "a.csv", "part2", "part2", "b.parquet", "part4"]
    assert found["y"] == [0, None, 1, 2, 3, 4, 5]
    assert found["unit"] == [0, None, 1, 2, 2, 3, 4]
    assert [found["id"][2], found["id"][5]] == ["007", 8 if form == "jsonl" else "8"]
    assert (found["input_unit"][2], found["city"][5], found["city"][2]) == ("kg", "Oslo", None)
    assert job.arrays()["id"] == ["", "007", "", "", "8", ""]


@TABLES
def test_ragged_outputs(job: Job, form: str) -> None:
    job.units({"y": [[[1], [2]]]}, {"y": [[[3, 4]], [[5, 6]]]}, {"y": np.zeros((1, 0, 2), int)})
    rows = [[[1], [2]], [[3, 4]], [[5, 6]], []]

    def unpacked() -> list[Any]:
        found = job.arrays()
        pieces = np.split(found["y"], found["y.offsets"][1:-1])
        return [one.reshape(to).tolist() for one, to in zip(pieces, found["y.shape"], strict=True)]

    assert job.read(form, "y")["y"] == unpacked() == rows
    assert load_file(job.write("safetensors"))["y.offsets"].tolist() == [0, 2, 4, 6, 6]
    job.rows(("a.jsonl", {"id": list("abcd")}, [(2, 0), (1, 1), (1, 0), (0, 0)]))
    assert job.read(form, "y")["y"] == unpacked() == rows[::-1]


def test_an_output_for_the_whole_unit_is_in_its_first_row(job: Job) -> None:
    job.units({"loss": 0.5, "y": [1, 2]}, {"loss": 1.5, "y": [3]})
    assert job.read("parquet")["y"] == [[1, 2], [3]]
    job.rows(("a.csv", {"id": list("abc")}, [(0, 0), (0, 1), (1, 0)]))
    found = job.read("parquet")
    assert (found["y"], found["loss"]) == ([1, 2, 3], [0.5, None, 1.5])
    assert "'loss' does not have one row per input row" in job.notes[0]
    assert job.arrays()["loss"] == [0.5, 1.5]


@TABLES
def test_one_unit_with_too_few_rows_does_not_cost_the_others_their_columns(
    job: Job, form: str
) -> None:
    job.units({"y": [1]}, {"y": [3, 4]}, {"y": [5, 6]})
    job.rows(("a.csv", {"id": list("abcdef")}, [divmod(row, 2) for row in range(6)]))
    found = job.read(form, "y")
    assert (found["id"], found["y"]) == (list("abcdef"), [None, None, 3, 4, 5, 6])
    assert "1 rows for 2 input rows" in found["error"][0]
    assert job.row_counts() == (6, 2)
    assert job.read(form, "y", stack=True)["y"] == [[1], [3, 4], [5, 6]]


@pytest.mark.parametrize("form", ["npz", "safetensors"])
def test_a_rejected_unit_leaves_nothing_in_an_output_for_whole_units(job: Job, form: str) -> None:
    job.units({"y": [1], "loss": 0.5}, {"y": [3, 4], "loss": 1.5}, {"y": [5, 6], "loss": 2.5})
    job.rows(("a.csv", {"id": list("abcdef")}, [divmod(row, 2) for row in range(6)]))
    found = job.arrays() if form == "npz" else load_file(job.write(form))
    assert (list(found["loss"]), list(found["loss.unit"])) == ([1.5, 2.5], [1, 2])


def test_an_output_of_one_size_is_not_held_to_the_rows_of_a_short_unit(job: Job) -> None:
    job.units(*[{"mean": [1, 2]}] * 3)
    job.rows(("a.csv", {"id": list("abcde")}, [divmod(row, 2) for row in range(5)]))
    assert job.read("parquet")["error"] == [None] * 6


def test_outputs_that_belong_to_no_input_row(job: Job) -> None:
    job.units({"hit": [7, 8, 9]}, "broken")
    job.rows(("a.csv", {"id": list("abcde")}, [(0, 0), (0, 1), "empty", (1, 0), (1, 1)]))
    assert job.read("parquet") == {
        "unit": [0, 0, 0, None, 1],
        "hit": [7, 8, 9, None, None],
        "file": ["part0"] * 3 + ["a.csv", "part1"],
        "error": [None] * 3 + ["empty", "part1: unit 1 failed: broken"],
    }
    assert "--split 0:1" in job.notes[0]
    assert job.read("parquet", stack=True)["hit"] == [[7, 8, 9], None, None]
    assert job.arrays()["failed.row"] == [2, 3]


@pytest.mark.parametrize(
    ("source", "ids", "hits"),
    [("a.csv", ["a", "b"], [[7, 8], []]), ("a.parquet", ["a", "a", "b"], [7, 8, None])],
)
def test_units_of_one_row_keep_their_columns(job: Job, source: str, ids: Any, hits: Any) -> None:
    """From Parquet to Parquet, the output's rows stay rows, as in release 0.1.0."""
    job.units({"hit": [7, 8]}, {"hit": np.zeros(0, int)})
    job.rows((source, {"id": ["a", "b"]}, [(0, 0), (1, 0)]))
    found = job.read("parquet")
    assert (found["id"], found["hit"]) == (ids, hits)


def test_outputs_keep_their_names(job: Job) -> None:
    job.units({"unit": [5], "error": [6], "unit.unit": [7]})
    found = job.read("parquet")
    assert (found["unit"], found["error"], found["p2pfleet_unit"]) == ([5], [6], [0])
    arrays = job.arrays()
    assert (arrays["unit.unit"], arrays["p2pfleet_unit.unit"]) == ([7], [0])


@pytest.mark.parametrize("form", ["csv", "tsv"])
def test_formulas_stay_text_and_numbers_stay_numbers(job: Job, form: str) -> None:
    formulas = ["=1+1", "+A1", "-2+3", "@SUM(1)", "\t=1", "\r=1", " =1", "-1\n=2"]
    harmless = ["-5", "-1,5", "+3.5e-2", "-", "a=b", "'x"]
    cells = formulas + harmless
    job.units({"scores": F32([[1]] * len(cells))})
    task = {"kind": "classify", "labels": ["=cat"], "top": 1}
    places: list[Place] = [(0, row) for row in range(1, len(cells))]
    job.rows(("a.jsonl", {"=A": cells}, ["=bad", *places]), task=task)

    found = job.read(form)

    assert found["'=A"] == [f"'{cell}" for cell in formulas] + harmless
    assert (found["error"][0], found["label"][1]) == ("'=bad", "'=cat")
    assert job.read("jsonl")["=A"] == cells


def test_cells_of_a_csv_input_are_guarded_only_if_they_could_call_something(job: Job) -> None:
    calls = ["=A1", "@SUM(1)", "+cmd|' /C calc'!A0", "-2+HYPERLINK (A1)", "+[b.xls]S!A1", "\t@a"]
    calls += ["+'b.xls'!name", "'@own apostrophe"]
    harmless = ["@ada", "+44 20 7946 0000", "- a book", "@ada thanks! Great!"]
    cells = calls + harmless
    job.units({"scores": F32([[1]] * len(cells))})
    task = {"kind": "classify", "labels": ["@cat"], "top": 1}
    job.rows(("a.csv", {"text": cells}, [(0, row) for row in range(len(cells))]), task=task)

    found = job.read("csv")

    assert found["text"] == [f"'{cell}" for cell in calls] + harmless
    assert set(found["label"]) == {"'@cat"}


def test_file_names_are_text(job: Job) -> None:
    job.units({"y": [-1.0]}, "broken", names=["=cmd", "@me"])
    found = job.read("csv")
    assert (found["file"], found["y"][0]) == (["'=cmd", "'@me"], "-1.0")
    assert found["error"][1].startswith("'@me")
    name = os.fsdecode(b"caf\xe9.csv")
    job.rows((name, {"id": ["1", "2"]}, [(0, 0), f"{name}: empty"]))
    found = job.read("csv")
    assert (found["file"][0], found["error"][1]) == ("caf\\xe9.csv", "caf\\xe9.csv: empty")


def test_only_a_csv_that_needs_one_has_a_byte_order_mark(job: Job) -> None:
    job.units({"y": [1]}, {"y": [2]})
    job.rows(("a", {"id": ["a"]}, [(0, 0)]), ("a", {"id": ["b"]}, [(1, 0)]))
    assert job.write("csv").read_bytes() == b"id,y,unit,error\r\na,1,0,\r\nb,2,1,\r\n"
    job.rows(("a", {"id": ["a"]}, [(0, 0)]), ("a", {"id": ["é"]}, [(1, 0)]))
    assert job.write("csv").read_bytes().decode() == "\ufeffid,y,unit,error\r\na,1,0,\r\né,2,1,\r\n"


@pytest.mark.parametrize("form", ["csv", "jsonl"])
@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
def test_floats_read_back_exactly(job: Job, form: str, dtype: str) -> None:
    values = np.frombuffer(np.random.default_rng(0).bytes(4000), dtype).copy()
    values[:5] = [np.nan, np.inf, -np.inf, -0.0, 3]
    values[np.isnan(values)] = np.nan
    job.units({"list": values[:, None], "one": values})
    found = job.read(form, "list")
    for column in ([cell[0] for cell in found["list"]], found["one"]):
        assert np.array([float(one) for one in column], dtype).tobytes() == values.tobytes()
    assert found["list"][:3] == [["NaN"], ["Infinity"], ["-Infinity"]]


def test_without_its_row_index_a_job_gives_its_outputs_and_a_note(job: Job) -> None:
    job.units({"embedding": F32([[1, 2]])}, names=[])
    found = job.read("parquet")
    assert (found["unit"], found["embedding"]) == ([0], [[1, 2]])
    assert "not the input's order" in job.notes[0]
    assert job.row_counts() is None


def test_a_deleted_row_index_is_noticed(embedded: Job) -> None:
    embedded.index.unlink()
    embedded.node.note(JOB, request={"rows": "rows.arrow"})
    embedded.write("csv")
    assert "not the input's order" in embedded.notes[0]


def test_a_failed_write_keeps_the_earlier_file(embedded: Job) -> None:
    path = embedded.write("csv")
    before, files = path.read_bytes(), set(embedded.root.iterdir())
    embedded.index.write_bytes(embedded.index.read_bytes()[:-40])
    with pytest.raises(P2pfleetError, match="row index") as caught:
        embedded.write("csv")
    assert caught.value.code == ExitCode.DAMAGED
    embedded.rows(("a.csv", {}, [(0, 3)]), task={"kind": "embed"})
    with pytest.raises(P2pfleetError, match="cannot be joined"):
        embedded.write("csv")
    assert (path.read_bytes(), set(embedded.root.iterdir())) == (before, files)
