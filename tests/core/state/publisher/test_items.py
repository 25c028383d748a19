"""Audits of a batched job: the sample, failures, verdicts and the tally all count items."""

from __future__ import annotations

from collections import Counter

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.rules.audit import default_ppm
from p2pfleet.core.state.publisher.items import ItemChecks
from p2pfleet.core.state.publisher.lots import Lots
from tests.core.bench import executed_units, only, restarted
from tests.core.judge_bench import attend, counts_of, foreigner, kinds
from tests.core.samples import ALICE, BAD, BOB, CAROL, DAVE, peer
from tests.support.core.votes import BATCH, TENTH, agrees, answer, batched, lie, vote


@pytest.mark.parametrize("batch", [1, 3, 7, 10, 15, 64])
def test_every_item_is_drawn_with_the_probability_of_a_plain_unit(batch):
    drawn, runs, units = Counter(), 1_500, -(-30 // batch)
    for run in range(runs):
        lots = Lots(TENTH, 100_000, RunOptions(batch, 100_000))
        for unit in range(units + 10):
            lots.add(unit)
        while (unit := lots.draw(b"%d" % run, last=False)) is not None:
            drawn.update(unit * batch + item for item in lots.drawn[unit].items)
    assert all(105 < drawn[item] < 195 for item in range(units * batch))


@pytest.mark.parametrize(
    ("batch", "wrong"),
    [(50, range(0, 1_000, 50)), (50, range(24)), (7, range(24)), (7, range(0, 1_000, 42))],
    ids=["one in each batch", "one run", "whole small batches", "scattered"],
)
def test_wrong_items_pass_a_lot_no_more_often_than_wrong_plain_units(batch, wrong):
    passed, runs = 0, 1_000
    for run in range(runs):
        lots, found = Lots(default_ppm(2_000), 2_000, RunOptions(batch, 2_000)), False
        for unit in range(1_050 // batch):
            lots.add(unit)
        while not found and (unit := lots.draw(b"%d" % run, last=False)) is not None:
            found = any(unit * batch + item in wrong for item in lots.drawn[unit].items)
        passed += not found
    three_sigma = 0.047
    assert passed / runs < (1 - 1 / 24) ** len(wrong) + three_sigma


def test_a_job_of_few_items_has_an_audit():
    for run in range(50):
        lots = Lots(TENTH, 4, RunOptions(3, 4))
        lots.add(0), lots.add(1)
        assert len(lots.drawn[lots.draw(b"%d" % run, last=True)].items) == 1


def test_honest_batches_settle_in_lots_and_none_is_executed_whole():
    bench, job, poll = batched()
    told = vote(bench, poll, range(4))
    assert bench.settlement().count("settled") == 0
    told += vote(bench, poll, range(4, 5))
    assert bench.settlement().count("settled") == 5
    told += vote(bench, poll, range(5, 10))
    assert executed_units(told) == []
    assert sum(len(check.items) for check in only(ef.CheckItems, told)) == 20
    assert counts_of(bench.node.ended[job].audits) == AuditTally(
        executed=20, checked=20, covered=180
    )


def test_a_batch_earns_one_check_however_many_of_its_items_pass():
    bench, _, poll = batched()
    told = vote(bench, poll, range(5))
    assert kinds(told) == {(unit, who): "audited" for unit in range(5) for who in (ALICE, BOB)}
    assert 4_900 < bench.node.reputations.record(ALICE).milli <= 5_000


@pytest.mark.parametrize("audit_ppm", [0, TENTH])
def test_failed_items_are_executed_before_they_settle_and_are_not_counted(audit_ppm):
    bench, job, poll = batched(1, audit_ppm)
    (screening,) = only(ef.CheckItems, vote(bench, poll, [0], check=None))
    assert screening.failures
    assert bench.settlement().count("settled") == 0
    failed = tuple(range(10))
    told = bench.tell(ev.ItemsChecked(job, 0, answer(0), "same", failed))
    attend(bench, told, check=lambda _: ("same", failed))
    sampled = AuditTally(executed=1, checked=1, covered=9)
    assert counts_of(bench.node.ended[job].audits) == (sampled if audit_ppm else AuditTally())


def test_a_wrong_item_is_a_finding_that_excludes_its_voters():
    bench, _, poll = batched()
    before = only(ef.CheckItems, vote(bench, poll, range(3)))
    bench.meet(DAVE)
    told = vote(bench, poll, [3], (CAROL, DAVE), lambda _: BAD, lie("different"))
    assert {kinds(told)[3, who] for who in (CAROL, DAVE)} == {"failed audit"}
    assert (bench.settlement().units[3].state, executed_units(told)) == ("open", [])
    again = [(c.unit, item) for c in only(ef.CheckItems, told) if c.unit < 3 for item in c.items]
    assert 3 * 2 < len(again) <= 3 * 4, "twice the rate, without the items that have passed"
    assert not {(c.unit, item) for c in before for item in c.items} & set(again)
    tally = AuditTally(wrong=1, findings=1, level=1)
    assert (
        counts_of(bench.publisher().judge.settling.tally)
        == counts_of(restarted(bench).publisher().judge.settling.tally)
        == tally
    )


def test_a_peer_that_is_caught_in_a_batch_that_had_passed_loses_its_later_checks_too():
    bench, _, poll = batched()
    vote(bench, poll, range(4))
    bench.meet(DAVE)

    def check(asked):
        return "different" if asked.items and asked.unit in (0, 4) else "same", ()

    vote(bench, poll, [4], (CAROL, DAVE), check=check)
    assert bench.node.reputations.record(ALICE).milli <= 1_000, "one check may have been under way"


def test_a_batch_whose_labels_differ_on_another_processor_is_executed_whole():
    bench, _, poll = batched()
    foreigner(bench, ALICE, BOB)
    told = vote(bench, poll, [0], said=lambda _: BAD, check=lie("discrete"), verdict="discrete")
    assert (executed_units(told), set(kinds(told).values())) == ([0], {"differed"})
    assert bench.settlement().units[0].certificate.digest == answer(0)
    assert counts_of(bench.publisher().judge.settling.tally) == AuditTally(
        BATCH, wrong=1, findings=1, level=1
    )


def test_false_failures_make_the_publisher_execute_only_two_batches():
    bench, _, poll = batched()
    told = []
    for unit in range(10):
        keys = (peer(f"key {unit}"), peer(f"other key {unit}"))
        bench.meet(*keys)
        false = lie("incomplete", (7,))
        told += vote(bench, poll, [unit], keys, lambda _: BAD, false, "incomplete")
    assert executed_units(told) == [0, 1]
    assert set(kinds(told).values()) == {"differed"}
    assert (bench.settlement().count("open"), len(bench.settlement().excluded)) == (8, 16)


def test_a_batch_whose_items_cannot_be_executed_here_is_not_covered():
    bench, job, poll = batched(1)
    told = vote(bench, poll, [0], check=lambda asked: ("unable" if asked.items else "same", ()))
    assert len([check for check in only(ef.CheckItems, told) if check.items]) == 3
    assert counts_of(bench.node.ended[job].audits) == AuditTally(skipped=1)


def test_a_lost_output_is_fetched_and_screened_again():
    bench, job, poll = batched(1)
    vote(bench, poll, [0], check=None)
    bench.tell(ev.ItemsChecked(job, 0, answer(0), "lost"))
    told = attend(bench, bench.wait(5_000), check=agrees)
    assert len(only(ef.Fetch, told)) == 1
    assert bench.node.ended[job].audits.covered == 18


@pytest.mark.parametrize(("length", "at_once"), [(2**20, 64), (2**20 + 1, 8)])
def test_many_outputs_are_screened_at_once_only_if_they_are_small(length, at_once):
    checks = ItemChecks()
    for number in range(100):
        if checks.may_screen(number, length):
            checks.start(ef.CheckItems(bytes(32), number, bytes(32), (), True), screening=True)
    assert (len(checks.screenings), checks.due(0)) == (at_once, [])
