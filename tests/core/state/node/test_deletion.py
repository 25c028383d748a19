"""The core's part in deleting a job's data, and in telling a returning node of the end."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.state.node import job_registry
from tests.core.bench import Bench, execute, only, restarted, working
from tests.core.samples import ALICE, BOB, OWNER, manifest, seal, unseal
from tests.support.core.closed_network import NETWORK, NOW, closed_node, meets, page, told


def deleted(effects):
    return [one.job for one in only(ef.ShutJob, effects) if not one.keep]


@pytest.mark.parametrize("then", [ev.Tick(), ev.StopRequested()])
@pytest.mark.parametrize("removed", [ALICE, BOB], ids=["self", "other"])
def test_only_the_removed_member_deletes_open_jobs_and_not_its_own(removed, then):
    node = closed_node(BOB)
    meets(node, OWNER)
    theirs, own = (unseal(seal(manifest(by, network=NETWORK))) for by in (OWNER, ALICE))
    node.handle(ev.ManifestReceived(OWNER, theirs), NOW)
    node.handle(ev.ManifestReceived(ALICE, own), NOW)
    for one in page((ALICE, removed != ALICE), (BOB, removed != BOB), sequence=2):
        node.handle(ev.MembersReceived(OWNER, one), NOW)
    assert deleted(node.handle(then, NOW)) == ([theirs.job] if removed == ALICE else [])
    assert own.job in node.jobs


def test_a_volunteer_that_can_no_longer_run_a_job_keeps_its_results_until_it_expires():
    bench, job = working(units=8)
    execute(bench, job, min(bench.volunteer().held))
    bench.wait(2_000)
    bench = restarted(bench)
    assert deleted(bench.tell(ev.JobUnavailable(job.job, "it needs a GPU", final=True))) == []
    bench.now += 31 * 86_400_000
    assert deleted(bench.tell(ev.Tick())) == [job.job]


def test_a_closure_is_still_sent_after_many_later_jobs(monkeypatch):
    monkeypatch.setattr(job_registry, "ENDED_MAX", 2)
    monkeypatch.setattr(job_registry, "CLOSURES_MAX", 3)
    bench = Bench()
    jobs = [bench.publish(units=units) for units in range(1, 7)]
    closures = [only(ef.CloseJob, bench.tell(ev.CancelRequested(job)))[0].closure for job in jobs]
    bench.meet(BOB)
    answer = bench.tell(ev.JobsSummaryReceived(BOB, tuple(sorted(jobs)), ()))
    assert {one.body for one in told(answer, BOB)} == {one.body for one in closures[1:]}
