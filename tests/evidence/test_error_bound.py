"""The error bound of results from several jobs, or from part of one."""

from __future__ import annotations

import pytest

from p2pfleet.core.model.audit import AuditTally, RowTally
from p2pfleet.evidence.error_bound import JobPart, error_bound_of, joint_basis
from tests.support.runtime.screening import basis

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
    escapes = (1 - 1 / BLOCK) ** (found.wrong_share_max * 20_000 * jobs)
    assert 0.04 < escapes <= 0.05
    assert (found.confidence, found.executed) == (0.95, 400 * jobs)
    assert f"in {jobs} jobs" in found.sentence


def test_the_lowest_rate_of_the_jobs_decides():
    sparse = {**CLEAN, "block": 10 * BLOCK}
    found = error_bound_of([JobPart(CLEAN, 20_000), JobPart(sparse, 20_000)])
    assert found.wrong_share_max == 0.038


def test_a_bound_that_was_asked_for_needs_the_raised_rate_in_every_later_job():
    def share(level):
        counts = {"executed": 400, "covered": 19_600, "ratchet": 1}
        first = basis(20_000, AuditTally(wrong=2, findings=2, level=2, **counts))
        later = basis(20_000, AuditTally(level=level, **counts))
        return error_bound_of([JobPart(first, 20_000), JobPart(later, 20_000)]).wrong_share_max

    assert share(2) == 0.0054  # 4.26 blocks
    assert share(1) == 0.017


def test_a_task_and_its_retry_are_bounded_in_rows():
    def part(units, rows):
        counts = RowTally(rows, units, rows, rows // BLOCK, rows - rows // BLOCK)
        return JobPart.of(
            {"settled": units, "basis": basis(units, AuditTally(covered=units, rows=counts))}
        )

    alone, both = (
        error_bound_of([part(100, 9_000)]),
        error_bound_of([part(100, 9_000), part(9, 1_000)]),
    )
    assert (alone.units, alone.rows, alone.wrong_share_max) == (100, 9_000, 0.017)
    assert (both.units, both.rows, both.wrong_share_max) == (109, 10_000, 0.015)
    assert "200 of 10,000 rows in 2 jobs" in both.sentence
    some = error_bound_of([part(100, 9_000)._replace(settled=99, unsettled=1, rows=(8_100, 900))])
    assert some.wrong_share_max == 0.12
    assert "900 unchecked rows" in some.sentence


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
    line = joint_basis([CLEAN, CLEAN])["sentence"]
    assert "in 2 jobs" not in line, "the user has one"
    assert "of 40,000 units" in line


def test_the_parts_of_a_task_have_the_lowest_rate_and_every_finding():
    sparse = {**CLEAN, "block": 10 * BLOCK}
    untouched = basis(0, AuditTally())
    joint = joint_basis([CLEAN, sparse, untouched])
    assert (joint["settled"], joint["executed"], joint["wrong_share_max"]) == (40_000, 800, 0.038)
    retried = error_bound_of([JobPart(joint, 40_000), JobPart(CLEAN, 20_000)])
    assert retried.wrong_share_max == 0.026  # 3.02 blocks of 500, rounded up

    refuted = basis(0, AuditTally(wrong=1, findings=1))
    assert joint_basis([CLEAN, sparse, refuted])["wrong_share_max"] > 0.1
