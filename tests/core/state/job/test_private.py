"""Private jobs: who gets the key of a unit, who never does, and what happens without keys."""

from __future__ import annotations

from typing import Any

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.rules.claims import rank
from p2pfleet.core.state.job.private import PATIENCE_MS, READERS_A_REPLICA
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.views.idle import absent_key_holders, idle_reason
from tests.core.bench import Bench, entries, executed_units, only, restarted
from tests.core.cluster import Cluster
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    DAVE,
    GOOD,
    MALLORY,
    OUTPUT_BYTES,
    PAULA,
    Poll,
    manifest,
    peer,
    seal,
    unseal,
)
from tests.support.core.fleet import check_ledger, finish, fleet, torment
from tests.support.core.private_jobs import BOX, ask, given, private

# ---- at the publisher ------------------------------------------------------------------------


def test_a_key_is_given_for_a_claim_once_it_is_written_down_who_has_it() -> None:
    bench, job, poll = private()
    assert given(ask(bench, job, ALICE, 0, 1)) == {}, "it has no claim"
    bench.hear(poll[ALICE].says(ms.Claim((0, 1))))
    told = ask(bench, job, ALICE, 1, 2, 0, 999_999)
    (gift,) = only(ef.GiveKeys, told)
    salt = bench.settlement().manifest.salt
    assert gift == ef.GiveKeys(job, ALICE, BOX, (0, 1), salt)
    (saved,) = only(ef.SaveKeysGiven, told)
    assert saved.rows == (ef.KeyGiven(0, ALICE), ef.KeyGiven(1, ALICE))
    assert told.index(saved) < told.index(gift)
    again = ask(bench, job, ALICE, 0)
    assert given(again) == {ALICE: (0,)}, "an answer may be lost"
    assert only(ef.SaveKeysGiven, again) == []


def test_a_claim_that_was_given_back_or_has_lapsed_opens_nothing() -> None:
    bench, job, poll = private()
    bench.hear(poll[ALICE].says(ms.Claim((0, 1))), poll[ALICE].says(ms.Release((0,))))
    assert given(ask(bench, job, ALICE, 0, 1)) == {ALICE: (1,)}
    bench.wait(bench.settlement().manifest.lease_ms + 1)
    assert given(ask(bench, job, ALICE, 0, 1)) == {}


def test_who_was_not_chosen_gets_no_key_and_its_claims_keep_nobody_out() -> None:
    bench, job, poll = private(ALICE, BOB, quorum=1)
    bench.hear(poll[MALLORY].says(ms.Claim((0,))), poll[ALICE].says(ms.Claim((0,))))
    assert given(ask(bench, job, MALLORY, 0)) == {}
    assert given(ask(bench, job, ALICE, 0)) == {ALICE: (0,)}


def test_of_too_many_claims_on_a_unit_those_of_the_first_ranks_get_the_key() -> None:
    bench, job, poll = private(quorum=2)
    everybody = (ALICE, BOB, CAROL, DAVE)
    bench.hear(*(poll[who].says(ms.Claim((0,))) for who in everybody))
    reading = [who for who in everybody if given(ask(bench, job, who, 0))]
    salt = bench.settlement().manifest.salt
    assert sorted(reading) == sorted(sorted(everybody, key=lambda who: rank(salt, 0, who))[:2])


def test_nobody_needs_the_key_of_a_unit_that_is_decided() -> None:
    bench, job, poll = private(quorum=1)
    bench.hear(poll[BOB].says(ms.Claim((0,))))
    bench.hear(*poll.closed({ALICE: {0: GOOD}}))
    assert bench.state(0) == "certified"
    assert given(ask(bench, job, BOB, 0)) == {}


