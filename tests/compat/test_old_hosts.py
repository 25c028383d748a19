"""A task in parts, with a host, volunteers or a first command of a release."""

import os
import signal
import subprocess
import sys
from contextlib import closing

import pytest

from p2pfleet import Client, JobWarning, P2pfleetError
from p2pfleet.adapters.control import client as control
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.store.database import read_only
from tests.compat.releases import since
from tests.compat.stored_tasks import DESCRIBED
from tests.e2e.hosted_locally import LocalProject
from tests.e2e.local import p2pfleet
from tests.reuse.commands import assert_right, vectors
from tests.support.e2e.hosted_jobs import PARTS, await_line, collected, start_task
from tests.support.e2e.rationed_fleet import ROWS, TASK, UNITS, rationed_fleet
from tests.support.waiting import wait_until
from tests.tasks.tiny import WORDS, text_model

pytestmark = [pytest.mark.e2e, pytest.mark.long]


def releases(*versions):
    return pytest.mark.parametrize("old", versions, indirect=True)


def delete_databases(folder):
    """Today's may be too new for a release."""
    for file in [*folder.glob("node.sqlite*"), *folder.glob("packs/packs.sqlite*")]:
        file.unlink()


def run_released(project, old, folder):
    delete_databases(folder)
    main = "from p2pfleet.cli.main import main; main()"
    node = subprocess.Popen(
        [sys.executable, "-c", main, "run", "--data-dir", folder],
        cwd=old, env=os.environ | {"PYTHONPATH": str(old)},
    )  # fmt: skip
    project.enter_context(node)
    project.callback(node.terminate)
    wait_until("it answers", (client := ControlClient(folder)).alive)
    assert f'"{client.call("status")["version"]}"' in (old / "p2pfleet/__init__.py").read_text()
    return client


def publish_and_leave(task):
    await_line("all rows are published")
    task.send_signal(signal.SIGINT)
    assert task.wait(120) == 130


def collect_from_the_host(project, host, volunteers, *options):
    """Let the volunteers compute all parts and leave, and then repeat the task's command."""

    def has_all(job):
        view = host.call("job", job=job)
        return (
            view["votes"] >= 2 * view["units"] and view["custody"]["outputs_kept"] >= view["units"]
        )

    jobs = {one["id"] for one in host.call("jobs")}
    assert len(jobs) == PARTS
    wait_until("the host has all votes and outputs", lambda: all(map(has_all, jobs)), 300)
    for one in volunteers:
        one.call("stop")
        wait_until("it has left", lambda one=one: not one.alive())
    assert {part["job"] for part in collected(start_task(project, *options))["parts"]} == jobs


