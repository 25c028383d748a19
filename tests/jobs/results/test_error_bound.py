"""The error bound of results from several jobs, or from part of one."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfleet.cli.jobs.saving import Saved, saved_lines
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.jobs.results.error_bound import JobPart, error_bound_of
from tests.runtime.test_basis import basis

BLOCK = 50
CLEAN = basis(20_000, AuditTally(executed=400, covered=19_600))


def test_a_whole_job_has_its_own_bound():
    found = error_bound_of([JobPart(CLEAN, 20_000)])
    assert (found.wrong_share_max, found.confidence) == (0.0075, 0.95)
    assert (found.units, found.executed, found.jobs) == (20_000, 400, 1)
    assert str(found) == CLEAN["sentence"]


@pytest.mark.parametrize("jobs", [2, 10, 100])
def test_the_bound_of_several_jobs_holds_for_all_of_them_together(jobs):
    found = error_bound_of([JobPart(CLEAN, 20_000)] * jobs)
    escapes = (1 - 1 / BLOCK) ** (found.wrong_share_max * 20_000)
    assert 0.02 < jobs * escapes <= 0.05
    assert (found.confidence, found.executed) == (0.95, 400 * jobs)
    assert f"in {jobs} jobs" in found.sentence


def test_findings_and_skipped_audits_widen_a_combined_bound():
    def share(**counts):
        other = basis(20_000, AuditTally(executed=400, covered=19_600, **counts))
        return error_bound_of([JobPart(CLEAN, 20_000), JobPart(other, 20_000)]).wrong_share_max

    assert share() < share(wrong=1, findings=1) == share(skipped=1)


def test_a_part_of_a_job_may_hold_all_its_wrong_results():
    assert error_bound_of([JobPart(CLEAN, 2_000)]).wrong_share_max == 0.075
    found = error_bound_of([JobPart(CLEAN, 100)])
    assert (found.wrong_share_max, found.confidence) == (None, None)
    assert "too few to bound" in found.sentence


@pytest.mark.parametrize(
    "parts",
    [
        [JobPart(CLEAN, 20_000, 5_000)],
        [JobPart(CLEAN, 25_000)],
        [JobPart(CLEAN, 20_000), JobPart(None, 5_000)],
        [JobPart(CLEAN, 20_000), JobPart(basis(5_000, AuditTally()), 5_000)],
    ],
    ids=["not settled", "settled later", "basis unknown", "not audited"],
)
def test_results_without_audits_count_as_wrong(parts):
    found = error_bound_of(parts)
    assert (found.units, found.unchecked, found.wrong_share_max) == (25_000, 5_000, 0.21)
    assert "5,000 unchecked units as wrong" in found.sentence


def test_nothing_is_claimed_of_no_results():
    assert error_bound_of([]).wrong_share_max is None


def test_saved_results_of_a_job_and_its_retry_get_one_bound():
    first, retry = {"settled": 20_000, "basis": CLEAN}, {"settled": 4, "basis": None}
    line = saved_lines(Saved(Path("all.npz"), first, [retry], units=20_004), None)[0]
    assert "in 2 jobs" in line
    assert "under 0.94 %" in line
