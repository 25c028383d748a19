"""From certified to settled: when an answer is final, and what no restart of its judge forgets."""

from __future__ import annotations

import math
from collections import Counter

import msgspec
import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.effects import ReputationUpdate
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import Digest, JobId
from p2pfleet.core.model.job import Confidence, Limits, Trust
from p2pfleet.core.rules import audit as plan
from p2pfleet.core.rules.error_bound import wrong_share_max
from p2pfleet.core.state.publisher.conduct import Conduct
from p2pfleet.core.state.publisher.lots import Lots
from p2pfleet.core.state.publisher.publisher import UNCHECKED_BYTES
from p2pfleet.core.state.publisher.stalls import STALLED_MS
from p2pfleet.core.wire import messages as ms
from tests.core.bench import (
    Bench,
    arrive,
    entries,
    executed_units,
    moves,
    only,
    publishing,
    restarted,
    states,
)
from tests.core.judge_bench import ALL, attend, counts_of, court, kinds, unable, with_ringers
from tests.core.samples import (
    ALICE,
    BAD,
    BOB,
    CAROL,
    DAVE,
    GOOD,
    MALLORY,
    PAULA,
    Poll,
    digest,
    manifest,
    peer,
    received,
    seal,
)

# ---- settled ---------------------------------------------------------------------------------


def answer(unit: int) -> Digest:
    return digest(f"answer {unit}")


def sampled(units: int) -> tuple[Bench, JobId, Poll]:
    """The publisher of a job with a quorum of two that audits a tenth of its results."""
    made = publishing(votes=(), units=units, trust=Trust(audit_ppm=100_000))
    made[0].seasoned(ALICE, BOB, CAROL, DAVE, MALLORY)
    return made


def vote(bench: Bench, poll: Poll, units: range, voters=(ALICE, BOB), said=answer) -> list:
    frames = poll.closed({who: {unit: said(unit) for unit in units} for who in voters})
    return attend(bench, bench.hear(*frames), right=answer)


@pytest.mark.parametrize(
    ("units", "audits"),
    [
        (1, 1),
        (19, 19),
        (599, 599),
        (600, 300),
        (2_000, 334),
        (5_000, 313),
        (15_000, 300),
        (90_000, 300),
        (250_000, 500),
        (10**6, 1_000),
    ],
)
def test_the_default_sample_grows_like_the_square_root_of_a_large_job(units, audits) -> None:
    assert math.ceil(units / plan.block_units(plan.default_ppm(units))) == audits
    assert plan.optional_checks(units) <= max(plan.OPTIONAL_MIN, 4 * audits)


def test_the_default_sample_bounds_every_table_to_about_one_percent() -> None:
    for units in (*range(1, 3_000), *range(3_000, 200_000, 97), 10**6, 10**8):
        block = plan.block_units(plan.default_ppm(units))
        audits = math.ceil(units / block)
        assert audits >= min(units, 300), units
        assert wrong_share_max(AuditTally(audits, covered=units - audits), block, units) <= 0.011


@pytest.mark.parametrize(("units", "share"), [(600, 0.01), (2_000, 0.01), (100_000, 0.01)])
def test_the_best_single_attempt_on_a_lot_gains_less_than_the_target(units, share) -> None:
    ppm = plan.default_ppm(units)
    lot, block = plan.lot_units(ppm, units), plan.block_units(ppm)
    assert max(wrong * (1 - 1 / block) ** wrong for wrong in range(lot)) < share * lot
    assert lot <= units / 2 + block


def test_results_are_settled_in_lots_while_the_job_runs() -> None:
    bench, job, poll = sampled(100)
    assert len(executed_units(vote(bench, poll, range(49)))) == 4
    assert bench.settlement().count("settled") == 4, "only what was executed here"
    vote(bench, poll, range(49, 50))
    assert bench.settlement().count("settled") == 50
    vote(bench, poll, range(50, 100))
    assert counts_of(bench.node.ended[job].audits) == AuditTally(executed=10, covered=90)


def test_the_last_block_is_audited_however_short_it_is() -> None:
    bench, job, poll = sampled(4)
    assert len(executed_units(vote(bench, poll, range(4)))) == 1
    assert counts_of(bench.node.ended[job].audits) == AuditTally(executed=1, covered=3)


