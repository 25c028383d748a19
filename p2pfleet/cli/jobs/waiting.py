"""Waiting for a job: until it is over, or until it is plain that nobody is there."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfleet.cli.output import CommandFailed, Output
from p2pfleet.cli.progress import JobProgress
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.submit.no_volunteer_timeout import NoVolunteerTimeout, is_over
from p2pfleet.node.data_dir import DataDir, folder_option

if TYPE_CHECKING:
    from p2pfleet.adapters.control.client import ControlClient
    from p2pfleet.core.model.ids import JobId
    from p2pfleet.node.app import RunningNode

LOOK_EVERY_S = 0.5


Over = Callable[[Mapping[str, Any]], bool]


class Wait:
    """Looks at a job again and again. ``patience_s``: how long no volunteer at all may be there."""

    def __init__(self, progress: JobProgress, patience_s: float | None) -> None:
        self._progress = progress
        self._company = NoVolunteerTimeout(patience_s)

    def over(self, job: Mapping[str, Any], go_on: str) -> bool:
        """Show ``job``; whether there is nothing more to wait for.

        Raises :class:`CommandFailed` (NO_PEERS) when nobody came. ``go_on`` says what becomes of
        the job then.
        """
        self._progress.update(job)
        if is_over(job):
            return True
        try:
            self._company.check(
                job, f"{go_on} To wait for volunteers however long it takes, add --wait-for-peers."
            )
        except P2pfleetError as lonely:
            raise CommandFailed(
                lonely.message, lonely.advice, lonely.code, {"job": job}
            ) from lonely
        return False


def look_through(client: ControlClient, job: str, over: Over) -> dict[str, Any]:
    """Look at ``job`` of the node behind ``client`` until it is ``over``; its last state."""
    while True:
        state: dict[str, Any] = client.call("job", job=job)
        if over(state):
            return state
        time.sleep(LOOK_EVERY_S)


async def look_inside(node: RunningNode, job: JobId, over: Over) -> dict[str, Any]:
    """Look at ``job`` of a node in this process until it is ``over``; its last state."""
    import trio

    while True:
        state: dict[str, Any] = node.job(job)
        if over(state):
            return state
        with trio.move_on_after(LOOK_EVERY_S):
            await node.wait_changed()


def wait_through(
    client: ControlClient, job: str, output: Output, patience_s: float | None, go_on: str
) -> dict[str, Any]:
    """Wait for ``job`` of the node behind ``client``; its last state."""
    with JobProgress(output) as progress:
        wait = Wait(progress, patience_s)
        return look_through(client, job, lambda state: wait.over(state, go_on))


async def wait_inside(
    node: RunningNode, job: JobId, output: Output, patience_s: float | None, go_on: str
) -> dict[str, Any]:
    """Wait for ``job`` of a node in this process; its last state."""
    with JobProgress(output) as progress:
        wait = Wait(progress, patience_s)
        return await look_inside(node, job, lambda state: wait.over(state, go_on))


def outcome(job: Mapping[str, Any]) -> list[str]:
    """What became of a job, for a person."""
    units = job["units"]
    lines = [f"{job['settled']} of {units} units settled"]
    if job["certified"]:
        lines[0] += f", {job['certified']} certified"
    if job["failed"]:
        lines[0] += f", {job['failed']} failed"
    lines[0] += f" ({job['state']})"
    lines += basis_lines(job)
    if job.get("reason"):
        lines.append(f"reason: {job['reason']}")
    lines += [
        f"unit {failure['unit']} failed: {failure['reason']}" for failure in job.get("failures", ())
    ]
    return lines


def basis_lines(job: Mapping[str, Any]) -> list[str]:
    """Say what the settled results of an own job rest on. Older nodes do not report it."""
    basis = job.get("basis")
    return [f"basis: {basis['sentence']}"] if basis and job["settled"] else []


def verify_command(results: Path, place: DataDir | None) -> str:
    """Return the command that verifies own results, with the data folder if one was named."""
    where = "" if place is None or place.data_dir is None else folder_option(place.folder)
    return f"p2pfleet verify {shlex.quote(str(results))}{where}"


def succeeded(job: Mapping[str, Any]) -> bool:
    """Whether every unit of the job has an answer that counts."""
    return int(job["certified"]) + int(job["settled"]) == int(job["units"]) and not job["failed"]
