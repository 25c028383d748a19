"""Several tables, or the tables of other libraries, are one input."""

from __future__ import annotations

import json
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet as pq
import pytest
from PIL import Image

from p2pfleet import P2pfleetError
from p2pfleet.tables.inputs.row_index import RowIndexWriter, read_row_index
from p2pfleet.tasks.generate.pictures.cells import PictureCells
from p2pfleet.tasks.generate.prompt_template import PromptTemplate
from p2pfleet.tasks.medium import PICTURES
from p2pfleet.tasks.sources import read_source
from p2pfleet.tasks.task_input import TaskInput
from tests.support.jobs.task_inputs import aged, items
from tests.tasks.echo import echo, score

OUT = Path("out.parquet")
TEXTS = [f"text number {at}" for at in range(40)]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def shard(name, **columns):
    (path := Path("data", name)).parent.mkdir(parents=True, exist_ok=True)
    frame = pd.DataFrame(columns)
    frame.to_csv(path, index=False) if path.suffix == ".csv" else frame.to_parquet(path)
    return aged(path)


def results(source, **how):
    assert echo(source, OUT, **how) == []
    found = pq.read_table(OUT).to_pydict()
    assert found["score"] == [text and score(text) for text in found["text"]]
    return found


@pytest.mark.parametrize("form", ["parquet", "csv"])
def test_a_folder_a_list_and_a_pattern_name_each_row_s_file(form):
    files = [shard(f"{at}/part.{form}", text=[TEXTS[at]]) for at in (9, 10)]
    Path("data/README.txt").write_text("About")
    assert results("data")["file"] == [f"9/part.{form}", f"10/part.{form}"]
    assert results("data", limit=1)["file"] == [f"9/part.{form}"]
    for source in files, list(map(str, files)), f"data/**/*.{form}", [one.parent for one in files]:
        found = results(source)
        assert (found["text"], found["file"]) == (TEXTS[9:11], list(map(str, files)))
    assert "reads each name as a text" in echo(list(map(str, files)), OUT, None)[0]


def test_tables_may_differ_in_their_other_columns():
    shard("0.parquet", text=[])
    shard("1.parquet", text=["red cat"], id=[2**60 + 1], n=[1], late=pd.array([None], "string"))
    shard("2.parquet", title=["also some prose"], Text=["x"], n=["many"], late=[0.5])
    shard("3.parquet", text=[None])
    found = results("data")
    assert (found["text"], found["n"]) == (["red cat", "x", None], ["1", "many", None])
    assert found["late"] == [None, 0.5, None]
    assert pd.read_parquet(OUT)["id"][0] == 2**60 + 1


def test_differing_types_are_widened_if_no_value_changes():
    early, late = pd.to_datetime(["1500-01-01", "2020-01-01"]).as_unit("us")
    fine = late.as_unit("ns") + pd.Timedelta(1)
    columns = {
        "text": (float("nan"), "red cat"), "stars": (1, 2.5), "time": (late, fine),
        "tags": ([], ["a"]), "meta": ({"a": 1}, {"b": "x", "a": 2}),
        "id": (2**60 + 1, 0.5), "born": (early, fine),
    }  # fmt: skip
    Path("data").mkdir()
    for at, kind in enumerate(["int32", "int64"]):
        row = {name: [both[at]] for name, both in columns.items()}
        pd.DataFrame(row, pd.Index([7 - at], kind)).to_parquet(f"data/{at}.parquet")
    found = results("data")
    assert all(tuple(found[name]) == columns[name] for name in ("stars", "time", "tags"))
    assert found["meta"] == [{"a": 1, "b": None}, {"a": 2, "b": "x"}]
    assert (found["id"][0], found["born"][0][:4]) == (str(2**60 + 1), "1500")
    assert list(pd.read_parquet(OUT).index) == [7, 6]


@pytest.mark.parametrize("writer", [pq.ParquetWriter, pa.ipc.new_file, pa.ipc.new_stream])
def test_a_first_shard_without_texts_keeps_all_its_rows(writer):
    shard("1.parquet", text=["red cat"], id=[60_000])
    rows = pa.table({"text": pa.nulls(60_000, pa.float64()), "id": range(60_000)})
    name = "data/0.parquet" if writer is pq.ParquetWriter else "data/0.arrow"
    with writer(name, rows.schema) as file:
        file.write_table(rows, 10_000)
    assert results("data")["id"] == list(range(60_001))


def test_a_last_line_of_only_delimiters_is_named():
    notes, file = [], shard("0.csv", text=["red cat", None], stars=[1, None])
    assert [one.items for one in read_source(file, {"column": "text"}, notes)] == [["red cat"]]
    assert ["line 3" in one for one in notes] == [True]


def test_the_first_table_decides_which_column_is_read():
    shard("1.parquet", text=["red cat"], code=["a"])
    shard("2.parquet", text=["x"], code=["looks like prose"])
    assert results("data", column=None)["text"] == ["red cat", "x"]
    shard("3.parquet", body=["blue dog"])
    with pytest.raises(P2pfleetError, match=r"3\.parquet has no column 'text'"):
        results("data", column=None)


