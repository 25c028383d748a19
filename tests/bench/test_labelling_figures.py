"""The labelling benchmark counts only answers that fit the schema."""

from __future__ import annotations

import json

import jsonschema
import pytest

from tests.bench.labelling import figures
from tests.generation.tiny_model import END, tokenizer


def run(*stars):
    texts = [json.dumps({"sentiment": "negative", "stars": one}) for one in stars]
    return {"answers": [[*tokenizer().encode(text).ids, END] for text in texts], "s": 6}


def test_contestants_are_compared_with_the_first():
    assert figures({"a": run(1, 2, 3), "b": run(1, 5, 5)}, tokenizer())["b"] == {
        "rows_per_s": 0.5,
        "tokens": 38,
        "equal": {"sentiment": 1, "stars": 1 / 3, "all": 1 / 3},
        "right": 2 / 3,
    }


def test_an_answer_outside_the_schema_fails_the_run():
    with pytest.raises(jsonschema.ValidationError):
        figures({"a": run(1, 2), "b": run(1, 6)}, tokenizer())
