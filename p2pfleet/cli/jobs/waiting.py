"""Poll a job over a client link until it ends, and describe the outcome."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfleet.cli.output import CommandFailed, Output
from p2pfleet.cli.progress import JobProgress
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.submit.no_volunteer_timeout import NoVolunteerTimeout, is_over
from p2pfleet.node.data_dir import DataDir, folder_option

if TYPE_CHECKING:
    from p2pfleet.api.link import Link

POLL_S = 0.25


async def poll(link: Link, done: Callable[[Any], bool], method: str, **params: Any) -> Any:
    """Call ``method`` until ``done`` accepts its result, and return that result."""
    import trio

    while True:
        found = await link.call(method, **params)
        if done(found):
            return found
        await trio.sleep(POLL_S)


async def wait_for_job(
    link: Link, job: str, output: Output, timeout_s: float | None = None, advice: str = ""
) -> dict[str, Any]:
    """Show progress until ``job`` ends, and return its last state.

    Raises :class:`CommandFailed` (NO_PEERS) with ``advice`` if no volunteer joins in ``timeout_s``.
    """
    timeout = NoVolunteerTimeout(timeout_s)

    def done(state: Mapping[str, Any]) -> bool:
        progress.update(state)
        if is_over(state):
            return True
        try:
            timeout.check(state, f"{advice} To wait without a time limit, add --wait-for-peers.")
        except P2pfleetError as error:
            raise CommandFailed(error.message, error.advice, error.code, {"job": state}) from error
        return False

    with JobProgress(output) as progress:
        return dict(await poll(link, done, "job", job=job))


def outcome(job: Mapping[str, Any]) -> list[str]:
    """Describe a job's outcome."""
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
    """Return whether every unit has a certified or settled result."""
    return int(job["certified"]) + int(job["settled"]) == int(job["units"]) and not job["failed"]
