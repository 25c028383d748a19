"""Poll a job over a client link until it ends, and describe the outcome."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from p2pfleet.cli.hints import command
from p2pfleet.cli.output import CommandFailed, Output
from p2pfleet.cli.progress import JobProgress
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.evidence.failures import failure_text
from p2pfleet.evidence.row_text import ROW
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import ControlMethod, Link
from p2pfleet.ports.replies.jobs import JOB, JobView, with_retries
from p2pfleet.publishing.node.submit.no_volunteer_timeout import (
    NoVolunteerTimeout,
    is_over,
    lone_text,
    says_alone,
)

POLL_S = 0.25
RATE_EVERY_S = 1.0
"""A job's first polls are five times as frequent, so that a short job's end is seen at once."""


async def poll[Reply](
    link: Link, done: Callable[[Reply], bool], method: ControlMethod[Reply], **params: Any
) -> Reply:
    """Call ``method`` until ``done`` accepts its result, and return that result."""
    import trio

    while True:
        found = await method.call(link, **params)
        if done(found):
            return found
        await trio.sleep(POLL_S)


async def wait_for_job(
    link: Link,
    job: str,
    output: Output,
    timeout_s: float | None = None,
    advice: str = "",
    *,
    rate: Callable[[], Awaitable[str]] | None = None,
    noun: str | None = ROW,
    local: bool = False,
    watch: Callable[[Link, str], Awaitable[None]] | None = None,
) -> JobView:
    """Show progress until ``job`` ends, and return its last state.

    Raises :class:`CommandFailed` (NO_PEERS) with ``advice`` if no volunteer joins in ``timeout_s``.
    Unless the job is ``local``, it says once that no volunteer is connected. ``watch`` is called
    with the link and the job at each poll, and last after the job has ended.
    """
    import trio

    timeout = NoVolunteerTimeout(timeout_s)
    advice += " To wait without a time limit, add --wait-for-peers."
    with JobProgress(output, noun) as progress:
        pause_s, told, warned, rate_at = POLL_S / 5, local, set[str](), trio.current_time()
        told_lone = ""
        while True:
            view = await JOB.call(link, job=job)
            state = with_retries(view)
            if watch is not None:
                await watch(link, job)
            if rate is not None and (trio.current_time() >= rate_at or is_over(state)):
                progress.rate, rate_at = await rate(), trio.current_time() + RATE_EVERY_S
            if not told and says_alone(state):
                output.note(state["reason"])
                told = True
            if not told_lone and (told_lone := lone_text(state)):
                output.note(told_lone)
            warn_of_hosts(output, view, warned)
            progress.update(state)
            if is_over(state):
                return view
            try:
                timeout.check(state, advice)
            except P2pfleetError as late:
                raise CommandFailed(
                    late.message, late.suggestion, late.code, {"job": state}
                ) from late
            await trio.sleep(pause_s)
            pause_s = min(POLL_S, pause_s * 1.1)  # a short job's end is noticed sooner


def warn_of_hosts(output: Output, job: JobView, warned: set[str]) -> None:
    """Print the problems of the project's hosts that are not in ``warned``, and add them."""
    for text in job.get("host_trouble", ()):
        if text not in warned:
            warned.add(text)
            output.note(f"warning: {text}")


def outcome(job: JobView, checks: bool = True) -> list[str]:
    """Describe a job's outcome, with its retries, and perhaps its ``checks``."""
    job = with_retries(job)
    units = job["units"]
    if not job["counted"]:  # another publisher's job: this node saw only some votes
        lines = [f"{units} units ({job['state']})"]
    else:
        others = {
            "unchecked" if is_over(job) else "awaiting checks": job["certified"],
            "failed": job["failed"],
        }
        counts = "".join(f", {count} {word}" for word, count in others.items() if count)
        lines = [f"{job['settled']} of {units} units done{counts} ({job['state']})"]
    if checks and job["basis"] and job["settled"]:
        lines.append(f"basis: {job['basis']['sentence']}")
    if job["reason"]:
        lines.append(f"reason: {job['reason']}")
    if advice := job["waiting"] and job["waiting"]["advice"]:
        lines.append(f"to do: {advice}")
    for failure in job["failures"]:
        lines.append(failure_text(failure["unit"], failure.get("name", ""), failure["reason"]))
    return lines


def verify_command(results: Path, place: DataDir | None, publisher: str | None = None) -> str:
    """Return the command that verifies own results, or those of ``publisher``."""
    named = () if publisher is None else ("--publisher", publisher)
    # Without --data-dir, verify finds the folder of every network by itself.
    folder = None if place is None or place.data_dir is None else DataDir(place.folder, None)
    return command(folder, "verify", results, *named)


def succeeded(job: JobView) -> bool:
    """Return whether every unit has a result, in the job or in its retries."""
    job = with_retries(job)
    if not job.get("prepared", True) or job.get("postponed"):
        return False
    if not job["counted"]:  # another publisher's job
        return job["state"] == "completed"
    pending = 0 if is_over(job) else job["certified"]  # nothing settles after the end
    return pending + job["settled"] == job["units"] and not job["failed"]
