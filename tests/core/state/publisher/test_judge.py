"""The publisher judges its own job: audits, ringers, who is believed, and who is not."""

from __future__ import annotations

from typing import Any

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.job import Trust
from p2pfleet.core.model.needs import class_need
from p2pfleet.core.model.record import MILLI, Record
from p2pfleet.core.rules.audit import optional_checks
from p2pfleet.core.rules.certificate import check_certificate
from p2pfleet.core.rules.reputation import served
from p2pfleet.core.state.publisher.judge import COMPARED_AT_ONCE
from p2pfleet.core.wire import messages as ms
from tests.core.bench import (
    Bench,
    arrive,
    entries,
    executed_units,
    frames,
    moves,
    only,
    publishing,
    restarted,
    states,
)
from tests.core.judge_bench import (
    ALL,
    SECRET,
    attend,
    counts_of,
    court,
    foreigner,
    kinds,
    with_ringers,
)
from tests.core.samples import (
    ALICE,
    BAD,
    BOB,
    CAROL,
    CONSENT,
    DAVE,
    GOOD,
    MALLORY,
    OUTPUT_BYTES,
    UGLY,
    Poll,
    digest,
    peer,
)
from tests.support.core.votes import caught


def valid(bench: Bench, number: int) -> bool:
    """Whether the unit's certificate holds for anybody, by the frames that were saved."""
    (job,) = bench.node.jobs.values()
    certificate = bench.unit(number).certificate
    assert certificate is not None
    return check_certificate(job.manifest, job.id, certificate, frames(bench), {}) is None


# ---- audits ----------------------------------------------------------------------------------


def test_an_audit_that_agrees_settles_the_unit_at_once_and_its_voters_pass() -> None:
    bench, _, poll = court(trust=ALL)
    told = attend(bench, bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {0: GOOD}})))
    told += bench.wait(60)
    assert ms.Audit(0, GOOD) in entries(told)
    assert bench.state(0) == "settled"
    assert kinds(told) == {(0, ALICE): "audited", (0, BOB): "audited"}
    assert valid(bench, 0)


def test_an_audit_settles_against_a_wrong_certificate_and_costs_its_voters_everything() -> None:
    bench, _, poll = court(trust=ALL)
    told = attend(bench, bench.hear(*poll.closed({ALICE: {0: BAD}, MALLORY: {0: BAD}})))
    told += bench.wait(60)
    assert ms.Audit(0, GOOD) in entries(told)
    assert states(told)[-2:] == [(0, "certified"), (0, "settled")]
    certificate = bench.unit(0).certificate
    assert certificate is not None
    assert (certificate.digest, certificate.votes) == (GOOD, ())
    assert kinds(told) == {(0, ALICE): "failed audit", (0, MALLORY): "failed audit"}
    assert bench.node.reputations.record(MALLORY) == Record(0, 1, catches=1)
    assert valid(bench, 0)


def test_before_anybody_is_blamed_the_answers_are_compared() -> None:
    bench, job, poll = court(trust=ALL)
    bench.hear(*poll.closed({ALICE: {0: BAD}, MALLORY: {0: BAD}}))
    arrive(bench, job)
    bench.tell(ev.JobOpened(job))
    told = bench.tell(ev.UnitExecuted(job, 0, GOOD, OUTPUT_BYTES, 100))
    (compare,) = only(ef.Compare, told)
    assert (compare.candidate.sha256, compare.own) == (BAD, GOOD)
    assert compare.sources == (), "it is here, and nobody learns that it was drawn"
    assert moves([*told, *bench.wait(60_000)]) == []
    assert moves(bench.tell(ev.Compared(job, 0, BAD, GOOD, "different"))) != []


def test_an_audit_within_the_tolerance_confirms_the_answer_that_the_volunteers_gave() -> None:
    bench, _, poll = court(trust=ALL, comparison=Tolerance())
    told = bench.hear(*poll.closed({ALICE: {0: BAD}, BOB: {0: BAD}}))
    told = [*attend(bench, told, verdict=lambda one, two: "same"), *bench.wait(60)]
    assert ms.Audit(0, BAD) in entries(told)
    assert kinds(told) == {(0, ALICE): "audited", (0, BOB): "audited"}
    assert bench.state(0) == "settled"