def test_the_draw_is_uniform_and_depends_on_the_publishers_secret() -> None:
    drawn = Counter()
    for number in range(2_000):
        lots = Lots(100_000, 100)
        for unit in range(10):
            assert lots.draw(b"", last=False) is None, "not before the block's votes are fixed"
            lots.add(unit)
        drawn[lots.draw(b"secret %d" % number, last=False)] += 1
    assert all(150 < drawn[unit] < 250 for unit in range(10))
    samples = set()
    for sampling_secret in (b"a" * 32, b"b" * 32):
        bench, _, poll = sampled(100)
        bench.publisher().judge.settling.sampling_secret = sampling_secret
        samples.add(tuple(executed_units(vote(bench, poll, range(90)))))
    assert len(samples) == 2


def cheated() -> tuple[Bench, Poll, list]:
    """Three blocks of a lot have passed; then a block of wrong results comes."""
    bench, _, poll = sampled(200)
    vote(bench, poll, range(30))
    bench.meet(DAVE, MALLORY)
    return bench, poll, vote(bench, poll, range(30, 40), (DAVE, MALLORY), lambda unit: BAD)


def test_a_finding_has_the_whole_lot_sampled_anew_at_twice_the_rate() -> None:
    bench, _, told = cheated()
    assert len([unit for unit in executed_units(told) if unit < 30]) == 27 // 5
    assert bench.settlement().count("open") == 169
    tally = AuditTally(executed=9, wrong=1, findings=1, level=1)
    assert counts_of(bench.publisher().judge.settling.tally) == tally
    again = restarted(bench).publisher().judge.settling
    assert (counts_of(again.tally), again.lots.level) == (tally, 1)


def test_after_a_finding_further_fresh_keys_are_checked_without_raising_the_sample() -> None:
    bench, poll, _ = cheated()
    pair = (peer("one"), peer("two"))
    bench.meet(*pair)
    told = vote(bench, poll, range(40, 42), pair, lambda unit: BAD)
    assert executed_units(told) == [40]
    assert (bench.state(41), bench.publisher().judge.settling.lots.level) == ("open", 1)


def test_one_passed_check_does_not_put_a_returning_key_beside_those_with_many() -> None:
    conduct = Conduct()
    for who, passes in ((ALICE, 9), (BOB, 3), (MALLORY, 2)):
        for _ in range(passes):
            conduct.note(who, "audited")
    assert [conduct.established(who) for who in (ALICE, BOB, MALLORY, DAVE)] == [1, 1, 0, 0]


