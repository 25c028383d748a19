"""Compiling schemas: what a table allows is valid, and what is valid it allows."""

from __future__ import annotations

import datetime
import itertools
import json
import re
import uuid
from decimal import Decimal
from enum import Enum
from typing import Literal

import numpy as np
import pytest
from jsonschema import Draft202012Validator, FormatChecker
from pydantic import BaseModel, Field
from tokenizers import Tokenizer, decoders, models, normalizers

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.sandbox.inside.generation.masks import read_masks
from p2pfleet.tasks import masks as masks_module
from p2pfleet.tasks.generate.formats import AnswerFormat
from p2pfleet.tasks.masks import ANY_OBJECT, Masks, check_choices, check_schema, table
from p2pfleet.tasks.masks.numbers import number_regex
from tests.support.generation.prompts import trained

END = 0


class Mood(Enum):
    GOOD = "très bon"
    BAD = 'bad "\\" .*'


class Product(BaseModel):
    """Has a description."""

    name: str = Field(min_length=1, max_length=6, description="what it is called")
    code: str = Field(pattern=r"^[A-Z]{2}-\d+$")


class Review(BaseModel):
    rating: int = Field(ge=1, le=5)
    confidence: float = Field(ge=0, le=1)
    price: float | None = None
    mood: Mood
    kind: Literal["review"] = "review"
    products: list[Product] = Field(max_length=2)
    on: datetime.date | None
    counts: dict[str, int] = {}


REVIEW = {
    "rating": 5, "confidence": 0.25, "price": -1.5e-07, "mood": "très bon", "kind": "review",
    "products": [{"name": 'a"\n', "code": "AB-12"}], "on": "2024-02-29", "counts": {"日😀": -30},
}  # fmt: skip
OPTIONAL = {"properties": {name: {"type": "boolean"} for name in "abc"}}
CASES = [
    (Review.model_json_schema(), [REVIEW, REVIEW | {"price": None}]),
    (ANY_OBJECT, [{}, {"a": [{"b": "é\x01😀", "c": 1.5}, None, True], "d": {"e": []}}]),
    (OPTIONAL | {"required": ["b"]}, [dict.fromkeys("abc", False)]),
    ({"type": ["integer", "null"], "enum": [1, 10, "1", None, 2.5]}, [1, 10, None]),
    ({"type": "array", "items": {"maxLength": 2}, "minItems": 2, "maxItems": 3}, [["é😀", ""]]),
    ({"type": "number", "exclusiveMinimum": -0.5, "exclusiveMaximum": 100}, [0, -0.49, 99.999]),
    ({"anyOf": [{"pattern": p} for p in (r"^\W\S.$", r'a[^b]|^(x|y"){2}', r"^\\\s\w{2,}?$")]},
     ['"\\é', "1a\n2", 'xy"z', "\\ ab"]),
    ({"anyOf": [{"format": name} for name in ("date-time", "uuid", "email", "time")]},
     ["2000-02-29T23:59:01Z", str(uuid.UUID(int=7)), "a.b@c-d.org", "01:02:03.5+01:00"]),
]  # fmt: skip


def compiled(tokenizer, schema, think_end=()):
    masks = Masks(tokenizer, [END])
    masks.schema(schema, think_end)
    return read_masks(masks.encoded().decode())[0]


def allows(mask, tokens):
    state = 0
    return all((state := mask.after(state, token)) >= 0 for token in tokens)


def walk(mask, random):
    """Return random tokens up to the end token. Each next state is equally likely."""
    tokens, state = [], 0
    while END not in tokens[-1:]:
        targets = mask.moves[state][mask.classes]
        assert targets.max() >= 0, "a dead end"
        state = random.choice(np.unique(targets[targets >= 0]))
        tokens.append(int(random.choice(np.flatnonzero(targets == state))))
    return tokens