@pytest.mark.parametrize(("audit_ppm", "move"), [(1_000_000, "differed"), (0, None)])
def test_a_near_answer_of_another_class_lowers_no_record(audit_ppm, move) -> None:
    bench, _, poll = court(trust=Trust(audit_ppm=audit_ppm))
    foreigner(bench, CAROL)
    said = {CAROL: {0: UGLY}} | {who: {0: GOOD} for who in (ALICE, BOB, DAVE)}
    told = bench.hear(*poll.closed(said), source=ALICE)
    told = attend(bench, told, verdict=lambda one, two: "near")
    assert (kinds(told)[0, ALICE], kinds(told).get((0, CAROL))) == ("audited", move)
    assert bench.node.reputations.record(CAROL) == Record()


@pytest.mark.parametrize("foreign", [True, False])
def test_a_near_result_is_replaced_and_counts_whatever_its_voters_class(foreign) -> None:
    bench, _, poll = court(trust=ALL)
    foreigner(bench, *((ALICE, BOB) if foreign else ()))
    told = bench.hear(*poll.closed({ALICE: {0: UGLY}, BOB: {0: UGLY}}))
    attend(bench, told, verdict=lambda one, two: "near")
    assert counts_of(bench.publisher().judge.settling.tally) == AuditTally(
        executed=1, wrong=1, findings=1
    )
    assert bench.unit(0).certificate.digest == GOOD
    assert bench.node.reputations.record(ALICE) == Record()


@pytest.mark.parametrize("declared_first", [True, False])
def test_a_job_for_one_class_counts_no_voter_that_declares_another(declared_first) -> None:
    bench, job, poll = publishing(votes=(), trust=Trust(audit_ppm=100_000), units=100)
    need = class_need(CONSENT.capability.numeric_class)
    bench.tell(ev.InputsKnown(job, (), needs=(need,)))
    foreigner(bench, *((DAVE,) if declared_first else ()))
    attend(bench, bench.hear(*poll.closed({who: {0: GOOD} for who in (ALICE, DAVE)}), source=ALICE))
    assert bench.state(0) == ("open" if declared_first else "certified")
    foreigner(bench, DAVE)
    bench.wait(60)
    assert (bench.state(0), list(bench.settlement().excluded)) == ("open", [DAVE])
    assert bench.node.reputations.record(DAVE) == Record()


def test_a_possible_tie_is_a_penalty_only_within_the_publishers_own_numeric_class() -> None:
    for verdict in ("discrete", "unavailable"):
        bench, _, poll = court(trust=ALL)
        bench.meet(MALLORY)
        foreigner(bench, DAVE)
        said = {who: {0: GOOD} for who in (ALICE, BOB, *(peer(str(n)) for n in range(3)))}
        told = bench.hear(*poll.closed({**said, MALLORY: {0: BAD}, DAVE: {0: UGLY}}), source=ALICE)
        told = attend(bench, told, verdict=lambda one, two, verdict=verdict: verdict)
        assert (kinds(told)[0, MALLORY], kinds(told)[0, DAVE]) == ("failed audit", "differed")
        assert bench.node.reputations.record(DAVE) == Record()
        assert list(bench.settlement().excluded) == [MALLORY]


@pytest.mark.parametrize(
    ("endorsed", "gone", "kind"),
    [(GOOD, True, None), (GOOD, False, "failed audit"), (BAD, True, "differed")],
)
def test_a_voter_that_endorsed_the_right_answer_and_left_is_no_mismatch(endorsed, gone, kind):
    bench, _, poll = publishing(votes=(), comparison=Tolerance(), trust=ALL)
    bench.hear(*poll.closed({ALICE: {0: endorsed}, BOB: {0: UGLY}}))
    told = bench.hear(poll[BOB].says(ms.Endorse(0, 1, bench.unit(0).votes[BOB][0].ref, endorsed)))
    if gone:
        bench.tell(ev.PeerDisconnected(BOB))
    told = attend(bench, told, verdict=lambda *two: "unavailable" if UGLY in two else "different")
    assert (bench.state(0), kinds(told).get((0, BOB))) == ("settled", kind)


