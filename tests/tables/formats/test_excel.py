"""Excel sheets give the values that a spreadsheet shows, or a message with the cause."""

from __future__ import annotations

import io
import subprocess
import sys
import zipfile
from collections.abc import Iterable, Mapping
from datetime import date, datetime, time, timedelta
from pathlib import Path
from typing import Any

import pytest
from openpyxl.utils.datetime import MAC_EPOCH
from openpyxl.xml.constants import SHEET_MAIN_NS

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.publishing.records.input_files import input_files
from p2pfleet.tables.inputs.formats import open_table, sheets, workbook
from tests.support.jobs import table_units as units
from tests.support.jobs.tables import ROWS, book, read, refusal, saved

COLUMNS = {"id": ["007", "008"], "text": ["a cat", "a dog"], "score": [0.5, 12]}
SHEET, STRINGS = "xl/worksheets/sheet1.xml", "xl/sharedStrings.xml"
HEADER = '<row><c t="str"><v>x</v></c></row>'


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def rewritten(parts: Mapping[str, Iterable[str]], name: str = "t.xlsx") -> Path:
    """Save a workbook in which these parts, given in pieces, replace the usual ones."""
    book([]).save(plain := io.BytesIO())
    with (
        zipfile.ZipFile(plain) as old,
        zipfile.ZipFile(name, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as new,
    ):
        usual = {part: [old.read(part).decode()] for part in old.namelist()}
        for part, pieces in {**usual, **parts}.items():
            with new.open(part, "w") as stream:
                stream.writelines(piece.encode() for piece in pieces)
    return Path(name)


def sheet_of(*rows: str, before: str = "", after: str = "") -> dict[str, list[str]]:
    start = f'<worksheet xmlns="{SHEET_MAIN_NS}">{before}<sheetData>'
    return {SHEET: [start, *rows, f"</sheetData>{after}</worksheet>"]}


def strings_of(*strings: str) -> dict[str, list[str]]:
    kind = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
    links = (
        '<Relationships xmlns="http://schemas.openxmlformats.org/package/2006/relationships">'
        f'<Relationship Id="rId1" Type="{kind}/worksheet" Target="/{SHEET}"/>'
        f'<Relationship Id="rId2" Type="{kind}/sharedStrings" Target="sharedStrings.xml"/>'
        "</Relationships>"
    )
    table = [f'<sst xmlns="{SHEET_MAIN_NS}">', *strings, "</sst>"]
    return {STRINGS: table, "xl/_rels/workbook.xml.rels": [links]}


def column(*cells: str, **parts: list[str]) -> Path:
    return rewritten(sheet_of(HEADER, *(f"<row>{cell}</row>" for cell in cells)) | parts)


def sheet_named(path: Path, name: Any) -> dict[str, list[Any]]:
    with open_table(path, name) as table:
        return dict(next(table.batches()).rows.to_pydict())


@pytest.mark.parametrize("name", ["t.xlsx", "T.XLSM", "t.csv"])
def test_a_plain_sheet_keeps_its_types_and_needs_no_note(name: str) -> None:
    assert read(saved(book(Empty=[[None, " "]]), name)) == (COLUMNS, {}, "")


def test_several_sheets_with_data_need_a_choice() -> None:
    path = saved(book(More=[["x"], [1]]))
    assert "'Sheet', 'More'" in refusal(path)
    assert sheet_named(path, "more") == {"x": [1]}
    for name, problem in (("2", "no sheet '2'.*'Sheet', 'More'"), (1, "sheet's name")):
        with pytest.raises(P2pfleetError, match=problem):
            sheet_named(path, name)
    Path("t.tsv").write_text("x\n1\n")
    with pytest.raises(P2pfleetError, match="only to an Excel workbook"):
        sheet_named(Path("t.tsv"), "More")


@pytest.mark.parametrize("title", [[], [["Report"], []]])
@pytest.mark.parametrize(
    "read_me",
    [
        [["Read me"], ["The text was collected in May."], ["=1+1"]],
        [["column", "meaning"], ["id", "a key"], ["text", "the review"], ["score", "stars"]],
    ],
)
def test_the_only_sheet_with_the_named_column_is_taken(read_me: Any, title: Any) -> None:
    with open_table(saved(book(read_me, Data=[*title, *ROWS])), names=["Text"]) as table:
        assert next(table.batches()).rows.to_pydict() == COLUMNS
        assert "using the sheet 'Data'" in table.notes[0]


def test_each_sheet_is_searched_at_the_given_header() -> None:
    path = saved(book([["text"]], Gap=[["text"], [], ["a"]], Data=[["Report"], *ROWS]))
    with open_table(path, header=2, names=["text"]) as table:
        assert next(table.batches()).rows.to_pydict() == COLUMNS


@pytest.mark.parametrize("name", ["text", "absent", "hidden"])
def test_a_column_in_several_visible_sheets_or_in_none_chooses_no_sheet(name: str) -> None:
    made = book(More=[["Report"], [], *ROWS], Old=[["hidden"], [1]])
    made["Old"].sheet_state = "hidden"
    with (
        pytest.raises(P2pfleetError, match="several sheets"),
        open_table(saved(made), names=[name]),
    ):
        pass


@pytest.mark.parametrize("columns", ["a,b", "a:b", ("a:b",), None])
def test_the_columns_or_else_the_inputs_of_a_model_choose_the_sheet(columns: Any) -> None:
    path = saved(book([["a"], [0]], Data=[["a", "b"], [1, 2]], Own=[["x", "a"], ["[3, 4]", 0]]))
    assert units.read(path, columns=columns).rows == [[1, 2] if columns else [3, 4]]


def test_a_hidden_sheet_is_read_only_by_name() -> None:
    for rows in (ROWS, []):
        made = book(rows, Old=[["x"], [1]])
        made["Old"].sheet_state = "veryHidden"
        assert sheet_named(saved(made, f"{len(rows)}.xlsx"), "Old") == {"x": [1]}
    columns, _, notes = read("3.xlsx")
    assert (columns, "'Old'" in notes) == (COLUMNS, True)
    assert "only in hidden sheets: 'Old'" in refusal("0.xlsx")


@pytest.mark.parametrize(
    ("rows", "merged", "note"),
    [
        ([["Report"], *ROWS], (), "starts at row 2"),
        ([["Report"], ["Exported", "today"], [], *ROWS], ("A1:C2",), "starts at row 4"),
        ([["Report"], ["Exported", "today"], [], *ROWS], (), "starts at row 4"),
        ([[], [], *([None, None, *row] for row in ROWS)], (), ""),
        ([*ROWS[:2], [], [" "], ROWS[2], []], (), ""),
        ([["id", "result"], [None, "text", "score"], *ROWS[1:]], ("A1:A2", "B1:C1"), ""),
    ],
)
def test_titles_empty_rows_and_headers_in_two_rows_give_the_same_table(
    rows: list[list[Any]], merged: tuple[str, ...], note: str
) -> None:
    columns, errors, notes = read(saved(book(rows, *merged)))
    assert (columns, errors) == (COLUMNS, {})
    assert note in notes if note else not notes


def test_a_title_above_the_only_numeric_column_is_not_its_name() -> None:
    rows = [["Survey"], ["id", "text", "city"], *([n, "red", "Bern"] for n in range(3))]
    assert read(saved(book(rows)))[0] == {
        "id": [0, 1, 2],
        "text": ["red"] * 3,
        "city": ["Bern"] * 3,
    }


def test_a_doubtful_header_is_named_or_refused() -> None:
    assert read(saved(book([["Title"], ["text"], ["a"]], "A1:D1")))[0] == {"text": ["a"]}
    merged = book([["text"], ["a"], ["b"]], "A1:D1", "A2:D2", "A3:D3")
    assert read(saved(merged)) == ({"text": ["a", "b"]}, {}, "")
    assert "row 1 of" in read(saved(book([["Title"], [], ["text"], ["a"]])))[2]
    columns, _, notes = read(saved(book([[1.5, 2], [3, 4]])))
    assert (columns, "no header" in notes) == ({"column_1": [1.5, 3], "column_2": [2, 4]}, True)
    assert "B1:C1" in refusal(saved(book([["id", "both"], *ROWS[1:]], "B1:C1")))


def test_a_merged_cell_holds_for_each_of_its_rows() -> None:
    rows = [["query", "text"], ["q", "a"], [None, "b"], [None, "c"], ["r", "d"]]
    assert read(saved(book(rows, "A2:A3")))[0]["query"] == ["q", "q", None, "r"]


def test_hidden_rows_totals_and_errors_are_noted() -> None:
    made = book([["x", "y"], ["a", "#DIV/0!"], ["b", 2], ["Total", 2]])
    made.active.row_dimensions[3].hidden = True
    columns, _, notes = read(saved(made))
    assert columns == {"x": ["a", "b", "Total"], "y": [None, 2, 2]}
    assert all(part in notes for part in ("#DIV/0! in B2", "first: row 3", "row 4 of"))


def test_a_formula_gives_its_stored_value_and_is_refused_without_one() -> None:
    cells = '<c t="str"><f>A9</f><v>a_x000A_b</v></c>', '<c t="str"><f>""</f><v/></c>'
    assert read(column(*cells, "<c><f>1+1</f><v>2</v></c>"))[0] == {"x": ["a\nb", "2"]}
    assert "formula in B2" in refusal(saved(book([["x", "y"], [1, "=A2"]])))


def test_a_zero_is_no_value_if_the_writer_asks_for_recalculation() -> None:
    path = column(zero := "<c><f>1-1</f><v>0</v></c>")
    assert "formula in A2" in refusal(path)
    with zipfile.ZipFile(path) as archive:
        settings = archive.read("xl/workbook.xml").decode().replace('fullCalcOnLoad="1"', "")
    assert read(column(zero, **{"xl/workbook.xml": [settings]}))[0] == {"x": [0]}


@pytest.mark.parametrize("mac", [False, True])
def test_dates_and_padded_numbers_become_the_text_that_they_mean(mac: bool) -> None:
    cells: list[tuple[Any, str, str]] = [
        (date(2024, 2, 1), "dd/mm/yy", "2024-02-01"),
        (datetime(2024, 2, 1, 9, 30), "m/d/yy h:mm", "2024-02-01 09:30:00"),  # noqa: DTZ001
        (time(9, 30), "h:mm", "09:30:00"),
        (timedelta(hours=26, seconds=5), "[h]:mm:ss", "26:00:05"),
        (501, "00000", "00501"),
        (1234567, r"00000\-0000", "00123-4567"),
        (1e10, "yyyy", "10000000000"),
        (0.125, "0%", "0.125"),
        (2.5, '0.0 "days"', "2.5"),
        (True, "General", "TRUE"),
    ]
    made = book([["x"], *([value] for value, _, _ in cells)])
    made.epoch = MAC_EPOCH if mac else made.epoch
    for row, (_, form, _) in enumerate(cells, 2):
        made.active.cell(row, 1).number_format = form
    assert read(saved(made))[0] == {"x": [text for _, _, text in cells]}


def test_long_numbers_keep_their_stored_digits() -> None:
    stored = "12345678901234567890", "1.23456789012345E+17", "0.1"
    columns, _, notes = read(column(*(f"<c><v>{number}</v></c>" for number in stored)))
    assert columns == {"x": ["12345678901234567890", "123456789012345000", "0.1"]}
    assert "first: A2" in notes


def test_escapes_and_runs_of_strings_are_decoded() -> None:
    strings = {
        "<t>a_x000D_\nb</t>": "a\r\nb",
        "<t>_x005F_x000D_ x005F_</t>": "_x000D_ x005F_",
        "<t>_xD83D__xDE00_</t>": "\U0001f600",
        "<r><t>bo</t></r><r><rPr><b/></rPr><t>ld</t></r><rPh><t>guide</t></rPh>": "bold",
    }
    shared = [f'<c t="s"><v>{number}</v></c>' for number in range(len(strings))]
    inline = [f'<c t="inlineStr"><is>{text}</is></c>' for text in strings]
    path = column(*shared, *inline, **strings_of(*(f"<si>{text}</si>" for text in strings)))
    assert read(path)[0] == {"x": 2 * list(strings.values())}


@pytest.mark.parametrize("declared", ["A1", "A1:XFD1048576"])
def test_the_declared_size_and_a_far_cell_do_not_shape_the_table(declared: str) -> None:
    rows = [f"<row><c><v>{number}</v></c></row>" for number in range(300)]
    far = '<row r="1048576"><c r="XFD1048576"><v>1</v></c></row>'
    path = rewritten(sheet_of(HEADER, *rows, far, before=f'<dimension ref="{declared}"/>'))
    columns, _, notes = read(path)
    assert (columns, "XFD1048576" in notes) == ({"x": list(range(300))}, True)


def test_a_late_text_makes_its_column_strings() -> None:
    rows: list[list[Any]] = [["x"], *([number] for number in range(250)), ["n/a"]]
    assert read(saved(book(rows)))[0]["x"][-2:] == ["249", "n/a"]


def test_a_model_gets_the_numbers_of_the_named_sheet() -> None:
    rows = [["id", "a", "b"], [7, 1.125, 2], [], [8, "n/a", 3], [9, "2.5", 4]]
    found = units.read(saved(book(Data=rows)), sheet="Data")
    assert found.rows == [[1.125, 2], [2.5, 4]]
    assert found.errors == ["row 4, column 'a': 'n/a' is not a number"]
    for cells in ([1.125, "2,5"], [2.5, "1,125"]):
        path = saved(book([["a", "b"], *([cell, 0] for cell in cells)]))
        assert "can mean 1.125 or 1125" in units.refusal(path)


def test_a_folder_stands_for_its_workbooks_without_their_lock_files() -> None:
    Path("~$t.xlsx").write_bytes(b"owner")
    assert input_files([saved(book()).parent]) == [Path("t.xlsx")]


@pytest.mark.parametrize(
    ("name", "content", "remedy"),
    [
        ("t.xlsx", b"a,b\n1,2\n", "rename it to .csv"),
        ("t.xlsx", b"<html><table>", "not an Excel workbook"),
        ("t.xlsx", b"\xd0\xcf\x11\xe0\xa1\xb1", "remove any password"),
        ("t.xls", b"\xd0\xcf\x11\xe0\xa1\xb1", "(.xlsx)"),
        ("t.ods", b"PK\x03\x04", "(.xlsx)"),
    ],
)
def test_other_files_get_a_remedy(name: str, content: bytes, remedy: str) -> None:
    Path(name).write_bytes(content)
    assert remedy in refusal(name)


def test_damage_is_reported() -> None:
    assert "string -1 is missing" in refusal(column('<c t="s"><v>-1</v></c>'))
    assert "is damaged" in refusal(rewritten({SHEET: sheet_of(HEADER, HEADER)[SHEET][:-1]}))
    assert "out of order" in refusal(rewritten(sheet_of(HEADER, '<row r="1"/>')))
    assert "no sheet with data" in refusal(saved(book([])))


@pytest.mark.parametrize(
    ("module", "limit"),
    [(sheets, "MAX_CELLS"), (sheets, "MAX_UNPACKED_BYTES"), (workbook, "MAX_ROW_CHARS")],
)
def test_cells_and_text_are_limited(
    monkeypatch: pytest.MonkeyPatch, module: object, limit: str
) -> None:
    monkeypatch.setattr(module, limit, 5)
    assert "the limit is 5 " in refusal(saved(book()))


def test_a_merged_text_counts_in_each_of_its_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sheets, "MAX_UNPACKED_BYTES", 200)
    rows: list[list[Any]] = [["text", "n"], ["a" * 100, 1], [None, 2], [None, 3]]
    assert "too much text" in refusal(saved(book(rows, "A2:A4")))


