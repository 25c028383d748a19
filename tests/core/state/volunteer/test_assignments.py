"""Assignments and work stealing: what a volunteer executes at once, and what only after a sync."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.rules.claims import rank
from p2pfleet.core.rules.terms import TRUSTED_STOP
from p2pfleet.core.state.job.outbox import FLUSH_MAX_MS
from p2pfleet.core.state.volunteer.assignments import (
    SYNC_MIN_MS,
    SYNC_UNANSWERED_MS,
    Assignments,
    ExpectedWorkers,
)
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, entries, execute, executed_units, only, working
from tests.core.samples import (
    GOOD,
    PAULA,
    SAMPLE,
    Voter,
    manifest,
    peer,
    seal,
    snapshot,
    unseal,
)

SALT = manifest().salt
FIRST, SECOND, THIRD = sorted(map(peer, "abc"), key=lambda who: rank(SALT, 0, who))


def opened(me, units=1, answers=True):
    """One of three volunteers, which has caught up. From now on the test answers its syncs."""
    bench = Bench(me)
    bench.meet(PAULA, *(who for who in (FIRST, SECOND, THIRD) if who != me))
    job = unseal(seal(manifest(units=units)))
    bench.tell(ev.ManifestReceived(PAULA, job))
    bench.synced = answers
    bench.tell(ev.JobOpened(job.job))
    bench.synced = False
    return bench, job


def syncs(effects):
    return [send for send in only(ef.Send, effects) if isinstance(send.message, ms.Sync)]


def answer(bench, who, frames=None):
    """Answer the last sync: ``who`` has written so many frames, or does not take part."""
    request = syncs(bench.effects)[-1].message
    written = None if frames is None else ms.AuthorPosition(who, 1, frames)
    return bench.tell(ev.SyncAnswered(who, ms.Synced(request.job, request.number, written)))


@pytest.mark.parametrize(("me", "started"), [(FIRST, [0]), (SECOND, [0]), (THIRD, [])])
def test_the_two_lowest_ranks_execute_a_unit_at_once(me, started):
    bench, _ = opened(me)
    assert executed_units(bench.effects) == started


def test_a_volunteer_takes_all_its_assigned_units_before_it_steals():
    bench, job = opened(FIRST, units=30)
    workers = (FIRST, SECOND, THIRD)
    for who in workers[1:]:
        bench.node.jobs[job.job].participants.join(who)
    mine = {n for n in range(30) if max(workers, key=lambda who: rank(SALT, n, who)) != FIRST}
    while running := sorted(bench.volunteer().started()):
        execute(bench, job, running[0], wall_ms=60_000)
        bench.wait(FLUSH_MAX_MS)
    assert set(executed_units(bench.effects)) == mine
    assert 0 < len(mine) < 30
    assert bench.volunteer().held, "it has claimed a unit of the others"


def test_a_stolen_unit_starts_when_everybody_ahead_has_answered_the_claim():
    bench, _ = opened(THIRD)
    told = bench.wait(60)
    (sync,) = syncs(told)
    assert set(sync.peers) == {FIRST, SECOND, PAULA}
    assert told.index(only(ef.SaveFrame, told)[0]) < told.index(sync), "the claim goes first"
    assert executed_units(answer(bench, FIRST, 0)) == []
    assert executed_units(answer(bench, SECOND)) == [0]


def test_a_thief_that_collides_with_both_owners_executes_nothing():
    bench, job = opened(THIRD)
    bench.wait(60)
    for who in (FIRST, SECOND):  # the answers overtake the frames that they speak of
        answer(bench, who, 1)
    for who in (FIRST, SECOND):
        bench.hear(Voter(who, job.job).says(ms.Claim((0,))))
    assert ms.Release((0,)) in entries(bench.wait(SYNC_UNANSWERED_MS))
    assert executed_units(bench.effects) == []


def test_a_peer_that_does_not_answer_delays_one_steal_and_then_has_no_turn():
    bench, job = opened(THIRD)
    bench.wait(60)
    answer(bench, FIRST)
    assert executed_units(bench.wait(SYNC_MIN_MS - 100)) == []
    assert executed_units(bench.wait(100)) == [0]
    bench.tell(ev.UnitUnavailable(job.job, 0, "nobody has it"))
    assert executed_units(bench.wait(2_000)) == [0]


def test_a_thief_waits_longer_where_even_the_first_answer_is_slow():
    bench, _ = opened(THIRD)
    bench.wait(1_000)
    answer(bench, PAULA)
    assert executed_units(bench.wait(4_900)) == []
    assert executed_units(bench.wait(100)) == [0]


def test_a_thief_does_not_wait_for_peers_that_have_left():
    bench, _ = opened(THIRD)
    bench.wait(60)
    bench.tell(ev.PeerDisconnected(FIRST))
    assert executed_units(answer(bench, SECOND)) == [0]


def test_a_volunteer_that_joins_hears_the_earlier_claims_before_it_takes_its_turn():
    bench, job = opened(FIRST, answers=False)
    for who in (SECOND, THIRD):
        answer(bench, who, 1)
        bench.hear(Voter(who, job.job).says(ms.Claim((0,))))
    assert entries(bench.wait(1_000)) == []
    assert executed_units(bench.effects) == []


def test_the_answer_to_a_sync_covers_a_claim_that_has_not_been_sent_yet():
    bench, job = working()
    (send,) = only(ef.Send, bench.tell(ev.SyncRequested(PAULA, ms.Sync(job.job, 0, 7))))
    written = ms.AuthorPosition(bench.node.me, bench.incarnation, 1)
    assert send == ef.Send((PAULA,), ms.Synced(job.job, 7, written))


def test_a_sync_is_answered_for_an_unknown_job_but_not_to_a_stranger():
    bench, request = Bench(), ms.Sync(SAMPLE.job, 4_000, 7)
    assert bench.tell(ev.SyncRequested(PAULA, request)) == []
    bench.meet(PAULA)
    told = bench.tell(ev.SyncRequested(PAULA, request))
    assert told == [ef.Send((PAULA,), ms.Synced(SAMPLE.job, 7, None))]


def test_the_wait_for_a_first_answer_doubles_while_none_comes_and_recovers():
    assignments, now, waits = Assignments(THIRD), 0, []
    assignments.expect(0, ExpectedWorkers(connected=(FIRST, SECOND)))
    for answered in (False, False, False, False, True, False):
        assignments.wait_for(0, [FIRST], [0], now)
        barrier = assignments.barriers[assignments.count]
        waits.append(barrier.ends_at - now)
        if answered:
            assignments.answered(FIRST, ms.Synced(SAMPLE.job, assignments.count, None), now + 10)
        now = barrier.ends_at
        assert assignments.passed(lambda *_: True, now) == [0]
    assert waits == [12_000, 24_000, 48_000, 90_000, 90_000, 12_000]


@pytest.mark.parametrize(
    ("checks", "units", "joins"), [(0, 40, False), (1, 40, True), (0, 3, True)]
)
def test_a_third_newcomer_joins_a_unit_only_if_it_has_no_other_work(checks, units, joins):
    assert joins_claimants((FIRST, SECOND), checks, units) == joins


def joins_claimants(newcomers, checks, units):
    bench, job = working(units=units, stop=TRUSTED_STOP)
    records = {THIRD: 10} | ({bench.node.me: checks} if checks else {})
    bench.tell(ev.SnapshotReceived(PAULA, snapshot(records)))
    bench.wait(15_000)
    held = list(bench.volunteer().held)
    unit = next(n for n in reversed(bench.volunteer().selector.order) if n not in held)
    bench.hear(*(Voter(who, job.job).says(ms.Claim((unit,))) for who in newcomers))
    for number in held:
        bench.tell(ev.UnitExecuted(job.job, number, GOOD, 100, 10_000))
    bench.wait(1_000)
    return unit in bench.volunteer().held


@pytest.mark.parametrize(
    ("checks", "units", "joins"), [(20, 40, False), (1, 40, True), (20, 3, True)]
)
def test_a_trusted_volunteer_overtakes_a_newcomer_only_if_it_has_no_other_work(
    checks, units, joins
):
    assert joins_claimants((FIRST,), checks, units) == joins


@pytest.mark.parametrize(
    ("checks", "units", "lease_s", "waited_s", "joins"),
    [
        (20, 40, 180, 15, False),
        (20, 40, 180, 31, True),
        (20, 2, 180, 15, True),
        (1, 40, 180, 15, True),
        (20, 40, 120, 15, True),
    ],
    ids=["leaves it", "neglected", "no other work", "newcomer", "short batch"],
)
def test_a_trusted_volunteer_leaves_the_second_vote_on_a_long_batch_to_newcomers(
    checks, units, lease_s, waited_s, joins
):
    bench, job = working(units=units, stop=TRUSTED_STOP, lease_ms=1000 * lease_s)
    bench.tell(ev.SnapshotReceived(PAULA, snapshot({bench.node.me: checks})))
    bench.wait(15_000)
    volunteer = bench.volunteer()
    bench.settlement().drafting, volunteer.batch = True, 64
    unit, first = volunteer.selector.order[-1], Voter(FIRST, job.job)
    bench.hear(commit := first.commits({unit: GOOD}), first.reveals(commit))
    bench.wait(1000 * waited_s)
    for number in [n for n in volunteer.held if n != unit]:
        execute(bench, job, number, 100_000)
    bench.wait(1_000)
    assert (unit in volunteer.held) == joins
