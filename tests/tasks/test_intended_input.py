"""The model gets the cells as the user knows them, and the rows of every shard."""

from __future__ import annotations

import datetime
import json
from decimal import Decimal
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from p2pfleet import P2pfleetError
from p2pfleet.tables.outputs.cell_text import plain_text
from p2pfleet.tasks.generate.cell_words import column_texts
from p2pfleet.tasks.sources import read_source
from tests.generation.tiny_model import chat
from tests.support.generation.prompts import model, prepare, units  # noqa: F401

CELLS = [
    (9780306406157.0, "9780306406157"),
    (-12_500_000_000.0, "-12500000000"),
    (12_345_678_901.25, "12345678901.25"),
    (6.022e23, "6.022e+23"),
    (np.float32(0.1), "0.1"),
    (True, "true"),
    (Decimal("1.50"), "1.50"),
    (pd.Timedelta("3 days"), "3 days"),
    (-datetime.timedelta(hours=1), "-1:00:00"),
    (pd.Timestamp("2020-01-02"), "2020-01-02"),
    (datetime.datetime.fromisoformat("2020-01-02T03:04"), "2020-01-02 03:04:00"),
    (pd.Interval(0, 10), "(0, 10]"),
    ([{"a": 1, "b": "é"}], '[{"a":1,"b":"é"}]'),
]


@pytest.mark.parametrize("cells", [CELLS[:4], CELLS[4:10], CELLS[10:]])
def test_every_source_gives_a_cell_one_text(cells):
    rows = [{f"c{at}": value for at, (value, _) in enumerate(cells)}]
    names, text = "|".join(f"{{{name}}}" for name in rows[0]), "|".join(one for _, one in cells)
    pd.DataFrame(rows).to_parquet("rows.parquet")
    for source in (rows, iter(rows), pd.DataFrame(rows), "rows.parquet"):
        prepared = prepare(source, prompt=f"Is {names}?")
        assert units(prepared) == [chat(f"user Is {text}?")]
        assert f"the first prompt is {f'Is {text}?'!r}" in prepared.notes


def test_the_bins_of_pandas_are_intervals_also_where_pandas_is_missing():
    frame = pd.DataFrame({"bin": pd.cut([5], [0, 10])})
    assert units(prepare(frame, prompt="{bin}")) == [chat("user (0, 10]")]
    array = pa.array([{"left": 0.0, "right": 2.5}, None])
    marks = {"ARROW:extension:name": "pandas.interval"}
    marks["ARROW:extension:metadata"] = '{"closed": "left"}'
    assert column_texts(array, pa.field("bin", array.type, metadata=marks)) == ["[0, 2.5)", ""]


def test_results_have_the_digits_of_a_large_number_too():
    found = plain_text(pa.array([9780306406157.0, None, 1e16, 1.5, 1e100]))
    assert found.to_pylist() == ["9780306406157.0", None, "1e+16", "1.5", "1e+100"]


def shard(name, *texts, raw=None):
    (path := Path("data", name)).parent.mkdir(parents=True, exist_ok=True)
    lines = "".join(json.dumps({"text": one}) + "\n" for one in texts) if raw is None else raw
    with pa.output_stream(str(path)) as file:  # the suffix chooses the compression
        file.write(lines.encode())
    return path


def read(source="data"):
    warnings = []
    chunks = read_source(source, {"column": "text"}, [], warnings=warnings)
    return [item for chunk in chunks for item in chunk.items], " ".join(warnings)


def test_zstd_shards_are_read_and_a_truncated_one_is_an_error():
    shard("a.jsonl", "one")
    shard("b.csv.zst", raw="text\ntwo\n")
    last = shard("c.jsonl.zst", *map(str, range(9000)))
    assert read() == (["one", "two", *map(str, range(9000))], "")
    last.write_bytes(last.read_bytes()[:-20])
    with pytest.raises(P2pfleetError, match="damaged"):
        read(last)


@pytest.mark.parametrize("name", ["a.jsonl", "c.csv", "c.jsonl.gz", "c.jsonl.zst"])
@pytest.mark.parametrize("content", ["", "\n"])
def test_an_empty_shard_has_no_rows(name, content):
    shard(name, raw=content)
    shard("b.jsonl", "one")
    assert read() == (["one"], "")


@pytest.mark.parametrize("name", ["b.json", "b.jsonl.bz2", "b.orc"])
def test_no_shard_is_left_out_without_a_warning(name):
    shard("a.jsonl", "one")
    shard("dataset_info.json", raw='{"text": "about it"}')
    shard("settings.json", raw='{"size": 3}')
    assert read() == (["one"], "")
    shard(name, "two")
    rows, warned = read()
    assert (rows, name in warned) == (["one"], True)


@pytest.mark.parametrize("log", ["_delta_log/0.json", ".hoodie/x", "metadata/v1.metadata.json"])
@pytest.mark.parametrize("source", ["data", "data/*/*.parquet"])
def test_a_table_that_keeps_deleted_rows_is_refused(log, source):
    shard(log, raw="{}")
    Path("data/year=2020").mkdir()
    pd.DataFrame({"text": ["deleted"]}).to_parquet("data/year=2020/part-0.parquet")
    with pytest.raises(P2pfleetError, match="deleted and replaced rows"):
        read(source)
