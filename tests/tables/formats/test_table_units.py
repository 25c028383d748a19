"""Tables become the model's inputs, and the row index says where each row went."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyarrow import parquet

from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.tables.inputs import Split
from tests.support.jobs.table_units import PAIRS, model, read, refusal

TOKENS = model(None, None, dtype="int64")


def save(folder: Path, content: str | Mapping[str, Any], name: str = "t.csv") -> Path:
    if isinstance(content, str):
        (folder / name).write_text(content, "utf-8")
        return folder / name
    parquet.write_table(pa.table(content), folder / "t.parquet")
    return folder / "t.parquet"


def test_features_are_found_among_ids_names_and_labels(tmp_path: Path) -> None:
    found = read(save(tmp_path, ",id,code,city,x,y,label\n0,1,007,Oslo,0.5,2,1\n"))

    assert found.units == {"t": [[0.5, 2]]}
    assert found.carried == [
        {"column_1": "0", "id": "1", "code": "007", "city": "Oslo", "label": "1"}
    ]
    assert "columns 'x', 'y'" in found.notes


def test_an_id_does_not_stand_in_for_a_missing_feature(tmp_path: Path) -> None:
    path = save(tmp_path, "id,a,b\n1,2,high\n")

    assert "--columns id,a" in refusal(path)
    assert read(path, columns="id,a").rows == [[1, 2]]


def test_an_ambiguous_choice_is_made_with_columns(tmp_path: Path) -> None:
    path = save(tmp_path, "a,b,c d\n1,2,3\n")

    assert "3 numeric columns ('a', 'b', 'c d')" in refusal(path)
    assert read(path, columns="C D, a").rows == [[3, 1]]
    assert read(path, columns="b:c d").rows == [[2, 3]]
    assert "Select 2" in refusal(path, columns="a:c d")
    assert "no column 'e'" in refusal(path, columns="a,e")
    two = ModelSignature((TensorSpec("w", "int8", (None,)), TensorSpec("x", "int8", (None,))), ())
    assert read(path, two, columns="a,b").rows == [2]


def test_what_pandas_writes_is_converted_with_one_note(tmp_path: Path) -> None:
    frame = pd.DataFrame({"a": [0.5, 1e39, 2.0], "b": [1, 2, 3], "year": [7, 8, 9]})
    frame.set_index("year").to_parquet(tmp_path / "t.parquet")

    found = read(tmp_path / "t.parquet", split=Split(0, 1))

    assert found.units == {"t[0:1]": [[0.5, 1]], "t[2:3]": [[2, 3]]}
    assert found.carried == [{"year": 7}, {"year": 8}, {"year": 9}]
    assert found.errors[0].startswith("row 2, column 'a': 1e+39 does not fit float32")
    assert "from float64 and int64 to the model's float32" in found.notes


@pytest.mark.parametrize(
    "content",
    [
        "a,b\n1234.5,-2\n1250,1.125\n",
        "a;b\n1234,5;-2\n1250;1,125\n",
        "a;b\n1.234,5;(2)\n1.250;1,125\n",
        "a;b\n1\u00a0234,5;2-\n1 250;1,125\n",
        'a,b\n"1,234.5",\u22122\n"1,250",1.125\n',
        "a\tb\n 1.2345E3 \t-2.0\n1'250\t+1.125\n",
    ],
)
def test_numbers_are_read_as_they_are_written(tmp_path: Path, content: str) -> None:
    assert read(save(tmp_path, content)).rows == [[1234.5, -2], [1250, 1.125]]


@pytest.mark.parametrize("content", ['a,b\n1,2\n3,"1,250"\n', "a;b\n1;2\n3;1.250\n"])
def test_an_ambiguous_number_is_refused_with_its_line(tmp_path: Path, content: str) -> None:
    told = refusal(save(tmp_path, content))

    assert "line 3, column 'b'" in told
    assert "can mean 1.250 or 1250" in told


def test_the_decimal_mark_may_show_late_in_the_file(tmp_path: Path) -> None:
    rows = read(save(tmp_path, "a;b\n1.250;1\n" + "1;2\n" * 5_000 + "1;0,5\n")).rows

    assert (rows[0], rows[-1]) == ([1250, 1], [1, 0.5])


def test_integers_are_exact_or_reported(tmp_path: Path) -> None:
    cells = ["9007199254740993", "12.0", "1.5", "9223372036854775808", "nan", "1e3"]

    found = read(save(tmp_path, "\n".join(["x", *cells])), model(None, dtype="int64"))

    assert found.rows == [9007199254740993, 12, 1000]
    assert [error[:6] for error in found.errors] == ["line 4", "line 5", "line 6"]
    assert read(save(tmp_path, "x\n1\n0x10\n"), model(None, dtype="int64")).rows == [1]
    assert read(save(tmp_path, "x\n1\n1e999\n"), model(None)).rows == [1]


def test_bad_rows_are_recorded_and_units_are_numbered_across_files(tmp_path: Path) -> None:
    np.save(tmp_path / "first.npy", np.zeros((1, 2)))
    table = save(tmp_path, "id,a,b\n01,1,2\n02,n/a,2\n03,3,4\n04,5\n05,,6\n06,7,8\n")

    found = read([tmp_path / "first.npy", table], split=Split(0, 2))

    assert found.units == {"first[0:1]": [[0, 0]], "t[0:3]": [[1, 2], [3, 4]], "t[5:6]": [[7, 8]]}
    assert found.places == [(1, 0), (None, 0), (1, 1), (None, 0), (None, 0), (2, 0)]
    assert found.errors[0] == "line 3, column 'a': 'n/a' is not a number"
    assert "3 of 6 rows of t.csv are left out" in found.notes
    assert "from float64 to the model's float32" in found.notes


RAGGED = [[1, 2], [3, 4], [5, 6, 7], [8]]


@pytest.mark.parametrize(
    ("content", "name"),
    [
        ({"x": RAGGED}, ""),
        ("".join(f'{{"tokens": {row}, "n": 1}}\n' for row in RAGGED), "t.jsonl"),
        ("".join(f"{row}\n" for row in RAGGED), "t.jsonl"),
        ("id,x\n" + "".join(f'1,"{row}"\n' for row in RAGGED), "t.csv"),
        ("id,x\n" + "".join(f"1,{np.array(row)}\n" for row in RAGGED), "t.csv"),
    ],
)
def test_ragged_rows_are_never_padded(tmp_path: Path, content: Any, name: str) -> None:
    path = save(tmp_path, content, name)

    found = read(path, TOKENS)

    assert found.units == {"t[0:2]": RAGGED[:2], "t[2:3]": RAGGED[2:3], "t[3:4]": RAGGED[3:]}
    assert found.places == [(0, 0), (0, 1), (1, 0), (2, 0)]
    assert list(read(path, TOKENS, split=Split(0)).units.values()) == [[row] for row in RAGGED]


def test_a_row_of_another_length_than_the_model_fixes_is_reported(tmp_path: Path) -> None:
    found = read(save(tmp_path, {"x": [[1, 2], [3], None, [], [4, 5]]}))

    assert found.units == {"t": [[1, 2], [4, 5]]}
    assert found.errors[0] == "row 2: the row has the shape [1], but input 'x' is float32[?,2]"


def test_the_default_size_of_a_unit(tmp_path: Path) -> None:
    path = save(tmp_path, "a,b\n" + "1,2\n" * 2_500)

    found = read(path)

    assert list(found.units) == ["t[0:1000]", "t[1000:2000]", "t[2000:2500]"]
    assert "--split" in found.notes
    assert len(read(path, model(500, 2)).units) == 5
    assert "last piece of 100" in refusal(path, model(600, 2))
    total = ModelSignature(PAIRS.inputs, (TensorSpec("sum", "float32", (2,)),))
    assert list(read(path, total).units) == ["t"]
    assert "--split 0:SIZE" in refusal(path, total, max_bytes=1_000)


def test_a_parquet_file_of_the_right_type_gives_the_units_of_the_first_release(
    tmp_path: Path,
) -> None:
    ones = np.ones(2_500, np.float32)
    path = save(tmp_path, {"id": ones * 7, "b": ones})

    assert read(path).units == {"t": [[7, 1]] * 2_500}
    assert list(read(path, model(None, 1), split=Split(1)).units) == ["t[0:1]", "t[1:2]"]
    assert list(read(path, model(2_500, 2), split=Split(0, 2_500)).units) == ["t[0:2500]"]
