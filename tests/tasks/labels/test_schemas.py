"""Test the answers that a schema allows, and the values that the caller receives."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Literal

import pytest
from pydantic import Field, HttpUrl, RootModel, create_model

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.tables.outputs.joined import joined_table
from p2pfleet.tasks.generate.formats import AnswerFormat, option_format
from p2pfleet.tasks.masks.table import byte_automaton
from p2pfleet.tasks.sources import BadItem
from tests.generation.tiny_model import END, write_model
from tests.support.generation.prompts import (  # noqa: F401
    answer,
    batch_file,
    inputs,
    model,
    prepare,
    responses,
    results,
    units,
)

Topic = Literal["a", "b", "c"]
Cat = create_model("Cat", age=(int, 7), kind=(Literal["cat"], "cat"))
Dog = create_model("Dog", age=(int | None, 3), kind=(Literal["dog"], "dog"))
Pet = Annotated[Cat | Dog, Field(discriminator="kind")]
INTEGER = {"type": "integer"}


def allows(form, value):
    moves, state = byte_automaton(form.plan.regex), 0
    text = json.dumps(value, ensure_ascii=False).encode() + b"\0"
    return all((state := moves[state, byte]) >= 0 for byte in text)


def matching(pattern):
    return Annotated[str, Field(pattern=pattern)]


@pytest.mark.parametrize(
    ("kind", "written", "parsed", "forbidden"),
    [
        (list[Cat], [{"age": None, "kind": None}], [Cat(age=7)], [[{"kind": "cat"}], [{}]]),
        (list[Pet], [{"kind": "cat", "age": None}, {"kind": "dog", "age": None}],
         [Cat(age=7), Dog(age=None)], [[{"kind": None, "age": 1}]]),
        (Cat | Dog, {"age": 1, "kind": "dog"}, Dog(age=1), [{"age": 1, "kind": None}]),
        (set[Topic], ["c", "a"], {"a", "c"}, [["a", "a"], ["d"]]),
        (set[Literal[*"abcdefgh"]], ["h", "a", "h"], {"a", "h"}, [["a"] * 9]),
        (dict[Topic, int], {"a": None, "b": 2, "c": None}, {"b": 2}, [{"b": 2}]),
        (tuple[int, Topic], [1, "a"], (1, "a"), [[1], ["a", 1], [1, "a", 1]]),
        (Annotated[float, Field(gt=1, le=5, multiple_of=0.5)], 4.5, 4.5, [1, 4.25, 5.5]),
        (Annotated[float, Field(multiple_of=0.1)], 0.3, 0.3, [0.35]),
        (HttpUrl, "https://a.example/é?b=1", HttpUrl("https://a.example/é?b=1"), ["a b"]),
        (matching(r"^\w+\s\d$"), "हिन्दी\u3000३", "हिन्दी\u3000३", ["a€ 1"]),
        (matching(r"^[\p{Greek}[:digit:]]+\P{L}\z"), "λ1!", "λ1!", ["a!", "λλ"]),
        (matching(r"(?i)^(?<x>é)[^\W\d]$"), "Éж", "Éж", ["é1"]),
    ],
)  # fmt: skip
def test_a_class_gets_the_value_that_the_model_meant(kind, written, parsed, forbidden):
    form = option_format(RootModel[kind], None)
    assert allows(form, written)
    assert not [one for one in forbidden if allows(form, one)]
    text, value, _ = form.read(json.dumps(written))
    assert (RootModel[kind].model_validate_json(text).root, json.loads(text)) == (parsed, value)


@pytest.mark.parametrize(
    ("schema", "good", "bad"),
    [
        ({"id": "a", "minimum": 1, "exclusiveMinimum": True, "propertyOrdering": []}, 2, 1),
        ({"items": [INTEGER, {"$ref": "#/items/0"}], "additionalItems": False}, [1, 2], [1, 2, 3]),
        ({"properties": {"a": INTEGER | {"required": True}}}, {"a": 1}, {"a": None}),
        ({"allOf": [{"type": "number", "maximum": 5}, INTEGER | {"maximum": 9}]}, 5, 6),
        ({"oneOf": [INTEGER, {"type": "null"}], "minimum": 3}, None, 2),
        ({"properties": {"a": {"minimum": 1}}}, {"a": None}, {"a": 0}),
        ({"patternProperties": {"^a": INTEGER}}, {"ab": 1}, {"ab": "c"}),
        ({"pattern": r"^\w+$"}, "Łódź東京", "हिन्दी"),
    ],
)
def test_a_rule_that_is_enforced_needs_no_note(schema, good, bad):
    form = option_format(schema, None)
    assert (allows(form, good), allows(form, bad), form.plan.notes) == (True, False, ())
    assert form.read(json.dumps(good))[1] == good


@pytest.mark.parametrize(
    ("schema", "good", "bad"),
    [
        ({"multipleOf": 7}, 14, 15),
        ({"not": {"const": 1}} | INTEGER, 2, 1),
        ({"oneOf": [{"minimum": 1}, {"maximum": 5}]}, 9, 3),
        ({"pattern": "^(?!a)"}, "b", "a"),
        ({"pattern": r"^\w{1,40}$"}, "東京", "€"),
        pytest.param({"maxLength": 2000}, "a" * 2000, "a" * 2001, id="long"),
    ],
)
def test_any_other_rule_is_noted_and_checked_afterwards(schema, good, bad):
    prepared = prepare(["a", "b"], schema=schema, hint=False)
    assert any(f"{next(iter(schema))} at $" in note for note in prepared.notes)
    assert allows(option_format(schema, None), good)
    one, other = results(prepared, *(answer(json.dumps(x), END) for x in (good, bad)))
    assert (one["error"], other["answer"], "cut_fields" in one) == (None, None, False)
    assert "breaks the schema" in other["error"]


def test_lengths_that_are_too_many_to_count_and_unknown_keywords_are_noted():
    texts = {name: {"maxLength": 900} for name in "abcde"}
    later, ignored = option_format({"properties": texts, "max": 1}, None).plan.notes
    assert ("maxLength at $.properties.e" in later, "'max'" in ignored) == (True, True)


def test_a_stored_schema_does_not_read_another_file():
    Path("any.json").write_text("{}")
    schema = {"additionalProperties": {"$ref": Path("any.json").absolute().as_uri()}}
    with pytest.raises(BadItem, match="breaks the schema"):
        AnswerFormat(json.dumps(schema)).read('{"a": 1}')


def test_a_text_that_fills_its_length_is_marked_and_counted():
    short = {"type": "string", "maxLength": 3}
    schema = {"properties": {"why": short, "tags": {"type": "array", "items": short}}}
    texts = '{"why": "abé", "tags": ["a", "abc"]}', '{"why": "ab", "tags": null}'
    outputs = [answer(text, END) for text in texts]
    job = inputs(2, prepare(["a", "b"], schema=schema, hint=False).rows)
    table = joined_table(Path(), enumerate(outputs), job)
    assert table["cut_fields"].to_pylist() == ["why, tags[1]", None]
    assert ["1 of 2" in one and "maxLength" in one for one in job.warnings] == [True]
    asked = {"response_format": {"type": "json_schema", "json_schema": {"schema": schema}}}
    lines = responses(prepare(batch_file(asked, asked), hint=False), *outputs)
    cut, whole = (line["response"]["body"]["choices"][0] for line in lines)
    assert (cut["cut_fields"], "cut_fields" in whole) == ("why, tags[1]", False)
    assert whole["message"]["content"] == '{"why": "ab"}'


def test_the_default_limit_has_room_for_every_key():
    write_model(Path("tiny"), context=4096)
    names = [f"question_{number}" for number in range(40)]
    schema = {"properties": {name: {"type": "boolean"} for name in names}}
    (limit,) = units(prepare(["a"], schema=schema, hint=False), "max_tokens")
    assert limit > len(json.dumps(dict.fromkeys(names, False)))


def test_an_error_shows_what_the_model_wrote():
    form = option_format({"items": INTEGER, "uniqueItems": True, "minItems": 2}, None)
    with pytest.raises(BadItem, match=r"\[7, 7\]"):
        form.read("[7, 7]")


@pytest.mark.parametrize(
    ("schema", "said"), [({"type": "int"}, "'integer'"), ({"enum": []}, "empty")]
)
def test_a_refusal_names_the_mistake(schema, said):
    with pytest.raises(P2pfleetError, match=said):
        option_format(schema, None)
