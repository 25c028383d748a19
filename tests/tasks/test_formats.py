"""``--schema``, ``--choices`` and ``response_format``: from the option to the result columns."""

from __future__ import annotations

import csv
import json
from enum import StrEnum
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
from openai.types.responses import Response
from pydantic import BaseModel

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.tables.outputs.joined import write_joined
from p2pfleet.tables.outputs.output_guard import OutputGuard
from p2pfleet.tables.outputs.row_digests import digest_file
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.openai_batch import write_error_file
from tests.generation.tiny_model import END, chat, write_model
from tests.support.generation.prompts import (  # noqa: F401
    answer,
    batch_file,
    chosen,
    errors,
    inputs,
    model,
    prepare,
    responses,
    results,
    units,
)

RATING = {"type": "object", "properties": {"rating": {"enum": [1, 2]}}, "required": ["rating"]}
ASKED = {"type": "json_schema", "json_schema": {"name": "r", "strict": True, "schema": RATING}}


class Mood(StrEnum):
    GOOD = "good"
    BAD = "bad"


class Part(BaseModel):
    name: str


class Review(BaseModel):
    rating: int
    share: float
    again: bool | None
    mood: Mood
    error: str
    parts: list[Part]


GOOD = {
    "rating": 4, "share": 0.1, "again": None, "mood": "good", "error": "=1+1",
    "parts": [{"name": "é"}],
}  # fmt: skip


def test_each_field_is_a_typed_column_in_every_format():
    Path("in.csv").write_text("prompt,rating,error\na,old,none\nb,older,\n")
    job = inputs(2, prepare("in.csv", schema=Review, hint=False, max_tokens=99).rows)
    outputs = [(0, answer(json.dumps(GOOD), END)), (1, answer('{"rating": 4'))]
    for form in ("csv", "jsonl", "parquet", "npz", "safetensors"):
        notes, signed = [], []

        def inspect(file, columns, _, form=form, signed=signed):
            signed += [columns, digest_file(file, form, columns)]

        written = write_joined(
            Path(f"out.{form}"), form, outputs, False, job, notes.append, inspect=inspect
        )
        assert (written.rows, signed[1].failed) == ((2, 1), 1)
        assert "a retry would give the same ones. The first is in row 2" in notes[-1]
    table = pq.read_table("out.parquet")
    types = table.select(["rating", "share", "again", "mood"]).schema.types
    assert list(map(str, types)) == ["int64", "double", "bool", "string"]
    first, cut = map(json.loads, Path("out.jsonl").read_text("utf-8").splitlines())
    wanted = {**GOOD, "answer_error": "=1+1", "error": None, "input_rating": "old"}
    assert {name: first[name] for name in wanted} == wanted
    assert (first["input_error"], "answer" in first) == ("none", False)
    assert (cut["rating"], cut["parts"], cut["finish_reason"]) == (None, None, "length")
    assert "cut off after 12 tokens" in cut["error"]
    assert "a higher --max-tokens" in cut["error"]
    row, _ = csv.DictReader(Path("out.csv").read_text("utf-8-sig").splitlines())
    assert [row[name] for name in ("rating", "again", "answer_error", "parts")] == [
        "4", "", "'=1+1", '[{"name": "é"}]',
    ]  # fmt: skip
    with np.load("out.npz") as arrays:
        np.testing.assert_array_equal(arrays["rating"], [4, np.nan])


@pytest.mark.parametrize(
    ("schema", "given", "limit"), [(RATING, None, 14), (RATING, 9, 9), ({"type": "string"}, 99, 99)]
)
def test_no_answer_reserves_more_tokens_than_its_schema_allows(schema, given, limit):
    """The longest rating has 13 characters and an end token."""
    prepared = prepare(["a"], schema=schema, hint=False, max_tokens=given)
    assert units(prepared, "max_tokens") == [limit]