def declaring(size: int, part: str, path: Path) -> Path:
    """Change the size of ``part`` in the archive's directory."""
    with zipfile.ZipFile(path, "a") as archive:
        archive.getinfo(part).file_size = size
        archive.writestr("other", "")
    return path


CAPPED = """
import resource, sys, psutil
from p2pfleet import P2pfleetError
from p2pfleet.tables.inputs.formats import open_table, sheets
resource.setrlimit(resource.RLIMIT_AS, (psutil.Process().memory_info().vms + 100 * 2**20,) * 2)
for name in sys.argv[1:]:
    try:
        with open_table(name):
            print("read")
    except P2pfleetError as error:
        print(error.message)
"""


def test_a_file_that_unpacks_beyond_a_limit_is_refused_under_a_memory_cap() -> None:
    entities = "".join(f'<!ENTITY e{n + 1} "{f"&e{n};" * 10}">' for n in range(9))
    laughs = [f'<!DOCTYPE a [<!ENTITY e0 "ha">{entities}]><a>&e9;</a>']
    endless = ["a" * 2**20] * 128
    long_row = "<row>" + '<c t="s"><v>0</v></c>' * 100 + "</row>"
    bombs: list[tuple[Mapping[str, list[str]], tuple[int, str] | None, str]] = [
        ({}, (2**30, SHEET), "limit is 1,073,741,824 bytes"),
        (strings_of(), (2**28 + 1, STRINGS), "limit is 268,435,456 bytes"),
        ({}, (2**22 + 1, "xl/workbook.xml"), "limit is 4,194,304 bytes"),
        ({"xl/workbook.xml": endless}, (100, "xl/workbook.xml"), "is damaged"),
        (strings_of("<si><t>", *endless), None, "limit is 4,194,304 bytes"),
        (sheet_of("<row>", "<c>        </c>" * 2**19), None, "limit is 4,194,304 bytes"),
        (sheet_of("<a>" * 2**21), None, "nested"),
        (sheet_of(long_row) | strings_of(f"<si><t>{endless[0]}</t></si>"), None, "too much text"),
        ({SHEET: laughs}, None, "document type"),
        ({"[Content_Types].xml": laughs}, None, "document type"),
    ]
    names = [f"{number}.xlsx" for number in range(len(bombs))]
    for name, (parts, declared, _) in zip(names, bombs, strict=True):
        path = rewritten(parts, name)
        if declared is not None:
            declaring(*declared, path)

    done = subprocess.run(
        [sys.executable, "-c", CAPPED, *names], capture_output=True, text=True, check=False
    )

    assert done.returncode == 0, done.stderr
    for line, (_, _, problem) in zip(done.stdout.splitlines(), bombs, strict=True):
        assert problem in line
