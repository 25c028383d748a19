"""Test the splitting of a long input into several jobs, and the cases that keep it whole."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from itertools import accumulate
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from p2pfleet.convert import Converter
from p2pfleet.core.rules.terms import PART_BYTES, PART_UNITS, part_is_full
from p2pfleet.publishing.command.task_request import TaskSource, start_task
from p2pfleet.sim.home.jobs import part_rows
from p2pfleet.sim.home.setting import WORKLOADS
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tables.inputs.row_index import read_row_index
from p2pfleet.tasks.builder import Cuts, PreparedTask
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.generate import Generate, units
from p2pfleet.tasks.medium import SOUNDS
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.task_input import TaskInput
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.generation.tiny_model import write_model
from tests.support.requests import flat_request
from tests.tasks.tiny import text_model

WINDOW = 256


@pytest.fixture
def model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A first part is one window of texts of one word."""
    monkeypatch.setattr(TextEncoder, "window", WINDOW)
    monkeypatch.setattr(TextEncoder, "first_part", 3 * WINDOW)
    return text_model(tmp_path / "model")


@pytest.mark.parametrize(
    ("texts", "windows"),
    [
        (["red"] * (2 * WINDOW - 1), [1]),
        (["red"] * (2 * WINDOW), [1, 1]),
        (["red"] * (9 * WINDOW), [1, 2, 4, 2]),
        ([""] * WINDOW + ["red"] * (2 * WINDOW) + [""] * (2 * WINDOW), [2, 3]),
        (["red"] * WINDOW + [""] * (2 * WINDOW), [3]),
    ],
    ids=["short", "two", "doubling", "bad rows at both ends", "no part without a unit"],
)
def test_parts_double_and_have_every_row_once(
    model: Path, tmp_path: Path, texts: Iterable[str], windows: list[int]
) -> None:
    parts: list[PreparedTask] = []
    cuts = Cuts(parts.append)
    parts.append(prepare_task(Embed(), model, texts, tmp_path, cuts=cuts))
    batches = [list(read_row_index(part.rows)) for part in parts]
    rows = [[row for one in found for row in one.columns["row"].to_pylist()] for found in batches]
    assert [len(found) // WINDOW for found in rows] == windows
    assert [row for found in rows for row in found] == list(range(parts[-1].count))
    assert [part.last for part in parts] == [*[False] * (len(parts) - 1), True]


def test_a_part_is_limited_in_bytes_and_units() -> None:
    assert not part_is_full(2000, 10**6, PART_BYTES - 1, PART_UNITS - 1)
    assert part_is_full(2000, 1, PART_BYTES, 1)
    assert part_is_full(2000, 1, 1, PART_UNITS)


@pytest.mark.parametrize(
    "terms",
    [{}, {"strict": True}, {"private": True}, {"budget": 9}, {"deadline": "1h"},
     {"max_wrong": 0.01}, {"shards": 2}, {"ringers": 3}],
    ids=str,
)  # fmt: skip
def test_a_term_about_the_whole_job_keeps_it_whole(
    model: Path, tmp_path: Path, terms: dict[str, Any]
) -> None:
    source = TaskSource(model, ["red"] * (2 * WINDOW), None, False)
    converter = Converter(lambda _: False, lambda _: None, False)
    request = flat_request(**terms)
    parts = start_task(Embed(), source, request, tmp_path, tmp_path, converter, lambda _: None)
    with closing(parts):
        assert parts.first.count == (2 * WINDOW if terms else WINDOW)


def cut(task, model, source, folder):
    parts = []
    last = prepare_task(task, model, source, folder, cuts=Cuts(parts.append))
    return [*parts, last]


@pytest.mark.parametrize(
    ("form", "expected"),
    [("list", [(1100, True)] * 2), ("table", [None, (1100, True)]), ("iterator", [None, None])],
)
def test_a_part_knows_the_size_of_the_whole_input(model, tmp_path, form, expected, monkeypatch):
    monkeypatch.setattr("p2pfleet.tasks.task_input.QUICK_TABLE_BYTES", 1000)
    texts, table = ["red"] * 1100, tmp_path / "in.csv"
    table.write_text("\n".join(["text", *texts]))
    source = {"list": texts, "table": table, "iterator": iter(texts)}[form]
    assert [part.expected for part in cut(Embed(), model, source, tmp_path)[:-1]] == expected


def test_prompts_are_cut_and_keep_their_units(tmp_path, monkeypatch):
    monkeypatch.setattr(units, "FIRST_PART_ANSWERS", 512)
    model, task = write_model(tmp_path / "model"), Generate(temperature=1, n=2, max_tokens=4)
    prompts = ["a"] * 1000 + [""] * 2000
    (tmp_path / "whole").mkdir()
    whole = prepare_task(task, model, prompts, tmp_path / "whole")
    parts = cut(task, model, prompts, tmp_path)
    assert [part.count for part in parts] == [512, 1536, 6000]
    assert parts[0].expected == (6000, False)
    assert {part.decoding for part in parts} == {whole.decoding}
    found = [unit for part in parts for unit in read_bundles(part.inputs)]
    assert found == list(read_bundles(whole.inputs))


@pytest.mark.parametrize(
    ("prompts", "sizes"),
    [
        (3840, [256, 512, 1024, 1536, 512]),
        (2560, [256, 512, 1024, 768]),
    ],
)
def test_a_task_of_prompts_has_a_small_last_part_also_in_the_simulator(
    tmp_path, monkeypatch, prompts, sizes
):
    monkeypatch.setattr(units, "FIRST_PART_ANSWERS", 256)
    model, parts = write_model(tmp_path / "model"), []
    cuts = Cuts(parts.append)
    parts.append(prepare_task(Generate(max_tokens=4), model, ["a"] * prompts, tmp_path, cuts=cuts))
    assert [part.count for part in parts] == list(accumulate(sizes))
    workload = replace(WORKLOADS["smollm3"], first_part_rows=256)
    assert [part_rows(workload, n, sum(sizes[n:])) for n in range(len(sizes))] == sizes


def test_a_sample_comes_from_all_over_the_input(model, tmp_path):
    texts = ["red"] * 20_480 + [""] * 20_480
    sample = prepare_task(Embed(), model, texts, tmp_path, sample=True)
    assert (sample.count, sample.failed, sample.scale) == (4096, 2048, 10)
    assert sample.warnings[0].startswith("in the sample, 2,048 of 4,096 rows")
    short = prepare_task(Embed(), model, texts[:8192], tmp_path, sample=True)
    assert (short.count, short.scale) == (8192, 1)


def test_a_sample_of_recordings_is_scaled_by_their_size(tmp_path):
    for number in range(20):
        (tmp_path / f"{number}.wav").write_bytes(bytes(10 + number**2))
    rows = TaskInput(tmp_path, sample=True, medium=SOUNDS)
    files = [file for chunk in rows.read({"column": None}, []) for file in chunk.items]
    assert (rows.size, rows.done) == ((20, 2670), (6, sum(one.stat().st_size for one in files)))