def test_the_outputs_that_a_voter_takes_with_it_count_once_for_each_departure() -> None:
    bench, _, poll = court(units=13, trust=ALL)
    for first in range(0, 12, 4):
        assert not bench.settlement().excluded
        bench.meet(BOB)
        group = range(first, first + 4)
        said = {who: dict.fromkeys(group, GOOD) for who in (ALICE, CAROL, DAVE)}
        told = bench.hear(*poll.closed({**said, BOB: dict.fromkeys(group, UGLY)}), source=ALICE)
        bench.tell(ev.PeerDisconnected(BOB))
        told = attend(bench, told, verdict=lambda *two: "unavailable")
        assert [kind for (_, who), kind in kinds(told).items() if who == BOB] == ["differed"]
        bench.wait(100)
    assert list(bench.settlement().excluded) == [BOB]


def test_a_liar_that_claims_another_class_is_excluded_after_three_mismatches() -> None:
    bench, _, poll = court(trust=ALL)
    foreigner(bench, MALLORY)
    for unit in range(3):
        assert not bench.settlement().excluded
        said = {ALICE: {unit: GOOD}, BOB: {unit: GOOD}, CAROL: {unit: GOOD}, MALLORY: {unit: BAD}}
        attend(bench, bench.hear(*poll.closed(said)), verdict=lambda one, two: "discrete")
    assert list(bench.settlement().excluded) == [MALLORY]
    assert list(restarted(bench).settlement().excluded) == [MALLORY]


def test_nobody_knows_of_an_audit_before_it_has_ended() -> None:
    bench, _, poll = court(trust=ALL)
    bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {0: GOOD}}))
    arrive(bench, next(iter(bench.node.jobs)))
    assert entries(bench.wait(60_000)) == []


def test_a_vote_for_bytes_that_were_not_committed_to_is_taken_off_the_record() -> None:
    bench, job, poll = court()
    made = poll[ALICE].commits({0: GOOD})
    copied = poll[MALLORY].commits({0: GOOD}, held=BAD)
    bench.hear(
        made, copied, poll[ALICE].reveals(made, [copied]), poll[MALLORY].reveals(copied, [made])
    )
    assert bench.state(0) == "certified"
    told = arrive(bench, job)
    assert kinds(told) == {(0, MALLORY): "false commitment"}
    assert bench.state(0) == "open"


def test_an_output_that_is_gone_when_commitments_are_opened_is_fetched_again() -> None:
    bench, job, _ = publishing()
    bench.prompt = False
    (check,) = only(ef.CheckCommitments, arrive(bench, job))
    asked = tuple((item.unit, item.attempt, item.peer) for item in check.items)
    told = bench.tell(ev.CommitmentsChecked(job, GOOD, (), (), asked))
    assert bench.publisher().judge.outputs.checking == {}
    assert only(ef.Fetch, told) == [], "not at once: it may be the disk's fault"
    (fetch,) = only(ef.Fetch, bench.wait(5_000))
    assert (fetch.ref.sha256, sorted(fetch.sources)) == (GOOD, sorted((ALICE, BOB)))
    (check,) = only(ef.CheckCommitments, bench.tell(ev.BlobArrived(job, fetch.ref)))
    bench.prompt = True
    bench.tell(bench.checked(check))
    assert bench.state(0) == "settled"
    assert bench.publisher().judge.outputs.checking == {}


def test_a_peer_that_is_not_served_wins_its_vote_back_by_right_answers() -> None:
    bench, _, poll = court(trust=ALL, units=20)
    bench.node.reputations.restore(ef.RecordRow("any", MALLORY, Record(0, 4)))
    assert not served(bench.node.reputations.record(MALLORY))
    for unit in range(4):
        said = {who: {unit: GOOD} for who in (ALICE, BOB, MALLORY)}
        told = attend(bench, bench.hear(*poll.closed(said)))
        assert kinds(told)[unit, MALLORY] == "audited"
    assert served(bench.node.reputations.record(MALLORY))


# ---- ringers ---------------------------------------------------------------------------------


def test_ringers_catch_those_who_agree_on_a_wrong_answer() -> None:
    bench, _, poll = with_ringers({0: GOOD})
    told = attend(bench, bench.hear(*poll.closed({ALICE: {0: BAD}, MALLORY: {0: BAD}})))
    told += bench.wait(60)
    assert only(ef.Execute, told) == [], "its answer is known"
    assert ms.Audit(0, GOOD) in entries(told)
    assert kinds(told) == {(0, ALICE): "failed ringer", (0, MALLORY): "failed ringer"}
    certificate = bench.unit(0).certificate
    assert certificate is not None
    assert (bench.state(0), certificate.digest) == ("settled", GOOD)


