"""The statement of what a job's results rest on."""

from __future__ import annotations

import pytest

from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import cid_of
from p2pfleet.core.model.job import Confidence, Exact, FixedQuorum, Limits, Trust
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.runtime.basis import basis_view

QUORUM = FixedQuorum(2, 7)


def basis(units, tally, stop=QUORUM):
    cid = cid_of(b"")
    manifest = Manifest(
        bytes(32), bytes(32), "job", cid, 1, cid, 1, units, 1, Limits(2**20, 1, 1), Exact(), stop,
        1, 1_000, 0, 1, bytes(16), Trust(audit_ppm=20_000),
    )  # fmt: skip
    return basis_view(manifest, tally, units)


def test_a_clean_sample_gives_the_rule_of_three():
    found = basis(20_000, AuditTally(executed=400, covered=19_600))
    assert found["wrong_share_max"] == pytest.approx(3 / 400)
    assert found["sentence"] == (
        "400 of 20,000 units re-executed here, none wrong: "
        "under 0.75 % are wrong, with 95 % confidence"
    )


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


@pytest.mark.parametrize(
    ("units", "tally", "stop", "phrase"),
    [
        (100, AuditTally(), QUORUM, "quorum of 2 strangers alone"),
        (100, AuditTally(), Confidence(10**7, 100_000, 9), "at most 10 % of votes are faulty"),
        (4, AuditTally(executed=1, covered=3), QUORUM, "too few to bound"),
    ],
)
def test_without_a_bound_the_assumption_is_named(units, tally, stop, phrase):
    found = basis(units, tally, stop)
    assert found["wrong_share_max"] is None
    assert phrase in found["sentence"]


def test_a_job_that_the_publisher_executed_in_full_has_no_error():
    assert basis(3, AuditTally(executed=3))["wrong_share_max"] == 0
