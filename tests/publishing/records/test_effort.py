"""Test the parsing of a job's budget, deadline and priority, and their place in the manifest."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.job import Confidence, Effort, FixedQuorum
from p2pfleet.publishing.records.effort import deadline_at, effort_of, span_ms, too_little
from tests.support.requests import flat_request

NOW_MS = round(datetime(2027, 1, 1, tzinfo=UTC).timestamp() * 1000)
DAY_MS = 24 * 3600 * 1000


def test_a_deadline_is_a_time_span_or_a_date() -> None:
    assert deadline_at("1h30m", NOW_MS) == NOW_MS + 5_400_000
    assert deadline_at("2027-01-02T00:00+00:00", NOW_MS) == NOW_MS + DAY_MS
    assert [span_ms(text) for text in ("", "0s", "2", "400d", "1m1h")] == [None] * 5


def test_what_a_job_is_worth_is_told_in_its_manifest() -> None:
    told = effort_of(
        flat_request(priority="high", deadline="6h", budget=500), NOW_MS, NOW_MS + DAY_MS
    )
    assert told == Effort(2, NOW_MS + DAY_MS // 4, 500)
    assert effort_of(flat_request(), 0, 1) == Effort()


@pytest.mark.parametrize(
    ("terms", "word"),
    [
        (("urgent", None, None), "unknown priority"),
        (("low", "soon", None), "not a valid deadline"),
        (("low", "2026-12-31T00:00+00:00", None), "has passed"),
        (("low", "2d", None), "--expires-h"),
        (("low", None, 0), "--budget 0 is out of range"),
    ],
)
def test_what_cannot_be_kept_is_refused(
    terms: tuple[str, str | None, int | None], word: str
) -> None:
    given = dict(zip(("priority", "deadline", "budget"), terms, strict=True))
    with pytest.raises(P2pfleetError) as caught:
        effort_of(flat_request(**given), NOW_MS, NOW_MS + DAY_MS)
    assert word in f"{caught.value.message} {caught.value.advice}"
    assert caught.value.code is ExitCode.USAGE


def test_a_budget_that_cannot_be_enough_is_noticed() -> None:
    assert "15 of 40 units" in too_little(Effort(budget=30), FixedQuorum(2, 7), 40)
    assert "30 of 40 units" in too_little(
        Effort(budget=30), FixedQuorum(2, 7), 40, publisher_cores=1
    )
    assert too_little(Effort(budget=80), FixedQuorum(2, 7), 40) == ""
    assert too_little(Effort(), FixedQuorum(2, 7), 40) == ""
    # Known volunteers may be believed alone.
    assert too_little(Effort(budget=40), Confidence(1_000_000, 100_000, 11), 40) == ""