@pytest.mark.parametrize(("units", "levels"), [(10_000, [1, 0, 0]), (2_000, [2, 2, 2])])
def test_a_clean_lot_lowers_a_raised_rate_only_in_a_job_of_many_lots(units, levels) -> None:
    lots = Lots(10**6 // {2_000: 24, 10_000: 50}[units], units, level=2)
    found, audits = [], 0
    for number in range(11_000):
        lots.add(number)
        if (drawn := lots.draw(b"", last=False)) is not None:
            lots.accept(drawn)
            audits += 1
        if lots.take(last=False):
            assert audits >= 42 << lots.level, "a lot keeps its size"
            found, audits = [*found, lots.level], 0
    assert found[:3] == levels


def drawn_from_junk() -> tuple[Bench, JobId, Poll, int]:
    """One block of wrong results, whose audit is in the sandbox."""
    bench, job, poll = sampled(100)
    bench.meet(DAVE, MALLORY)
    bench.hear(*poll.closed({who: dict.fromkeys(range(10), BAD) for who in (DAVE, MALLORY)}))
    (unit,) = executed_units(arrive(bench, job))
    return bench, job, poll, unit


def test_a_drawn_result_cannot_be_retracted_once_it_is_being_compared() -> None:
    bench, job, poll, unit = drawn_from_junk()
    told = bench.tell(ev.UnitExecuted(job, unit, GOOD, 1, 1))
    told += bench.hear(*poll.closed({who: {unit: GOOD} for who in (ALICE, BOB)}, attempt=1))
    assert bench.state(unit) == "contested"
    attend(bench, told)
    assert bench.publisher().judge.settling.tally.findings == 1


@pytest.mark.parametrize(
    ("kind", "state", "findings"), [("model", "failed", 1), ("cpu", "certified", 0)]
)
def test_a_result_for_a_unit_that_the_model_refuses_is_wrong(kind, state, findings) -> None:
    bench, job, _, unit = drawn_from_junk()
    bench.tell(ev.UnitFaulted(job, unit, kind, "no"))
    assert (bench.state(unit), bench.publisher().judge.settling.tally.findings) == (state, findings)


def test_a_restarted_publisher_finds_fetched_outputs_on_its_disk_without_their_voters() -> None:
    bench, _, poll = sampled(100)
    vote(bench, poll, range(5))
    asked = only(ef.Fetch, restarted(bench).effects)
    assert {each.ref.sha256 for each in asked} == {answer(unit) for unit in range(5)}


def test_a_cancelled_job_keeps_the_blocks_that_have_passed() -> None:
    bench, job, poll = sampled(100)
    vote(bench, poll, range(35))
    told = bench.tell(ev.CancelRequested(job))
    assert bench.node.ended[job].counts == {"settled": 30, "certified": 5}
    assert len([row for each in only(ef.SaveEarnings, told) for row in each.rows]) == 2 * 27


def test_without_a_sample_results_are_settled_at_once_and_nothing_is_executed() -> None:
    bench, _, poll = publishing(votes=(), units=100)
    assert executed_units(vote(bench, poll, range(5))) == []
    assert bench.settlement().count("settled") == 5
    assert counts_of(bench.publisher().judge.settling.tally) == AuditTally()


def test_a_publisher_that_cannot_execute_settles_by_the_votes_and_claims_no_cover() -> None:
    bench, job, poll = sampled(8)
    bench.screens = False
    bench.hear(*poll.closed({who: dict.fromkeys(range(8), GOOD) for who in (ALICE, BOB)}))
    unable(bench, arrive(bench, job))
    for _ in range(70):
        unable(bench, bench.wait(1_000))
    assert bench.node.ended[job].counts == {"settled": 8}
    assert counts_of(bench.node.ended[job].audits) == AuditTally()


def test_outputs_are_fetched_only_so_far_ahead_of_the_audit() -> None:
    body = msgspec.structs.replace(
        manifest(units=100, trust=Trust(audit_ppm=500_000)), limits=Limits(2**28, 60_000, 2**26)
    )
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE, BOB)
    bench.tell(received(PAULA, seal(body)))
    (job,) = bench.node.jobs
    bench.seasoned(ALICE, BOB)
    junk = {unit: answer(unit) for unit in range(100)}
    bench.hear(*Poll(job).closed({ALICE: junk, BOB: junk}, length=2**26))
    for _ in range(10):
        arrive(bench, job)
    assert len(only(ef.Fetch, bench.effects)) * 2**26 <= 2 * UNCHECKED_BYTES


# ---- units that volunteers do not decide -----------------------------------------------------


def test_the_publisher_takes_nothing_over_while_volunteers_work() -> None:
    bench, _, poll = court()
    bench.hear(*poll.closed({ALICE: {0: GOOD}}))
    for _ in range(8):
        bench.hear(poll[BOB].says(ms.Claim((1,))))
        assert only(ef.OpenJob, bench.wait(8_000)) == []
    assert executed_units(attend(bench, bench.wait(3 * STALLED_MS))) == [0]


def test_a_late_claim_does_not_make_the_publisher_execute_a_certified_unit() -> None:
    bench, _, poll = sampled(100)
    vote(bench, poll, range(4))
    bench.hear(poll[MALLORY].says(ms.Claim((0, 1, 2, 3))))
    assert executed_units(attend(bench, bench.wait(10 * STALLED_MS))) == []


def test_a_quorum_waits_for_a_second_volunteer_but_not_for_two_that_disagree() -> None:
    bench, _, poll = publishing(votes=())
    bench.hear(*poll.closed({ALICE: {0: GOOD, 1: GOOD}, BOB: {1: BAD}}))
    told = attend(bench, bench.wait(10 * STALLED_MS), verdict=lambda one, two: "near")
    assert executed_units(told) == [1]
    assert [bench.state(0), bench.state(1)] == ["open", "settled"]


@pytest.mark.parametrize(
    ("slow", "voters", "tries", "taken"),
    [
        ((ALICE, BOB), (), 3, [0]),
        ((ALICE,), (BOB,), 3, [0]),
        ((ALICE, BOB), (), 2, []),
        ((ALICE,), (), 3, []),
    ],
)
def test_the_publisher_takes_over_what_was_too_slow_for_a_quorum(slow, voters, tries, taken):
    bench, _, poll = publishing(votes=voters)
    for _ in range(tries):
        bench.hear(*(poll[who].says(ms.Claim((0,))) for who in slow))
        bench.wait(2_000)
        bench.hear(*(poll[who].says(ms.Release((0,))) for who in slow))
    told = attend(bench, bench.wait(3 * STALLED_MS))
    assert executed_units(told) == taken
    bench.wait(60)
    assert bench.state(0) == ("settled" if taken else "open")


