"""The statement of what a job's results rest on."""

from __future__ import annotations

from itertools import product

import pytest

from p2pfleet.core.model.audit import AuditTally, RowTally
from p2pfleet.core.model.job import Confidence, FixedQuorum, QuorumOrOwn
from tests.support.runtime.screening import QUORUM, basis


def test_a_clean_sample_gives_the_rule_of_three():
    found = basis(20_000, AuditTally(executed=400, covered=19_600))
    assert found["wrong_share_max"] == pytest.approx(3 / 400)
    assert found["sentence"] == (
        "400 of 20,000 units re-executed here, none wrong: "
        "under 0.75 % are wrong, with 95 % confidence"
    )


def test_a_task_is_bounded_in_rows_and_still_counts_its_units():
    rows = RowTally(total=20_000, items=50, settled=20_000, executed=400, covered=19_600)
    tally = AuditTally(executed=2, checked=1, covered=48, rows=rows)
    found = basis(50, tally)
    assert (found["settled"], found["executed"], found["covered"]) == (50, 2, 48)
    assert (found["wrong_share_max"], found["rows"]["executed"]) == (0.0075, 400)
    assert found["sentence"].startswith(
        "400 of 20,000 rows re-executed here, none wrong: under 0.75"
    )
    stale = basis(51, tally)
    assert (stale["rows"], stale["wrong_share_max"], stale["checked"]) == (None, None, 0)
    assert "1 of 51 units" in stale["sentence"]


def test_executions_outside_the_sample_do_not_tighten_the_bound():
    found = basis(20_000, AuditTally(executed=5_000, covered=15_000))
    assert found["wrong_share_max"] == pytest.approx(3 / 400)


def test_each_finding_widens_the_bound():
    tallies = [AuditTally(executed=900, wrong=f, findings=f, covered=19_100) for f in range(4)]
    shares = [basis(20_000, tally)["wrong_share_max"] for tally in tallies]
    assert shares == sorted(set(shares))
    assert "3 wrong and replaced" in basis(20_000, tallies[3])["sentence"]


def test_units_that_no_sample_covers_count_as_wrong_in_the_bound():
    found = basis(20_000, AuditTally(executed=200, covered=9_800))
    assert found["unaudited"] == 10_000
    assert found["wrong_share_max"] == pytest.approx(0.51)
    assert "counts 10,000 unchecked units as wrong" in found["sentence"]


@pytest.mark.parametrize(
    ("units", "tally", "stop", "phrase"),
    [
        (100, AuditTally(), QUORUM, "quorum of 2 volunteers alone"),
        (100, AuditTally(), Confidence(10**7, 100_000, 9), "at most 10 % of votes are faulty"),
        (4, AuditTally(executed=1, covered=3), QUORUM, "too few to bound"),
        (4, AuditTally(executed=1, covered=3), QuorumOrOwn(2, 7), "or on one of the publisher's"),
    ],
)
def test_without_a_bound_the_assumption_is_named(units, tally, stop, phrase):
    found = basis(units, tally, stop)
    assert found["wrong_share_max"] is None
    assert phrase in found["sentence"]


def test_a_job_that_the_publisher_executed_in_full_has_no_error():
    assert basis(3, AuditTally(executed=3))["wrong_share_max"] == 0


def test_a_bound_of_everything_is_not_stated():
    found = basis(20_000, AuditTally(executed=4, covered=196))
    assert found["wrong_share_max"] == 1
    assert "too few to bound" in found["sentence"]


def test_generation_names_the_gap():
    tally = AuditTally(executed=400, covered=19_600)
    assert "gap of 0.004 logits" in basis(20_000, tally, token_gap=0.004)["sentence"]


def test_every_combination_of_counts_gets_a_true_sentence():
    for counts in product((0, 40, 2_000), (0, 2), (0, 3), (0, 150, 1_960), (0, 5), (0, 1)):
        executed, wrong, near, covered, skipped, ratchet = counts
        covered = min(covered, 2_000 - executed)
        tally = AuditTally(executed, wrong, near, wrong, covered, 0, 0, skipped, ratchet)
        found = basis(2_000, tally, FixedQuorum(1, 7))
        text, share = found["sentence"], found["wrong_share_max"]
        bounded = share is not None and 0 < share < 1
        assert ("% are wrong" in text) == bounded, text
        assert ("rest on the word of one volunteer" in text) == (share in (None, 1)), text
        assert ("unchecked" in text) == (bounded and found["unaudited"] > 0), text
        assert ("none wrong" in text) == (executed > 0 and not wrong and not near), text
        assert ("2 wrong and replaced" in text) == bool(wrong), text
        assert ("5 drawn that could not" in text) == bool(skipped), text
        assert ("no bound covers the differences" in text) == bool(near), text
