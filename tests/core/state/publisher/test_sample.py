"""Nothing that a volunteer withholds, withdraws or delays loosens the bound."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.job import Trust
from p2pfleet.core.state.publisher.lots import Lots
from p2pfleet.core.wire import messages as ms
from tests.core.bench import arrive, executed_units, only, publishing, restarted
from tests.core.judge_bench import attend, counts_of, kinds
from tests.core.samples import ALICE, BAD, BOB, CAROL, DAVE, GOOD, MALLORY, digest

TENTH = 100_000


def block(answer, units=100, sampling_secret=None, slots=1, voted=10):
    """A publisher whose first block of ``answer`` is drawn; returns the units under audit too."""
    bench, job, poll = publishing(votes=(), units=units, trust=Trust(audit_ppm=TENTH))
    bench.meet(DAVE, MALLORY)
    bench.seasoned(ALICE, BOB, CAROL, DAVE, MALLORY)
    bench.tell(ev.JobOpened(job, slots))
    if sampling_secret:
        bench.publisher().judge.settling.sampling_secret = sampling_secret
    bench.hear(*poll.closed({who: dict.fromkeys(range(voted), answer) for who in (DAVE, MALLORY)}))
    return bench, job, poll, executed_units(arrive(bench, job))


def tally(bench):
    return bench.publisher().judge.settling.tally


def test_a_drawn_result_is_a_finding_although_it_is_withdrawn_during_its_execution():
    bench, job, poll, (unit,) = block(BAD)
    bench.hear(*poll.closed({who: {unit: GOOD} for who in (ALICE, BOB, CAROL)}, attempt=1))
    assert bench.unit(unit).certificate.digest == GOOD
    attend(bench, bench.tell(ev.UnitExecuted(job, unit, GOOD, 1, 1)))
    assert (tally(bench).findings, tally(bench).wrong) == (1, 1)


def test_peers_see_the_same_whichever_result_is_drawn():
    seen, drawn = set(), set()
    for sampling_secret in range(6):
        bench, _, poll, (unit,) = block(GOOD, sampling_secret=bytes([sampling_secret]) * 32)
        dissent = {CAROL: {n: digest(f"close {n}") for n in range(8)}}
        bench.hear(*poll.closed(dissent, attempt=1))
        bench.wait(5_000)
        assert [each.sources for each in only(ef.Execute, bench.effects)] == [()]
        assert len(only(ef.Compare, bench.effects)) == 8
        seen.add(repr([each for each in bench.effects if not isinstance(each, ef.Execute)]))
        drawn.add(unit)
    assert len(drawn) > 1
    assert len(seen) == 1


def test_a_drawn_unit_that_cannot_be_executed_leaves_its_block_unchecked():
    bench, job, _, (first, second) = block(GOOD, units=20, voted=20)
    told = bench.tell(ev.UnitFaulted(job, first, "memory", "too large for this machine"))
    told += attend(bench, bench.tell(ev.UnitExecuted(job, second, GOOD, 1, 1)))
    assert executed_units(told) == [], "no second draw"
    assert counts_of(bench.node.ended[job].audits) == AuditTally(executed=1, covered=9, skipped=1)


def screened(verdicts):
    """Let the screenings of a job of ten units give ``verdicts`` by unit, for two minutes."""
    bench, job, poll = publishing(votes=(), units=10, trust=Trust(audit_ppm=TENTH))
    bench.screens = False
    bench.seasoned(ALICE, BOB)
    told = bench.hear(*poll.closed({who: dict.fromkeys(range(10), GOOD) for who in (ALICE, BOB)}))
    for _ in range(120):
        attend(bench, told, check=lambda asked: (verdicts(asked.unit, bench.now), ()))
        told = bench.wait(1_000)
    return bench, job


@pytest.mark.parametrize(("until", "covered"), [(40_000, 9), (10**9, 5)])
def test_a_result_whose_input_is_withheld_for_a_minute_counts_as_unchecked(until, covered):
    bench, job = screened(lambda unit, now: "unavailable" if unit < 4 and now < until else "same")
    assert bench.node.ended[job].counts == {"settled": 10}
    assert counts_of(bench.node.ended[job].audits) == AuditTally(executed=1, covered=covered)


def test_a_malformed_output_of_a_plain_unit_is_never_settled():
    bench, _, poll = publishing(votes=(), units=10)
    bench.screens = False
    told = bench.hear(*poll.closed({who: {0: BAD} for who in (ALICE, BOB)}))
    told = attend(bench, told, check=lambda asked: ("different", None))
    assert bench.state(0) == "open"
    assert set(kinds(told).values()) == {"failed audit"}
    assert ms.Excluded in {type(each.message) for each in only(ef.Send, told)}


def test_no_block_passes_while_an_earlier_audit_is_under_way():
    lots = Lots(TENTH, 40)
    for unit in range(40):
        lots.add(unit)
    first, *others = (lots.draw(b"", last=False) for _ in range(4))
    for unit in others:
        lots.accept(unit)
    assert lots.take(last=False) == {}
    assert lots.reject(first)
    assert len(lots.waiting) == 36


@pytest.mark.parametrize("slots", [1, 4])
def test_audits_fill_the_publishers_cores(slots):
    assert len(block(GOOD, slots=slots, voted=100)[3]) == 2 * slots


@pytest.mark.parametrize(("asked", "level"), [(True, 1), (False, 0)])
def test_a_job_that_asked_for_a_bound_keeps_a_raised_rate_also_after_a_restart(asked, level):
    bench, job, _ = publishing(votes=(), units=2_000, trust=Trust(audit_ppm=TENTH))
    if asked:
        bench.tell(ev.BoundRequested(job))
    lots = restarted(bench).publisher().judge.settling.lots
    lots.level = 1
    for unit in range(1_000):
        lots.add(unit)
        if (drawn := lots.draw(b"", last=False)) is not None:
            lots.accept(drawn)
    assert lots.take(last=False)
    assert lots.level == level