@pytest.mark.parametrize("kind", ["bytes", "pieces"])
@pytest.mark.parametrize(("schema", "instances"), CASES)
def test_random_walks_are_valid_and_valid_instances_are_allowed(kind, schema, instances):
    tokenizer, random = trained(kind), np.random.default_rng(0)
    mask = compiled(tokenizer, schema)
    validator = Draft202012Validator(schema, format_checker=FormatChecker())
    form = AnswerFormat(json.dumps(schema))
    for _ in range(40):
        text, _, _ = form.read(tokenizer.decode(walk(mask, random)))
        validator.validate(json.loads(text))
        if schema.get("title") == "Review":
            Review.model_validate_json(text)
    unprefixed = Tokenizer.from_str(tokenizer.to_str())
    if kind == "pieces":
        unprefixed.normalizer = normalizers.Replace(" ", "▁")
    unprefixed.encode_special_tokens = True
    for instance in instances:
        validator.validate(instance)
        text = json.dumps(instance, ensure_ascii=False)
        # Training put the special token's text into no other token, so it is spelt in two.
        parts = unprefixed.encode(text).ids
        split = [tokenizer.token_to_id(char) for char in '"}']
        tokens = [one for token in parts for one in (split if token == 1 else [token])]
        assert allows(mask, [*tokens, END]), text


@pytest.mark.parametrize("whole", [True, False])
def test_a_range_has_exactly_its_numbers(whole):
    bounds = (-120, -10, -1.25, -1, 0, 0.05, 1, 5, 9.99, 10, 100, 119)
    texts = [str(n) for n in range(-130, 131)]
    texts += [f"{n / 100:.2f}" for n in range(-1100, 1100, 5)] + ["9.99", "9.990001", "0.049999"]
    for (low, high), exclusive in itertools.product(itertools.combinations(bounds, 2), (0, 1)):
        keys = [("minimum", "maximum"), ("exclusiveMinimum", "exclusiveMaximum")][exclusive]
        regex = re.compile(number_regex(dict(zip(keys, (low, high), strict=True)), whole))
        least, most = Decimal(str(low)), Decimal(str(high))
        inside = [text for text in texts if least <= Decimal(text) <= most]
        inside = [text for text in inside if not exclusive or Decimal(text) not in (least, most)]
        assert list(filter(regex.fullmatch, texts)) == [
            text for text in inside if not whole or "." not in text
        ]
        assert not any(map(regex.fullmatch, ("00", "01", "-01", "05.5", "1.", ".5", "-")))
    unbounded = re.compile(number_regex({}, True))
    assert unbounded.fullmatch("9" * 18)
    assert not unbounded.fullmatch("9" * 19)


def test_whitespace_is_bounded_and_special_tokens_spell_nothing():
    tokenizer = trained("bytes")
    mask = compiled(tokenizer, {"properties": {"a": {"type": "string"}}})
    start = tokenizer.encode('{"a": "b').ids
    assert allows(mask, start)
    for token in (1, END, tokenizer.token_to_id("</think>")):
        assert not allows(mask, [*start, token])
    for text in ("{  ", "{\n\n", "{\n" + " " * 17, "   ", "{} "):
        assert not allows(mask, tokenizer.encode(text).ids)
    larger = mask.apply(0, np.zeros(len(mask.classes) + 9, np.float32))
    assert np.isinf(larger[-9:]).all()


def test_a_token_is_forbidden_if_the_vocabulary_cannot_finish_what_it_begins():
    tokenizer = Tokenizer(models.BPE({"</s>": 0, "1": 1, "3": 2, "34": 3}, []))
    tokenizer.decoder = decoders.Metaspace()
    mask = compiled(tokenizer, {"enum": [12, 34]})
    assert [allows(mask, [token]) for token in range(4)] == [False, False, False, True]
    with pytest.raises(P2pfleetError, match="cannot spell any answer"):
        compiled(tokenizer, {"const": 12})
    tokenizer.decoder = decoders.WordPiece()
    with pytest.raises(P2pfleetError, match="WordPiece"):
        compiled(tokenizer, {"const": 1})


