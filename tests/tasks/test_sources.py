"""Test reading a task's items from tables, folders and Python values."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from PIL import Image

from p2pfleet import P2pfleetError
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.sources import BadItem, read_source
from p2pfleet.tasks.task import prepare_task
from tests.support.jobs.tables import book
from tests.tasks.tiny import picture_model, run, text_model, tokens_of, unit


@pytest.fixture
def model(tmp_path: Path) -> Path:
    return text_model(tmp_path / "model")


def is_vector_of(row: Any, text: str) -> bool:
    return np.allclose(row, unit(tokens_of(text).mean(0)), atol=1e-5)


def test_a_task_reads_the_named_sheet_of_a_workbook(model: Path) -> None:
    path = model.parent / "papers.xlsx"
    with pd.ExcelWriter(path, engine="openpyxl") as book:
        for sheet, texts in (("old", ["red cat"]), ("new", ["blue dog", "red dog"])):
            pd.DataFrame({"text": texts}).to_excel(book, sheet_name=sheet, index=False)
    assert prepare_task(Embed(), model, path, model.parent, sheet="new").count == 2
    with pytest.raises(P2pfleetError, match="only to an Excel workbook"):
        prepare_task(Embed(), model, ["red cat"], model.parent, sheet="new")


def test_the_named_columns_choose_the_sheet_of_a_workbook(model: Path) -> None:
    made = book(
        [["Read me"], ["A survey."]], Data=[["q", "p"], ["red cat", "dog"], ["blue", "cat"]]
    )
    made.save(path := model.parent / "survey.xlsx")
    prepared = prepare_task(Embed(column="q"), model, path, model.parent)
    assert prepared.count == 2
    assert "using the sheet 'Data'" in " ".join(prepared.notes)
    (chunk,) = read_source(path, {"query": "q", "passage": "p"}, [])
    assert chunk.items == [("red cat", "dog"), ("blue", "cat")]


def test_a_table_keeps_its_columns_and_its_only_prose_is_embedded(model: Path) -> None:
    path = model.parent / "papers.csv"
    path.write_text("id;Text;day\n007;red cat;2024-01-02 10:00\nb8;;2024-01-03\nc9;blue dog;\n")
    found = run(Embed(), model, str(path))
    assert is_vector_of(found.rows[0], "red cat")
    assert isinstance(found.rows[1], str)
    assert is_vector_of(found.rows[2], "blue dog")
    assert found.columns[0] == {"id": "007", "Text": "red cat", "day": "2024-01-02 10:00"}
    assert "'Text'" in " ".join(found.files.notes)
    assert "row 2" in found.files.warnings[0]


@pytest.mark.parametrize("make", [pd.DataFrame, pa.table])
def test_an_ambiguous_column_must_be_named(model: Path, make: Any) -> None:
    table = make({"title": ["red cat"], "abstract": ["blue dog"], "year": [2020]})
    with pytest.raises(P2pfleetError, match="'title', 'abstract', 'year'"):
        run(Embed(), model, table)
    with pytest.raises(P2pfleetError, match="holds int64"):
        run(Embed(column="year"), model, table)
    assert is_vector_of(run(Embed(column="ABSTRACT"), model, table).rows[0], "blue dog")


@pytest.mark.parametrize(
    "make", [list, tuple, pa.array, np.array, lambda x: pd.Series(x, [5, 2], "string")]
)
def test_python_sequences(model: Path, make: Any) -> None:
    found = run(Embed(), model, make(["red", None]))
    assert is_vector_of(found.rows[0], "red")
    assert found.rows[1] == "the value is missing"


def test_a_folder_is_read_recursively_in_natural_order(model: Path) -> None:
    folder = model.parent / "notes"
    files = {
        "n10.txt": "Größe cat".encode("cp1252"), "n9.TXT": "é cat".encode("utf-16"),
        "sub/a.txt": "é cat\r\n".encode("utf-8-sig"), "sub/b.txt": b"a\0b",
        ".hidden.txt": b"red", ".git/x.txt": b"red", "other.doc": b"red",
    }  # fmt: skip
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    (folder / "sub" / "loop").symlink_to(folder)
    os.mkfifo(folder / "z.txt")
    found = run(Embed(), model, folder)
    names = ["n9.TXT", "n10.txt", "sub/a.txt", "sub/b.txt", "z.txt"]
    assert [row["file"] for row in found.columns] == names
    assert all(map(is_vector_of, found.rows[:3], ["é cat", "[UNK] cat", "é cat"], strict=True))
    assert "no text" in found.rows[3]
    assert found.rows[4] == "not a regular file"
    assert "other.doc" in " ".join(found.files.notes)
    for pattern in (folder / "n*", [folder / "n*"]):
        assert run(Embed(), model, pattern).files.count == 2


def test_picture_paths_in_a_table_are_relative_to_it(tmp_path: Path) -> None:
    Image.new("RGB", (9, 9), "blue").save(tmp_path / "sky.png")
    path = tmp_path / "photos.csv"
    path.write_text("caption,photo\nthe sky,sky.png\nnothing here,gone.png\n")
    found = run(Classify(), picture_model(tmp_path / "m"), path)
    assert found.rows[0].argmax() == 2
    assert "No such file" in found.rows[1]


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("one text", "put it in a list"),
        ([], "no rows"),
        (["", None], "item 0: the text is empty"),
        ({"red"}, "type set"),
        ({"text": ["red"]}, "type dict"),
        (3, "type int"),
    ],
)
def test_unusable_sources_are_refused(model: Path, source: object, words: str) -> None:
    with pytest.raises(P2pfleetError, match=words):
        run(Embed(), model, source)


PAIR = {"query": "Question", "passage": "text"}
UNNAMED = dict.fromkeys(PAIR)


def items_of(source: object, columns: dict[str, Any]) -> list[object]:
    chunks = read_source(source, columns, [])
    items = [item for chunk in chunks for item in chunk.items]
    return [str(item) if isinstance(item, BadItem) else item for item in items]


def test_several_columns_give_tuples_in_the_order_of_the_options() -> None:
    table = pa.table({"text": ["a", None, "c"], "id": [1, 2, 3], "question": ["x", "y", "z"]})
    assert items_of(table, PAIR) == [("x", "a"), "value 2 of 2 is missing", ("z", "c")]
    (chunk,) = read_source(table, PAIR, [])
    assert chunk.columns.schema.names == ["text", "id", "question"]


def test_an_iterable_gives_several_values_as_tuples() -> None:
    rows = [("x", "a"), ["y", "b"], "zc", ("x",), (float("nan"), "a"), None, np.array(3)]
    wrong, missing = "expected a tuple of 2 values", "value 1 of 2 is missing"
    assert items_of(rows, UNNAMED) == [("x", "a"), ("y", "b"), wrong, wrong, missing, wrong, wrong]


@pytest.mark.parametrize(
    ("source", "columns", "words"),
    [
        (pa.table({"question": ["a b"]}), {**PAIR, "passage": None}, "--passage is needed"),
        (pa.table({"question": ["a b"]}), PAIR, "no column 'text'"),
        (pa.table({"question": ["a b"], "text": [1]}), PAIR, "int64.* another with --passage"),
        ([("x", "a")], PAIR, "--query applies only to a table"),
        ([Path("a.txt"), Path("b.txt")], UNNAMED, "2 values .* --query and --passage"),
    ],
)
def test_several_columns_are_never_guessed(source: object, columns: Any, words: str) -> None:
    with pytest.raises(P2pfleetError, match=words):
        items_of(source, columns)
