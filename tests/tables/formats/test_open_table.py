"""Files as people save them give the same rows as a clean file, or a message with the cause."""

from __future__ import annotations

import csv
import gzip
import io
import json
import os
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pyarrow import parquet

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.encoding.text import UTF_8, encoding_of
from p2pfleet.tables.inputs.formats import is_table, json_rows, open_table, text, write_table_input
from p2pfleet.tables.inputs.formats.table import BATCH_BYTES
from tests.support.jobs.tables import read, refusal

CLEAN = 'id,title,score\n007,"Café, revisited",0.5\n008,"Two\nlines",12\n009,"A ""word""",3\n'
COLUMNS = {
    "id": ["007", "008", "009"],
    "title": ["Café, revisited", "Two\nlines", 'A "word"'],
    "score": ["0.5", "12", "3"],
}


def written(delimiter: str = ",", end: str = "\n", more: int = 0) -> str:
    out = io.StringIO()
    for row in [list(COLUMNS), *zip(*COLUMNS.values(), strict=True)]:
        csv.writer(out, delimiter=delimiter).writerow([*row, *[""] * more])
    return out.getvalue().replace("\r\n", end)


def save(folder: Path, content: str | bytes, name: str = "t.csv") -> Path:
    (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder / name


SAVED: dict[str, str | bytes] = {
    "clean": CLEAN,
    "semicolons": written(";"),
    "tabs": written("\t"),
    "bars": written("|"),
    "crlf": written(end="\r\n"),
    "cr": written(end="\r"),
    "no last line end": CLEAN.rstrip(),
    "trailing delimiters": written(more=2),
    "trailing delimiters in rows": CLEAN.replace("0.5\n", "0.5,\n").replace("12\n", "12,\n"),
    "empty rows": CLEAN.replace("008", "\n,,\n  \n008") + ",,\n\n",
    "title": "Papers\n" + CLEAN,
    "title with a comma": "Papers, 2024\n\n" + CLEAN,
    "padded title": "Papers;;\n;;\n" + written(";"),
    "export details": "Exported,2024-01-05,by me\nRows,3,all\n\n" + CLEAN,
    "declared delimiter": "sep=;\r\n" + written(";"),
    "spaces in names": CLEAN.replace("id,title,score", " id,title ,score "),
    "spaces after delimiters": CLEAN.replace("id,title,", "id, title, ").replace(',"', ', "'),
    "code fence": f"```csv\n{CLEAN}```\n",
    "gzip": gzip.compress(CLEAN.encode()),
    **{
        encoding: CLEAN.encode(encoding)
        for encoding in ("utf-8-sig", "cp1252", "utf-16", "utf-16-le", "utf-16-be", "utf-32")
    },
}


@pytest.mark.parametrize("form", SAVED)
def test_a_saved_csv_gives_the_rows_of_a_clean_one(tmp_path: Path, form: str) -> None:
    assert read(save(tmp_path, SAVED[form]))[:2] == (COLUMNS, {})


NUMBERED = "1,red,Köln\n2,blue,Bern\n3,green,Graz\n4,grey,Linz\n5,pink,Rom\n"


@pytest.mark.parametrize("title", ["Survey\n", "Survey,,\n", "Survey,,\nWave two,,\n"])
def test_a_title_above_the_only_numeric_column_is_not_its_name(tmp_path: Path, title: str) -> None:
    found, errors, notes = read(save(tmp_path, f"{title}id,text,city\n{NUMBERED}"))

    assert (list(found), errors) == (["id", "text", "city"], {})
    assert found["text"] == ["red", "blue", "green", "grey", "pink"]
    assert "the title above it was skipped" in notes


@pytest.mark.parametrize("first", ["0", "n/a", " NULL", "", ">5", "#DIV/0!"])
def test_a_header_that_names_only_the_numeric_column_keeps_the_first_row(
    tmp_path: Path, first: str
) -> None:
    found, _, notes = read(save(tmp_path, f"id,,\n{first},white,Ulm\n{NUMBERED}"))

    assert found["id"] == [first, "1", "2", "3", "4", "5"]
    assert "title" not in notes


def test_sparse_rows_below_a_sparse_header_are_not_a_title(tmp_path: Path) -> None:
    found, _, _ = read(save(tmp_path, f"id,,\n0,,\nx,white,Ulm\n{NUMBERED}"))

    assert found["id"] == ["0", "x", "1", "2", "3", "4", "5"]


@given(
    st.lists(st.tuples(*[st.text("ab ,;\t\"'\né", min_size=1).filter(str.strip)] * 2), min_size=1),
    st.sampled_from(",;\t"),
)
@settings(max_examples=60)
def test_quoted_cells_come_back_unchanged(
    tmp_path_factory: pytest.TempPathFactory, rows: list[tuple[str, str]], delimiter: str
) -> None:
    out = io.StringIO()
    header = "title", "text"  # a row that the others repeat would be taken for data
    csv.writer(out, delimiter=delimiter, quoting=csv.QUOTE_ALL).writerows([header, *rows])

    found, errors, _ = read(save(tmp_path_factory.mktemp("csv"), out.getvalue()))

    assert (list(zip(*map(found.get, header), strict=True)), errors) == (rows, {})


def test_a_first_row_that_resembles_the_others_is_kept_with_a_warning(tmp_path: Path) -> None:
    found, errors, _ = read(file := save(tmp_path, '"a","b"\n";","b"\n";","b"\n'))

    assert (list(found.values()), errors) == ([["a", ";", ";"], ["b"] * 3], {})
    with open_table(file) as table:
        assert "seems to have no header" in table.warnings[0]


def test_a_late_windows_1252_byte_is_read_with_a_note(tmp_path: Path) -> None:
    content = "id,text\n" + "1,plain\n" * 9_000 + "2,“Größe” 5 €\n"

    found, errors, notes = read(save(tmp_path, content.encode("cp1252")))

    assert (len(found["text"]), found["text"][-1], errors) == (9_001, "“Größe” 5 €", {})
    assert notes.startswith("t.csv is not UTF-8 and was read as cp125")


def test_utf_8_that_quotes_an_escape_of_iso_2022_stays_exact() -> None:
    sample = "text\nGröße\n".encode() + "日本語の表示です\n".encode("iso2022_jp") * 9
    assert encoding_of(sample) == UTF_8


SENTENCES = {
    "cp1252": "Die Größe der Brücke überrascht „alle“ für 5 €",
    "mac_roman": "Le café est très bon, et le garçon a été aimable",
    "cp850": "Die Größe der Brücke überrascht die Gäste täglich",
    "cp1250": "Obsługa była miła i wszystko dotarło na czas",
    "iso8859-2": "Bardzo dobra książka, którą świetnie się czyta",
    "cp1254": "Bugün güneşli bir gün değil, ama ılık",
    "cp1251": "Доставка была быстрой, товар хороший",
    "koi8-r": "Доставка была быстрой, товар хороший",
    "cp932": "商品の表示が分かりやすく、とても満足です",
    "euc-jp": "商品の表示が分かりやすく、とても満足です",
    "iso2022_jp": "商品の表示が分かりやすく、とても満足です",
    "gbk": "数据分析的结果非常好，我们很满意",
}


@pytest.mark.parametrize("name", ["t.csv", "t.jsonl", "t.json"])
@pytest.mark.parametrize("encoding", SENTENCES)
def test_a_code_page_gives_the_rows_of_a_clean_file(tmp_path: Path, encoding, name) -> None:
    rows = [{"id": str(n), "text": SENTENCES[encoding]} for n in range(8)]
    content = {
        "t.csv": "id;text\r\n" + "".join(f"{one['id']};{one['text']}\r\n" for one in rows),
        "t.jsonl": "\n".join(json.dumps(one, ensure_ascii=False) for one in rows),
        "t.json": json.dumps(rows, ensure_ascii=False),
    }[name]
    (tmp_path / name).write_bytes(content.encode(encoding))
    found, errors, _ = read(tmp_path / name)
    assert (found["text"], errors) == ([SENTENCES[encoding]] * 8, {})


@pytest.mark.parametrize("word", ["£5", "20 °C", "José Muñoz", "5 µm", "Café"])
def test_one_symbol_in_an_english_table_is_read_as_windows_has_it(tmp_path: Path, word) -> None:
    content = f"id,text\n1,The parcel arrived on time\n2,It says {word} on the box\n"
    assert word in read(save(tmp_path, content.encode("cp1252")))[0]["text"][1]


@pytest.mark.parametrize("searched", [2**25, 2**16])
def test_utf_8_stays_exact_if_its_first_accent_comes_late(tmp_path, monkeypatch, searched) -> None:
    monkeypatch.setattr(text, "_SEARCHED_BYTES", searched)
    content = "id,text\n" + "1,plain\n" * 50_000 + "2,Größe\n3,café\n"
    found, _, notes = read(save(tmp_path, content.encode() + b"4,caf\xc3\n"))
    assert found["text"][-3:] == ["Größe", "café", "caf\ufffd"]
    assert "not UTF-8" not in notes


def test_the_scan_of_json_lines_holds_few_long_ones(tmp_path: Path, monkeypatch) -> None:
    sizes, some = [], json_rows._some
    monkeypatch.setattr(
        json_rows, "_some", lambda lines: sizes.append(len(found := [*some(lines)])) or found
    )
    (tmp_path / "t.jsonl").write_text(f'{{"text": "{"a" * 2**17}"}}\n' * 20)
    assert (len(read(tmp_path / "t.jsonl")[0]["text"]), max(sizes)) == (20, 2)


def test_a_small_first_row_does_not_size_the_batches_of_a_parquet_file(
    tmp_path, monkeypatch
) -> None:
    photos = [None, *(os.urandom(2**20) for _ in range(40))]
    parquet.write_table(pa.table({"photo": photos}), tmp_path / "t.parquet")
    sizes, real = [], parquet.ParquetFile.iter_batches
    monkeypatch.setattr(
        parquet.ParquetFile, "iter_batches",
        lambda file, size, **how: sizes.append(size) or real(file, size, **how),
    )  # fmt: skip
    assert read(tmp_path / "t.parquet")[0]["photo"] == photos
    assert max(sizes) * 2**20 <= 2 * BATCH_BYTES


@pytest.mark.parametrize(
    "cells",
    [
        ["Hello, world", "Goodbye, moon"],
        ["plain", "one, two, three", "a; b", "four, five"],
        ["1,5", "2,25", "3,75"],
        ['"Quoted" at the start', "plain"],
    ],
)
def test_a_single_column_keeps_its_commas(tmp_path: Path, cells: list[str]) -> None:
    assert read(save(tmp_path, "\n".join(["text", *cells])))[:2] == ({"text": cells}, {})


@pytest.mark.parametrize(
    ("content", "names", "rows"),
    [
        ("1.5,2\n3,4\n", ["column_1", "column_2"], 2),
        ("1,5;2,5\n3,5;4,5\n", ["column_1", "column_2"], 2),
        ("1.5e+00 2.0e+00\n3.0e+00 4.0e+00\n", ["column_1", "column_2"], 2),
        ("5.1,3.5,setosa\n4.9,3.0,setosa\n", ["column_1", "column_2", "column_3"], 2),
        ("country,2020,2021\nPeru,1.5,2\n", ["country", "2020", "2021"], 1),
        (",0,1\n0,1.5,2\n", ["column_1", "0", "1"], 1),
        ("a,b\n\nx,n/a\ny,2\nz,3\n", ["a", "b"], 3),
        ("Weight Waist\n191 36\n189 37\n", ["Weight", "Waist"], 2),
        ("unit price\n1 234\n5 678\n", ["unit price"], 2),
        ("# a,b\n1,2\n", ["a", "b"], 1),
        ("a,,a,a_2\n1,2,3,4\n", ["a", "column_2", "a_3", "a_2"], 1),
        ("id,text,x,y,z\n1,one,,,\n2,two,,,\n", ["id", "text", "x", "y", "z"], 2),
    ],
)
def test_headers(tmp_path: Path, content: str, names: list[str], rows: int) -> None:
    found, errors, _ = read(save(tmp_path, content))

    assert (list(found), len(found[names[0]]), errors) == (names, rows, {})


def test_a_bad_row_is_reported_and_the_following_ones_are_read(tmp_path: Path) -> None:
    content = 'id,text\n1,é\n2,too, many\n3\n4,"open, quote\n5,five\n6,"six"\n'.encode()

    found, errors, _ = read(save(tmp_path, content + b"7,\x81\n8,eight\n"))

    assert found["id"] == ["1", None, None, None, "5", "6", "7", "8"]
    assert [error[:18] for error in errors.values()] == [
        "line 3 has 3 cells",
        "line 4 has 1 cell,",
        "line 5 has an unba",
    ]


def test_omitted_cells_at_the_end_of_a_row_are_empty(tmp_path: Path) -> None:
    found, errors, notes = read(save(tmp_path, "id,name,end\n1,Buzz\n2,Rex,1998\n3,Bo\n"))

    assert (found["name"], found["end"], errors) == (
        ["Buzz", "Rex", "Bo"],
        [None, "1998", None],
        {},
    )
    assert notes.endswith("(first: line 2)")


def test_a_column_is_found_in_any_letter_case(tmp_path: Path) -> None:
    with open_table(save(tmp_path, "Abstract ,ab,AB\nx,y,z\n")) as table:
        assert (table.column("abstract"), table.column("AB")) == ("Abstract", "AB")
        with pytest.raises(P2pfleetError, match=r"no column 'title'.* 'Abstract', 'ab', 'AB'"):
            table.column("title")
        with pytest.raises(P2pfleetError, match="several columns"):
            table.column("Ab")


def test_text_lines_are_one_column(tmp_path: Path) -> None:
    path = save(tmp_path, 'One, two\r\n\r\n"Three"\tfour\r\n', "t.txt")

    assert read(path)[0] == {"text": ["One, two", '"Three"\tfour']}
    assert read(save(tmp_path, written("\t").replace("\nl", " l").encode("utf-16"), "t.txt"))[0][
        "id"
    ] == ["007", "008", "009"]


def test_json_keys_and_types_may_vary_between_lines(tmp_path: Path) -> None:
    lines = [
        '{"id": 1, "n": 1, "x": [], "big": 9007199254740993}',
        "{broken",
        '{"id": "007", "n": 2.5, "x": [1, 2.5], "meta": {"é": null}, "big": 1}',
        "[1]",
        '{"id": "\\ud800"}',
    ]

    found, errors, _ = read(save(tmp_path, "\n".join(lines), "t.jsonl"))

    assert {name: cells[:3:2] for name, cells in found.items()} == {
        "id": ["1", "007"],
        "n": [1, 2.5],
        "x": [[], [1, 2.5]],
        "big": [9007199254740993, 1],
        "meta": [None, '{"é": null}'],
    }
    assert {row: error[:6] for row, error in errors.items()} == {1: "line 2", 3: "line 4"}
    assert found["id"][4] == "\ufffd"
    with open_table(tmp_path / "t.jsonl") as table:
        assert table.schema.field("meta").type == pa.json_()
        assert table.schema.field("id").type == pa.string()


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("name", ["t.json", "t.jsonl.gz"])
def test_a_json_array_is_streamed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, indent: int | None, name: str
) -> None:
    monkeypatch.setattr(json_rows, "_CHUNK_CHARS", 7)
    rows = [dict(zip(COLUMNS, row, strict=True)) for row in zip(*COLUMNS.values(), strict=True)]
    content = json.dumps(rows, indent=indent, ensure_ascii=False).encode("cp1252")

    assert read(save(tmp_path, gzip.compress(content), name))[:2] == (COLUMNS, {})
    assert "not valid JSON" in refusal(save(tmp_path, content[:-9], name))


