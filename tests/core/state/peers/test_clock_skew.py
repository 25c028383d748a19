"""Clocks that differ: two minutes are taken, more are told to the owner, liars move nothing."""

from __future__ import annotations

import msgspec
import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.model.job import Effort
from p2pfleet.core.model.network import CLOCK_SKEW_MS
from p2pfleet.core.state.peers.clock_skew import FRESH_MS, PEERS_MAX, ClockSkew
from p2pfleet.core.wire.messages import Closure, Hello, JobsSummary, PeerRecord, Sealed, job_id
from tests.core.bench import Bench, only, restarted
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    DAY_MS,
    MALLORY,
    PAULA,
    WALL_MS,
    manifest,
    peer,
    received,
    record,
    seal,
    unseal,
)

MINUTE_MS = 60_000


def hello(bench: Bench, other: PeerId, ahead_ms: int) -> None:
    """A peer whose clock is so far ahead says hello with a record that is half a minute old."""
    issued = WALL_MS + ahead_ms - FRESH_MS // 2
    said = msgspec.structs.replace(
        record(other).record, issued_ms=issued, expires_ms=issued + 3_600_000, sequence=issued
    )
    bench.tell(ev.PeerConnected(other))
    bench.tell(ev.HelloReceived(other, unseal(seal(said))))


def bench_at_start() -> Bench:
    bench = Bench()
    bench.now = Millis(5_000)
    return bench


@pytest.mark.parametrize("ahead_ms", [-CLOCK_SKEW_MS, CLOCK_SKEW_MS])
def test_manifests_and_records_of_a_clock_two_minutes_off_are_taken(ahead_ms: int) -> None:
    bench = bench_at_start()
    hello(bench, PAULA, ahead_ms)
    assert bench.node.membership.here(PAULA)
    job = seal(manifest(issued_ms=WALL_MS + ahead_ms, lasts_ms=10 * MINUTE_MS))
    bench.tell(received(PAULA, job))
    assert len(bench.node.jobs) == 1


def test_a_clock_that_is_off_by_minutes_is_told_once_three_peers_agree() -> None:
    bench = bench_at_start()
    for other in (BOB, CAROL, PAULA):
        assert "set it" not in bench.node.skew.warning
        hello(bench, other, -5 * MINUTE_MS)
    warning = bench.node.skew.warning
    assert warning.startswith("this machine's clock is 5 min ahead of its peers': set it")
    assert warning.endswith("reject each other's messages")


def test_peers_that_this_node_refuses_for_their_clocks_count_as_well() -> None:
    bench = bench_at_start()
    for other in (BOB, CAROL, PAULA):
        hello(bench, other, 3 * 60 * MINUTE_MS)
        assert not bench.node.membership.here(other)
    assert "is 3 h behind its peers'" in bench.node.skew.warning


def test_a_minority_of_liars_moves_nothing() -> None:
    bench = bench_at_start()
    for other in (BOB, CAROL, PAULA):
        hello(bench, other, 0)
    for name in ("liar-1", "liar-2"):
        hello(bench, peer(name), 60 * MINUTE_MS)
    hello(bench, MALLORY, 0)
    assert bench.node.skew.ahead_ms == 0
    assert bench.node.skew.warning == ""


def test_what_is_remembered_of_clocks_is_bounded_and_a_peer_counts_once() -> None:
    skew = ClockSkew()
    for number in range(3 * PEERS_MAX):
        skew.take(peer(f"one-{number}"), WALL_MS, WALL_MS)
        skew.take(BOB, WALL_MS, WALL_MS)
    assert len(skew.heard) == PEERS_MAX


def test_a_clock_that_was_set_is_taken_up_without_a_restart_and_the_warning_ends() -> None:
    bench = bench_at_start()
    for other in (BOB, CAROL, PAULA):
        hello(bench, other, -5 * MINUTE_MS)
    told = bench.tell(ev.ClockSet(WALL_MS - bench.now - 5 * MINUTE_MS))
    assert bench.node.skew.warning == ""
    assert bench.node.wall_ms(bench.now) == WALL_MS - 5 * MINUTE_MS
    (signed,) = (effect.body for effect in only(ef.Sign, told))
    assert isinstance(signed, PeerRecord)
    assert signed.issued_ms == WALL_MS - 5 * MINUTE_MS
    assert signed.sequence > WALL_MS - 1  # or nobody would take it for newer