@pytest.mark.parametrize("tag", ["</think>", "aab"])
def test_reasoning_is_free_until_its_closing_tokens(tag):
    tokenizer = trained("bytes")
    closing = [tokenizer.token_to_id(one) for one in ([tag] if "<" in tag else tag)]
    mask = compiled(tokenizer, {"enum": ["a"]}, closing)
    free, answer = tokenizer.encode("Hm \x02 {é a").ids, tokenizer.encode('"a"').ids
    assert allows(mask, [*free, *closing, *answer, END])
    assert not allows(mask, [*free, *answer, END])
    assert not allows(mask, [*free, *closing, *free])


def nested(depth, leaf):
    return leaf if not depth else {"items": nested(depth - 1, leaf)}


@pytest.mark.parametrize(
    ("schema", "said"),
    [
        ({"maximun": 5}, "$.properties.x: the keyword 'maximun'"),
        ({"$ref": "#/$defs/loop"}, "recursive"),
        ({"$ref": "#"}, "recursive"),
        ({"not": {"$ref": "other.json"}}, "no path in this schema"),
        *(({"pattern": one}, "its pattern") for one in ("(", r"\p{Nothing}")),
        ({"properties": {"rating": {}}, "required": ["ratng"]}, "required names 'ratng'"),
        ({"items": {"enum": [1]}, "uniqueItems": True, "minItems": 2}, "only 1 can"),
        ({"anyOf": [{"minimum": 2, "maximum": 1}, {"type": "null"}]}, "no number"),
        ({"type": "integer", "minimum": 1.2, "maximum": 1.8}, "no number"),
        ({"type": "string", "enum": [1]}, "none of its values"),
        ({"minItems": 2, "maxItems": 1}, "minItems is above maxItems"),
        ({"type": "int"}, "not valid JSON Schema"),
        ({"maximum": float("nan")}, "cannot be read"),
        ({"properties": {"y": False}, "required": ["y"]}, "no value fits"),
        (nested(25, {}), "too large"),
        (nested(40, {}), "more than 32 levels"),
    ],
)  # fmt: skip
def test_what_cannot_be_enforced_is_refused_by_name(schema, said):
    with pytest.raises(P2pfleetError, match=re.escape(said)):
        check_schema(
            {"properties": {"x": schema}, "$defs": {"loop": {"items": {"$ref": "#/$defs/loop"}}}}
        )


def test_a_schema_may_have_hundreds_of_properties():
    names = [f"p{number}" for number in range(200)]
    check_schema({"properties": {name: {"type": "boolean"} for name in names}, "required": names})


def test_compiling_is_limited_in_time_states_and_size(monkeypatch):
    monkeypatch.setattr(table, "CPU_S", 1)
    with pytest.raises(P2pfleetError, match="more than 1 s"):
        table.byte_automaton("[a-z]*a[a-z]{40}")
    monkeypatch.undo()
    monkeypatch.setattr(table, "STATES_MAX", 50)
    with pytest.raises(P2pfleetError, match="more than 50 states"):
        check_schema({"const": "a" * 60})
    assert "maxLength at $" in AnswerFormat('{"maxLength": 19}').plan.notes[0]
    monkeypatch.setattr(masks_module, "MASKS_BYTES_MAX", 1500)
    masks = Masks(trained("bytes"), [END])
    assert [masks.schema({"const": 1, "title": title}) for title in "ab"] == [0, 0]
    with pytest.raises(P2pfleetError, match="2 of them"):
        masks.schema({"const": 2})
    monkeypatch.setattr(table, "MASKS_BYTES_MAX", 100)
    with pytest.raises(P2pfleetError, match="its table exceeds"):
        masks.schema({"maxLength": 1})


@pytest.mark.parametrize("choices", [["a"], "ab", ["a", " a"], ["a", ""], ["a", 1], ["a"] * 257])
def test_choices_are_several_different_texts(choices):
    with pytest.raises(P2pfleetError, match="choice"):
        check_choices(choices)


@pytest.mark.parametrize("choice", ["a</think>", "\ud800", "x\x01" * 40])
def test_a_choice_that_cannot_be_spelt_is_refused(choice):
    with pytest.raises(P2pfleetError, match="the choice"):
        Masks(trained("bytes"), [END]).choices(["a", choice])
