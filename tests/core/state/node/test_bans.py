"""Bans: exclusions that a publisher's user orders, and can lift."""

from __future__ import annotations

from typing import Any

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire.messages import Banned, Claim, Excluded, Wanted
from p2pfleet.runtime.views.idle import idle_reason
from tests.core.bench import Bench, execute, executed_units, only, publishing, working
from tests.core.samples import ALICE, BOB, CAROL, GOOD, MALLORY, PAULA, Poll
from tests.support.core.votes import caught


def ban(bench: Bench, *volunteers: PeerId) -> list[Any]:
    return bench.tell(ev.BansChanged(volunteers))


def sent_to(peer: PeerId, effects: list[Any], *kinds: type) -> list[Any]:
    sends = [one for one in only(ef.Send, effects) if peer in one.peers]
    return [one.message for one in sends if isinstance(one.message, kinds)]


def test_a_ban_reopens_unsettled_units_and_lifting_it_certifies_them_again() -> None:
    bench, job, _ = publishing()
    assert bench.state(0) == "certified"
    told = ban(bench, BOB)
    assert bench.state(0) == "open"
    for peer in (ALICE, BOB):
        assert sent_to(peer, told, Banned, Excluded)[:2] == [
            Banned(job, (BOB,)),
            Excluded(job, (BOB,)),
        ]
    assert Wanted(job, (0,)) in sent_to(ALICE, told + bench.wait(8_000), Wanted)
    told = ban(bench)
    assert bench.state(0) == "certified"
    assert sent_to(BOB, told, Banned, Excluded) == [Banned(job, ())]


def test_forwarded_frames_of_a_banned_key_count_for_nothing_in_a_later_job() -> None:
    bench = Bench(PAULA, slots=0, restore=[ev.BansChanged((MALLORY,))])
    bench.meet(ALICE, BOB)
    poll = Poll(bench.publish())
    bench.hear(*poll.closed({who: {0: GOOD} for who in (ALICE, MALLORY)}), source=ALICE)
    assert bench.state(0) == "open"
    bench.hear(*poll.closed({who: {1: GOOD} for who in (ALICE, BOB)}), source=ALICE)
    assert bench.state(1) == "certified"


def test_banned_visitors_and_those_of_a_banned_gateway_do_not_count() -> None:
    for bans, gateway in ((ev.BansChanged((), (BOB,)), PAULA), (ev.BansChanged((CAROL,)), CAROL)):
        bench, _, _ = publishing()
        bench.tell(bans)
        bench.settlement().gateways[BOB] = gateway
        bench.wait(2_000)
        assert bench.state(0) == "open"


def test_each_connection_is_told_once_and_nobody_before_the_first_ban() -> None:
    bench, job, poll = publishing()
    bench.wait(5_000)
    assert sent_to(ALICE, bench.effects, Banned) == []
    told = ban(bench, MALLORY) + bench.wait(30_000)
    assert sent_to(ALICE, told, Banned) == [Banned(job, (MALLORY,))]
    for unit, banned in ((1, (MALLORY,)), (2, ())):
        bench.tell(ev.PeerDisconnected(ALICE))
        told = (
            ban(bench, *banned) + bench.meet(ALICE) + bench.hear(poll[ALICE].says(Claim((unit,))))
        )
        assert sent_to(ALICE, told, Banned) == [Banned(job, banned)]


def test_lifting_a_ban_does_not_pardon_a_key_that_was_caught() -> None:
    bench, poll, _ = caught()
    ban(bench, MALLORY)
    told = ban(bench)
    assert bench.state(1) == "open"
    assert sent_to(ALICE, told, Banned, Excluded)[:2] == [
        Banned(poll.job, ()),
        Excluded(poll.job, tuple(sorted((BOB, MALLORY)))),
    ]


def test_a_ban_does_not_make_the_publisher_execute_what_lacks_volunteers() -> None:
    for banned in (MALLORY, ALICE):
        bench, _, _ = publishing(votes=(ALICE,))
        told = ban(bench, banned) + bench.wait(120_000)
        assert only(ef.OpenJob, told) + only(ef.Execute, told) == []


def test_a_banned_volunteer_says_why_it_is_idle_and_works_again_when_unbanned() -> None:
    bench, job = working()
    bench.tell(ev.BannedReceived(PAULA, job.job, (ALICE,)))
    bench.tell(ev.ExcludedReceived(PAULA, job.job, (ALICE,)))
    assert executed_units(bench.wait(300_000)) == []
    assert "banned" in idle_reason(bench.node)
    assert "banned" in bench.node.jobs[job.job].reason
    told = bench.tell(ev.BannedReceived(PAULA, job.job, ())) + bench.wait(300_000)
    assert executed_units(told)
    assert (idle_reason(bench.node), bench.node.jobs[job.job].reason) == ("", "")


def test_only_a_jobs_publisher_bans() -> None:
    bench, job = working()
    (report,) = only(ef.Report, bench.tell(ev.BannedReceived(BOB, job.job, (ALICE,))))
    assert (report.peer, type(report.verdict)) == (BOB, Reject)
    assert not bench.settlement().excluded


def test_an_excluded_volunteer_says_why_it_is_idle() -> None:
    bench, job = working()
    bench.tell(ev.ExcludedReceived(PAULA, job.job, (ALICE,)))
    for unit in list(bench.volunteer().held):
        execute(bench, job, unit)
    assert "has excluded this node" in idle_reason(bench.node)
