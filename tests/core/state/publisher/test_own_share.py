"""The publisher computes its own job on idle cores, beside the sample of volunteers' results."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.job import Effort, RunOptions, Trust
from p2pfleet.core.rules import claims
from p2pfleet.core.rules.error_bound import wrong_share_max
from p2pfleet.core.rules.shards import units_of
from p2pfleet.core.state.publisher import publisher as downloads
from p2pfleet.core.state.publisher.judge import Judge
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, arrive, executed_units, only, publishing, restarted
from tests.core.judge_bench import attend, counts_of, kinds, with_ringers
from tests.core.samples import (
    ALICE,
    BAD,
    BOB,
    CAROL,
    GOOD,
    OUTPUT_BYTES,
    PAULA,
    WALL_MS,
    digest,
    unseal,
)
from tests.support.core.offers import TENTH


def computes(bench, job, cores=1):
    """Give the job own cores; return the effects up to its first executions."""
    told = bench.tell(ev.OwnCoresSet(job, cores))
    return told + bench.tell(ev.JobOpened(job, 8)) if only(ef.OpenJob, told) else told


def done(bench, job, *units, answer=GOOD):
    events = (ev.UnitExecuted(job, unit, answer, OUTPUT_BYTES, 1_000) for unit in units)
    return [effect for event in events for effect in bench.tell(event)] + bench.wait(60)


def voted(bench, poll, units, voters=(ALICE, BOB), answer=GOOD):
    return bench.hear(*poll.closed({who: dict.fromkeys(units, answer) for who in voters}))


@pytest.mark.parametrize("shards", [1, 3])
def test_a_job_ends_without_volunteers_and_each_unit_runs_once(shards):
    bench = Bench(PAULA, slots=0)
    job = bench.publish(units=30, trust=TENTH, shards=shards)
    told = attend(bench, computes(bench, job))
    assert executed_units(told) == list(range(30))
    assert bench.node.ended[job].counts == {"settled": 30}
    assert counts_of(bench.node.ended[job].audits) == AuditTally(executed=30, own=30)


def test_without_own_cores_nothing_is_computed():
    bench, job, _ = publishing(votes=())
    assert executed_units(computes(bench, job, 0) + bench.wait(60_000)) == []


@pytest.mark.parametrize(("cores", "queued"), [(1, 2), (3, 6), (20, 16)])
def test_two_units_wait_for_each_core_that_the_memory_allows(cores, queued):
    bench, job, _ = publishing(votes=(), units=100)
    orders = only(ef.Execute, computes(bench, job, cores))
    assert [(each.unit, each.cores) for each in orders] == [(n, cores) for n in range(queued)]


def test_claimed_units_are_left_to_volunteers_until_no_other_is_left():
    bench, job, poll = publishing(votes=(), units=6)
    bench.hear(
        poll[ALICE].says(
            ms.Claim(
                (
                    0,
                    1,
                )
            )
        ),
        poll[BOB].says(ms.Claim((0,))),
    )
    order = executed_units(attend(bench, computes(bench, job)))
    assert (sorted(order[:4]), order[4:]) == ([2, 3, 4, 5], [1, 0])
    assert bench.node.ended[job].counts == {"settled": 6}


def test_it_begins_at_the_end_of_a_volunteers_order():
    bench, job, poll = publishing(votes=(), units=100)
    theirs = claims.preference(bench.settlement().manifest.salt, 100, ALICE)
    bench.hear(poll[ALICE].says(ms.Claim((theirs[0],))))
    assert executed_units(attend(bench, computes(bench, job))) == theirs[::-1]


def test_its_first_group_avoids_that_of_a_volunteer_who_has_yet_to_claim():
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE)
    job = bench.publish(units=40)
    bench.settlement().drafting = True
    theirs = claims.preference(bench.settlement().manifest.salt, 40, ALICE)
    assert set(executed_units(computes(bench, job))) == set(theirs[20:])


def test_it_works_in_the_shard_that_would_end_last():
    bench, job, poll = publishing(votes=(), units=100, shards=2)
    theirs = units_of(bench.settlement().manifest.salt, 100, 2, 0)
    bench.hear(poll[ALICE].says(ms.Claim(tuple(theirs[:4]))))
    order = executed_units(attend(bench, computes(bench, job)))
    assert set(order[:35]).isdisjoint(theirs)
    assert sorted(order) == list(range(100))


def test_of_claimed_units_it_first_takes_those_that_will_end_last():
    bench, job, poll = publishing(votes=(), units=3)
    for unit in range(3):
        bench.hear(poll[ALICE].says(ms.Claim((unit,))))
        bench.wait(1_000)
    assert executed_units(computes(bench, job)) == [2, 1]


def test_the_next_part_goes_before_units_that_volunteers_hold_or_deliver():
    bench, first, poll = publishing(votes=(), units=2)
    bench.hear(poll[ALICE].says(ms.Claim((0,))))
    voted(bench, poll, [1])
    second = bench.publish(name="next", units=3)
    bench.tell(ev.SeriesContinued(second, first, False))
    computes(bench, second)
    assert executed_units(computes(bench, first) + bench.wait(5_000)) == []
    orders = only(ef.Execute, done(bench, second, 0) + bench.wait(1_000))
    assert [(each.job, each.unit) for each in orders] == [(second, 2), (first, 0), (first, 1)]


def test_of_missing_outputs_it_computes_the_lost_and_then_the_last_in_the_queue():
    bench, job, poll = publishing(votes=(), units=6)
    for unit in range(6):
        voted(bench, poll, [unit], answer=digest(str(unit)))
    bench.wait(4_000)
    assert executed_units(computes(bench, job)) == [5, 4]
    bench.tell(ev.BlobFailed(job, only(ef.Fetch, bench.effects)[1].ref, "gone"))
    bench.wait(1_000)
    assert executed_units(done(bench, job, 5, answer=digest("5"))) == [1]


def test_a_queued_output_whose_voters_have_left_is_computed_before_its_turn(monkeypatch):
    monkeypatch.setattr(downloads, "FETCHES_MAX", 1)
    bench, job, poll = publishing(votes=(), units=6, quorum=1)
    bench.publisher().reach_ms = downloads.REACH_MS
    for unit in range(6):
        voted(bench, poll, [unit], [BOB if unit == 3 else ALICE], digest(str(unit)))
    bench.tell(ev.PeerDisconnected(BOB))
    bench.tell(ev.BlobArrived(job, only(ef.Fetch, bench.effects)[0].ref))
    bench.wait(10_000)
    assert executed_units(computes(bench, job)) == [3, 5]


def test_a_unit_leaves_its_group_when_the_volunteers_result_arrives():
    bench, job, poll = publishing(votes=(), units=40)
    bench.settlement().drafting = True
    unit = executed_units(computes(bench, job))[-1]
    assert only(ef.Withdraw, voted(bench, poll, [unit])) == []
    assert only(ef.Withdraw, arrive(bench, job)) == [ef.Withdraw(job, (unit,), kill=False)]
    assert bench.state(unit) == "settled"
    done(bench, job, unit, answer=BAD)  # it crossed the order
    assert bench.unit(unit).certificate.digest == GOOD


def test_a_lone_volunteers_answers_are_compared_and_never_settle_alone():
    bench, job, poll = publishing(votes=(), units=4)
    bench.hear(*poll.closed({ALICE: {0: GOOD, 1: BAD}}))
    told = attend(bench, computes(bench, job))
    assert sorted(executed_units(told)) == [0, 1, 2, 3]
    assert kinds(told) == {(0, ALICE): "audited", (1, ALICE): "failed audit"}
    earned = [row for each in only(ef.SaveEarnings, told) for row in each.rows]
    assert [(row.unit, row.peer) for row in earned] == [(0, ALICE)]
    assert counts_of(bench.node.ended[job].audits) == AuditTally(executed=4, own=4)


def test_an_own_result_does_not_wait_for_the_answer_of_a_machine_that_has_gone():
    bench, job, poll = publishing(votes=(), units=1)
    voted(bench, poll, [0], [ALICE], BAD)
    bench.tell(ev.PeerDisconnected(ALICE))
    told = attend(bench, computes(bench, job))
    assert (only(ef.Compare, told), kinds(told)) == ([], {})
    assert bench.node.ended[job].counts == {"settled": 1}


def test_a_certified_output_that_does_not_arrive_is_computed_here():
    bench, job, _ = publishing(units=1)
    assert executed_units(computes(bench, job) + bench.wait(2_000)) == []
    assert executed_units(bench.wait(2_000)) == [0]
    done(bench, job, 0)
    assert counts_of(bench.node.ended[job].audits) == AuditTally(executed=1)


def test_a_result_that_arrives_before_its_turn_here_goes_to_the_sample():
    bench, job, poll = publishing(votes=(), units=4, trust=TENTH)
    bench.seasoned(ALICE, BOB)
    bench.hear(poll[ALICE].says(ms.Claim((0, 1, 2, 3))))
    assert executed_units(computes(bench, job)) == [0, 1]
    voted(bench, poll, [2, 3], answer=digest("theirs"))
    arrive(bench, job)
    assert [each.cores for each in only(ef.Execute, done(bench, job, 0, 1))] == [0]


def test_own_results_neither_fill_a_block_nor_replace_its_audit():
    bench, job, poll = publishing(votes=(), units=40, trust=TENTH)
    bench.seasoned(ALICE, BOB)
    told = computes(bench, job)
    voted(bench, poll, range(33, 40))
    arrive(bench, job)
    for unit in range(32):
        told += done(bench, job, unit)
    assert executed_units(told + bench.wait(5_000)) == list(range(33))
    assert {bench.state(unit) for unit in range(33, 40)} == {"certified"}
    (audit,) = only(ef.Execute, done(bench, job, 32))
    assert (audit.unit >= 33, audit.cores) == (True, 0)
    done(bench, job, audit.unit)
    assert counts_of(bench.node.ended[job].audits) == AuditTally(executed=34, covered=6, own=33)


@pytest.mark.parametrize(("covered", "share"), [(6, 0.006), (500, 0.029)])
def test_the_bound_counts_only_volunteers_results_as_possibly_wrong(covered, share):
    tally = AuditTally(executed=1_000 - covered, covered=covered, own=400)
    assert wrong_share_max(tally, 10, 1_000) == share


def test_own_executions_do_not_throttle_downloads(monkeypatch):
    monkeypatch.setattr(downloads, "UNCHECKED_BYTES", OUTPUT_BYTES)
    bench, job, poll = publishing(votes=(), units=40)
    computes(bench, job)
    answers = {n: digest(f"answer {n}") for n in (30, 31, 32)}
    told = bench.hear(*poll.closed(dict.fromkeys((ALICE, BOB), answers)))
    for _ in answers:
        (fetch,) = only(ef.Fetch, told)
        told = bench.tell(ev.BlobArrived(job, fetch.ref))
    assert {bench.state(unit) for unit in answers} == {"settled"}


def test_own_results_do_not_lift_the_limit_on_downloads_during_an_audit(monkeypatch):
    monkeypatch.setattr(downloads, "UNCHECKED_BYTES", OUTPUT_BYTES)
    bench, job, poll = publishing(votes=(), units=40, trust=Trust(audit_ppm=1_000_000))
    computes(bench, job)
    voted(bench, poll, [39])
    assert executed_units(arrive(bench, job)) == [39]
    answers = {n: digest(f"answer {n}") for n in (30, 31, 32)}
    told = bench.hear(*poll.closed(dict.fromkeys((ALICE, BOB), answers)))
    told += arrive(bench, job) + done(bench, job, 0, 1) + bench.wait(1_000)
    assert only(ef.Fetch, told) == []


def test_ringers_stay_for_volunteers_and_are_not_executed_again():
    bench, job, _ = with_ringers({0: GOOD}, units=5)
    told = computes(bench, job) + done(bench, job, 1)
    assert bench.state(0) == "open"
    attend(bench, [each for each in told if isinstance(each, ef.Execute) and each.unit != 1])
    assert executed_units(bench.effects) == [1, 2, 3, 4]
    assert bench.node.ended[job].counts == {"settled": 5}


def test_the_budget_counts_own_executions_also_after_a_restart():
    bench = Bench(PAULA, slots=0)
    job = bench.publish(units=10, effort=Effort(budget=5))
    computes(bench, job)
    done(bench, job, 0, 1)
    bench = restarted(bench)
    told = attend(bench, computes(bench, job)) + bench.wait(120_000)
    assert executed_units(told) == [2, 3, 4]
    assert bench.node.ended[job].counts == {"settled": 5, "failed": 5}


@pytest.mark.parametrize("on_disk", [True, False])
def test_an_own_output_from_before_a_restart_is_computed_again_only_if_it_is_gone(on_disk):
    bench = Bench(PAULA, slots=0)
    job, bench.screens = bench.publish(units=1), False
    bench.tell(ev.InputsKnown(job, (), options=RunOptions(batch=4, items=4)))
    computes(bench, job)
    done(bench, job, 0)
    assert bench.state(0) == "certified"
    bench = restarted(bench)
    (fetch,) = only(ef.Fetch, bench.effects)
    assert (fetch.ref.sha256, fetch.sources) == (GOOD, ())
    computes(bench, job)
    bench.tell(ev.BlobArrived(job, fetch.ref) if on_disk else ev.BlobFailed(job, fetch.ref, "gone"))
    assert executed_units(bench.wait(60_000)) == ([] if on_disk else [0])
    assert (job in bench.node.ended) == on_disk


def test_no_unit_is_taken_after_the_deadline():
    bench, job, poll = publishing(votes=(), effort=Effort(deadline_ms=WALL_MS + 10_000))
    bench.hear(poll[ALICE].says(ms.Claim((9,))))
    taken = executed_units(computes(bench, job))
    bench.wait(10_500)
    assert executed_units(done(bench, job, *taken) + bench.wait(60_000)) == []
    assert bench.node.ended[job].counts == {"settled": 2, "failed": 8}


@pytest.mark.parametrize(("kind", "tries"), [("input", 1), ("memory", 1), ("crash", 3)])
def test_a_unit_that_fails_here_fails_and_the_job_ends(kind, tries):
    bench = Bench(PAULA, slots=0)
    job = bench.publish(units=2)
    computes(bench, job)
    done(bench, job, 1)
    for _ in range(tries):
        bench.tell(ev.UnitFaulted(job, 0, kind, "no"))
    bench.wait(20_000)
    assert executed_units(bench.effects).count(0) == tries
    assert bench.node.ended[job].failures == ((0, f"{kind}: no"),)


def test_a_model_that_cannot_be_opened_is_requested_again_only_after_a_while():
    bench = Bench(PAULA, slots=0)
    job = bench.publish()
    bench.tell(ev.OwnCoresSet(job, 1))
    told = bench.tell(ev.JobUnavailable(job, "gone", final=False)) + bench.wait(25_000)
    assert only(ef.OpenJob, told) == []
    assert len(only(ef.OpenJob, bench.wait(10_000))) == 1


@pytest.mark.parametrize("order", ["priority", "series"])
def test_a_job_waits_for_the_cores_until_an_earlier_one_has_no_untouched_unit(order):
    bench = Bench(PAULA, slots=0)
    first = bench.publish(units=3)
    second = bench.publish(name="next", effort=Effort(priority=int(order == "series")))
    if order == "series":
        bench.tell(ev.SeriesContinued(second, first, False))
    computes(bench, first)
    bench.tell(ev.JobOpened(second, 8))
    assert executed_units(computes(bench, second)) == []
    orders = only(ef.Execute, bench.tell(ev.UnitExecuted(first, 0, GOOD, 1, 1_000)))
    assert [(each.job, each.unit) for each in orders] == [(first, 2), (second, 0), (second, 1)]


def test_volunteers_hear_of_own_results_as_audit_entries():
    bench, job, poll = publishing(votes=(), units=9)
    bench.hear(poll[CAROL].says(ms.Claim((8,))))
    n, _ = executed_units(computes(bench, job))
    (sent,) = [
        each for each in only(ef.Send, done(bench, job, n)) if type(each.message) is ms.Deliver
    ]
    assert CAROL in sent.peers
    assert unseal(sent.message.sealed).frame.entries == (ms.Audit(n, GOOD),)


@pytest.mark.parametrize("drafting", [False, True])
def test_a_short_gap_in_the_checks_starts_no_group_of_prompts(monkeypatch, drafting):
    bench, job, _ = publishing(votes=(), units=40)
    bench.settlement().drafting = drafting
    with monkeypatch.context() as patch:
        patch.setattr(Judge, "is_behind", lambda judge: True)
        assert executed_units(computes(bench, job)) == []
    told = bench.wait(25_000) + bench.tell(ev.JobOpened(job, 8))
    assert bool(executed_units(told)) != drafting
    assert executed_units(told + bench.wait(10_000) + bench.tell(ev.JobOpened(job, 8)))
