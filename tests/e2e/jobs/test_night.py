"""A task is published ahead to the host, and volunteers finish it while the laptop sleeps."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.hosted_locally import LocalProject
from tests.e2e.local import wait_until
from tests.reuse.commands import TEXTS, assert_right, vectors
from tests.tasks import tiny

pytestmark = pytest.mark.e2e

PARTS = 4
SMALL_PARTS = """
from p2pfleet.cli import progress
from p2pfleet.core.state.node import parts
from p2pfleet.tasks.text.encoder import TextEncoder
TextEncoder.window, TextEncoder.first_part = 32, 1
parts.LOADED_UNITS = progress.LINE_EVERY_S = 0
from p2pfleet.cli.main import main
main()
"""


def start_task(project, *options):
    """Start a task of ``PARTS`` parts in the current folder."""
    if not Path("model").exists():
        tiny.text_model(Path("model"))
        Path("in.txt").write_text("\n".join(TEXTS[:992]))
    words = "embed model in.txt --own-cores 0 --wait-for-peers --output out.parquet --json"
    with Path("task.log").open("w") as log:
        task = subprocess.Popen(
            [sys.executable, "-c", SMALL_PARTS, *words.split(), *options, "--data-dir", "laptop"],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log,
        )  # fmt: skip
    project.enter_context(task)
    project.callback(task.kill)
    return task


def await_line(ending):
    wait_until(ending, lambda: f"{ending}\n" in Path("task.log").read_text())


def open_parts(node):
    return [job for job in node.client.call("jobs") if job["state"] == "active"]


def collected(task):
    job = json.loads(task.communicate(timeout=240)[0])["job"]
    assert_right(vectors(), TEXTS[:992])
    assert job["basis"]["own"] == 0
    return job


def test_a_corrected_task_replaces_all_parts_and_ends_during_a_sleep(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with LocalProject(tmp_path) as project:
        (host,) = project.hosts
        mistaken = start_task(project, "--prefix", tiny.WORDS[5] + " ")
        await_line("all rows are published")
        mistaken.terminate()
        mistaken.wait()
        old = {job["id"] for job in open_parts(host)}
        task = start_task(project)
        await_line("all rows are published")
        wait_until("the old parts have ended", lambda: len(open_parts(host)) == PARTS)
        assert len(old - {job["id"] for job in open_parts(host)}) == PARTS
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