def test_a_changed_nested_value_changes_the_digest_of_a_jsonl_file():
    job, columns = inputs(1, prepare(["a"], schema=Review, hint=False).rows), {}
    outputs, file = [(0, answer(json.dumps(GOOD), END))], Path("out.jsonl")
    write_joined(
        file, "jsonl", outputs, False, job, inspect=lambda _, some, __: columns.update(some)
    )
    before = digest_file(file, "jsonl", columns).tags
    file.write_bytes(file.read_bytes().replace("é".encode(), b"e"))
    assert digest_file(file, "jsonl", columns).tags != before


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"rating": 3}', "breaks the schema at $.rating"),
        ("{}", "'rating' is a required"),
        ('{"rating": 1', "not valid JSON"),
        ('{"rating": 1, "a": "\\ud800"}', "not valid JSON"),
        ('{"rating": 1; "a"}', "a stop string"),
    ],
)
def test_a_certified_answer_that_breaks_the_schema_is_an_error(text, said):
    (row,) = results(prepare(["a"], schema=RATING, stop=";"), answer(text, END))
    assert row["rating"] is None
    assert said in row["error"]


@pytest.mark.parametrize(
    ("schema", "text", "value"),
    [
        ({"type": "integer"}, " 7", 7),
        ({"type": "integer"}, "1" * 30, None),
        ({"type": "number"}, "1" * 400, None),
        ({"type": "array", "items": {"type": "integer"}}, "[1,2]", "[1, 2]"),
        (RATING | {"type": ["object", "string"]}, '"a"', '"a"'),
    ],
)
def test_a_schema_without_fields_has_the_column_answer(schema, text, value):
    (row,) = results(prepare(["a"], schema=schema), answer(text, END))
    assert (row["answer"], row["error"] is None) == (value, value is not None)


def test_a_full_context_is_named_as_the_cause():
    write_model(Path("tiny"), context=24)
    (row,) = results(prepare(["a"], schema=RATING, hint=False), answer('{"ra'))
    assert "context is full" in row["error"]


def test_choices_have_a_probability_each():
    prepared = prepare(["a", "", "b", "c", "d"], choices="yes, no")
    outputs = chosen("no", 0.25, 0.75, 1), chosen("maybe", 0.5, 0.5, 1)
    outputs += chosen("no", 0, 1), chosen("no", 1, 1, 1)
    rows = results(prepared, *outputs)
    assert [(row["answer"], row["probability_yes"], row["probability_no"]) for row in rows] == [
        ("no", 0.25, 0.75), *[(None, None, None)] * 4,
    ]  # fmt: skip
    for row, said in zip(rows[2:], ("none of the choices", "lacks the", "lacks the"), strict=True):
        assert said in row["error"]
    assert max(units(prepared, "max_tokens")) < 8


def test_the_model_is_told_the_format_unless_the_user_declines():
    told = f"Answer in JSON that follows this schema:\n{json.dumps(RATING)}\n\n"
    assert units(prepare(["a"], schema=RATING, system="S")) == [chat("system S", f"user {told}a")]
    assert units(prepare(["a"], choices=["x", "y"])) == [
        chat("user a\n\nAnswer with exactly one of: x, y")
    ]
    assert units(prepare(["a"], schema=RATING, hint=False)) == [chat("user a")]


@pytest.mark.parametrize(
    "content",
    [
        json.dumps(RATING).encode("utf-16"),
        json.dumps(RATING, indent=1).replace("\n", "\r\n").encode("utf-8-sig"),
        f"```json\n{json.dumps(RATING)}\n```\n".encode(),
        json.dumps(ASKED).encode(),
        json.dumps(ASKED["json_schema"]).encode(),
    ],
)
def test_a_schema_file_is_read_as_people_save_it(content):
    Path("s.json").write_bytes(content)
    assert Generate(schema="s.json")._format == Generate(schema=RATING)._format


@pytest.mark.parametrize(
    ("content", "said"),
    [
        ("{“type”: “object”}", "curly quotes"),
        ('{"type": "object",}', "line 1 column"),
        ('{"type": "string", "type": "null"}', "'type' is there twice"),
        ('{"type": "array", "uniqueitems": true}', "s.json: .*uniqueitems"),
        ('{"rating": "integer"}', "s.json: "),
        ("[1]", "s.json: "),
        ("", "empty"),
    ],
)
def test_a_bad_schema_is_refused_without_the_model(content, said):
    Path("s.json").write_text(content, "utf-8")
    with pytest.raises(P2pfleetError, match=said):
        Generate(schema="s.json")


