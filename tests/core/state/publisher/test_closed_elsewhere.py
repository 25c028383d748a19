"""A publisher whose data folder was restored gets its own closure, but not the results."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio

from p2pfleet.cli.jobs.waiting import succeeded
from p2pfleet.publishing.node.submit.submitter import Submitter
from p2pfleet.runtime.views.jobs import ended_view
from tests.core.cluster import Cluster


@pytest.mark.parametrize("settled", [0, 1])
def test_a_job_that_another_copy_completed_is_closed_also_after_a_restart(settled):
    def view():
        return ended_view(paula.node.ended[job])

    def resumable():
        driver = SimpleNamespace(node=paula.node, durable=trio.lowlevel.checkpoint)
        request = SimpleNamespace(resume=True, is_local=True, rows=None)
        submitter = SimpleNamespace(_driver=driver, _unfetched=list)
        return trio.run(Submitter._resumable, submitter, request)

    def restart():
        cluster.kill("paula")
        cluster.start("paula")

    cluster = Cluster(1)
    paula = cluster.add("paula", slots=0)
    for name in ("alice", "bob", "carol"):
        cluster.add(name)
    job = cluster.publish("paula", units=30)
    cluster.run(lambda: paula.node.jobs[job].settlement.count("settled") >= settled)
    paula.disk.sync()
    backup = paula.disk.backup()
    cluster.run(lambda: cluster.closed(job))
    restart()
    assert (view()["state"], succeeded(view())) == ("completed", True)
    assert resumable() == [job]

    paula.disk = backup
    restart()
    cluster.run(lambda: cluster.closed(job))
    for _ in range(2):
        found = view()
        assert (found["state"], found["counted"], succeeded(found)) == ("closed", True, False)
        assert settled <= found["done"] == 30 - found["open"] < 30
        assert "job retry" in found["reason"]
        assert resumable() == [], "the same submit would get no result, every time"
        paula.disk.sync()
        restart()
