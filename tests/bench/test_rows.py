"""Test the reporting of benchmark figures: medians, verdicts and a complete table."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from kept import keep, newest, read
from rows import (
    WALL_NOISE,
    Row,
    Series,
    Target,
    Verdict,
    document,
    number,
    percentile,
    ratios,
    row_of,
    table,
)


@pytest.mark.parametrize(
    ("target", "measured", "verdict"),
    [
        (Target(3, least=True), 3.0, Verdict.MET),
        (Target(3, least=True), 2.999, Verdict.MISSED),
        (Target(200, least=False), 200, Verdict.MET),
        (Target(200, least=False), 201, Verdict.MISSED),
        (Target(0.8, least=True, noise=WALL_NOISE), 0.85, Verdict.MET),
        (Target(0.8, least=True, noise=WALL_NOISE), 0.83, Verdict.NOISE),
        (Target(0.8, least=True, noise=WALL_NOISE), 0.77, Verdict.NOISE),
        (Target(0.8, least=True, noise=WALL_NOISE), 0.75, Verdict.MISSED),
        (Target(5, least=False, noise=WALL_NOISE), 4.7, Verdict.MET),
        (Target(5, least=False, noise=WALL_NOISE), 5.3, Verdict.MISSED),
    ],
)
def test_a_target_is_met_missed_or_too_close_to_say(
    target: Target, measured: float, verdict: Verdict
) -> None:
    assert target.verdict(measured) is verdict


def test_the_median_of_all_rounds_is_judged_not_the_best() -> None:
    row = Row("units a second", (90, 10, 11), Target(50, least=True))

    assert row.median == 11
    assert row.verdict is Verdict.MISSED
    assert not row.holds


def test_what_could_not_be_measured_is_a_row_that_does_not_hold() -> None:
    row = Row("units a second", (), Target(50, least=True), note="the network did not start")

    assert row.verdict is Verdict.UNMEASURED
    assert not row.holds
    assert "the network did not start" in table([row])
    assert document(row)["median"] is None


def test_a_figure_without_a_target_is_only_told() -> None:
    row = Row("units a second", (7,))

    assert row.verdict is Verdict.NONE
    assert row.holds


def test_the_table_shows_every_row_with_what_was_measured_beside_it() -> None:
    limit, peer = Series("plain processes", (100, 120, 110)), Series("a broker", (20, 21, 22))
    rows = [
        Row("tiny units a second", (40, 44, 42), Target(60, least=True), limit, (peer,)),
        Row("bytes a unit", (150,), Target(200, least=False)),
    ]

    head, rule, first, second = table(rows).splitlines()

    assert head.count("|") == rule.count("|") == first.count("|") == second.count("|")
    assert "42" in first
    assert "40 to 44 (3)" in first
    assert "MISSED" in first
    assert "plain processes 110, a broker 21" in first
    assert "<= 200" in second


def test_the_document_has_every_round_and_can_be_read_again() -> None:
    row = Row("a", (1.23456, 2.0), Target(3, least=True), Series("most", (3.0, 4.0)), note="why")

    found = json.loads(json.dumps(document(row)))

    assert found["rounds"] == [1.235, 2.0]
    assert (found["median"], found["verdict"]) == (1.617, "MISSED")
    assert row_of(found) == replace(row, rounds=(1.235, 2.0))


def test_ratios_are_made_round_by_round() -> None:
    assert ratios((10, 30), (5, 10)) == (2, 3)
    with pytest.raises(ValueError, match="zip"):
        ratios((10, 30), (5,))


def test_a_percentile_is_a_value_that_was_measured() -> None:
    values = [float(value) for value in range(100, 0, -1)]

    assert percentile(values, 50) == 50
    assert percentile(values, 99) == 99
    assert percentile(values, 100) == 100
    assert percentile([7.0], 50) == 7


@pytest.mark.parametrize(
    ("value", "text"), [(0.0123, "0.0123"), (0.95, "0.95"), (99.96, "100"), (48_217.6, "48,218")]
)
def test_numbers_have_three_digits_that_count(value: float, text: str) -> None:
    assert number(value) == text


def result(date: str, **parts: float) -> dict[str, Any]:
    machine = {"date": date, "commit": "abc", "cores": 2, "processor": "one"}
    found = [
        {"part": name, "rows": [document(Row(f"{name}, s", (value,)))]}
        for name, value in parts.items()
    ]
    return {"machine": machine, "parts": found}


def test_what_is_kept_begins_with_the_newest_and_each_part_is_shown_once(tmp_path: Path) -> None:
    file = tmp_path / "bench.json"
    keep(result("Monday", tiny=1.0, idle=2.0), file)
    keep(result("Tuesday", tiny=3.0), file)

    shown = newest(file, ("tiny", "idle", "blob"))

    assert [one["machine"]["date"] for one in read(file)] == ["Tuesday", "Monday"]
    assert [line.split("|")[2].strip() for line in shown.splitlines()[2:4]] == ["3", "2"]
    assert "tiny: Tuesday, abc, 2 cores (one)" in shown
    assert "idle: Monday" in shown


def test_a_part_stays_until_it_is_measured_again(tmp_path: Path) -> None:
    file = tmp_path / "bench.json"
    keep(result("Monday", tiny=1.0, idle=2.0), file)
    for day in range(30):
        keep(result(str(day), tiny=3.0), file)

    assert read(file) == [result("29", tiny=3.0), result("Monday", idle=2.0)]