def test_each_request_has_its_own_format():
    begun = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "{"}]
    file = batch_file(
        {"response_format": ASKED}, {}, {"response_format": {"type": "json_object"}},
        {"response_format": ASKED, "max_tokens": 2}, {"response_format": ASKED, "messages": begun},
    )  # fmt: skip
    prepared = prepare(file)
    assert units(prepared, "mask")[1] is None
    assert units(prepared, "mask")[0] == units(prepared, "mask")[3] != units(prepared, "mask")[2]
    assert [len(one) > 99 for one in units(prepared)] == [True, False, False, True]
    outputs = answer('{"rating":1}', END), answer("x"), answer("[]", END), answer('{"')
    good, free, *bad = responses(prepared, *outputs)
    contents = [one["response"]["body"]["choices"][0]["message"]["content"] for one in (good, free)]
    assert contents == ['{"rating":1}', "x"]
    for line, said in zip(bad, ("schema", "the request's token limit", "continue"), strict=True):
        assert said in line["error"]["message"]


def test_a_late_request_with_a_bad_format_is_refused_without_the_model():
    file = batch_file(*[{}] * 300, {"response_format": {"type": "json_schema"}})
    with pytest.raises(P2pfleetError, match="format in request 301"):
        Generate().check(file, None, None)


def response_requests(*bodies):
    return batch_file(*({"messages": None, **body} for body in bodies), url="/v1/responses")


def test_a_batch_of_responses_has_the_documented_output():
    write_model(Path("tiny"))
    parts = [{"type": "input_text", "text": "Hello"}]
    file = response_requests(
        {"input": "Hello", "instructions": "Be brief", "max_output_tokens": 2, "store": False},
        {"input": [{"type": "message", "role": "user", "content": parts}],
         "text": {"format": {"type": "json_schema", **ASKED["json_schema"]}}},
        {"input": [{"type": "function_call_output", "output": "x"}]},
    )  # fmt: skip
    prepared = prepare(file, hint=False)
    assert units(prepared) == [chat("system Be brief", "user Hello"), chat("user Hello")]
    assert (units(prepared, "max_tokens")[0], units(prepared, "mask")[0]) == (2, None)
    *good, bad = responses(prepared, answer("Hi"), answer('{"rating":2}', END))
    cut, whole = (Response.model_validate(one["response"]["body"], strict=True) for one in good)
    assert (cut.output_text, cut.incomplete_details.reason) == ("Hi", "max_output_tokens")
    assert (whole.output_text, whole.status) == ('{"rating":2}', "completed")
    assert whole.usage.total_tokens == len(chat("user Hello")) + 13
    assert "function_call_output" in bad["error"]["message"]


@pytest.mark.parametrize(
    "body",
    [
        {"previous_response_id": "r"},
        {"tools": [{}]},
        {"text": "a"},
        {"max_tokens": 5},
        {"reasoning": "none"},
        {"reasoning": {"effort": "low"}},
    ],
)
def test_what_a_response_cannot_ask_for_is_refused_by_name(body):
    with pytest.raises(P2pfleetError, match=next(iter(body))):
        prepare(response_requests({"input": "a", **body}))


def test_failed_requests_also_go_to_an_error_file_that_replaces_only_its_like():
    output, file, notes = Path("out.jsonl"), Path("out.errors.jsonl"), []
    prepared = prepare(batch_file({}, {}))
    lines = responses(prepared, answer("a"))
    assert write_error_file(output, notes.append, OutputGuard()) == file
    assert (len(lines), [json.loads(file.read_text())]) == (2, lines[1:])
    responses(prepared, answer("a"), answer("b"))
    assert (write_error_file(output, notes.append, OutputGuard()), file.exists(), notes) == (
        None,
        False,
        [],
    )
    file.write_text("mine")
    responses(prepared, answer("a"))
    assert (write_error_file(output, notes.append, OutputGuard()), file.read_text()) == (
        None,
        "mine",
    )
    assert "exists" in notes[0]
