"""Test trusted voters in a task: earning trust, being audited, and being caught."""

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.job import RunOptions, Trust
from p2pfleet.core.model.record import MILLI, Record
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.rules import audit
from p2pfleet.core.rules.certificate import check_certificate
from p2pfleet.core.rules.terms import TASK_STOP, TRUSTED_STOP
from p2pfleet.core.state.publisher.stalls import STALLED_MS
from p2pfleet.core.state.voting.grants import Grants
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.views.peers import record_view
from tests.core.bench import Bench, arrive, executed_units, only, restarted
from tests.core.judge_bench import attend, foreigner, kinds
from tests.core.samples import (
    ALICE,
    BAD,
    BOB,
    CAROL,
    PAULA,
    WALL_MS,
    Poll,
    manifest,
    peer,
    seal,
    unseal,
)
from tests.support.core.votes import agrees, answer, lie, vote

TRUSTED = Record(agreed=40, milli=40 * MILLI, own=40)
VOUCHED_FOR = Record(agreed=40, milli=40 * MILLI)
CAUGHT = Record(agreed=40, contradicted=1)
ROWS, RARE, EVERY_BATCH = 10, 100, 100_000


def publisher(alice=None, caught_ms=0):
    rows = (ef.RecordRow("any", ALICE, alice, caught_ms),) if alice else ()
    bench = Bench(PAULA, slots=0, restore=[ev.RecordsRestored(rows)])
    bench.meet(ALICE, BOB, CAROL)
    bench.screens = False
    return bench


def task(bench, units=400, audit_ppm=RARE, stop=TRUSTED_STOP, **how):
    """Publish a task of batches; return its state and its voters."""
    bench.wait(10)
    snapshot = bench.node.snapshot_for("any") if stop else None
    trust = Trust(audit_ppm=audit_ppm, snapshot=snapshot and snapshot.hash)
    issued_ms = bench.node.wall_ms(bench.now)
    job = bench.publish(units=units, stop=stop, trust=trust, issued_ms=issued_ms, **how)
    counts = (1,) * (ROWS * units)
    bench.tell(ev.RowsKnown(job, RowLayout(counts, counts, step=1, task=True), ROWS))
    bench.tell(ev.InputsKnown(job, (), options=RunOptions(ROWS, len(counts))))
    settlement = bench.node.jobs[job].settlement
    for who in (ALICE, BOB, CAROL):
        settlement.grants.setdefault(who, Grants()).committed += 10_000
    return settlement, Poll(job)


def alone(bench, poll, units, **how):
    told = [one for unit in units for one in vote(bench, poll, [unit], voters=(ALICE,), **how)]
    return told + attend(bench, bench.wait(2_500), answer, check=agrees)


def catch(bench, poll, unit=0):
    vote(bench, poll, [unit], voters=(ALICE,), said=lambda _: BAD, check=lie("different"))


def status(bench):
    return record_view(bench.node.reputations, ALICE, bench.node.wall_ms(bench.now))["status"]


@pytest.mark.parametrize(
    ("record", "before", "checks"),
    [(None, "newcomer", 11), (VOUCHED_FOR, "newcomer", 10)],
)
def test_a_lone_volunteer_earns_trust_by_whole_batches(record, before, checks, monkeypatch):
    monkeypatch.setattr(audit, "REPEATED_PERCENT", 0)
    bench = publisher(record)
    settlement, poll = task(bench)
    assert status(bench) == before
    assert executed_units(alone(bench, poll, range(30))) == list(range(checks))
    assert (settlement.count("certified"), status(bench)) == (30 - checks, "trusted")


def test_two_newcomers_earn_trust_by_single_rows():
    bench = publisher()
    _, poll = task(bench)
    told = [one for unit in range(30) for one in vote(bench, poll, [unit])]
    assert (executed_units(told), status(bench)) == ([], "trusted")
    assert sum(len(check.items) for check in only(ef.CheckItems, told)) == 11


