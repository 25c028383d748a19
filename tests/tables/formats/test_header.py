"""A guess about the header never loses a row in silence, and an option overrides it."""

from __future__ import annotations

import csv
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import openpyxl
import pandas as pd
import pyarrow as pa
import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.tables.inputs.formats import open_table

Rows = Sequence[Sequence[Any]]
Save = Callable[[Rows], Path]
TEXTS = [f"In week {n} the survey found more wrens than the year before." for n in range(6)]
MEASURED = [[n, TEXTS[n], 1.5 + n, 20.5 - n] for n in range(6)]
NAMES = ["nr", "Befund", "Masse", "Wärme"]


@pytest.fixture(params=["csv", "tsv", "xlsx"])
def save(request: pytest.FixtureRequest, tmp_path: Path) -> Save:
    def write(rows: Rows) -> Path:
        path = tmp_path / f"t.{request.param}"
        if request.param == "xlsx":
            book = openpyxl.Workbook()
            for row in rows:
                book.worksheets[0].append([None if cell == "" else cell for cell in row])
            book.save(path)
            return path
        width = max(map(len, rows))
        with path.open("w", encoding="utf-8", newline="") as file:
            writer = csv.writer(file, delimiter="," if request.param == "csv" else "\t")
            writer.writerows([*row, *[""] * (width - len(row))] for row in rows)
        return path

    return write


def read(source: object, **options: Any) -> tuple[list[str], list[list[str]], str]:
    """Return the names, the rows as text without empty cells, and the warnings."""
    with open_table(source, **options) as table:
        batches = list(table.batches())
        assert not any(batch.errors for batch in batches)
        rows = [row.values() for batch in batches for row in batch.rows.to_pylist()]
        return table.schema.names, shown(rows), " ".join(table.warnings)


def shown(rows: Any) -> list[list[str]]:
    return [[str(cell) for cell in row if cell not in ("", None)] for row in rows]


HEADERLESS: dict[str, Rows] = {
    "sentences": [[text] for text in TEXTS],
    "pairs": [["Where do wrens nest?", TEXTS[0]], ["What do they eat?", TEXTS[1]]],
    "labelled": [["good", "Fine"], ["bad", "Awful"], ["good", "Nice"], ["good", "Good"]],
    "numbered from 1001": [[1001 + n, text] for n, text in enumerate(TEXTS)],
    "dated": [[f"2024-01-0{n + 1}", text] for n, text in enumerate(TEXTS)],
    "pictures": [["a/cat.jpg"], ["a/dog.jpg"], ["image.png"]],
    "sentences and a remark": [[TEXTS[0], "review"], [TEXTS[1]], [TEXTS[2]]],
    "chinese": [["今天的天气非常好啊"], ["我们明天去公园散步"]],
    "numbers and a remark": [[1, 2, 3, "check"], [4, 5, 6], [7, 8, 9]],
}


@pytest.mark.parametrize("form", HEADERLESS)
def test_a_first_row_like_the_others_is_kept_with_a_warning(save: Save, form: str) -> None:
    rows = HEADERLESS[form]
    path = save(rows)

    names, found, warned = read(path)

    assert (names[0], found) == ("column_1", shown(rows))
    assert "no header" in warned
    assert str(rows[0][0])[:20] in warned
    assert read(path, header="none") == (names, found, "")
    assert read(path, header=1)[1:] == (found[1:], "")


@pytest.mark.parametrize(
    "rows",
    [
        [["wren"], ["robin"], ["blue tit"]],
        [["Excellent"], *HEADERLESS["sentences"]],
        [["wren", "Ulm"], ["robin", "Graz"]],
        [["What did you see there?"], *HEADERLESS["sentences"]],
        [[0, 1], [1, 0], [1, 1]],
    ],
)
def test_a_doubtful_header_is_quoted_in_a_warning(save: Save, rows: Rows) -> None:
    path = save(rows)

    names, found, warned = read(path)

    assert [names, *found] == shown(rows)
    assert f"'{rows[0][0]}" in warned
    assert "--header none" in warned
    assert read(path, header="none")[1:] == (shown(rows), "")
    assert read(path, header="1") == (names, found, "")


@pytest.mark.parametrize(
    "rows",
    [
        [["Review Text"], *HEADERLESS["sentences"]],
        [["word"], ["wren"], ["robin"]],
        [["vogel_art"], ["wren"], ["robin"]],
        [["Bild"], *HEADERLESS["pictures"]],
        [NAMES, *MEASURED],
        [["id", "Please describe what you saw."], *HEADERLESS["numbered from 1001"]],
        [["text", "votes"], ["[deleted]", ""], *([text, 3] for text in TEXTS)],
        [["name", "sex", "age"], ["Al", "m", ""], ["Bo", "f", 31], ["Cy", "m", 40]],
    ],
)
def test_an_evident_header_gets_no_warning(save: Save, rows: Rows) -> None:
    assert read(save(rows)) == (rows[0], shown(rows[1:]), "")


def test_a_list_whose_first_words_could_be_names_says_what_it_took(save: Save) -> None:
    with open_table(save([["city"], ["river"], ["hill"]])) as table:
        assert "has the header 'city'" in table.notes[0]
    assert "'river'" in read(save([["river"], ["city"], ["hill"], ["lake"]]))[2]


def test_a_column_that_the_user_names_is_in_the_header(save: Save) -> None:
    name = "Please describe what you saw."
    path = save([[name], *HEADERLESS["sentences"]])

    assert read(path, names=[name.lower()]) == ([name], shown(HEADERLESS["sentences"]), "")
    with open_table(path) as table, pytest.raises(P2pfleetError, match="--header 1"):
        table.column(name)