def test_who_meets_a_node_hears_a_record_that_is_fresh() -> None:
    bench = Bench(me=ALICE)
    bench.meet(BOB)
    bench.wait(10 * MINUTE_MS)
    told = bench.tell(ev.PeerConnected(CAROL))
    hellos = [
        send.message
        for send in only(ef.Send, told)
        if isinstance(send.message, Hello) and CAROL in send.peers
    ]
    (said,) = (unseal(each.record).record for each in hellos)
    assert bench.node.wall_ms(bench.now) - said.issued_ms <= FRESH_MS
    assert not any(BOB in send.peers for send in only(ef.Send, told)), "it has met Bob before"
    again = bench.tell(ev.PeerConnected(peer("dave")))
    assert only(ef.Sign, again) == []  # it is fresh for the next as well


def test_records_for_newcomers_do_not_put_off_the_one_for_everybody() -> None:
    bench = Bench(me=ALICE)
    due = bench.node.record_at
    bench.wait(10 * MINUTE_MS)
    assert only(ef.Sign, bench.tell(ev.PeerConnected(CAROL)))
    assert bench.node.record_at == due


def set_clock(bench: Bench, ahead_ms: int) -> list:
    """Set the node's wall clock so far ahead of the true time."""
    return bench.tell(ev.ClockSet(WALL_MS - 5_000 + ahead_ms))


def sent(effects: list, kind: type) -> list[PeerId]:
    return [p for s in only(ef.Send, effects) if isinstance(s.message, kind) for p in s.peers]


