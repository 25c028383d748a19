"""Broken characters and doubtful headers, as tasks and ``submit`` see them."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyarrow import feather, parquet

from p2pfleet import P2pfleetError
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.publishing.node.submit.items import InputFiles
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.sources import read_source
from tests.support.requests import flat_request
from tests.tasks.tiny import run, text_model

ROWS = [("é", "the cat", "one"), ("b", "the \udc81 cat", "two"), ("c", "the cat", "th\udc81ree")]
NAMES = ("id", "text", "remark")


def broken(folder: Path, form: str) -> object:
    path = folder / f"t.{form.partition(' ')[0]}"
    text = "".join(",".join(row) + "\n" for row in (NAMES, *ROWS))
    records = [dict(zip(NAMES, row, strict=True)) for row in ROWS]
    if form == "frame":
        return pd.DataFrame(ROWS, columns=NAMES, dtype=object)
    if form == "csv":
        path.write_text(text, "utf-8", "surrogateescape")
    elif form == "csv in UTF-16":
        path.write_text(text, "utf-16", "surrogatepass")
    elif form == "jsonl":
        path.write_text("\n".join(map(json.dumps, records)))
    elif form == "json":
        path.write_text(json.dumps(records, ensure_ascii=False), "utf-8", "surrogateescape")
    else:
        cells = [[row[at].encode(errors="surrogateescape") for row in ROWS] for at in range(3)]
        table = pa.table([pa.array(one).view(pa.string()) for one in cells], NAMES)
        (parquet.write_table if form == "parquet" else feather.write_feather)(table, path)
    return path


@pytest.mark.parametrize(
    "form", ["csv", "csv in UTF-16", "jsonl", "json", "parquet", "arrow", "frame"]
)
def test_a_broken_character_affects_only_its_cell(tmp_path: Path, form: str) -> None:
    found = run(Embed(column="text"), text_model(tmp_path / "m"), broken(tmp_path, form))

    assert [row["id"] for row in found.columns] == ["é", "b", "c"]
    assert [row["remark"] for row in found.columns] == ["one", "two", "th\ufffdree"]
    assert "column 'text' has a broken character" in found.rows[1]
    np.testing.assert_allclose(found.rows[2], found.rows[0], atol=1e-6)
    assert any("U+FFFD" in note for note in found.files.notes)


def test_chosen_columns_may_be_empty_but_not_broken(tmp_path: Path) -> None:
    (path := tmp_path / "t.jsonl").write_text('{"a": "x"}\n{"a": "y", "b": "\\ud83d"}')

    (chunk,) = read_source(path, {}, [], choose=lambda _: ["a", "b"])

    assert chunk.items[0] == ("x", None)
    assert "'b' has a broken character" in str(chunk.items[1])


def test_sentences_without_a_header_all_get_a_vector(tmp_path: Path) -> None:
    texts, model = (
        ["the cat the cat", "cat the the the", "the the cat the"],
        text_model(tmp_path / "m"),
    )
    (tmp_path / "t.csv").write_text("\n".join(texts))

    found = run(Embed(), model, tmp_path / "t.csv")

    np.testing.assert_allclose(found.rows, run(Embed(), model, texts).rows, atol=1e-6)
    assert [texts[0] in warning for warning in found.files.warnings] == [True]


def test_submit_warns_of_units_and_a_confirmed_guess_is_the_same_job(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("mass,speed\nkg,(m/s)\n1,2\n3,4\n")
    spec = TensorSpec("x", "float32", (None, 2))

    def read(**given: object) -> tuple[str, list[str]]:
        request = flat_request(inputs=(str(tmp_path / "t.csv"),), strict=True, **given)
        files = InputFiles(request, ModelSignature((spec,), (spec,)), None)
        assert len(list(files.read())) == 1
        return files.marks.of(request, bytes(32)), files.notes

    with pytest.raises(P2pfleetError, match=r"units in line 2.*--header 1-2.*--strict"):
        read()
    confirmed, notes = read(header="1-2")
    assert not any("left out" in note for note in notes)
    (tmp_path / "t.csv").write_text("mass,speed\n1,2\n3,4\n")
    assert read()[0] == confirmed
