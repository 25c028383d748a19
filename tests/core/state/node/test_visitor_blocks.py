"""One address block counts as one voter, shares the claims, and is remembered for its lies."""

from __future__ import annotations

from collections import Counter

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.lies import Lies
from p2pfleet.core.state.job import hand_out, other_voters, visitors
from p2pfleet.core.state.node import gateway_state as blocks
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.codec import encode
from tests.core.bench import Bench, entries, only
from tests.core.samples import (
    ALICE,
    BAD,
    BOB,
    CAROL,
    GOOD,
    NETWORK,
    PAULA,
    WALL_MS,
    Poll,
    manifest,
    peer,
    received,
    seal,
    unseal,
)
from tests.support.core.gateway import answer, handed
from tests.support.core.project import meet

HOME, AWAY, THIRD = "11.0.0.1", "12.0.0.1", "13.0.0.1"
TAB = [peer(f"tab {number}") for number in range(12)]


def gateway(*addresses, lies=(), peers=(PAULA,)):
    bench = Bench(ALICE, slots=0)
    bench.tell(ev.BlocksRestored(bytes(32), lies))
    meet(bench, *peers)
    for tab, address in zip(TAB, addresses, strict=False):
        arrive(bench, tab, address)
    return bench


def arrive(bench, tab, address):
    bench.tell(ev.VisitorReady(tab, f"/ip{6 if ':' in address else 4}/{address}", 2**30, 2**30))


def opened(bench, **terms):
    """Let the tabs start on a job, when every key is eligible for its units."""
    sealed = seal(manifest(**terms))
    job = ms.job_id(sealed)
    bench.tell(received(sealed.signer, sealed))
    bench.tell(ev.JobOpened(job))
    bench.wait(10_000)
    bench.effects.clear()
    bench.tell(ev.TabsAdmitted(job, ""))
    bench.wait(500)
    return job


def holders(bench):
    return [TAB.index(tab) for tab, _ in handed(bench)]


def close(bench, job, tab):
    bench.tell(ev.VisitorGone(tab))
    for unit in list(bench.node.jobs[job].visitors.workers[tab].held):
        bench.tell(ev.FromVisitor(tab, ev.UnitFaulted(job, unit, "killed", "")))


def lie(address, count=1, age_ms=0, publisher=PAULA):
    return Lies(publisher, address.replace(".1", ".0/24"), count, WALL_MS - age_ms)


@pytest.mark.parametrize(
    "pair",
    [(HOME, "11.0.0.9"), (HOME, "::ffff:11.0.0.9"), ("2a00:1:2:3::", "2a00:1:2:4::"), ("", "")],
)
def test_a_block_gets_one_replica_while_another_block_can_vote(pair):
    bench = gateway(*pair, AWAY)
    job = opened(bench, units=4)
    bench.wait(4_000)
    assert max(Counter(unit for tab, unit in handed(bench) if tab != TAB[2]).values()) == 1
    close(bench, job, TAB[2])
    for tab, unit in handed(bench):
        if tab != TAB[2]:
            answer(bench, job, tab, unit)
    assert Counter(unit for tab, unit in handed(bench) if tab != TAB[2]) == dict.fromkeys(
        range(4), 2
    )