def test_who_answers_a_ringer_rightly_passes_a_check() -> None:
    bench, _, poll = with_ringers({0: GOOD})
    told = attend(bench, bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {0: GOOD}})))
    assert kinds(told) == {(0, ALICE): "ringer", (0, BOB): "ringer"}
    assert bench.node.reputations.record(ALICE) == Record(1, 0, MILLI, own=1)


def test_ringers_stay_hidden_until_the_job_ends_and_are_opened_then() -> None:
    bench, _, poll = with_ringers({0: GOOD}, units=2)
    told = attend(bench, bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {0: GOOD}})))
    told += bench.wait(60_000)
    assert [type(entry) for entry in entries(told)] == [ms.Audit]
    told = attend(
        bench, bench.hear(*poll.closed({ALICE: {1: BAD}, BOB: {1: BAD}})), lambda unit: BAD
    )
    opened = [entry for entry in entries(told) if isinstance(entry, ms.OpenRingers)]
    assert opened == [ms.OpenRingers(SECRET, (ms.Ringer(0, GOOD),))]
    signed = [type(effect.body) for effect in only(ef.Sign, told)]
    assert signed.index(ms.Frame) < signed.index(ms.Closure)


# ---- who is caught ---------------------------------------------------------------------------


def test_a_wrong_result_reopens_everything_unsettled_from_its_voters() -> None:
    bench, _, told = caught()
    assert [bench.state(unit) for unit in (0, 1, 2)] == ["settled", "open", "settled"]
    assert (1, "open") in states(told)
    assert bench.settlement().missing(1, (), bench.now) == 1


def test_volunteers_are_told_who_is_excluded_at_once_and_with_what_is_wanted() -> None:
    bench, poll, told = caught()
    message = ms.Excluded(poll.job, tuple(sorted((BOB, MALLORY))))
    assert message in [each.message for each in only(ef.Send, told) if ALICE in each.peers]
    later = [each.message for each in only(ef.Send, bench.wait(8_000))]
    assert message in later
    assert ms.Wanted(poll.job, (1,)) in later


def test_a_caught_key_counts_for_nothing_in_the_job_also_after_a_restart() -> None:
    first, poll, _ = caught()
    for bench in (restarted(first), first):
        assert bench.state(1) == "open"
        assert set(bench.settlement().excluded) == {BOB, MALLORY}
    told = bench.hear(*poll.closed({who: {3: UGLY} for who in (BOB, MALLORY)}))
    assert (bench.state(3), only(ef.Fetch, told)) == ("open", [])


def test_the_answers_of_a_caught_key_are_not_fetched_for_comparison() -> None:
    bench, _, poll = court(trust=ALL)
    bench.meet(MALLORY)
    for unit, compared in ((0, 1), (1, 0)):
        said = {MALLORY: {unit: UGLY}, ALICE: {unit: GOOD}, BOB: {unit: GOOD}, CAROL: {unit: GOOD}}
        told = attend(bench, bench.hear(*poll.closed(said)))
        assert bench.state(unit) == "settled"
        assert bool(only(ef.Compare, told)) == compared


def test_caught_keys_use_up_no_replicas() -> None:
    bench, _, poll = publishing(votes=(), replicas_max=3, trust=ALL)
    liars = {peer(f"liar {n}"): digest(f"lie {n}") for n in range(3)}
    bench.meet(*liars)
    said = {who: {0: lie, 1: lie} for who, lie in liars.items()}
    told = attend(bench, bench.hear(*poll.closed(said)))
    assert executed_units(told) == [0]
    assert (bench.state(1), bench.settlement().missing(1, (), bench.now)) == ("open", 2)


def test_a_lie_after_a_good_record_costs_all_of_it() -> None:
    bench, _, poll = with_ringers(dict.fromkeys(range(6), GOOD))
    for unit in range(5):
        said = {MALLORY: {unit: GOOD}, BOB: {unit: GOOD}}
        attend(bench, bench.hear(*poll.closed(said)))
    assert bench.node.reputations.record(MALLORY).checks == 4, "a little of each is forgotten"
    attend(bench, bench.hear(*poll.closed({MALLORY: {5: BAD}, ALICE: {5: BAD}})))
    assert bench.node.reputations.record(MALLORY).checks == 0


