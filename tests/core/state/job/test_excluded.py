"""The Excluded message: only a job's publisher may exclude peers from it."""

from __future__ import annotations

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.job import Effort
from p2pfleet.core.model.record import Record
from p2pfleet.core.wire.messages import Claim, Excluded, Failure
from tests.core.bench import Bench, execute, executed_units, only, working
from tests.core.samples import ALICE, BAD, BOB, CAROL, PAULA, Poll, manifest
from tests.support.core.votes import committed


def test_an_exclusion_from_anybody_but_the_publisher_is_rejected() -> None:
    bench, job, _ = committed()
    (report,) = only(ef.Report, bench.tell(ev.ExcludedReceived(BOB, job.job, (CAROL,))))
    assert (report.peer, type(report.verdict)) == (BOB, Reject)
    assert only(ef.Report, bench.tell(ev.ExcludedReceived(PAULA, job.job, (CAROL,)))) == []


def test_an_exclusion_for_an_unknown_job_is_ignored() -> None:
    bench, _, _ = committed()
    assert only(ef.Report, bench.tell(ev.ExcludedReceived(BOB, JobId(bytes(32)), (CAROL,)))) == []


def test_a_volunteer_reopens_what_excluded_peers_failed_and_what_is_wanted() -> None:
    bench, job = working(units=2, effort=Effort(budget=4))
    poll = Poll(job.job)
    bench.hear(*poll.closed({who: {0: BAD} for who in (BOB, CAROL)}))
    bench.hear(*(poll[who].says(Claim((1,)), Failure(1, 0, "no")) for who in (BOB, CAROL)))
    assert [bench.state(0), bench.state(1)] == ["certified", "failed"]
    told = bench.tell(ev.ExcludedReceived(PAULA, job.job, tuple(sorted((BOB, CAROL)))))
    told += bench.wait(2_000)
    assert executed_units(told) == [1], "the publisher may have settled unit 0 long ago"
    told += [*bench.tell(ev.WantedReceived(PAULA, job.job, (0,))), *execute(bench, job, 1)]
    told += bench.wait(2_000)
    assert [bench.state(0), bench.state(1)] == ["open", "open"]
    assert sorted(executed_units(told)) == [0, 1], "and the budget that they spent is free again"


def test_a_volunteer_that_is_excluded_claims_nothing_more() -> None:
    bench, job = working()
    bench.tell(ev.ExcludedReceived(PAULA, job.job, (ALICE,)))
    assert executed_units(bench.wait(300_000)) == []


def test_volunteers_are_told_once_of_a_peer_that_was_dropped_in_an_earlier_job() -> None:
    dropped = ef.RecordRow("any", CAROL, Record(contradicted=2), manifest().issued_ms - 1)
    bench = Bench(PAULA, slots=0, restore=[ev.RecordsRestored((dropped,))])
    bench.meet(ALICE, CAROL)
    job = bench.publish()
    poll = Poll(job)
    told = bench.hear(*(poll[who].says(Claim((n,))) for n in (0, 1) for who in (ALICE, CAROL)))
    assert only(ef.Send, told) == [ef.Send(tuple(sorted((ALICE, CAROL))), Excluded(job, (CAROL,)))]
