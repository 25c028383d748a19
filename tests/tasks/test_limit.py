"""A limit takes the first rows, and prepares them as a full run does."""

from __future__ import annotations

import itertools

import pyarrow as pa
import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.publishing.command.task_request import TaskSource
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.task_input import TaskInput
from tests.generation.tiny_model import write_model

TEXTS = [f"text {at}" for at in range(512)]


def read(rows):
    notes = []
    chunks = list(rows.read({"column": None}, notes))
    assert all(len(one.items) == one.columns.num_rows for one in chunks)
    return [item for one in chunks for item in one.items], " ".join(notes)


@pytest.mark.parametrize("limit", [1, 256, 257, 511, 512, 10**30])
@pytest.mark.parametrize("form", ["list", "file", "arrow"])
def test_the_first_rows_are_taken_and_counted(tmp_path, form, limit):
    (tmp_path / "in.txt").write_text("\n".join(TEXTS))
    sources = {"list": TEXTS, "file": tmp_path / "in.txt", "arrow": pa.table({"text": TEXTS})}
    rows = TaskInput(sources[form], limit=limit)
    items, notes = read(rows)
    assert items == TEXTS[:limit]
    assert rows.size == rows.done == (len(items), len(items))
    assert ("only the first" in notes) == (limit < 512)
    assert sum(len(one.items) for one in rows.reread()) == 512  # for the range of deep pictures


def test_an_endless_iterator_loses_no_further_item():
    endless = map(str, itertools.count())
    assert read(TaskInput(endless, limit=3))[0] == ["0", "1", "2"]
    assert next(endless) == "3"


def test_the_table_is_interpreted_as_in_a_full_run(tmp_path):
    lines = ["id,text", "a b,café", *(f"x{at},two words" for at in range(600))]
    (tmp_path / "in.csv").write_text("\n".join(lines), "cp1252")
    items, notes = read(TaskInput(tmp_path / "in.csv", limit=1))
    assert items == ["café"]
    assert "is not UTF-8" in notes


def test_a_sample_stays_within_the_limit():
    rows = TaskInput(list(range(50_000)), sample=True, limit=10_000)
    items, _ = read(rows)
    assert len(items) < 9_000 < max(items) < rows.size.items == 10_000


def test_sampled_prompts_get_the_units_of_the_full_run(tmp_path):
    model, task = write_model(tmp_path / "model"), Generate(temperature=1, n=2, max_tokens=4)
    (tmp_path / "few").mkdir()
    few = prepare_task(task, model, ["a"] * 9, tmp_path / "few", limit=3)
    full = prepare_task(task, model, ["a"] * 9, tmp_path)
    assert list(read_bundles(few.inputs)) == list(read_bundles(full.inputs))[:6]


@pytest.mark.parametrize("limit", [0, -1, 2.5, True, "3"])
def test_a_limit_is_a_positive_integer(limit):
    with pytest.raises(P2pfleetError, match=r"limit.* cannot be"):
        TaskSource("model", TEXTS, None, False, limit=limit)
