"""A task is published ahead to the host, and volunteers finish it while the laptop sleeps."""

import signal
from pathlib import Path

import pytest

from tests.e2e.hosted_locally import LocalProject
from tests.support.e2e.hosted_jobs import PARTS, await_line, collected, start_task
from tests.support.waiting import wait_until
from tests.tasks import tiny

pytestmark = pytest.mark.e2e


def open_parts(node):
    return [job for job in node.client.call("jobs") if job["state"] == "active"]


@pytest.mark.long
def test_a_corrected_task_replaces_all_parts_and_ends_during_a_sleep(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        project.callback(lambda: print(host.log(), Path("task.log").read_text()))  # for a failure
        mistaken = start_task(project, "--prefix", tiny.WORDS[5] + " ")
        await_line("all rows are published")
        mistaken.terminate()
        mistaken.wait()
        old = {job["id"] for job in open_parts(host)}
        assert len(old) == PARTS
        task = start_task(project)
        await_line("all rows are published")
        wait_until(
            "the host has only the new parts",
            lambda: [job["id"] in old for job in open_parts(host)] == [False] * PARTS,
        )
        task.send_signal(signal.SIGSTOP)
        volunteers = [project.volunteer(name) for name in ("ann", "bob")]

        def is_finished(node):
            return ["are computed" in job["reason"] for job in open_parts(node)] == [True] * PARTS

        wait_until("the host has all outputs", lambda: all(map(is_finished, volunteers)), 240)
        for one in volunteers:
            one.stop()
        task.send_signal(signal.SIGCONT)
        assert collected(task)["basis"]["rows"]["executed"] < 992 / 2
        checks = max((one["checks"] for one in project.owner("reputation")), key=len)
        assert checks == {"task:embed": checks["task:embed"], "any": checks["task:embed"]}
