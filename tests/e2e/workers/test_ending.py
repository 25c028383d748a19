"""Workers of a closed network on loopback: admission, control through files, and their end."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from p2pfleet.adapters.store.folder_reader import FolderReader
from p2pfleet.cli.main import cli
from p2pfleet.core.model.ids import cid_from_sha256
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate
from p2pfleet.node.workers.pool import report_of, take_folder
from p2pfleet.system.lock_holder import machine_name
from tests.e2e.local import document, finished, p2pfleet
from tests.support.e2e.workers import Lab
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with ExitStack() as stack:
        yield Lab(tmp_path, stack)


def test_a_member_outlives_its_invitation_and_a_further_worker_is_refused(lab, monkeypatch) -> None:
    worker = lab.worker()
    listed = ("network", "members", "list", *lab.as_owner)
    wait_until("it is named", lambda: f"on {machine_name()}" in p2pfleet(*listed).stdout)
    assert lab.owner.client.call("names") == {}
    by_machine = p2pfleet("network", "members", "remove", machine_name(), *lab.as_owner)
    assert worker.client.call("status")["peer"] in by_machine.stderr.partition("is a machine")[2]

    second = p2pfleet(*lab.line, "--start")
    assert second.returncode == 1
    assert "used up" in second.stderr.partition("error: this worker is not admitted")[2]

    worker.kill()
    again = p2pfleet(*lab.line, "--for", "1s", "--start", "--json")
    assert str(lab.pool / "1") in again.stdout
    assert "Waiting" not in again.stderr

    later_ns, line = time.time_ns() + 40 * 86_400 * 10**9, list(map(str, lab.line))
    monkeypatch.setattr(time, "time_ns", lambda: later_ns)
    assert CliRunner().invoke(cli, line).exit_code == 0
    with take_folder(lab.pool, print):
        assert "has expired" in CliRunner().invoke(cli, line).stderr


@pytest.mark.long
def test_workers_are_paused_and_ended_without_their_sockets(lab) -> None:
    def state() -> str:
        return document("status", *lab.at_home)["workers"][0]["state"]

    document(*lab.line)
    document("pause", *lab.at_home)
    worker = lab.worker()
    assert worker.client.call("status")["paused"]
    (lab.pool / "1/control.sock").unlink()
    wait_until("it reports the pause", lambda: "paused" in state())
    document("resume", *lab.at_home)
    assert finished(lab.owner.client, lab.submit(3, quorum=1))["settled"] == 3
    assert document("leave", *lab.at_home)["left"] == "lab"
    assert worker.process.wait(90) == 0
    assert report_of(lab.pool / "1").executed == 3
    assert not list(lab.pool.rglob("blobs/*/*/*"))


@pytest.mark.long
def test_an_idle_worker_waits_for_the_publisher_that_lacks_its_results(lab) -> None:
    job = lab.submit(40, quorum=1)
    worker = lab.worker("--exit-when-idle", "2s")
    wait_until("it computes", lambda: worker.client.call("status")["executed"])
    lab.owner.kill()
    wait_until("it waits", lambda: "the node waits" in worker.log(), 600)
    lab.owner.start()
    assert finished(lab.owner.client, job, 600)["settled"] == 40
    assert worker.process.wait(90) == 0
    assert report_of(lab.pool / "1").jobs == 0


@pytest.mark.long
def test_the_publisher_has_all_that_a_worker_computed_before_its_time_was_over(
    lab, monkeypatch
) -> None:
    monkeypatch.setenv("SLURM_CPUS_PER_TASK", "1")
    job = lab.submit(1500, quorum=1, batch=1)
    assert lab.worker("--for", "100s").process.wait(200) == 0
    executed = report_of(lab.pool / "1").executed
    assert 0 < executed < 1500
    lab.owner.stop()
    with FolderReader(lab.folder / "owner") as owner:
        rows = owner.store.units_among(bytes.fromhex(job), range(1500))
        certificates = [decode(detail, Certificate, 2**20) for _, _, detail in rows if detail]
        outputs = [owner.read(cid_from_sha256(one.digest)) for one in certificates]
    assert len(outputs) == executed


@pytest.mark.long
def test_a_worker_that_is_of_no_use_says_why(lab, monkeypatch) -> None:
    lab.owner.stop()
    alone = p2pfleet(*lab.line, "--start", "--for", "5s")
    assert (alone.returncode, "was not admitted" in alone.stderr) == (5, True)

    lab.owner.start()
    lab.submit(3, quorum=1, memory_mb=2048)
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "1024")
    small = p2pfleet(*lab.line, "--start", "--exit-when-idle", "15s")
    assert (small.returncode, "three quarters" in small.stderr) == (1, True)

    document("network", "members", "remove", report_of(lab.pool / "1").peer, *lab.as_owner)
    removed = p2pfleet(*lab.line, "--start")
    assert removed.returncode == 1
    assert "removed" in removed.stderr.partition("error:")[2]