def test_a_block_waits_for_a_working_volunteer_and_briefly_for_an_idle_one():
    bench = gateway(HOME, HOME, peers=(PAULA, BOB))
    job = opened(bench, units=40)
    answered, bob = 0, Poll(job)[BOB]

    def work(seconds):
        nonlocal answered
        for second in range(seconds):
            for tab, unit in handed(bench)[answered:]:
                answered += 1
                bench.tell(ev.FromVisitor(tab, ev.UnitExecuted(job, unit, GOOD, 100, 10)))
            bench.wait(1_000)
            yield second

    for second in work(20):
        bench.hear(bob.commits({39 - second: GOOD}))
    assert max(Counter(unit for _, unit in handed(bench) if unit < 20).values()) == 1
    list(work(2 * other_voters.SILENCE_MS // 1_000 + 4))
    assert max(Counter(unit for _, unit in handed(bench) if unit < 20).values()) == 2


def test_a_peer_that_only_claims_does_not_hold_up_a_block_for_ever():
    bench = gateway(HOME, HOME)
    job = opened(bench, units=1_000)
    settlement, others = bench.settlement(), other_voters.OtherVoters()
    for at in range(0, settlement.leases.hold_ms + 20_000, 10_000):
        bench.hear(Poll(job)[peer(f"hoarder {at}")].says(ms.Claim((999 - at // 10_000,))))
        others.look(settlement, lambda one: one not in TAB, bench.now)
        assert others.may_vote(settlement, 0, (), bench.now) == (at < settlement.leases.hold_ms)
        bench.wait(10_000)


def test_a_block_that_voted_before_a_restart_gets_no_second_vote():
    before = gateway(HOME)
    job = opened(before, units=1)
    answer(before, job, TAB[0], 0)
    before.wait(30_000)
    stored = tuple(unseal(one.statement) for one in only(ef.SaveVisitor, before.effects))
    sealed = before.node.jobs[job].sealed
    frames = [ev.FrameRestored(unseal(one.frame)) for one in only(ef.SaveFrame, before.effects)]
    restored = ev.JobRestored(sealed, False, "active", None, (), (), visitors=stored)
    bench = Bench(ALICE, slots=0, restore=[restored, *frames])
    bench.tell(ev.BlocksRestored(bytes(32)))
    meet(bench, PAULA)
    arrive(bench, TAB[1], HOME)
    arrive(bench, TAB[2], AWAY)
    opened(bench, units=1)
    assert holders(bench) == [2]


def test_blocks_take_turns_when_units_are_scarce():
    bench = gateway(*[HOME] * 9, AWAY, THIRD)
    opened(bench, units=3, quorum=1)
    assert sorted(holders(bench)) == [0, 9, 10]


def test_one_block_cannot_take_all_places_for_authors(monkeypatch):
    monkeypatch.setattr(hand_out, "AUTHORS_MAX", 8)
    bench = gateway(*[HOME] * 10)
    opened(bench, units=100, quorum=1)
    arrive(bench, TAB[11], AWAY)
    bench.wait(500)
    assert set(holders(bench)) == {*range(6), 11}


def test_only_the_publisher_learns_who_shares_a_block_and_nobody_an_address():
    bench = gateway(HOME, HOME, AWAY, peers=(PAULA, BOB))
    labels = []
    for units in (50, 60):
        job = opened(bench, units=units)
        bench.hear(Poll(job)[BOB].says(ms.Claim((49,))))
        bench.wait(500)
        sends = [one for one in only(ef.Send, bench.effects) if isinstance(one.message, ms.Deliver)]
        told = [(one.peers, getattr(unseal(one.message.sealed), "visitor", None)) for one in sends]
        assert {peers for peers, body in told if type(body) is ms.BlockVisitor} == {(PAULA,)}
        assert (BOB,) in {peers for peers, body in told if type(body) is ms.Visitor}
        assert not any(b"11.0.0" in encode(one.message) for one in sends)
        label = {body.peer: body.block for _, body in told if type(body) is ms.BlockVisitor}
        assert label[TAB[0]] == label[TAB[1]] != label[TAB[2]]
        labels.append(label[TAB[0]])
        for tab, address in zip(TAB, (HOME, HOME, AWAY), strict=False):
            close(bench, job, tab)
            arrive(bench, tab, address)
        bench.tell(received(PAULA, seal(ms.Closure(NETWORK, job, PAULA, False, WALL_MS))))
    assert labels[0] != labels[1]


def test_after_a_lapse_a_new_key_gets_a_claim_only_with_its_answer():
    bench = gateway(HOME)
    job = opened(bench, units=50)
    close(bench, job, TAB[0])
    bench.wait(500)
    bench.effects.clear()
    arrive(bench, TAB[1], AWAY)
    bench.wait(2 * visitors.FIRST_PATIENCE_MS)
    ((_, unit),) = handed(bench)
    assert entries(bench.effects) == [ms.Read((unit,))]
    answer(bench, job, TAB[1], unit)
    bench.wait(1_000)
    said = entries(bench.effects)[1:]
    assert unit in said[0].units
    assert [one.items[0].unit for one in said if isinstance(one, ms.Commit)] == [unit]
    assert len(handed(bench)) > 2


def test_a_tab_that_has_answered_is_on_probation_after_it_reloads():
    bench = gateway(HOME)
    job = opened(bench, units=50)
    answer(bench, job, *handed(bench)[0])
    close(bench, job, TAB[0])
    bench.wait(2_000)
    bench.effects.clear()
    arrive(bench, TAB[0], HOME)
    bench.wait(2_000)
    assert holders(bench) == [0]
    assert not any(isinstance(one, ms.Claim) for one in entries(bench.effects))


def test_after_a_lie_the_blocks_new_keys_wait_and_its_working_tabs_go_on():
    bench = gateway(HOME, HOME)
    job = opened(bench, units=100)
    for tab, unit in handed(bench)[:2]:
        answer(bench, job, tab, unit)
    held = [unit for tab, unit in handed(bench)[2:] if tab == TAB[1]]
    bench.tell(ev.ExcludedReceived(PAULA, job, (TAB[0],)))
    bench.effects.clear()
    arrive(bench, TAB[2], HOME)
    arrive(bench, TAB[3], AWAY)
    answer(bench, job, TAB[1], held[0])
    assert set(holders(bench)) == {1, 3}
    bench.wait(blocks.WAIT_MS)
    assert 2 in holders(bench)

    bench.tell(received(PAULA, seal(ms.Closure(NETWORK, job, PAULA, False, WALL_MS))))
    opened(bench, units=99)
    assert set(holders(bench)) == {1, 2, 3}, "the liar gets nothing in later jobs"


@pytest.mark.parametrize(
    ("known", "waits"),
    [
        (lie(HOME, 4), True),
        (lie(HOME, 4, age_ms=-(10**12)), True),
        (lie(HOME, 99, age_ms=blocks.WAIT_MAX_MS), False),
        (lie(HOME, 4, publisher=CAROL), False),
    ],
    ids=["lately", "the clock was ahead", "the wait has a limit", "another publisher"],
)
def test_lies_from_before_a_restart_delay_new_keys(known, waits):
    bench = gateway(HOME, lies=(known,))
    opened(bench)
    assert bool(handed(bench)) != waits


@pytest.mark.parametrize(("age_ms", "together"), [(60_000, False), (blocks.REMEMBERED_MS, True)])
def test_blocks_that_have_lied_count_as_one_for_a_day(age_ms, together):
    lies = (lie(HOME, age_ms=age_ms), lie(AWAY, age_ms=age_ms))
    bench = gateway(HOME, AWAY, THIRD, "14.0.0.1", lies=lies)
    opened(bench, units=1)
    assert holders(bench) == ([0, 1] if together else [0, 2])


def test_blocks_that_have_lied_count_apart_if_they_are_most():
    bench = gateway(HOME, AWAY, THIRD, lies=(lie(HOME, age_ms=60_000), lie(AWAY, age_ms=60_000)))
    opened(bench, units=1)
    assert holders(bench) == [0, 1]


def test_lies_during_one_wait_count_once_and_a_day_ends_them():
    memory, block, counts = blocks.VisitorBlocks(), "11.0.0.0/24", []
    for tab, at in zip(TAB, (0, 1, 5_000, 24_999, 25_000, 25_000 + 86_400_000), strict=False):
        memory.note_lie(PAULA, tab, block, at)
        counts.append(memory.count(PAULA, block, at))
    assert counts == [1, 1, 2, 2, 3, 1]
    assert memory.current(25_000 + 2 * 86_400_000) == []


def test_a_ban_is_no_lie():
    bench = gateway(HOME)
    job = opened(bench)
    bench.tell(ev.BannedReceived(PAULA, job, (TAB[0],)))
    bench.tell(ev.ExcludedReceived(PAULA, job, (TAB[0],)))
    assert bench.node.gateway.blocks.lies == {}


def test_a_visitors_lie_voids_its_unsettled_votes_in_all_jobs_of_the_publisher():
    bench = Bench(PAULA, slots=0)
    meet(bench, ALICE, BOB)
    first, second = bench.publish(units=8), bench.publish(units=9)
    bench.wait(10_000)
    for job in (first, second):
        bench.tell(received(ALICE, seal(ms.Visitor(NETWORK, job, TAB[0], ALICE))))
    bench.hear(*Poll(second).closed({TAB[0]: {0: BAD}, BOB: {0: BAD}}), source=ALICE)
    unit = bench.node.jobs[second].settlement.units[0]
    assert unit.state == "certified"
    poll = Poll(first)
    made = [poll[TAB[0]].commits({0: GOOD}, held=BAD), poll[BOB].commits({0: GOOD})]
    bench.hear(*made, *(poll[one.author].reveals(one, made) for one in made), source=ALICE)
    (ref,) = {one.ref for one in only(ef.Fetch, bench.effects) if one.job == first}
    bench.tell(ev.BlobArrived(first, ref))
    bench.wait(5_000)
    assert (unit.state, unit.voters_for) == ("open", (BOB,))
