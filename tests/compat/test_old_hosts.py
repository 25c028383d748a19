"""A task in parts, with a host or volunteers of release 0.5.0."""

import os
import subprocess
import sys
from contextlib import closing

import pytest

from p2pfleet import Client, JobWarning, P2pfleetError
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.store.database import read_only
from tests.e2e.hosted_locally import LocalProject
from tests.e2e.local import p2pfleet
from tests.support.e2e.hosted_jobs import PARTS, await_line, collected, start_task
from tests.support.waiting import wait_until
from tests.tasks.tiny import WORDS, text_model

pytestmark = [
    pytest.mark.e2e, pytest.mark.long, pytest.mark.parametrize("old", ["0.5.0"], indirect=True),
]  # fmt: skip


def run_released(project, old, folder):
    for file in [*folder.glob("node.sqlite*"), *folder.glob("packs/packs.sqlite*")]:  # too new
        file.unlink()
    main = "from p2pfleet.cli.main import main; main()"
    node = subprocess.Popen(
        [sys.executable, "-c", main, "run", "--data-dir", folder],
        cwd=old, env=os.environ | {"PYTHONPATH": str(old)},
    )  # fmt: skip
    project.enter_context(node)
    project.callback(node.terminate)
    wait_until("it answers", (client := ControlClient(folder)).alive)
    assert "0.5.0" in str(client.call("status"))
    return client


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


def test_released_volunteers_compute_parts_that_were_published_ahead(old, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with LocalProject(tmp_path) as project:
        task = start_task(project)
        await_line("all rows are published")
        nodes = [run_released(project, old, project.join(one, slots=1)) for one in ("ann", "bob")]
        job = collected(task)
        assert sum(node.call("status")["executed"] for node in nodes) >= job["units"]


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
