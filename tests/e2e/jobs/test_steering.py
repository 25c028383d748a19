"""The owner pauses, changes, replaces and cancels a task while its rows wait at a host."""

from pathlib import Path

import pyarrow.parquet as pq
import pytest

from p2pfleet.core.state.node import collecting
from tests.reuse.commands import TEXTS, assert_right, command, vectors
from tests.support.e2e.hosted_jobs import await_line, collected, start_task
from tests.support.e2e.rationed_fleet import ROWS, ROWS_A_UNIT, TASK, UNITS, rationed_fleet
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:model has no modules")]


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    with rationed_fleet(tmp_path, monkeypatch) as project:
        yield project


def test_a_task_of_several_parts_is_paused_changed_and_resumed(fleet):
    job = fleet.do(*TASK, "--detach")["job"]
    assert len(job["parts"]) == 3
    fleet.night(UNITS // 2)

    paused = fleet.do("job", "pause", job["id"])
    wait_until("the host has heard of it", lambda: not fleet.at_host("active"))
    finished = fleet.finished_rows()
    assert (paused["state"], paused["paused"], "at_stake" in paused) == ("active", True, False)
    assert len(ROWS) > paused["rows"]["settled"] >= finished >= len(ROWS) // 8

    changed = fleet.do("job", "set", job["id"], "--priority", "high", "--expires-h", 600)
    assert (changed["paused"], changed["priority"], fleet.at_host("active")) == (True, "high", [])

    resumed = fleet.do("job", "resume", job["id"])
    again = fleet.at_host("active")
    assert ROWS_A_UNIT * sum(one["units"] for one in again) <= len(ROWS) - finished
    assert {one["priority"] for one in again} == {"high"}
    assert (resumed["expires_ms"] - job["expires_ms"]) / 3_600_000 > 250
    assert (resumed["rows"]["total"], resumed["custody"]["hosted"]) == (len(ROWS), True)

    fleet.allow(10 * UNITS)
    fleet.do("job", "watch", job["id"], "--wait-for-peers")
    done = fleet.do("job", "results", job["id"], "--output", "folder")
    assert_right(vectors("folder.table.parquet"), ROWS)
    assert (done["basis"]["own"], done["basis"]["rows"]["settled"]) == (0, len(ROWS))
    for results in ("folder", "folder.table.parquet"):
        assert fleet.do("verify", results)["basis"] == done["basis"]
    assert fleet.do(*TASK, "--output", "out.parquet")["reused"] == len(ROWS)
    assert_right(vectors(), ROWS)


@pytest.mark.long
def test_the_same_command_with_other_terms_continues_and_a_trial_stops_nothing(fleet, monkeypatch):
    with monkeypatch.context() as patch:  # it leaves like a detached task, but has an output
        patch.setattr("p2pfleet.cli.jobs.publication._Publication._wait", _leave)
        job = fleet.do("embed", "model", "in.txt", *TASK[3:], "--output", "out.parquet")["job"]
    fleet.night(UNITS // 2)
    options = "--output", "out.parquet", "--limit", 20, "--own-cores", 1
    assert fleet.do("embed", "model", "in.txt", "--batch", 1, *options)["rows"]["failed"] == 0
    assert job["id"] in [one["id"] for one in fleet.at_host("active")]

    described = "--name", "birds", "--purpose", "To sort them.", "--licence", "MIT"
    same = fleet.do(*TASK, "--detach", *described)
    assert (same["job"]["id"], same["job"]["name"]) == (job["id"], "birds")
    assert [one["id"] for one in fleet.at_host("active")] == [job["id"]]

    urgent = fleet.do(*TASK, "--detach", "--priority", "high", "--expires-h", 500)["job"]
    wait_until("the first part has ended", lambda: len(fleet.at_host("active")) == 1)
    (part,) = fleet.at_host("active")
    assert (urgent["id"], part["priority"]) == (job["id"], "high")
    assert part["units"] <= UNITS - UNITS // 8

    fleet.allow(10 * UNITS)
    done = fleet.do(*TASK, "--priority", "high", "--expires-h", 500, "--output", "out.parquet")
    assert (done["job"]["id"], len(done["job"]["parts"]), done["basis"]["own"]) == (job["id"], 2, 0)
    assert_right(vectors(), ROWS)


async def _leave(*_):
    return None


@pytest.mark.long
def test_a_cancel_that_cannot_collect_deletes_nothing_and_a_later_command_collects(
    fleet, monkeypatch
):
    job = fleet.do(*TASK, "--detach")["job"]["id"]
    fleet.night(UNITS // 2)
    for worker in fleet.workers:
        worker.call("pause")
    finished = fleet.finished_rows()
    fleet.host.stop()
    with monkeypatch.context() as patch:
        patch.setattr(collecting, "CONNECT_MS", 0)
        cancelled = fleet.do("job", "cancel", job)
        assert (cancelled["state"], cancelled["at_stake"]) == ("cancelled", len(ROWS))
        assert f"{len(ROWS)} rows are at stake" in cancelled["said"]
        assert fleet.do("job", "remove", job, code=1)["unfetched"] == [job]

    fleet.host.start()
    done = fleet.do("job", "results", job, "--output", "out.parquet", code=1)
    assert done["rows"]["total"] - done["rows"]["failed"] >= finished
    errors = pq.read_table("out.parquet")["error"].to_pylist()
    kept = [at for at, error in enumerate(errors) if not error]
    assert_right([vectors()[at] for at in kept], [ROWS[at] for at in kept])
    wait_until("the host may delete it now", lambda: not fleet.at_host("active"))


@pytest.mark.long
def test_a_task_with_other_checks_collects_the_one_that_it_replaces(fleet, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("p2pfleet.cli.jobs.publication._Publication._wait", _leave)
        fleet.do(*TASK, "--output", "out.parquet", "--quorum", 2)
    fleet.night(UNITS // 2)
    done = fleet.do(*TASK, "--output", "out.parquet", "--own-cores", 1, "--memory-mb", 700)
    assert "stopped the unfinished job" in done["said"]
    assert done["reused"] >= ROWS_A_UNIT * fleet.at_host("cancelled")[0]["certified"] > 0
    assert_right(vectors(), ROWS)


@pytest.mark.long
def test_a_colleagues_rows_are_counted_and_the_owners_collected_before_the_host_goes(fleet):
    colleague = fleet.join("colleague", "--profile", "publisher")
    peer = command("identity", "show", "--data-dir", colleague)["peer"]
    fleet.do("project", "update", "--publisher", peer)
    command(*TASK, "--detach", "--limit", 80, "--data-dir", colleague)
    job = fleet.do(*TASK, "--detach")["job"]["id"]
    fleet.night(UNITS + 10)
    wait_until("all is computed", lambda: fleet.finished_rows() == len(ROWS) + 80)
    fleet.night(UNITS + 10)
    for worker in fleet.workers:
        worker.call("stop")
    removed = fleet.do("project", "update", "--remove-publisher", peer)
    assert (removed["at_stake"], "80 rows are at stake" in removed["said"]) == (80, True)
    (host,) = removed["hosts"]
    assert "at_stake" not in fleet.do("project", "update", "--remove-host", host["page"])
    fleet.host.stop()
    assert fleet.do("job", "results", job, "--output", "out.parquet")["basis"]["own"] == 0
    assert_right(vectors(), ROWS)


@pytest.mark.long
def test_a_waiting_command_sits_out_a_pause(fleet):
    Path("in.txt").write_text("\n".join(TEXTS[:992]))
    task = start_task(fleet, "--batch", "1")
    await_line("all rows are published")
    fleet.night(4)
    (job,) = fleet.do("job", "list", "--own")
    assert fleet.do("job", "pause", job["id"])["rows"]["settled"] > 0
    await_line("paused")
    assert task.poll() is None
    fleet.do("job", "resume", job["id"])
    fleet.allow(10 * UNITS)
    assert collected(task)["id"] == job["id"]
