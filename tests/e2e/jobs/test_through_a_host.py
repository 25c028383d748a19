"""Jobs whose model, inputs and results pass through a project's host."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import numpy as np
import pytest

from p2pfleet.core.state.node.state import TOO_LARGE
from p2pfleet.node.jobs.job_service import NOT_HOSTED
from tests.e2e.hosted_locally import LocalProject, assert_right, blobs_of, configure, executed
from tests.e2e.local import COMMAND, NodeProcess, affine_model, document, finished, inputs, p2pfleet
from tests.support.e2e.hosted_jobs import UNITS, assert_only_audited, custody, detach, job_files
from tests.support.e2e.nodes import LIBRARY
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def work_and_leave(project, name, job, votes):
    """Run a volunteer until the hosts have ``votes`` votes and all outputs; then delete it."""
    volunteer = project.volunteer(name)
    for host in project.hosts:

        def kept(host=host):
            view = host.client.call("job", job=job)
            return (
                view["votes"] >= votes
                and view["custody"]["mine"] >= view["custody"]["blobs"] + UNITS
            )

        wait_until(f"the host has the votes and outputs of {name}", kept, 180)
    assert executed(volunteer) >= UNITS
    volunteer.stop()
    shutil.rmtree(volunteer.data_dir)


@pytest.mark.long
@pytest.mark.parametrize("shards", [1, 2])
def test_a_detached_job_is_collected_from_the_host_after_all_volunteers_left(tmp_path, shards):
    model, files = job_files(tmp_path)
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        job = detach(project, model, files, "--shards", str(shards))
        assert custody(host, job)["hosted"]
        work_and_leave(project, "friday", job, UNITS)
        host.kill()
        host.start()
        work_and_leave(project, "sunday", job, 2 * UNITS)
        project.owner("job", "results", job, "--output", tmp_path / "out.npz")
        assert_right(tmp_path / "out.npz", model, files)
        assert_only_audited(project, job)
        assert executed(host) == 0


@pytest.mark.long
@pytest.mark.skipif(LIBRARY is None, reason="needs Debian's package libfaketime")
def test_a_job_of_several_shards_is_collected_three_days_later(tmp_path, monkeypatch):
    model, files = job_files(tmp_path)
    clock = tmp_path / "clock"
    clock.write_text("+0\n")
    faked = {
        "LD_PRELOAD": str(LIBRARY), "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_CACHE_DURATION": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1", "NO_FAKE_STAT": "1",
    }  # fmt: skip
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        host.stop()
        command = [*COMMAND, "run", "--data-dir", host.data_dir]
        host.process = subprocess.Popen(command, env=os.environ | faked)
        wait_until("the host answers", host.client.alive)
        job = detach(project, model, files, "--shards", "4")
        volunteers = [project.volunteer(name) for name in ("ann", "bob")]
        wait_until("the host has all", lambda: custody(host, job)["outputs_kept"] == UNITS, 500)
        for one in volunteers:
            assert executed(one) >= UNITS
            one.stop()
            shutil.rmtree(one.data_dir)
        clock.write_text("+3d\n")
        collect = [*COMMAND, "job", "results", job, "--output", tmp_path / "out.npz"]
        subprocess.run([*collect, "--data-dir", project.laptop], env=os.environ | faked, check=True)
        assert_right(tmp_path / "out.npz", model, files)
        assert_only_audited(project, job)


def large_model(folder):
    """A model of 9 MB, which travels in pieces."""
    return affine_model(folder / "m.onnx", width=1536), inputs(folder / "in", UNITS, 8, 1536)


@pytest.mark.long
@pytest.mark.parametrize("hosts", [1, 2])
def test_the_publisher_uploads_once_while_volunteers_are_connected_to_it(tmp_path, hosts):
    model, files = large_model(tmp_path)
    with LocalProject(tmp_path, hosts) as project:
        laptop = project.run(project.laptop)
        volunteers = [project.volunteer(name) for name in ("ann", "bob", "cy")]
        wait_until("all are connected", lambda: laptop.client.call("status")["peers"] == 3 + hosts)
        for host in project.hosts:
            wait_until(
                "all know the host", lambda h=host: h.client.call("status")["peers"] >= 3 + hosts
            )
        # A fourth vote never comes, so the job stays open and keeps its count.
        terms = ("--batch", "1", "--quorum", "4", "--own-cores", "0")
        job = project.owner("submit", model, *files, *terms)["job"]["id"]
        wait_until(
            "all have voted", lambda: laptop.client.call("job", job=job)["votes"] == 3 * UNITS
        )
        view = laptop.client.call("job", job=job)
        once = model.stat().st_size + sum(file.stat().st_size for file in files)
        assert 0.95 * once < view["upload"]["sent_bytes"] < 1.1 * once
        assert view["volunteers"] == 3
        assert [executed(one) for one in volunteers] == [UNITS] * 3


@pytest.mark.long
def test_a_job_that_does_not_fit_the_host_says_so_on_both_machines(tmp_path):
    model, files = job_files(tmp_path, rows=2048)  # 64 MiB of inputs
    with LocalProject(tmp_path, disk_mb=64) as project:
        (host,) = project.hosts
        laptop = project.run(project.laptop)
        volunteer = project.volunteer("ann")
        terms = ("--batch", "1", "--own-cores", "0", "--quorum", "2")
        job = project.owner("submit", model, *files, *terms)["job"]["id"]
        wait_until(
            "the laptop says that the host lacks the job",
            lambda: laptop.client.call("job", job=job)["upload"]["summary"] == NOT_HOSTED,
            120,
        )
        assert executed(volunteer)
        status = p2pfleet("status", "--data-dir", host.data_dir).stdout
        assert "project host --disk-mb N" in status
        assert "p2pfleet ui" not in status


@pytest.mark.long
def test_a_job_completes_after_one_of_two_hosts_is_killed(tmp_path):
    model, files = job_files(tmp_path)
    with LocalProject(tmp_path, hosts=2) as project:
        job = detach(project, model, files)
        wait_until("the second host has it", lambda: custody(project.hosts[1], job)["mine"] >= 3)
        work_and_leave(project, "friday", job, UNITS)
        project.hosts.pop(0).kill()
        work_and_leave(project, "sunday", job, 2 * UNITS)
        project.owner("job", "results", job, "--output", tmp_path / "out.npz")
        assert_right(tmp_path / "out.npz", model, files)
        assert_only_audited(project, job)


def alter(files):
    """Change the last bytes of each file, which are numbers in a model, input or output."""
    for file in files:
        data = bytearray(file.read_bytes())
        data[-64:] = bytes(byte ^ 0x40 for byte in data[-64:])
        file.chmod(0o600)
        with file.open("r+b") as stream:
            stream.write(data)


@pytest.mark.long
def test_a_model_and_inputs_that_a_host_altered_are_not_computed(tmp_path):
    model, files = large_model(tmp_path)
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        job = detach(project, model, files, "--quorum", "1", "--audit", "0")
        alter(file for file in blobs_of(host) if file.stat().st_size > 2**20)
        volunteer = project.volunteer("ann")
        wait_until(
            "the volunteer refuses the model",
            lambda: "wrong" in volunteer.client.call("job", job=job)["reason"],
        )
        assert executed(volunteer) == 0
        laptop = project.run(project.laptop)
        assert finished(laptop.client, job, 400)["settled"] == UNITS
        project.owner("job", "results", job, "--output", tmp_path / "out.npz")
        assert_right(tmp_path / "out.npz", model, files)
        assert executed(volunteer) >= UNITS


@pytest.mark.long
def test_results_that_a_host_altered_are_not_accepted(tmp_path):
    model, files = job_files(tmp_path)
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        job = detach(project, model, files, "--quorum", "1", "--audit", "0")
        before = set(blobs_of(host))
        work_and_leave(project, "friday", job, UNITS)
        alter(set(blobs_of(host)) - before)
        laptop = project.run(project.laptop)
        wait_until("the host is caught", lambda: laptop.client.call("bans"))
        assert laptop.client.call("job", job=job)["settled"] < UNITS
        address = laptop.client.call("status")["addresses"][0]
        project.run(project.join("monday", bootstrap=f'["{address}"]'))
        assert finished(laptop.client, job, 400)["settled"] == UNITS
        project.owner("job", "results", job, "--output", tmp_path / "out.npz")
        assert_right(tmp_path / "out.npz", model, files)


@pytest.mark.long
def test_a_host_keeps_a_private_job_without_being_able_to_read_it(tmp_path):
    model, files = job_files(tmp_path)
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        volunteer = project.volunteer("ann")
        node = project.run(project.laptop)
        ann, laptop = (one.client.call("status")["peer"] for one in (volunteer, node))
        document("work", "allow", laptop, "--data-dir", volunteer.data_dir)
        second = project.join("bob")
        bob = document("identity", "show", "--data-dir", second)["peer"]
        job = detach(
            project,
            model,
            files,
            "--private",
            "--volunteers",
            f"{ann},{bob}",
            "--key-delegate",
            ann,
        )
        assert custody(host, job)["hosted"]
        wait_until("it has the outputs", lambda: custody(host, job)["mine"] >= 3 + UNITS)
        stored = b"".join(file.read_bytes() for file in blobs_of(host))
        project.run(second)
        finished(node.client, job, 300)
        project.owner("job", "results", job, "--output", tmp_path / "out.npz")
        assert_right(tmp_path / "out.npz", model, files)
        assert len(stored) > 2 * sum(np.load(file)["x"].nbytes for file in files)
        everything = b"".join(one.read_bytes() for one in host.data_dir.rglob("*") if one.is_file())
        outputs = np.load(tmp_path / "out.npz")["y"].reshape(UNITS, -1)
        for secret in (*(np.load(file)["x"] for file in files), *outputs):
            assert secret.tobytes()[:64] not in stored + everything


@pytest.mark.long
def test_with_a_hosts_key_nobody_publishes_or_describes(tmp_path):
    model, files = job_files(tmp_path, units=2)
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        volunteer = project.volunteer("ann")
        stolen = project.join("thief", "--profile", "publisher")
        shutil.copy(host.data_dir / "identity.key", stolen / "identity.key")
        address = volunteer.client.call("status")["addresses"][0]
        host.stop()
        refused = p2pfleet("project", "update", "--name", "Mine", "--data-dir", stolen)
        assert (refused.returncode, "belongs to" in refused.stderr) == (2, True)
        # A thief removes the checks on its own side; without a description it has none.
        (stolen / "project.json").unlink()
        configure(stolen, bootstrap="[]")
        thief = project.run(stolen)
        job = thief.client.call(
            "submit", name="mine", model=str(model), inputs=[str(files[0])], quorum=1, own_cores=0
        )["job"]
        thief.stop()
        configure(stolen, bootstrap=f'["{address}"]')
        thief.start()
        wait_until(
            "the volunteer has turned it down",
            lambda: (
                "not one of the project's publishers" in thief.client.call("job", job=job)["reason"]
            ),
        )
        assert (volunteer.client.call("jobs"), executed(volunteer)) == ([], 0)


@pytest.mark.long
def test_the_owners_ban_reaches_a_colleague_through_the_host_while_the_owner_sleeps(tmp_path):
    model, files = job_files(tmp_path, units=8)
    with LocalProject(tmp_path) as project:
        colleague = project.join("colleague", "--profile", "publisher")
        peer = document("identity", "show", "--data-dir", colleague)["peer"]
        project.owner("project", "update", "--publisher", peer)
        ann, bob = project.volunteer("ann"), project.volunteer("bob")
        banned = bob.client.call("status")["peer"]
        assert project.owner("project", "ban", banned, "--reason", "rude")["hosts_waiting"] == []
        project.hosts[0].kill()
        project.hosts[0].start()
        node = project.run(colleague)
        (ban,) = wait_until("it has the ban", lambda: node.client.call("volunteers")["bans"])
        assert (ban["peer"], ban["by_owner"], ban["reason"]) == (banned, True, "")
        options = ("--batch", "1", "--quorum", "1", "--own-cores", "0", "--data-dir", colleague)
        document("submit", model, *files, *options, "--output", tmp_path / "out.npz")
        assert_right(tmp_path / "out.npz", model, files)
        assert executed(ann) >= 8
        assert not bob.client.call("credit")["publishers"]
        refused = p2pfleet("project", "unban", banned, "--data-dir", colleague)
        assert (refused.returncode, "owner_bans = false" in refused.stderr) == (2, True)
        project.hosts[0].stop()
        assert len(project.owner("project", "unban", banned)["hosts_waiting"]) == 1


@pytest.mark.long
def test_a_host_with_a_new_key_serves_the_waiting_results_and_then_deletes_them(tmp_path):
    model, files = job_files(tmp_path)
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        job = detach(project, model, files, "--quorum", "1")
        work_and_leave(project, "friday", job, UNITS)
        old = host.client.call("status")["peer"]
        project.replace_key(host)
        assert host.client.call("status")["peer"] != old
        project.owner("job", "results", job, "--output", tmp_path / "out.npz")
        assert_right(tmp_path / "out.npz", model, files)
        assert_only_audited(project, job)
        wait_until("only the model is left", lambda: len(blobs_of(host)) == 1)
        assert not list(host.data_dir.glob("identity-*/packs/blobs/*/*/*"))


SHORT_OF_MEMORY = """
import pathlib, threading, time
from p2pfleet.core.state.node.handlers import frames
from p2pfleet.runtime import driver
frames.STEP_BYTES, frames.ROOM_BYTES, driver.LOADED_AT_ONCE = 1, 40_000, 2
def free():
    while not pathlib.Path("room").exists():
        time.sleep(0.2)
    frames.ROOM_BYTES = 2**30
threading.Thread(target=free, daemon=True).start()
from p2pfleet.cli.main import main
main()
"""


@pytest.mark.long
def test_a_volunteer_finishes_a_job_that_it_had_archived_without_a_restart(tmp_path):
    model, files = job_files(tmp_path)
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        job = detach(project, model, files, "--quorum", "1")
        ann = NodeProcess(project.join("ann", slots=1))
        command = [sys.executable, "-c", SHORT_OF_MEMORY, "run", "--data-dir", ann.data_dir]
        ann.process = subprocess.Popen(command, cwd=tmp_path)
        project.callback(ann.stop)
        wait_until("the volunteer answers", ann.client.alive)
        wait_until("it archives", lambda: TOO_LARGE in str(ann.client.call("jobs")), 300)
        assert 0 < executed(ann) < UNITS
        (tmp_path / "room").touch()
        wait_until("the host has all", lambda: custody(host, job)["outputs_kept"] == UNITS, 300)
        ann.stop()
        project.owner("job", "results", job, "--output", tmp_path / "out.npz")
        assert_right(tmp_path / "out.npz", model, files)
        assert_only_audited(project, job)
