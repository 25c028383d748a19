"""Records that are earned in a job count in that job."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.job import Confidence, FixedQuorum, RunOptions, Trust
from p2pfleet.core.rules import terms
from tests.core.bench import executed_units, only, publishing
from tests.core.judge_bench import attend, kinds
from tests.core.samples import ALICE, BOB, CAROL, GOOD

STOP = Confidence(error_ppb=10_000_000, faulty_ppm=100_000, replicas_max=9)
THREE = (ALICE, BOB, CAROL)


def job_of(units, audit_ppm=20_000, crowd=3):
    trust = Trust(audit_ppm=audit_ppm, crowd=crowd)
    bench, job, poll = publishing(votes=(), units=units, stop=STOP, trust=trust)
    bench.seasoned(*THREE)
    return bench, job, poll


def vote(bench, poll, units):
    frames = poll.closed({who: dict.fromkeys(units, GOOD) for who in THREE})
    return attend(bench, bench.hear(*frames), check=lambda _: ("same", ()))


def test_newcomers_are_checked_until_one_vote_is_enough():
    bench, _, poll = job_of(1_000)
    assert len(executed_units(vote(bench, poll, range(40)))) == 21, "records decay a little"
    assert bench.node.reputations.record(ALICE).checks == terms.trusted_checks(STOP) == 20


@pytest.mark.parametrize(
    "how", [{"units": 300}, {"units": 1_000, "crowd": 10}, {"units": 1_000, "audit_ppm": 0}]
)
def test_nobody_is_checked_early_in_a_job_that_is_too_small_or_has_no_audits(how):
    bench, _, poll = job_of(**how)
    assert executed_units(vote(bench, poll, range(40))) == []


def test_of_a_batch_one_item_is_checked_early():
    bench, job, poll = job_of(500)
    bench.tell(ev.InputsKnown(job, (), options=RunOptions(2, 1_000)))
    told = vote(bench, poll, range(10))
    assert [len(check.items) for check in only(ef.CheckItems, told)] == [1] * 10
    assert (executed_units(told), set(kinds(told).values())) == ([], {"audited"})


def test_votes_of_the_first_lot_earn_checks_once_the_other_voters_have_records():
    bench, _, poll = job_of(40, audit_ppm=100_000)
    first = vote(bench, poll, range(20))
    assert set(kinds(first).values()) == {"audited", "matched"}
    assert set(kinds(first + vote(bench, poll, range(20, 40))).values()) == {"audited", "confirmed"}


def test_batches_are_small_until_the_volunteers_are_trusted():
    assert terms.batch_for_records(STOP, 600, [0, 0, 0, 0]) == 1
    assert terms.batch_for_records(STOP, 1_000_000, [0, 0, 0, 0]) == 750
    assert terms.batch_for_records(STOP, 600, [20, 25, 16, 18]) == 6
    assert terms.batch_for_records(STOP, 600, [20, 25]) == 600
    assert terms.batch_for_records(FixedQuorum(2, 7), 600, [0, 0]) == 600
