"""Every job ends, and a unit that cannot be finished costs no other."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.job import Effort, Trust
from p2pfleet.core.state.publisher.stalls import GONE, STRANDED_MS
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.views.jobs import job_view
from tests.core.bench import only, publishing
from tests.core.samples import ALICE, BAD, BOB, GOOD, PAULA, UGLY, WALL_MS


def run(bench, job, for_ms, fault):
    """Serve the publisher, but for unit 0: nobody has its output, and ``fault`` ends its runs."""
    waiting, end = list(bench.effects[getattr(bench, "served", 0) :]), bench.now + for_ms
    while job in bench.node.jobs and (waiting or bench.now < end):
        match waiting.pop(0) if waiting else None:
            case None:
                waiting += bench.wait(1_000)
            case ef.OpenJob():
                waiting += bench.tell(ev.JobOpened(job))
            case ef.Fetch(ref=ref) if ref.sha256 == BAD:
                waiting += bench.tell(ev.BlobFailed(job, ref, "gone"))
            case ef.Fetch(ref=ref):
                waiting += bench.tell(ev.BlobArrived(job, ref))
            case ef.Execute(unit=0):
                waiting += bench.tell(fault)
            case ef.Execute(unit=unit):
                waiting += bench.tell(ev.UnitExecuted(job, unit, GOOD, 1, 1))
    bench.served = len(bench.effects)


def nine_of_ten():
    bench, job, poll = publishing(votes=(), units=10, trust=Trust(audit_ppm=100_000))
    bench.seasoned(ALICE, BOB)
    bench.hear(*poll.closed({who: dict.fromkeys(range(1, 10), GOOD) for who in (ALICE, BOB)}))
    return bench, job, poll


def lost():
    bench, job, poll = nine_of_ten()
    bench.hear(*poll.closed({who: {0: BAD} for who in (ALICE, BOB)}))
    return bench, job, ev.UnitUnavailable(job, 0, "nobody has the input")


def test_a_unit_that_is_too_slow_everywhere_fails():
    bench, job, poll = nine_of_ten()
    for _ in range(3):
        bench.hear(*(poll[who].says(ms.Claim((0,))) for who in (ALICE, BOB)))
        bench.hear(*(poll[who].says(ms.Release((0,))) for who in (ALICE, BOB)))
    run(bench, job, 30_000, ev.UnitFaulted(job, 0, "wall", "it took too long"))
    assert bench.node.ended[job].counts == {"failed": 1, "settled": 9}
    assert bench.node.ended[job].failures == ((0, "wall: it took too long"),)


def test_a_unit_whose_answers_only_volunteers_have_heard_is_asked_for():
    bench, job, _ = nine_of_ten()

    def wanted(for_ms):
        sent = (each.message for each in only(ef.Send, bench.wait(for_ms)))
        return {message for message in sent if isinstance(message, ms.Wanted)}

    assert wanted(29_000) == set()
    assert wanted(10_000) == {ms.Wanted(job, (0,))}


def test_a_unit_whose_output_and_input_are_gone_gives_a_reason_and_then_fails():
    bench, job, fault = lost()
    run(bench, job, 30_000, fault)
    view = job_view(bench.node, bench.node.jobs[job], bench.now, {})
    assert (view["settled"], view["certified"], view["failed"]) == (9, 1, 0)
    assert "delivers the output of 1 of its units" in view["reason"]
    run(bench, job, STRANDED_MS, fault)
    assert bench.node.ended[job].failures == ((0, GONE),)


def test_such_a_unit_waits_for_a_voter_that_is_offline_and_is_executed_when_its_input_is_back():
    bench, job, fault = lost()
    bench.tell(ev.PeerDisconnected(BOB))
    run(bench, job, 3 * STRANDED_MS, fault)
    assert bench.state(0) == "certified"
    run(bench, job, 60_000, ev.UnitExecuted(job, 0, GOOD, 1, 1))
    for compare in only(ef.Compare, bench.effects):
        bench.tell(ev.Compared(job, 0, BAD, compare.own, "unavailable"))
    bench.wait(1_000)
    assert bench.node.ended[job].counts == {"settled": 10}


def test_a_stranded_unit_that_the_deadline_fails_does_not_hold_up_a_late_result():
    effort = Effort(deadline_ms=WALL_MS + 60_000)
    bench, job, poll = publishing(votes=(), units=2, trust=Trust(audit_ppm=100_000), effort=effort)
    for _ in range(3):
        bench.hear(*(poll[who].says(ms.Claim((0,))) for who in (ALICE, BOB)))
        bench.hear(*(poll[who].says(ms.Release((0,))) for who in (ALICE, BOB)))
    fault = ev.UnitUnavailable(job, 0, "nobody has the input")
    run(bench, job, 30_000, fault)
    assert list(bench.publisher().judge.stalls.stranded) == [0]
    bench.hear(*poll.closed({who: {1: GOOD} for who in (ALICE, BOB)}))
    (fetch,), bench.served = only(ef.Fetch, bench.effects), len(bench.effects)
    run(bench, job, 90_000, fault)
    assert bench.state(0) == "failed"
    bench.tell(ev.BlobArrived(job, fetch.ref))
    run(bench, job, 1_000, fault)
    assert bench.node.ended[job].counts == {"failed": 1, "settled": 1}


@pytest.mark.parametrize(("again", "state"), [(GOOD, "settled"), (UGLY, "failed")])
def test_a_unit_whose_audited_output_was_lost_with_the_data_folder_ends(again, state):
    bench, job, poll = publishing(votes=(), units=1)
    bench.hear(poll[PAULA].says(ms.Audit(0, GOOD)), source=ALICE)
    run(bench, job, 2 * STRANDED_MS, ev.UnitExecuted(job, 0, again, 1, 1))
    assert bench.node.ended[job].counts == {state: 1}