def test_units_of_one_row_earn_trust_on_all_cores():
    bench = publisher()
    job = bench.publish(units=400, stop=TRUSTED_STOP, trust=Trust(audit_ppm=RARE))
    bench.tell(ev.RowsKnown(job, RowLayout((1,) * 400, (1,) * 400, step=1, task=True), 0))
    bench.tell(ev.JobOpened(job, 3))
    bench.screens = True
    bench.hear(*Poll(job).closed({who: {n: answer(n) for n in range(4)} for who in (BOB, CAROL)}))
    assert len(executed_units(arrive(bench, job))) == 3


@pytest.mark.parametrize(("record", "signed"), [(TRUSTED, False), (None, True)])
def test_checks_of_a_trusted_voter_need_no_new_snapshot(record, signed):
    bench = publisher(record)
    settlement, poll = task(bench, audit_ppm=EVERY_BATCH)
    bench.hear(poll[BOB].says(ms.Claim((399,))))
    alone(bench, poll, range(3))
    before, checks = settlement.snapshot, bench.node.reputations.record(ALICE).checks
    alone(bench, poll, range(3, 8))
    assert bench.node.reputations.record(ALICE).checks > checks
    assert (settlement.snapshot != before) == signed


def test_newcomers_go_on_after_all_known_volunteers_have_left():
    bench = publisher(TRUSTED)
    settlement, poll = task(bench)
    assert executed_units(vote(bench, poll, [0], voters=(BOB, CAROL))) == [0]
    bench.wait(2_500)
    assert executed_units(vote(bench, poll, [1], voters=(BOB, CAROL))) == []
    assert settlement.units[1].state == "certified"


def test_fresh_keys_cannot_make_the_publisher_execute_the_job():
    bench = publisher()
    _, poll = task(bench)
    told = [one for n in range(60) for one in vote(bench, poll, [n], voters=(peer(str(n)),))]
    assert len(executed_units(told)) == 41


def test_a_trusted_key_cannot_vouch_for_another(monkeypatch):
    monkeypatch.setattr(audit, "newcomer_checks", lambda rows: 0)
    bench = publisher(TRUSTED)
    settlement, poll = task(bench, units=30)
    vote(bench, poll, range(30))
    assert settlement.count("settled") == 30
    assert bench.node.reputations.record(BOB).checks == 1, "the one audit"


def test_a_visitor_needs_a_second_signature_whatever_its_record():
    bench = publisher(TRUSTED)
    settlement, poll = task(bench, audit_ppm=EVERY_BATCH)
    settlement.gateways[ALICE] = CAROL
    assert executed_units(alone(bench, poll, [0])) == []
    assert (settlement.units[0].state, settlement.missing(0, (), bench.now)) == ("open", 1)
    vote(bench, poll, [1])
    bench.wait(2_500)
    assert (settlement.units[1].state, settlement.checks(ALICE)) == ("certified", 9)


def repeated(secret):
    bench = publisher(TRUSTED)
    _, poll = task(bench)
    bench.publisher().judge.settling.sampling_secret = secret
    told = [e for n in range(0, 400, 20) for e in vote(bench, poll, range(n, n + 20), (ALICE,))]
    return set(executed_units(told))


def test_a_secret_twentieth_of_single_votes_is_executed_again():
    one, two, three = map(repeated, (b"1", b"2", b"3"))
    assert 40 <= len(one) + len(two) + len(three) <= 80
    assert len(one & two) < 5


def test_second_executions_fall_with_the_record_only_while_the_publisher_is_behind():
    checks = (10, 20, 32, 10**6)
    assert [audit.repeated_ppm(one, True) for one in checks] == [10_000, 2_500, 1_000, 1_000]
    assert {audit.repeated_ppm(one, False) for one in checks} == {50_000}
    assert [audit.is_behind(repeats, 100, 8) for repeats in (23, 24)] == [False, True]
    assert [audit.is_behind(repeats, 480_000, 4) for repeats in (1, 2)] == [False, True]


