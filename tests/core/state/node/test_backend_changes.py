"""Jobs follow what a machine can compute: a passed probe, and trust that is given or ended."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.needs import BATCHES, DEFAULT_ACCEPTS, GENERATION
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, entries, only, working
from tests.core.samples import PAULA, SAMPLE

LESS, MORE = ev.BackendChanged((BATCHES,)), ev.BackendChanged(DEFAULT_ACCEPTS)
REFUSED = ev.JobUnavailable(SAMPLE.job, "it needs generation", final=True)


def opening() -> Bench:
    bench = Bench()
    bench.meet(PAULA)
    bench.tell(LESS)
    bench.tell(ev.ManifestReceived(PAULA, SAMPLE))
    bench.wait(100)
    return bench


@pytest.mark.parametrize("change", [MORE, ev.BackendChanged((BATCHES,), (PAULA,))])
def test_a_refused_job_is_asked_for_and_opened_after_a_change(change: ev.BackendChanged) -> None:
    bench = opening()
    bench.tell(REFUSED)
    assert bench.tell(LESS) + bench.tell(ev.ManifestReceived(PAULA, SAMPLE)) == []
    assert bench.tell(change) == [
        ef.DeleteJob(SAMPLE.job),
        ef.Send((PAULA,), ms.JobsSummary((), ())),
    ]
    told = bench.tell(ev.ManifestReceived(PAULA, SAMPLE)) + bench.wait(2_000)
    assert [one.job for one in only(ef.OpenJob, told)] == [SAMPLE.job]


def test_a_refusal_that_crosses_a_change_is_not_final_but_the_next_is() -> None:
    bench = opening()
    bench.tell(MORE)
    assert only(ef.OpenJob, bench.tell(REFUSED) + bench.wait(20_000))
    bench.tell(REFUSED)
    assert bench.node.ended[SAMPLE.job].state == "refused"


def test_a_job_that_was_worked_for_returns_in_a_new_incarnation() -> None:
    bench, job = working(units=8)
    before = bench.node.incarnation
    bench.tell(ev.JobUnavailable(job.job, "it is private", final=True))
    bench.tell(LESS)
    bench.tell(ev.ManifestReceived(PAULA, job))
    assert bench.node.incarnation > before


def test_a_job_is_left_while_its_needs_are_not_met() -> None:
    bench, job = working(units=8)
    bench.node.jobs[job.job].needs = (GENERATION,)
    held = tuple(sorted(bench.volunteer().held))
    told = bench.tell(LESS) + bench.wait(2_000)
    assert ms.Release(held) in entries(told)
    assert (only(ef.ShutJob, told), only(ef.OpenJob, told)) == ([ef.ShutJob(job.job, True)], [])
    (sent,) = only(ef.Send, bench.tell(ev.OfferRequested(PAULA)))
    assert sent.message.accepts == (BATCHES,)
    assert only(ef.OpenJob, bench.tell(MORE))


def test_a_job_is_opened_anew_when_trust_begins_or_ends() -> None:
    bench, _ = working(units=8)
    for native in ((PAULA,), ()):
        told = bench.tell(ev.BackendChanged(DEFAULT_ACCEPTS, native))
        order = [type(one) for one in told if isinstance(one, ef.ShutJob | ef.OpenJob)]
        assert order == [ef.ShutJob, ef.OpenJob]
        assert not bench.node.consent.names(PAULA)
