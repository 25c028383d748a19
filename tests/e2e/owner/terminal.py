"""Keys and further commands in the owner's terminal. None of them may change her task."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress

import psutil
import pyarrow.parquet as pq

from tests.e2e.owner import moves
from tests.e2e.owner.program import Command
from tests.e2e.owner.project import Project, family_of
from tests.e2e.owner.rows import ALL_ROWS
from tests.tasks import tiny

SUSPENDED_S = 12
"""Longer than a command waits for the answer of a helper process."""


def _press(command: Command, number: int) -> None:
    """Signal the command and those of its children that a terminal's key would reach."""
    for process in family_of(command):
        with suppress(ProcessLookupError, psutil.NoSuchProcess):
            if os.getpgid(process.pid) == os.getpgid(command.process.pid):
                process.send_signal(number)


def interrupt(project: Project) -> None:
    moves.embed("", project)
    command = project.waiting
    with project.volunteers_working():
        _press(command, signal.SIGINT)
        project.wait("the end after Ctrl-C", lambda: command.ended)
    assert command.code in (0, 130), command


def suspend(project: Project) -> None:
    moves.embed("", project)
    command, since = project.waiting, time.monotonic()
    _press(command, signal.SIGSTOP)
    project.wait("a long pause", lambda: command.ended or time.monotonic() > since + SUSPENDED_S)
    _press(command, signal.SIGCONT)
    with project.volunteers_working():
        project.await_rows(len({result.row for result in project.oracle.had}) + 1)
    assert command.code in (None, 0), command


def start_two_commands(project: Project) -> None:
    """Both need a node, and none runs."""
    moves.ensure_task(project)
    project.shut_down()
    words = project.folder_of_task(), "job", "results", project.task, "--so-far", "--output"
    both = [project.start(*words, f"{name}.parquet") for name in ("one", "other")]
    project.wait("the end of both", lambda: all(one.ended for one in both))
    assert both[0].code == both[1].code, "\n".join(map(str, both))
    assert not any("is using" in one.stderr for one in both), "\n".join(map(str, both))


def run_local_task(project: Project) -> None:
    """Run another model here, so that no row is reused, and find that task without its folder."""
    table = project.folder / "tried" / f"{len(project.commands)}.parquet"
    table.parent.mkdir(exist_ok=True)
    model = tiny.text_model(table.with_suffix(""), pooled="logits")
    job = project.run("", "classify", model, "in.txt", "--local", "--output", table)["job"]["id"]
    assert pq.read_table(table)["label"].drop_null().length() == len(ALL_ROWS)
    listed = {one["id"]: one for one in project.run("", "job", "list")}
    assert (listed[job]["local"], listed[job]["summary"]["final"]) == (True, len(ALL_ROWS))
    assert project.run("", "job", "show", job[:12])["summary"]["state"] == "completed"