def test_the_publisher_finishes_a_job_whose_volunteers_are_all_excluded() -> None:
    bench, job, _ = publishing(answer=BAD, trust=ALL, units=5)
    attend(bench, bench.effects)
    attend(bench, bench.wait(2 * STALLED_MS))
    assert bench.node.ended[job].counts == {"settled": 5}


def test_a_unit_whose_replicas_are_used_up_is_executed_by_its_publisher() -> None:
    stop = Confidence(error_ppb=100_000_000, faulty_ppm=100_000, replicas_max=2)
    bench, _, poll = court(stop=stop)
    told = attend(bench, bench.hear(*poll.closed({ALICE: {0: GOOD}, MALLORY: {0: BAD}})))
    told += bench.wait(60)
    assert ms.Audit(0, GOOD) in entries(told)
    assert kinds(told) == {(0, ALICE): "audited", (0, MALLORY): "failed audit"}
    assert bench.state(0) == "settled"


def test_a_unit_that_waits_in_vain_for_a_second_answer_is_executed_by_its_publisher() -> None:
    bench, _, poll = court()
    told = bench.hear(*poll.closed({ALICE: {0: GOOD}}))
    told += bench.wait(STALLED_MS // 2)
    assert only(ef.OpenJob, told) == []
    told = attend(bench, bench.wait(2 * STALLED_MS))
    told += bench.wait(60)
    assert ms.Audit(0, GOOD) in entries(told)
    assert bench.state(0) == "settled"


def test_a_job_does_not_end_while_a_check_is_under_way() -> None:
    bench, job, poll = court(trust=ALL, units=1)
    bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {0: GOOD}}))
    arrive(bench, job)
    bench.tell(ev.JobOpened(job))
    assert only(ef.CloseJob, bench.wait(60_000)) == []
    told = attend(bench, [ef.Execute(job, 0, ())])
    assert [effect.state for effect in only(ef.CloseJob, [*told, *bench.wait(60)])] == ["completed"]


def test_a_unit_that_nobody_agrees_on_fails_if_its_publisher_cannot_run_it_either() -> None:
    stop = Confidence(error_ppb=100_000_000, faulty_ppm=100_000, replicas_max=2)
    bench, job, poll = court(stop=stop, units=1)
    bench.hear(*poll.closed({ALICE: {0: GOOD}, MALLORY: {0: BAD}}))
    told = unable(bench, bench.effects)
    assert (0, "failed") in states(told)
    ended = bench.node.ended[job]
    assert ended.failures == ((0, "2 replicas gave 2 different answers"),)


# ---- restarts --------------------------------------------------------------------------------


@pytest.mark.parametrize("audited", [True, False])
def test_a_publisher_that_comes_back_still_distrusts_whom_it_caught(audited: bool) -> None:
    bench, _, poll = with_ringers({0: GOOD}, audit_ppm=100_000)
    attend(bench, bench.hear(*poll.closed({who: {1: GOOD} for who in (ALICE, MALLORY)})))
    if audited:
        attend(bench, bench.hear(*poll.closed({BOB: {0: BAD}, MALLORY: {0: BAD}})))
        bench.wait(60)
    again = restarted(bench)
    assert again.state(1) == ("open" if audited else "certified")
    assert again.node.reputations.current == bench.node.reputations.current


def test_an_audit_that_a_crash_cut_off_is_not_forgotten() -> None:
    bench, job, poll = court(units=1, trust=Trust(audit_ppm=100_000))
    bench.hear(*poll.closed({who: {0: BAD} for who in (ALICE, MALLORY)}))
    arrive(bench, job)
    assert only(ef.OpenJob, bench.effects) != []
    again = restarted(bench)
    again.meet(ALICE)
    told = attend(again, list(again.effects))
    told += again.wait(60)
    assert again.node.ended[job].counts == {"settled": 1}
    assert kinds(told) == {(0, ALICE): "failed audit", (0, MALLORY): "failed audit"}
    assert ReputationUpdate(0, ALICE, "failed audit") in moves(told)


@pytest.mark.parametrize(("rows", "audits"), [(60, 6), (1_000, 84), (10_000, 200), (100_000, 316)])
def test_the_own_gpu_alone_gets_a_smaller_sample(rows, audits):
    assert math.ceil(rows / plan.block_units(plan.own_gpu_ppm(rows))) == audits