@releases("0.5.0")
def test_a_released_host_gets_two_parts_at_a_time(old, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        host.stop()
        run_released(project, old, host.data_dir)
        task = start_task(project)
        await_line("512 rows are published (upgrade the host to publish more ahead)")
        with closing(read_only(host.data_dir / "node.sqlite")) as store:
            assert store.execute("SELECT count(*) FROM jobs").fetchone() == (2,)
        for name in ("ann", "bob"):
            project.volunteer(name)
        assert len(collected(task)["parts"]) == PARTS


@releases(*since("0.6.0"))
def test_a_released_host_and_released_volunteers_finish_a_task_while_its_publisher_is_away(
    old, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    with LocalProject(tmp_path) as project:
        monkeypatch.setattr(control, "STABLE_METHODS", (*control.STABLE_METHODS, "job", "jobs"))
        project.hosts[0].stop()
        host = run_released(project, old, project.hosts[0].data_dir)
        publish_and_leave(start_task(project))
        nodes = [run_released(project, old, project.join(one, slots=1)) for one in ("ann", "bob")]
        collect_from_the_host(project, host, nodes)


@releases(*since("0.6.0"))
@pytest.mark.parametrize("options", ["", DESCRIBED], ids=["plain", "described"])
def test_the_same_command_collects_what_a_released_one_left_with_a_host(
    old, options, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    with LocalProject(tmp_path) as project:
        delete_databases(project.laptop)
        with monkeypatch.context() as released:
            released.setenv("PYTHONPATH", str(old))
            publish_and_leave(start_task(project, *options.split()))
        nodes = [project.volunteer(name).client for name in ("ann", "bob")]
        collect_from_the_host(project, project.hosts[0].client, nodes, *options.split())


@releases(*since("0.6.0"))
@pytest.mark.filterwarnings("ignore:model has no modules")
def test_a_task_at_a_released_host_is_paused_and_finished_by_released_volunteers(
    old, tmp_path, monkeypatch
):
    with rationed_fleet(tmp_path, monkeypatch) as fleet:
        monkeypatch.setattr(control, "STABLE_METHODS", (*control.STABLE_METHODS, "jobs"))
        fleet.host.stop()
        run_released(fleet, old, fleet.host.data_dir)
        job = fleet.do(*TASK, "--detach")["job"]["id"]
        fleet.night(UNITS // 2)
        finished = fleet.finished_rows()
        assert len(ROWS) > fleet.do("job", "pause", job)["rows"]["settled"] >= finished > 0
        for worker in fleet.workers:
            worker.call("stop")

        fleet.do("job", "set", job, "--priority", "high")
        fleet.do("job", "resume", job)
        nodes = [run_released(fleet, old, fleet.join(one, slots=1)) for one in ("cem", "dee")]
        fleet.do("job", "watch", job, "--wait-for-peers")
        assert fleet.do("job", "results", job, "--output", "out.parquet")["basis"]["own"] == 0
        assert_right(vectors(), ROWS)
        assert all(node.call("status")["executed"] for node in nodes)


@releases(*since("0.5.0"))
def test_released_volunteers_compute_parts_that_were_published_ahead(old, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with LocalProject(tmp_path) as project:
        task = start_task(project)
        await_line("all rows are published")
        nodes = [run_released(project, old, project.join(one, slots=1)) for one in ("ann", "bob")]
        job = collected(task)
        assert sum(node.call("status")["executed"] for node in nodes) >= job["units"]


@releases("0.5.0")
def test_released_nodes_carry_a_requirement_and_obey_only_its_runtime(old, tmp_path):
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        host.stop()
        run_released(project, old, host.data_dir)
        released = run_released(project, old, project.join("ann", slots=1))
        current = project.volunteer("bob").client

        def require(*options):
            found = project.owner("project", "require", *options)
            signed = project.owner("project", "show")
            for node in (released, current):
                wait_until(
                    "it has it", lambda n=node: described(n)["sequence"] == signed["sequence"]
                )
                assert described(node)["addresses"] == signed["addresses"]
            return found

        def described(node):
            return node.call("status")["project"]

        def stopped():
            return ["requires" in node.call("status")["reason"] for node in (released, current)]

        (seen,) = require("--release", "99", "--reason", "\u9f8d" * 120)["impact"]["hosts"]
        assert (seen["release"], seen["counts"], stopped()) == ("0.5.0.dev0", False, [False, True])
        require("--onnxruntime", "99", "--reason", "a hole")
        wait_until("both have stopped", lambda: all(stopped()))
        require("--lift")
        wait_until("both go on", lambda: not any(stopped()))


@releases("0.5.0")
def test_the_owner_is_told_that_a_released_host_is_outdated(old, tmp_path):
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        host.stop()
        run_released(project, old, host.data_dir)

        def says(command):
            return "is outdated" in p2pfleet(command, "--data-dir", project.laptop).stdout

        wait_until("doctor says so without a node", lambda: says("doctor"))
        project.run(project.laptop)
        wait_until("status says so", lambda: says("status"))
        with (
            Client(data_dir=project.laptop, volunteer_timeout_s=1) as client,
            pytest.warns(JobWarning) as caught,
            pytest.raises(P2pfleetError, match="no volunteer"),
        ):
            client.embed(text_model(tmp_path / "model"), WORDS[5:], own_cores=0)
        assert sum("is outdated" in str(one.message) for one in caught) == 1