def test_a_proved_penalty_stays_however_many_volunteers_are_wrong() -> None:
    bench, _, poll = publishing(votes=(), units=20, trust=ALL)
    liars = [peer(f"liar {n}") for n in range(16)]
    for unit in range(8):
        pair = liars[2 * unit : 2 * unit + 2]
        bench.meet(*pair)
        attend(bench, bench.hear(*poll.closed({who: {unit: BAD} for who in pair})))
    for node in (bench.node, restarted(bench).node):
        assert [node.reputations.record(who) for who in liars] == [Record(0, 1, catches=1)] * 16


# ---- disputes and failures -------------------------------------------------------------------


def test_an_outvoted_volunteer_is_vindicated_by_execution() -> None:
    bench, _, poll = publishing(votes=(), units=100)
    said = {ALICE: {0: GOOD}, MALLORY: {0: BAD}, DAVE: {0: BAD}}
    bench.meet(MALLORY, DAVE)
    told = attend(bench, bench.hear(*poll.closed(said)))
    assert ms.Audit(0, GOOD) in entries(told)
    assert kinds(told) == {
        (0, ALICE): "audited",
        (0, MALLORY): "failed audit",
        (0, DAVE): "failed audit",
    }


def test_fresh_keys_get_a_limited_number_of_executions_and_nobody_is_blamed_without_one() -> None:
    bench, _, poll = publishing(votes=(), units=40)
    told = []
    for unit in range(30):
        said = {peer(str(unit)): {unit: BAD}, ALICE: {unit: GOOD}, BOB: {unit: GOOD}}
        told += attend(bench, bench.hear(*poll.closed(said)))
    assert executed_units(told) == list(range(optional_checks(40)))
    assert [bench.state(unit) for unit in range(30)] == ["settled"] * 30
    assert bench.node.reputations.record(peer("29")) == Record()
    said = {ALICE: {30: GOOD}, DAVE: {30: BAD}, MALLORY: {30: BAD}}
    bench.meet(DAVE, MALLORY)
    told = attend(bench, bench.hear(*poll.closed(said)))
    assert ms.Audit(30, GOOD) in entries(told), "who has passed a check is always heard"


def test_one_key_that_disputes_every_unit_costs_one_execution_and_few_downloads() -> None:
    bench, _, poll = publishing(votes=(), units=61)
    bench.seasoned(ALICE, BOB, MALLORY)
    right, junk = dict.fromkeys(range(60), GOOD), {n: digest(str(n)) for n in range(60)}
    told = attend(bench, bench.hear(*poll.closed({MALLORY: junk, ALICE: right, BOB: right})))
    assert len(only(ef.Execute, told)) == 1
    assert len(only(ef.Compare, told)) <= COMPARED_AT_ONCE + 1
    assert bench.settlement().count("settled") == 60


def report_failures(bench: Bench, poll: Poll, units: range) -> list[Any]:
    reports = [ms.Failure(unit, 0, "model: no") for unit in units]
    return bench.hear(*(poll[who].says(ms.Claim(tuple(units)), *reports) for who in (ALICE, BOB)))


def test_a_unit_fails_only_when_the_publishers_own_execution_fails() -> None:
    bench, job, poll = publishing(votes=(), units=1)
    report_failures(bench, poll, range(1))
    assert executed_units(bench.tell(ev.JobOpened(job))) == [0]
    bench.tell(ev.UnitFaulted(job, 0, "wall", "this machine is busy"))
    assert bench.state(0) == "open", "bad luck here confirms nothing"
    bench.tell(ev.UnitFaulted(job, 0, "memory", "too much"))
    assert bench.node.ended[job].failures == ((0, "memory: too much"),)


def test_false_failure_reports_fail_nothing_and_cost_three_executions() -> None:
    bench, _, poll = publishing(votes=(), units=8)
    told = attend(bench, report_failures(bench, poll, range(8)))
    assert len(executed_units(told)) == 3
    assert bench.settlement().tally == {"certified": 0, "settled": 3}
    assert set(bench.settlement().excluded) == {ALICE, BOB}
    assert bench.node.reputations.record(ALICE) == Record(), "its machine may be too small"


def test_answers_that_are_near_are_no_dispute() -> None:
    bench, _, poll = publishing(votes=(), units=20)
    said = {ALICE: {0: GOOD}, BOB: {0: GOOD}, CAROL: {0: BAD}}
    told = attend(bench, bench.hear(*poll.closed(said)), verdict=lambda one, two: "near")
    assert only(ef.Execute, told) == []
    assert kinds(told) == {(0, ALICE): "matched", (0, BOB): "matched"}