@pytest.mark.parametrize("kind", ["any", "task:generate", "named by a user"])
@pytest.mark.parametrize("terms", [{}, {"stop": None, "quorum": 1}])
def test_a_caught_key_never_decides_alone_again(kind, terms):
    reformed = Record(agreed=9_000, milli=320 * MILLI, own=9_000)
    rows = ef.RecordRow(kind, ALICE, reformed, 1, 1), ef.RecordRow("any", ALICE, reformed)
    bench = Bench(PAULA, slots=0, restore=[ev.RecordsRestored(rows)])
    bench.meet(ALICE, BOB)
    bench.screens = False
    settlement, poll = task(bench, **terms)
    alone(bench, poll, range(60))
    assert (status(bench), settlement.suffices(ALICE)) == ("on probation", False)
    assert all(unit.certificate is None or unit.audit for unit in settlement.units.values())
    vote(bench, poll, [99])
    assert len(settlement.units[99].certificate.votes) == 2


def test_a_catch_takes_away_the_trust_of_other_kinds_also_after_a_restart():
    rows = tuple(
        ef.RecordRow(kind, ALICE, TRUSTED) for kind in ("any", "task:embed", "named by a user")
    )
    bench = Bench(PAULA, slots=0, restore=[ev.RecordsRestored(rows)])
    bench.meet(ALICE)
    bench.screens = False
    catch(bench, task(bench, audit_ppm=EVERY_BATCH)[1])
    for standing in (bench.node.reputations, restarted(bench).node.reputations):
        assert standing.record(ALICE, "task:embed") == Record(agreed=40, catches=1)
        assert standing.gate("task:embed", 10).probation == {ALICE}
    assert bench.node.reputations.listed("task:embed") == ()
    assert bench.node.reputations.record(ALICE, "named by a user") == TRUSTED


def test_the_last_of_10_000_trusted_voters_signs_alone_and_its_certificate_verifies(monkeypatch):
    monkeypatch.setattr(audit, "REPEATED_PERCENT", 0)
    better = Record(agreed=50, milli=50 * MILLI, own=50)
    rows = [ef.RecordRow("any", one, better) for one in (BOB, *map(peer, map(str, range(9_998))))]
    restored = ev.RecordsRestored((*rows, ef.RecordRow("any", ALICE, TRUSTED)))
    bench = Bench(PAULA, slots=0, restore=[restored])
    bench.meet(ALICE, BOB)
    bench.screens = False
    settlement, poll = task(bench)
    assert executed_units(alone(bench, poll, [0]) + vote(bench, poll, [1])) == []
    pages = [unseal(one.snapshot) for one in only(ef.SaveSnapshot, bench.effects)]
    frames = [unseal(one.frame) for one in only(ef.SaveFrame, bench.effects)]
    evidence = {one.hash: one for one in frames}, {one.hash: one for one in pages}
    assert (len(pages), len(settlement.weights)) == (14, 10_000)
    for unit in (0, 1):
        certificate = settlement.units[unit].certificate
        assert (
            check_certificate(settlement.manifest, settlement.job, certificate, *evidence) is None
        )
    assert sorted(settlement.units[1].votes_for) == [0, 50], "one page weighs a unit"
    told = bench.tell(ev.FramesSummaryReceived(BOB, settlement.job, ()))
    sent = [one.message for one in only(ef.Send, told)]
    assert sent == [ms.Deliver(page.sealed) for page in pages]
    bench.node.jobs[settlement.job].log(0).entries.update({row.peer: 1 for row in rows})
    assert bench.node.crowd() == 10_000


@pytest.mark.parametrize(("verdict", "after"), [("different", "on probation"), ("near", "trusted")])
def test_a_second_execution_exposes_a_lie_of_any_class_that_audits_miss(verdict, after):
    bench = publisher(TRUSTED)
    foreigner(bench, ALICE)
    settlement, poll = task(bench)
    for unit in range(200):
        if executed_units(vote(bench, poll, [unit], (ALICE,), lambda _: BAD, verdict=verdict)):
            break
    assert status(bench) == after
    assert bench.node.reputations.voids([ALICE], settlement.manifest.issued_ms) == (
        verdict != "near"
    )