@pytest.mark.parametrize(
    "lines",
    [
        ["Well, it rained all day.", "Then, at last, the sun came out.", "We went home early."],
        ["At first, it rained all day.", "At last, the sun came out."],
    ],
)
def test_unquoted_sentences_with_commas_are_one_column(tmp_path: Path, lines: list[str]) -> None:
    (tmp_path / "t.csv").write_text("\n".join(lines))

    assert read(tmp_path / "t.csv")[1] == [[line] for line in lines]


@pytest.mark.parametrize(
    ("above", "rows"),
    [
        ([], [["text"], [TEXTS[0]], [TEXTS[1]], [], [TEXTS[2], "check this"], [TEXTS[3]]]),
        ([], [["text"], [TEXTS[0], "odd"], [TEXTS[1]], [TEXTS[2], "twice"], [TEXTS[3], "ask"]]),
        ([], [["Art", "Ort"], ["a", "b"], [], ["c", "d", "sure?"], ["e", "f"], ["g", "h"]]),
        ([["Umfrage", "", "", "", "Entwurf", "bitte prüfen"]], [NAMES, *MEASURED]),
        ([["Survey", "draft"]], [["id", "text"], *HEADERLESS["numbered from 1001"]]),
    ],
)
def test_a_remark_does_not_hide_the_header(save: Save, above: Rows, rows: Rows) -> None:
    path = save([*above, *rows])

    names, found, warned = read(path)

    assert names[: len(rows[0])] == rows[0]
    assert found == shown(filter(None, rows[1:]))
    assert not above or above[0][0] in warned
    *table, warning = read(path, header=len(above) + 1)
    assert table == [names, found]
    assert not warning or "has empty" in warning


@pytest.mark.parametrize(
    "units",
    [
        ["", "", "kg", "°C"],
        ["-", "-", "(m/s)", "[°C]"],
        ["", "", "-", "-"],
        ["Unit", "", "µmol/L", "%"],
        ["", "(free text)", "(bushels)", ""],
        ["", "", "in kg", "m s-1"],
    ],
)
def test_a_row_of_units_is_skipped_with_a_warning(save: Save, units: list[str]) -> None:
    path = save([["Title"], NAMES, units, *MEASURED])

    names, found, warned = read(path)

    assert (names, found) == (NAMES, shown(MEASURED))
    assert units[2] in warned
    assert "--header 2-3" in warned
    assert read(path, header="2-3") == (names, found, "")
    assert read(path, header=2)[1:] == (shown([units, *MEASURED]), "")


def test_units_below_a_merged_name_are_not_the_names(tmp_path: Path) -> None:
    book = openpyxl.Workbook()
    for row in (NAMES, [None, None, "kg", "°C"], *MEASURED):
        book.worksheets[0].append(row)
    book.worksheets[0].merge_cells("A1:A2")
    book.save(tmp_path / "t.xlsx")

    with open_table(tmp_path / "t.xlsx") as table:
        assert (table.schema.names, table.schema.field("Masse").type) == (NAMES, pa.float64())


def test_a_given_header_may_be_far_down(save: Save) -> None:
    path = save([*([f"setting {n}", n] for n in range(300)), [], NAMES, *MEASURED])

    assert read(path, header=302) == (NAMES, shown(MEASURED), "")
    for line in (301, 900):
        with pytest.raises(P2pfleetError, match=f"{line} of .* has no column names"):
            read(path, header=line)


@pytest.mark.parametrize("header", [0, True, "2-1", "first", 1.5])
def test_a_header_that_is_no_line_is_refused(header: object) -> None:
    with pytest.raises(P2pfleetError, match="counted from 1"):
        read("t.csv", header=header)


def test_text_lines_have_a_header_only_on_request(tmp_path: Path) -> None:
    (tmp_path / "t.txt").write_text("birds\nwren\n")

    assert read(tmp_path / "t.txt")[1:] == ([["birds"], ["wren"]], "")
    assert read(tmp_path / "t.txt", header=1)[1] == [["wren"]]


@pytest.mark.parametrize("form", ["frame", "parquet", "jsonl"])
@pytest.mark.parametrize(
    ("rows", "told"),
    [
        (HEADERLESS["sentences"], "look like a row"),
        ([[5.1, 3.5], [4.9, 3.1], [4.7, 3.2]], "look like a row"),
        ([NAMES, ["", "", "kg", "°C"], *MEASURED], "units in its first row"),
        ([[400, 410], [0.5, 0.25], [0.5, 0.75]], ""),
        ([["Art"], ["wren"], ["robin"]], ""),
    ],
)
def test_a_table_that_pandas_misread_keeps_its_rows_and_gets_a_warning(
    tmp_path: Path, form: str, rows: Rows, told: str
) -> None:
    pd.DataFrame(rows).to_csv(tmp_path / "t.csv", header=False, index=False)
    source = frame = pd.read_csv(tmp_path / "t.csv")
    if form == "parquet":
        frame.to_parquet(source := tmp_path / "t.parquet")
    elif form == "jsonl":
        frame.to_json(source := tmp_path / "t.jsonl", orient="records", lines=True)

    _, found, warned = read(source)

    assert len(found) == len(frame)
    assert (told in warned, bool(warned)) == (True, bool(told))
    assert read(source, header=1)[2] == ""
    with pytest.raises(P2pfleetError, match="can only be 1"):
        read(source, header="none")