def test_the_categories_of_all_tables_are_joined():
    texts = [f"text {at}" for at in range(300)]
    for at in 0, 100, 200:
        shard(f"{at}.parquet", text=pd.Categorical(texts[at : at + 100]))
    assert results("data")["text"] == texts
    assert pd.read_parquet(OUT)["text"].dtype == "category"


def test_no_table_is_skipped_silently():
    files = [shard(name, text=["red cat"]) for name in ("a.parquet", "b.csv")]
    assert "b.csv" in echo("data", OUT)[0]
    assert len(results(files)["text"]) == 2
    with pytest.raises(P2pfleetError, match=r"gone\.parquet"):
        results([*files, Path("gone.parquet")])
    Path("c.txt").write_text("dog")
    with pytest.raises(P2pfleetError, match="only tables"):
        results([*files, Path("c.txt")])


def test_tables_are_read_one_at_a_time_and_their_changes_are_reported(tmp_path):
    for at in 1, 2:
        shard(f"{at}.csv", text=["old"])
    rows = TaskInput("data")
    with rows.state.copying(tmp_path, True):
        chunks = rows.read({"column": "text"}, [])
        assert next(chunks).items == ["old"]
        for at in 1, 2, 3:
            shard(f"{at}.csv", text=["newer"])
        assert items(chunks) == ["newer"]
    assert "1.csv and 1 more" in rows.state.changes()[0]


def test_the_row_index_holds_a_tokenizer_once_for_all_tables():
    task = {"tokenizer": "x" * 100_000}
    with RowIndexWriter(Path("rows"), task) as index:
        for name in "abc":
            index.add(pa.record_batch({"id": [1]}), [0], [0], {}, source=name)
    assert [rows.task for rows in read_row_index(index.path)] == [task] * 3
    assert index.path.stat().st_size < 200_000


def test_a_dataset_is_read_in_its_own_order_and_keeps_its_features():
    import datasets

    whole = datasets.Dataset.from_dict({"text": TEXTS, "score": [0, 1] * 20})
    whole = whole.cast_column("score", label := datasets.ClassLabel(names=["no", "yes"]))
    whole.save_to_disk("saved", num_shards=2)
    some = datasets.load_from_disk("saved").filter(lambda row: row["score"]).shuffle(seed=1)
    assert list(Path("saved").glob("cache-*.arrow"))
    first = min(Path("saved").glob("data-*"))
    for source, texts in (some, some["text"]), ("saved", TEXTS), (first, TEXTS[:20]):
        assert results(source)["text"] == list(texts)
        features = datasets.Dataset(pq.read_table(OUT)).features
        assert (features["input_score"], features["score"].dtype) == (label, "float32")
    with pytest.raises(P2pfleetError, match="transform"):
        results(whole.with_transform(lambda rows: rows))
    first.unlink()
    with pytest.raises(P2pfleetError, match=first.name):
        results("saved")


def test_an_arrow_dataset_keeps_its_filter_and_partitions():
    for year in 1, 2, 3:
        shard(f"year={year}/part.parquet", text=[TEXTS[year]])
    source = pyarrow.dataset.dataset("data", partitioning="hive")
    found = results(source.filter(pyarrow.dataset.field("year") > 1))
    assert (found["text"], found["year"]) == (TEXTS[2:4], [2, 3])


def test_a_lazy_frame_runs_its_query():
    import polars as pl

    kinds = {"grade": pl.Enum(["low", "high"]), "group": pl.Categorical}
    frame = pl.LazyFrame({"text": TEXTS, "grade": "high", "group": "a"}).cast(kinds)
    for source in frame.reverse(), frame.reverse().collect():
        assert results(source)["text"] == TEXTS[::-1]
        assert pl.read_parquet(OUT).select(*kinds).equals(frame.select(*kinds).collect())
        assert pl.read_parquet(OUT)["grade"].dtype == kinds["grade"]
    with pytest.raises(P2pfleetError, match="query of the LazyFrame"):
        results(frame.with_columns(n=pl.col("text").cast(pl.Int8)))


def test_dicts_may_differ_in_their_keys():
    found = results([{"text": "a", "n": 1}, None, {"more": {"x": 1}, "n": "two", "text": "b"}])
    assert (found["text"], found["n"]) == (["a", None, "b"], ["1", None, "two"])
    assert json.loads(found["more"][2]) == {"x": 1}
    with pytest.raises(P2pfleetError, match="one conversation"):
        results([{"role": "user", "content": "Hello there"}], column=None)


def test_the_values_of_dicts_reach_the_task_as_they_are():
    rows = [{"photo": Image.new("RGB", (2, 2)), "n": 1, "ok": True}, {"n": 2.0}]
    assert items(read_source(rows, {"column": "photo"}, [], medium=PICTURES))[0] is rows[0]["photo"]
    template = PromptTemplate("{n} {ok}", PictureCells("", None, []))
    (chunk,) = read_source(rows, {"column": None}, [], choose=template.columns)
    assert list(template.fill(chunk)) == ["1 true", "2 "]