def test_a_voter_that_has_left_with_its_output_keeps_its_record():
    bench = publisher(VOUCHED_FOR)
    _, poll = task(bench)
    told = bench.hear(*poll.closed({ALICE: {0: BAD}}))
    bench.tell(ev.PeerDisconnected(ALICE))
    told = attend(bench, told, answer, lambda *_: "unavailable", agrees)
    assert kinds(told) == {(0, ALICE): "differed"}


@pytest.mark.parametrize("restart", [False, True])
def test_a_caught_key_stays_excluded_for_the_whole_task(restart):
    bench = publisher(TRUSTED)
    first, poll = task(bench, audit_ppm=EVERY_BATCH)
    second, later = task(bench, audit_ppm=EVERY_BATCH)
    alone(bench, later, range(15))
    catch(bench, poll)
    bench.wait(5_000)
    if restart:
        now, bench = bench.now, restarted(bench)
        bench.wait(now)
    second, standing = bench.node.jobs[second.job].settlement, bench.node.reputations
    assert (list(second.excluded), second.count("certified")) == ([ALICE], 0)
    assert (standing.record(ALICE).checks, status(bench)) == (0, "on probation")
    (third, _), (other, _) = task(bench), task(bench)
    bench.tell(ev.TaskStarted(third.job, first.manifest.issued_ms))
    assert (list(third.excluded), list(other.excluded)) == ([ALICE], [])
    assert standing.voids([ALICE], second.manifest.issued_ms)
    assert not standing.voids([ALICE, BOB], second.manifest.issued_ms)
    assert not standing.voids([ALICE], other.manifest.issued_ms)


def test_a_key_on_probation_certifies_nothing_alone_at_quorum_one():
    bench = publisher(CAUGHT, caught_ms=WALL_MS - 1)
    settlement, poll = task(bench, stop=None, quorum=1)
    catch(bench, poll)
    assert settlement.units[0].certificate.digest == answer(0)
    assert (bench.publisher().judge.settling.tally.wrong, list(settlement.excluded)) == (1, [ALICE])


@pytest.mark.parametrize(("minutes", "after"), [(59, "ignored"), (60, "on probation")])
def test_a_repaired_machine_with_the_worst_record_votes_again(minutes, after):
    bench = publisher(Record(contradicted=9), caught_ms=WALL_MS - 60_000 * minutes)
    alone(bench, task(bench)[1], range(12))
    assert status(bench) == after


def test_a_trusted_volunteers_failure_report_fails_no_row():
    bench = publisher(TRUSTED)
    settlement, poll = task(bench)
    told = bench.hear(poll[ALICE].says(ms.Claim((0,)), ms.Failure(0, 0, "model: broken")))
    assert executed_units(attend(bench, told, answer, check=agrees)) == [0]
    assert (settlement.units[0].state, status(bench)) == ("settled", "trusted")


@pytest.mark.parametrize("visiting", [False, True])
def test_the_publisher_computes_a_later_part_if_only_a_caught_tab_is_there(visiting):
    caught = ef.RecordRow("any", ALICE, CAUGHT, WALL_MS)
    bench = Bench(PAULA, slots=0, restore=[ev.RecordsRestored((caught,))])
    later, _ = task(bench, units=3)
    bench.tell(ev.TaskStarted(later.job, WALL_MS))
    if visiting:
        bench.tell(ev.VisitorReady(ALICE, "", 2**31, 2**30))
    attend(bench, bench.effects)
    attend(bench, bench.wait(2 * STALLED_MS), answer, check=agrees)
    bench.wait(5_000)
    assert later.count("settled") == (3 if visiting else 0)


# ---- the default rule ------------------------------------------------------------------------


def test_by_default_no_record_lets_a_stranger_decide_alone():
    bench = publisher(Record(agreed=10**6, milli=320 * MILLI, own=10**6))
    settlement, poll = task(bench, stop=TASK_STOP)
    assert executed_units(alone(bench, poll, range(5))) == [], "others may still second it"
    assert (settlement.count("certified"), settlement.missing(0, (), bench.now)) == (0, 1)
    vote(bench, poll, [9], voters=(BOB, CAROL))
    assert settlement.units[9].state == "certified", "two newcomers suffice"
    told = attend(bench, bench.wait(2 * STALLED_MS), answer, check=agrees)
    assert sorted(executed_units(told)) == [*range(5)], "nobody came"