def started_later(bench: Bench, by_ms: int) -> Bench:
    """The same node, started again with a wall clock that shows so much more."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("tests.core.bench.WALL_MS", WALL_MS + by_ms)
        return restarted(bench)


@pytest.mark.parametrize(
    ("ahead_ms", "words"), [(-3 * DAY_MS, "3 days behind"), (30 * DAY_MS, "30 days ahead of")]
)
def test_a_single_peer_names_the_clock_and_is_present_as_soon_as_it_is_corrected(ahead_ms, words):
    bench = bench_at_start()
    set_clock(bench, ahead_ms)
    hello(bench, BOB, 0)
    assert bench.node.membership.present() == ()
    assert f"{words} its peers': check both" in bench.node.clock_fault
    told = set_clock(bench, 0)
    assert bench.node.membership.present() == (BOB,)
    assert bench.node.skew.warning == ""
    messages = [type(send.message) for send in only(ef.Send, told)]
    assert messages.index(Hello) < messages.index(JobsSummary)  # else the peer ignores it


def test_a_peer_whose_clock_was_corrected_is_sent_the_hello_that_it_ignored():
    bench = bench_at_start()
    hello(bench, BOB, -3 * DAY_MS)
    assert sent(bench.tell(ev.HelloReceived(BOB, record(BOB))), Hello) == [BOB]
    assert sent(bench.tell(ev.HelloReceived(BOB, record(BOB))), Hello) == []


def test_the_warning_ends_when_the_only_peer_with_another_clock_leaves():
    bench = bench_at_start()
    hello(bench, BOB, -3 * DAY_MS)
    bench.tell(ev.PeerDisconnected(BOB))
    assert bench.node.skew.warning == ""


def test_a_repeated_hello_does_not_pass_for_a_slow_clock():
    bench = bench_at_start()
    bench.meet(BOB)
    bench.wait(20 * MINUTE_MS)
    bench.tell(ev.HelloReceived(BOB, record(BOB)))
    assert bench.node.skew.warning == ""


def test_a_peer_that_restarts_after_its_clock_was_ahead_replaces_its_record():
    bench = bench_at_start()
    old = msgspec.structs.replace(record(BOB).record, sequence=WALL_MS + 30 * DAY_MS)
    new = msgspec.structs.replace(old, sequence=WALL_MS, issued_ms=old.issued_ms + 1000, slots=7)
    bench.tell(ev.PeerConnected(BOB))
    for said in (old, new):
        bench.tell(ev.HelloReceived(BOB, unseal(seal(said))))
    assert bench.node.membership.records[BOB] == new


@pytest.mark.parametrize("peers", [(), (BOB,), (BOB, CAROL, PAULA)])
@pytest.mark.parametrize("at_start", [False, True])
def test_a_clock_30_days_ahead_ends_no_job_and_fails_no_unit(peers, at_start):
    bench = bench_at_start()
    job = bench.publish(effort=Effort(deadline_ms=WALL_MS + DAY_MS // 2))
    if at_start:
        bench = started_later(bench, 30 * DAY_MS)
    else:
        set_clock(bench, 30 * DAY_MS)
    for other in peers:
        hello(bench, other, 0)
    bench.wait(10 * MINUTE_MS)
    set_clock(bench, 0)
    bench.wait(MINUTE_MS)
    assert job in bench.node.jobs
    assert {bench.state(unit) for unit in range(10)} == {"open"}


def test_a_job_that_expired_during_a_stop_ends_when_a_peer_confirms_the_clock():
    bench = bench_at_start()
    job = bench.publish()
    bench = started_later(bench, 2 * DAY_MS)
    bench.wait(MINUTE_MS)
    assert job in bench.node.jobs
    hello(bench, BOB, 2 * DAY_MS + MINUTE_MS)
    bench.wait(1)
    assert bench.node.ended[job].state == "expired"


@pytest.mark.parametrize("peers", [(), (MALLORY,)])
def test_neither_solitude_nor_a_liar_keeps_a_job_for_more_than_its_lifetime(peers):
    bench = bench_at_start()
    job = bench.publish(lasts_ms=10 * MINUTE_MS)
    set_clock(bench, DAY_MS)
    for other in peers:
        hello(bench, other, -30 * DAY_MS)
    bench.wait(10 * MINUTE_MS + 1)
    assert bench.node.ended[job].state == "expired"


def test_a_jump_forward_and_back_does_not_let_an_ended_job_start_again():
    bench = bench_at_start()
    bench.meet(PAULA)
    sealed = seal(manifest())
    bench.tell(received(PAULA, sealed))
    closure = Closure(bench.node.network, job_id(sealed), PAULA, True, WALL_MS)
    bench.tell(received(PAULA, seal(closure)))
    set_clock(bench, 30 * DAY_MS)
    bench.wait(MINUTE_MS)
    set_clock(bench, 0)
    bench.tell(received(PAULA, sealed))
    assert bench.node.jobs == {}


def offered(bench: Bench, lasts_ms: int) -> tuple[JobId, Sealed]:
    sealed = seal(manifest(lasts_ms=lasts_ms))
    bench.tell(received(BOB, sealed))
    return job_id(sealed), sealed


@pytest.mark.parametrize("peers", [(), (BOB,), (BOB, CAROL, PAULA)])
@pytest.mark.parametrize("at_start", [False, True])
@pytest.mark.parametrize("ahead_ms", [5 * MINUTE_MS, 29 * MINUTE_MS, 31 * MINUTE_MS, 400 * DAY_MS])
def test_a_job_lives_its_whole_time_however_far_the_clock_is_ahead(ahead_ms, at_start, peers):
    bench = bench_at_start()
    job, _ = offered(bench, 30 * MINUTE_MS)
    if at_start:
        bench = started_later(bench, ahead_ms)
    else:
        set_clock(bench, ahead_ms)
    for other in peers:
        hello(bench, other, 0)
    bench.wait(30 * MINUTE_MS - 2_000)
    assert job in bench.node.jobs
    bench.wait(4_000)
    assert bench.node.ended[job].state == "expired"


def test_a_job_that_came_late_ends_when_the_peers_clocks_reach_its_expiry():
    bench = bench_at_start()
    bench.meet(BOB)
    bench.wait(20 * MINUTE_MS)
    job, _ = offered(bench, 30 * MINUTE_MS)
    set_clock(bench, 8 * MINUTE_MS)
    bench.wait(9 * MINUTE_MS)
    assert job in bench.node.jobs
    bench.wait(MINUTE_MS + 1)
    assert job in bench.node.ended


def test_setting_the_clock_again_and_again_does_not_prolong_a_job():
    bench = bench_at_start()
    job, _ = offered(bench, 10 * MINUTE_MS)
    for days in (1, 2):
        set_clock(bench, days * DAY_MS)
        hello(bench, MALLORY, -30 * DAY_MS)
        bench.wait(5 * MINUTE_MS + 1)
    assert job in bench.node.ended


@pytest.mark.parametrize("restarts", [False, True])
def test_a_corrected_clock_takes_back_a_job_that_it_had_ended(restarts):
    bench = bench_at_start()
    job, sealed = offered(bench, DAY_MS)
    set_clock(bench, 2 * DAY_MS)
    hello(bench, MALLORY, 2 * DAY_MS)  # as wrong as this clock
    bench.wait(11_000)
    assert bench.node.ended[job].state == "expired"
    if restarts:
        bench = restarted(bench)
    else:
        set_clock(bench, 0)
    bench.wait(11_000)
    assert job not in bench.node.ended
    assert only(ef.SaveJob, bench.tell(received(BOB, sealed)))
    assert job in bench.node.jobs