def test_a_publisher_that_does_not_know_whom_it_chose_gives_nothing_and_looks_it_up() -> None:
    bench, job, poll = private(ALICE)
    bench.hear(poll[ALICE].says(ms.Claim((0,))))
    assert given(ask(bench, job, ALICE, 0))
    # The table is lost: it said who was chosen.
    again = restarted(bench)
    again.meet(ALICE)
    again.hear(Poll(job)[ALICE].says(ms.Claim((0, 1))))
    told = ask(again, job, ALICE, 0)
    assert given(told) == {}
    assert len(only(ef.OpenJob, told)) == 1
    again.tell(ev.InputsKnown(job, (), (ALICE,)))
    again.tell(ev.JobOpened(job))
    told = ask(again, job, ALICE, 0)
    assert given(told) == {ALICE: (0,)}
    assert only(ef.SaveKeysGiven, told) == [], "it remembers who has it"


def test_a_unit_that_too_many_have_read_without_an_answer_is_run_by_its_publisher() -> None:
    bench, job, _ = private(quorum=1, replicas_max=1, lease_ms=1_000)
    for number in range(READERS_A_REPLICA + 1):
        who = peer(f"reader {number}")
        bench.meet(who)
        bench.hear(Poll(job)[who].says(ms.Claim((0,))))
        told = ask(bench, job, who, 0)
        assert bool(given(told)) == (number < READERS_A_REPLICA)
        opened = only(ef.OpenJob, told)
        bench.wait(1_100)
    assert opened
    assert executed_units(bench.tell(ev.JobOpened(job))) == [0]
    bench.tell(ev.UnitExecuted(job, 0, GOOD, OUTPUT_BYTES, 10))
    bench.wait(100)
    assert bench.state(0) == "settled"


# ---- at a volunteer --------------------------------------------------------------------------


def volunteering(**how: Any) -> tuple[Bench, JobId]:
    bench = Bench()
    bench.meet(PAULA, BOB)
    job = unseal(seal(manifest(**how)))
    bench.tell(ev.ManifestReceived(PAULA, job))
    bench.tell(ev.InputsKnown(job.job, (), ()))
    bench.tell(ev.JobOpened(job.job))
    return bench, job.job


def asked(effects: list[Any]) -> list[int]:
    assert {each.peer for each in only(ef.AskKeys, effects)} <= {PAULA}
    return [unit for each in only(ef.AskKeys, effects) for unit in each.units]


def test_keys_are_asked_for_right_behind_the_claim_and_again_until_they_come() -> None:
    bench, job = volunteering()
    told = bench.wait(60)
    claimed = executed_units(bench.effects)
    assert asked(told) == sorted(claimed)
    sent = next(n for n, each in enumerate(told) if isinstance(each, ef.Send))
    assert sent < next(n for n, each in enumerate(told) if isinstance(each, ef.AskKeys))
    assert asked(bench.wait(900)) == []
    assert asked(bench.wait(200)) == sorted(claimed)
    first, *others = sorted(claimed)
    assert only(ef.Unlock, bench.tell(ev.KeysReceived(PAULA, job, (first,), bytes(80))))
    assert asked(bench.wait(1_100)) == others


def test_keys_from_anybody_else_are_refused_and_those_of_other_units_passed_over() -> None:
    bench, job = volunteering()
    bench.wait(60)
    (report,) = only(ef.Report, bench.tell(ev.KeysReceived(BOB, job, (0,), bytes(80))))
    assert isinstance(report.verdict, Reject)
    idle = next(unit for unit in range(10) if unit not in executed_units(bench.effects))
    assert bench.tell(ev.KeysReceived(PAULA, job, (idle,), bytes(80))) == []


def test_units_are_given_back_when_the_publisher_leaves_and_taken_again_when_it_is_back() -> None:
    bench, job = volunteering()
    bench.wait(60)
    first, *others = sorted(executed_units(bench.effects))
    bench.tell(ev.KeysReceived(PAULA, job, (first,), bytes(80)))
    bench.tell(ev.PeerDisconnected(PAULA))
    told = bench.wait(5_000)
    assert [each for each in entries(told) if isinstance(each, ms.Release)] == [
        ms.Release(tuple(others))
    ], "what has its key goes on"
    assert executed_units(told) == []
    assert executed_units(bench.meet(PAULA))