def test_the_publisher_seconds_a_lone_volunteer_at_once_and_catches_its_one_lie():
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE)
    bench.screens = False
    settlement, poll = task(bench, stop=TASK_STOP)
    assert executed_units(alone(bench, poll, range(1, 60))) == [*range(1, 60)]
    catch(bench, poll)
    assert settlement.units[0].certificate.digest == answer(0)
    assert (bench.publisher().judge.settling.tally.wrong, status(bench)) == (1, "on probation")


@pytest.mark.parametrize("stop", [TASK_STOP, TRUSTED_STOP])
@pytest.mark.parametrize(
    ("known", "repeats"),
    [
        (ev.OwnMachinesKnown(gpu=ALICE), range(1)),
        (ev.OwnMachinesKnown(workers=(ALICE,)), range(5, 45)),
    ],
)
def test_an_own_machine_decides_alone_from_its_first_batch_until_it_is_caught(stop, known, repeats):
    bench = publisher()
    bench.tell(known)
    settlement, poll = task(bench, stop=stop)
    told = [e for n in range(0, 380, 20) for e in vote(bench, poll, range(n, n + 20), (ALICE,))]
    assert len(executed_units(told)) in repeats
    assert (settlement.count("open"), status(bench)) == (20, "own machine")
    pages = [unseal(one.snapshot) for one in only(ef.SaveSnapshot, bench.effects)]
    frames = [unseal(one.frame) for one in only(ef.SaveFrame, bench.effects)]
    evidence = {one.hash: one for one in frames}, {one.hash: one for one in pages}
    single = next(
        one.certificate for one in settlement.units.values() if one.certificate and not one.audit
    )
    assert check_certificate(settlement.manifest, settlement.job, single, *evidence) is None
    bench.node.reputations.catch(settlement.job, [ALICE], WALL_MS)
    assert not bench.node.reputations.gate("any", 10).admits([ALICE], ())
    assert bench.node.reputations.snapshot("any") == ()


def test_a_quorum_that_was_asked_for_binds_own_machines_too():
    bench = publisher()
    bench.tell(ev.OwnMachinesKnown(workers=(ALICE,)))
    settlement, poll = task(bench, stop=None, quorum=2)
    alone(bench, poll, range(3))
    assert settlement.count("certified") == 0


def test_a_worker_can_be_named_and_dropped_while_a_task_runs():
    bench = publisher()
    settlement, poll = task(bench, stop=TASK_STOP)
    alone(bench, poll, [0])
    bench.tell(ev.OwnMachinesKnown(gpu=None, workers=(ALICE,)))
    bench.wait(100)
    assert settlement.units[0].certificate is not None
    bench.tell(ev.OwnMachinesKnown())
    alone(bench, poll, [1])
    assert (settlement.units[1].certificate, settlement.suffices(ALICE)) == (None, False)


@pytest.mark.parametrize(
    "ends", [lambda job: ev.OwnCoresSet(job, 0), lambda job: ev.PublisherLeaving(job, PAULA)]
)
def test_no_peer_hears_of_a_withheld_job_until_its_publisher_wants_volunteers(ends):
    bench, sealed = publisher(), seal(manifest(units=200))
    job, before = JobId(sealed.hash), len(bench.effects)
    bench.tell(ev.JobWithheld(job))
    bench.tell(ev.ManifestReceived(PAULA, unseal(sealed)))
    bench.tell(ev.OwnCoresSet(job, 2))
    bench.tell(ev.JobsSummaryReceived(ALICE, (), ()))
    bench.wait(600_000)

    def announced():
        told = bench.effects[before:]
        sent = [one for one in only(ef.Send, told) if one.message == ms.Deliver(sealed)]
        return bool(sent), ef.Gossip(sealed) in told

    assert (job in bench.node.jobs, announced()) == (True, (False, False))
    bench.tell(ends(job))
    assert announced() == (True, True)