def test_files_that_are_not_tables_get_a_remedy(tmp_path: Path) -> None:
    assert "is damaged" in refusal(save(tmp_path, b"PK\x03\x04", "t.xlsx"))
    assert "workbook" in refusal(save(tmp_path, b"PK\x03\x04"))
    assert "not a text file" in refusal(save(tmp_path, bytes(range(256))))
    assert "is empty" in refusal(save(tmp_path, "\n,,\n"))
    assert "is damaged" in refusal(save(tmp_path, gzip.compress(CLEAN.encode())[:-12]))
    assert "orient='records'" in refusal(save(tmp_path, '{"a": {"0": 1}}', "t.json"))
    assert "100,000 columns" in refusal(save(tmp_path, "a," * 100_001))


def test_an_open_quote_does_not_hold_the_rest_of_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(text, "MAX_ROW_CHARS", 50)

    found, errors, _ = read(save(tmp_path, 'a,b\n1,"x,y\n' + "2,z\n" * 99 + '3,end"\n'))

    assert (len(found["a"]), list(errors)) == (101, [0])


def test_a_dataframe_keeps_a_meaningful_index(tmp_path: Path) -> None:
    frame = pd.DataFrame({"kind": pd.Categorical(["a", "b"]), 0: [1, "two"], "x": [1.5, np.nan]})
    columns = {"kind": ["a", "b"], "0": ["1", "two"], "x": [1.5, None]}

    assert read(frame)[0] == columns
    assert read(frame[1:])[0]["index"] == [1]
    named = frame.set_axis(pd.Index(["007", "008"], name="doi"))
    assert read(named)[0] == {"doi": ["007", "008"], **columns}
    with open_table(write_table_input(named, tmp_path)) as table:
        assert table.index == {"doi"}
    assert read(tmp_path / "table.arrow") == read(named)


def test_arrow_tables_and_streams_are_tables() -> None:
    table = pa.table(COLUMNS)

    for source in (table, table.to_reader(), table.to_batches()[0]):
        assert read(source)[0] == COLUMNS
    assert all(map(is_table, ["a.CSV", Path("a.jsonl.gz"), pd.DataFrame()]))
    assert not any(map(is_table, ["a.npz", ["a.csv"], pd.Series([1]), np.zeros(2), {"a": 1}]))