def test_a_volunteer_seeks_the_publisher_and_says_that_it_lacks_it() -> None:
    bench, _ = volunteering()
    assert absent_key_holders(bench.node) == []
    bench.tell(ev.PeerDisconnected(PAULA))
    bench.wait(5_000)
    assert [one.whom for one in bench.node.peer_targets] == [(PAULA,)]
    assert "needs a connection to its publisher" in idle_reason(bench.node)


def test_a_publisher_that_never_answers_keeps_no_unit_from_others() -> None:
    bench, _ = volunteering()
    claimed = tuple(sorted(executed_units([*bench.effects, *bench.wait(60)])))
    told = bench.wait(PATIENCE_MS + 1_000)
    assert ms.Release(claimed) in entries(told)


def test_a_request_that_crossed_the_last_vote_is_forgotten_when_no_key_comes() -> None:
    bench, job = volunteering(units=4)
    bench.wait(60)
    bench.meet(CAROL)
    decided = tuple(range(4))
    bench.hear(*Poll(job).closed({who: dict.fromkeys(decided, GOOD) for who in (BOB, CAROL)}))
    assert set(map(bench.state, decided)) == {"certified"}
    told = bench.tell(ev.WantedReceived(PAULA, job, decided))
    assert asked(told + bench.wait(2 * PATIENCE_MS))
    assert asked(bench.wait(5 * PATIENCE_MS)) == []
    assert asked(bench.tell(ev.WantedReceived(PAULA, job, (3,))) + bench.wait(5_000))


def test_units_whose_keys_did_not_come_do_not_keep_a_volunteer_from_others() -> None:
    bench, _ = volunteering()
    assert set(asked(bench.wait(12 * PATIENCE_MS))) == set(range(10))


def test_one_more_volunteer_gets_the_key_of_a_unit_whose_output_is_lost() -> None:
    bench, job, poll = private(lease_ms=600_000)
    told = bench.hear(*poll.closed({who: {0: GOOD} for who in (ALICE, BOB)}))
    bench.hear(*(poll[who].says(ms.Claim((0,))) for who in (CAROL, DAVE)))
    assert given(ask(bench, job, CAROL, 0)) == {}
    for _ in range(12):
        for fetch in only(ef.Fetch, told):
            bench.tell(ev.BlobFailed(job, fetch.ref, "its voters were cancelled"))
        told = bench.wait(1_000)
    assert given(ask(bench, job, CAROL, 0) + ask(bench, job, DAVE, 0)) == {CAROL: (0,)}


# ---- together --------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(6))
def test_a_private_job_completes_in_bad_weather_and_keys_go_only_where_they_may(seed: int) -> None:
    """That no key is given without a claim, or before it is written down, the cluster asserts."""
    cluster = fleet(seed, liars=1, loss=0.1, doubled=0.1)
    chosen = tuple(sorted(peer(name) for name in ("alice", "bob", "carol", "erin")))
    job = cluster.publish("paula", chosen, units=20, quorum=2)
    torment(cluster, job, ("paula", "alice", "bob"), 4)
    finish(cluster, job)
    readers = cluster["paula"].disk.keys_given[job]
    assert {who for _, who in readers} <= set(chosen)
    assert {unit for unit, _ in readers} == set(range(20))
    assert cluster["dave"].executed == []


def test_without_its_publisher_nothing_of_a_private_job_is_run() -> None:
    cluster = Cluster(seed=5)
    cluster.add("paula", slots=0)
    for name in ("alice", "bob", "carol"):
        cluster.add(name)
    job = cluster.publish("paula", (), units=60, quorum=2)
    cluster.wait(1_500)
    cluster.kill("paula")
    cluster.wait(10_000)
    ran = [len(machine.executed) for machine in cluster.machines.values()]
    cluster.wait(60_000)
    assert [len(machine.executed) for machine in cluster.machines.values()] == ran
    assert 0 < sum(ran) < 120
    cluster.start("paula")
    finish(cluster, job)
    check_ledger(cluster, job)
