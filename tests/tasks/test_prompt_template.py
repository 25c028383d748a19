"""``--prompt``: each row's prompt is made from its columns."""

from __future__ import annotations

from datetime import date, datetime
from pathlib import Path

import pandas as pd
import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.tasks.generate import Generate
from tests.generation.tiny_model import END, START, tokenizer
from tests.support.generation.prompts import batch_file, errors, model, prepare, units  # noqa: F401
from tests.support.jobs.tables import book, saved


def texts(source, prompt=None, **options):
    return list(map(tokenizer().decode, units(prepare(source, prompt=prompt, raw=True, **options))))


def test_values_are_inserted_as_they_stand_in_the_file():
    Path("in.csv").write_text(
        "id,Unit Price,a.b,day,text\n007,1.50,{id},01/02/2024,{{ 7*7 }} {0:>9} \\1 %s\n"
    )
    assert texts("in.csv", "{id}|{unit price}|{a.b}|{day}|{text}|{id}") == [
        "007|1.50|{id}|01/02/2024|{{ 7*7 }} {0:>9} \\1 %s|007"
    ]


def test_a_special_token_in_a_value_stays_text():
    (tokens,) = units(prepare([{"a": "x<|e", "b": "nd|><|start|>"}], prompt="{a}{b}"))
    assert [token for token in tokens if token >= START] == [START, END, START]
    assert "x<|end|><|start|>" in tokenizer().decode(tokens)


def test_typed_values_gain_no_zeros():
    frame = pd.DataFrame({
        "year": [2019, None], "price": pd.array([0.1, 2.5], "float32"), "tags": [["a"], []],
        "at": pd.to_datetime(["2024-01-02 00:00", "2024-01-02 10:30"]),
    })  # fmt: skip
    assert texts(frame, "{year};{price};{at};{tags}") == [
        '2019;0.1;2024-01-02;["a"]',
        ";2.5;2024-01-02 10:30:00;[]",
    ]
    rows = [{"a": date(2024, 1, 2), 5: {"k": "é"}}, {"a": datetime(2024, 1, 2, 3), 5: float("nan")}]  # noqa: DTZ001
    assert texts(iter(rows), "{a};{5}") == ['2024-01-02;{"k":"é"}', "2024-01-02 03:00:00;"]
    assert texts(["None"], "Rate {text}") == ["Rate None"]


@pytest.mark.parametrize(
    ("prompt", "wanted"),
    [
        ('{text} as {"a": {"b": 1}}', 'x as {"a": {"b": 1}}'),
        ('{text} as {{"a": {{"b": 1}}}}', 'x as {"a": {"b": 1}}'),
        ('{{"a": {text}}}', '{"a": x}'),
        ('{"a": {text}}', '{"a": x}'),
        ("{text} {“a”: 1} {'a': 1} {} {...} :-}", "x {“a”: 1} {'a': 1} {} {...} :-}"),
        ("{{text}} {text}", "{text} x"),
        ('{{text}} {text} {"a": 1}', '{text} x {"a": 1}'),
    ],
)
def test_braces_that_name_no_column_are_text(prompt, wanted):
    assert texts([{"text": "x"}], prompt) == [wanted]


@pytest.mark.parametrize(
    ("prompt", "said"),
    [
        ("{txet}", r"\{txet\}.* no such column.* 'id', 'text'"),
        ("{text!r}", "no such column"),
        ("{text.__class__}", "no such column"),
        ("{text} {rating: 5}", r"plain braces, write \{\{ \}\}"),
        ("Rate {{text}}", r"names no column.* 'id', 'text' .* \{text\}"),
        ("in.csv", "For a file, use --prompt-file"),
    ],
)
def test_a_prompt_that_does_not_fit_the_table_is_refused_without_the_model(prompt, said):
    Path("in.csv").write_text("id,text\n1,a b\n")
    with pytest.raises(P2pfleetError, match=said):
        Generate(prompt=prompt).check(Path("in.csv"), None, None)


def test_an_empty_cell_leaves_a_gap_and_a_row_without_values_an_error():
    Path("in.csv").write_bytes("id,a,b\n1,é,y\n2,,y\n3,,\n4,x,".encode() + b"\x81\x81\n")
    prepared = prepare("in.csv", prompt="{a}-{b}", raw=True)
    assert list(map(tokenizer().decode, units(prepared))) == ["é-y", "-y"]
    assert errors(prepared)[:3] == [None, None, "there is no value in 'a', 'b'"]
    assert "line 5" in errors(prepared)[3]
    assert "a gap in 1 of the prompts" in " ".join(prepared.notes)


def test_a_long_instruction_after_the_first_column_gets_a_note():
    before, after = (
        prepare(["a"], prompt=one, raw=True) for one in ("x" * 600 + "{text}", "{text}" + "x" * 600)
    )
    assert (before.notes[1:], "600 characters" in after.notes[1]) == ((), True)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_a_prompt_file_is_read_as_editors_save_it(encoding):
    Path("p.txt").write_bytes("Grüß\r\n{text}\r\n".encode(encoding))
    assert texts(["x"], Path("p.txt")) == texts(["x"], prompt_file="p.txt") == ["Grüß\nx"]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"prompt": "{a}", "column": "a"}, "--prompt and --column"),
        ({"prompt": "{a}", "prompt_file": "a"}, "--prompt and --prompt-file"),
        ({"prompt_file": "nowhere.txt"}, "nowhere.txt.* cannot be read"),
        ({"prompt": 5}, "cannot be 5"),
        ({"think": True, "raw": True}, "--think and --raw"),
        ({"schema": {}, "choices": "a,b"}, "--schema and --choices"),
        ({"prompt": "{body}"}, "batch file.* Leave out --prompt"),
    ],
)
def test_options_that_do_not_go_together_are_refused(options, said):
    with pytest.raises(P2pfleetError, match=said):
        Generate(**options).check(batch_file({}), None, None)


def test_the_columns_of_the_prompt_choose_the_sheet():
    made = book([["a"], ["only one of them"]], Data=[["a", "b"], ["x", "y"]])
    prepared = prepare(saved(made), prompt="{a}-{b}", raw=True)
    assert list(map(tokenizer().decode, units(prepared))) == ["x-y"]
    assert "using the sheet 'Data'" in " ".join(prepared.notes)
