"""The Excluded message: only a job's publisher may exclude peers from it."""

from __future__ import annotations

from core_bench import only
from core_samples import BOB, CAROL, PAULA
from test_core_commit_reveal import committed

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import JobId


def test_an_exclusion_from_anybody_but_the_publisher_is_rejected() -> None:
    bench, job, _ = committed()
    (report,) = only(ef.Report, bench.tell(ev.ExcludedReceived(BOB, job.job, (CAROL,))))
    assert (report.peer, type(report.verdict)) == (BOB, Reject)
    assert only(ef.Report, bench.tell(ev.ExcludedReceived(PAULA, job.job, (CAROL,)))) == []


def test_an_exclusion_for_an_unknown_job_is_ignored() -> None:
    bench, _, _ = committed()
    assert only(ef.Report, bench.tell(ev.ExcludedReceived(BOB, JobId(bytes(32)), (CAROL,)))) == []
