"""Every kind of member can open a closed project's jobs, which its host cannot."""

from __future__ import annotations

import re
import signal
import subprocess
from pathlib import Path

import pytest
import trio

from p2pfleet.config.network_file import load_network
from p2pfleet.config.node_file import load_config
from p2pfleet.node.app import open_node
from p2pfleet.node.workers.pool import pool_for
from tests.e2e.hosted_locally import LocalProject, executed
from tests.e2e.local import COMMAND, NodeProcess
from tests.e2e.owner.rows import stored_jobs
from tests.reuse.commands import TEXTS, assert_right, vectors
from tests.sandbox.guarded import guarded
from tests.support.node.own_browser import browser, leave_linux
from tests.support.waiting import PATIENCE_S, wait_until
from tests.tasks import tiny

__all__ = ["browser", "leave_linux"]

pytestmark = pytest.mark.e2e


@pytest.fixture
def project(tmp_path):
    with LocalProject(tmp_path, closed=True) as project:
        yield project


def embed(folder: Path, *options):
    tiny.text_model(folder / "model")
    (folder / "in.txt").write_text("\n".join(TEXTS))
    return "embed", folder / "model", folder / "in.txt", "--own-cores", "0", *options


def host_has_all(project, job):
    view = project.hosts[0].client.call("job", job=job)
    return view["custody"]["outputs_kept"] == view["units"]


def test_an_early_member_and_a_newcomer_finish_a_task_while_the_laptop_sleeps(project, tmp_path):
    """The early member lacks the members' key, as if release 0.7.0 had invited it."""
    (host,), file = project.hosts, project.join("ann", slots=1) / "network.toml"
    text, removed = re.subn(r"(?m)^members_key = .*", "", file.read_text())
    assert removed == 1
    file.write_text(text)
    ann, later = project.run(file.parent), project.join("bob", slots=1)
    project.owner("network", "members", "add", ann.client.call("status")["peer"])
    words = embed(tmp_path, "--output", tmp_path / "out.parquet", "--data-dir", project.laptop)
    task = project.enter_context(subprocess.Popen([*COMMAND, *words]))
    project.callback(task.kill)
    wait_until("ann has begun", lambda: executed(ann))
    (job,) = stored_jobs(project.laptop)
    wait_until("the host has the job", lambda: job in stored_jobs(host.data_dir))

    task.send_signal(signal.SIGSTOP)
    bob = project.run(later)
    wait_until("the host has all outputs", lambda: host_has_all(project, job))
    assert executed(bob) > 0
    task.send_signal(signal.SIGCONT)
    assert task.wait(PATIENCE_S) == 0
    assert_right(vectors(tmp_path / "out.parquet"), TEXTS)


@pytest.mark.long
def test_a_worker_that_starts_after_the_laptop_has_left_can_open_the_task(project, tmp_path):
    invitation, home = tmp_path / "invitation", tmp_path / "home"
    project.owner("network", "invite", "--workers", "--output", invitation)
    job = project.owner(*embed(tmp_path, "--detach"))["job"]["id"]
    pool = pool_for(home, load_network(project.laptop / "network.toml"))
    pool.mkdir(parents=True)
    words = "join", invitation, "--agree", "--profile", "worker", "--start", "--data-dir", home
    worker = NodeProcess(pool / "1", *words)
    project.callback(worker.stop)
    worker.start()
    wait_until("the worker computes", lambda: executed(worker))
    project.volunteer("ann")
    wait_until("the host has all outputs", lambda: host_has_all(project, job))
    project.owner("job", "results", job, "--output", tmp_path / "out.parquet")
    assert_right(vectors(tmp_path / "out.parquet"), TEXTS)


@pytest.mark.long
@guarded()
async def test_a_member_computes_in_its_own_browser(project, tmp_path, leave_linux, browser):
    job = project.owner(*embed(tmp_path, "--detach"))["job"]["id"]
    project.volunteer("ann")
    folder, unconfined = project.join("bob", slots=1), leave_linux()
    async with open_node(load_config(None, data_dir=folder)):
        await trio.to_thread.run_sync(
            wait_until, "the host has all outputs", lambda: host_has_all(project, job)
        )
    assert (browser.calls > 0, unconfined) == (True, [])
    project.owner("job", "results", job, "--output", tmp_path / "out.parquet")
    assert_right(vectors(tmp_path / "out.parquet"), TEXTS)
