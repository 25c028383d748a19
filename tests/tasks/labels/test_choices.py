"""Choices as people have them, and the share of the probability that they hold."""

from __future__ import annotations

from enum import Enum
from pathlib import Path

import numpy as np
import pytest

from p2pfleet.api.completions import completions
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.tables.inputs.row_index import OutputRows, read_row_index
from p2pfleet.tables.outputs.joined import joining
from p2pfleet.tasks.generate import Generate
from tests.support.generation.prompts import chosen, inputs, model, prepare  # noqa: F401

Mood = Enum("Mood", {"GOOD": "good", "BAD": 2})


def labelled(choices, *outputs):
    job = inputs(len(outputs), prepare(list(map(str, range(len(outputs)))), choices=choices).rows)
    with joining(Path(), enumerate(outputs), job, print) as join:
        list(join.batches())  # some formats read the rows twice
        return completions(list(join.batches()), None, choices), job.warnings


@pytest.mark.parametrize(
    ("choices", "texts", "last"),
    [
        ('a, "b, ""c"""', ["a", 'b, "c"'], 'b, "c"'),
        ('"a"，5"', ['"a"', '5"'], '5"'),
        (range(1, -1, -1), ["1", "0"], 0),
        (np.float32([0.5, 0.1]), ["0.5", "0.1"], np.float32(0.1)),
        (Mood, ["good", "BAD"], Mood.BAD),
        ({True, False}, ["False", "True"], True),
    ],
)
def test_the_caller_gets_its_own_value(choices, texts, last):
    (one,), _ = labelled(choices, chosen(texts[1], 0.25, 0.75, 0.5))
    assert (one.parsed, type(one.parsed), one.choices_share) == (last, type(last), 0.5)
    assert list(one.probabilities) == texts


def test_a_job_of_an_earlier_release_has_no_share():
    about = dict(next(read_row_index(prepare(["a"], choices="a,b").rows)).task)
    del about["masks"]
    output = chosen("b", 0.25, 0.75)
    rows = OutputRows(
        output["tokens"][None], np.ones(1, bool), [None], output["probabilities"][None]
    )
    columns = Generate.results(about).columns(rows)
    assert (columns["probability_b"][0], "choices_share" in columns) == (0.75, False)


@pytest.mark.parametrize(("low", "warned"), [(1, []), (2, [True])])
def test_a_low_share_in_more_than_a_tenth_of_the_rows_is_a_warning(low, warned):
    outputs = (chosen("a", 1, 0, 0.09 if row < low else 0.11) for row in range(10))
    assert [f"{low} of 10" in text for text in labelled("a,b", *outputs)[1]] == warned


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("c.txt", "law, crime\r\n\r\n santé \r\n".encode("utf-16")),
        ("c.csv", '"law, crime";;\nsanté;;\n;;\n'.encode("cp1252")),
        ("c.json", '["law, crime",\n"santé"]'.encode("utf-8-sig")),
    ],
)
def test_a_file_is_read_as_people_save_it(name, content):
    Path(name).write_bytes(content)
    for task in (Generate(choices_file=name), Generate(choices=Path(name))):
        assert task._format.choices == ("law, crime", "santé")


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"choices": "c.csv"}, "--choices-file"),
        ({"choices_file": "c.csv"}, "line 1 of c.csv has several columns"),
        ({"choices_file": "c.csv", "choices": "a,b"}, "cannot be combined"),
        ({"choices": [1, "1"]}, "2 times"),
        ({"choices": ["a", np.nan]}, "nan is no text"),
        ({"choices": np.eye(2)}, "one-dimensional"),
    ],
)
def test_unclear_choices_are_refused(options, said):
    Path("c.csv").write_text("1,a\n2,b\n")
    with pytest.raises(P2pfleetError, match=said):
        Generate(**options)
