"""Workers that were removed or killed keep no rows."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from tests.e2e.local import NodeProcess, document, p2pfleet
from tests.support.e2e.marked_data import INPUT, OUTPUT, UNITS, count, found, job_files
from tests.support.e2e.workers import Lab
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long]

ROWS = b"%s|%s" % (INPUT, OUTPUT)


@pytest.fixture
def working(tmp_path):
    """A lab, its worker, and a job that stays open since it needs three votes."""
    with ExitStack() as stack:
        lab = Lab(tmp_path, stack)
        worker = lab.worker()
        model, files = job_files(tmp_path, 64)
        request = {"model": str(model), "inputs": list(map(str, files[:UNITS])), "own_cores": 0}
        job = lab.owner.client.call("submit", name="job", quorum=3, **request)["job"]
        wait_until("it has computed all", lambda: count(OUTPUT, worker) == UNITS)
        assert count(INPUT, worker) == UNITS
        yield lab, worker, job


@pytest.mark.parametrize("off", [False, True])
def test_a_removed_member_deletes_the_rows_of_an_open_job(working, off):
    lab, worker, _ = working
    peer = worker.client.call("status")["peer"]
    if off:
        worker.kill()
    document("network", "members", "remove", peer, *lab.as_owner)
    assert (p2pfleet(*lab.line, "--start").returncode if off else worker.process.wait(90)) == 1
    assert found(ROWS, worker) == {}


def test_a_killed_workers_rows_go_when_another_worker_exits(working):
    lab, killed, job = working
    (lab.folder / "invitation").unlink()
    invite = ("invite", lab.folder / "network.toml", "--output", lab.folder / "invitation")
    document("network", *invite, *lab.as_owner)
    other = NodeProcess(lab.pool / "2", *lab.line, "--start")
    try:
        other.start()
        wait_until("it has the rows", lambda: count(INPUT, other))
        killed.kill()
        lab.owner.client.call("cancel", job=job)
        wait_until("it has deleted them", lambda: not found(ROWS, other))
        assert count(INPUT, killed) == UNITS
    finally:
        other.stop()
    assert found(ROWS, killed) == {}
