"""Submit a job over a client link, wait as the options require, and report the outcome."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfleet.cli.jobs.custody import CUSTODY_TIMEOUT_S, CustodyWait
from p2pfleet.cli.jobs.interrupt_prompt import InterruptPrompt
from p2pfleet.cli.jobs.saving import Destination, Saved, save_results
from p2pfleet.cli.jobs.session import Stopped, with_embedded_node, with_running_node
from p2pfleet.cli.jobs.waiting import outcome, poll, succeeded, verify_command, wait_for_job
from p2pfleet.cli.output import CommandFailed, Output
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.node.data_dir import DataDir, folder_option

if TYPE_CHECKING:
    from p2pfleet.api.link import Link


@dataclass
class Submission:
    """The node's reply to ``submit``. ``detached``: volunteers take over from this publisher."""

    job: str = ""
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    terms: dict[str, Any] = field(default_factory=dict)
    resumed: bool = False
    detached: bool = False
    saved: Saved | None = None

    async def submit(self, link: Link, output: Output, request: dict[str, Any]) -> None:
        """Publish the job, then print its id and the findings of the checks."""
        answer = await link.call("submit", **request)
        self.job, self.terms = answer["job"], answer.get("terms", {})
        self.warnings, self.notes = answer.get("warnings", []), answer.get("notes", [])
        self.resumed = answer.get("resumed", False)
        output.early(self.job)
        if self.resumed:
            output.note("resuming the identical job that is already active (--anew: a new one)")
        for text in self.warnings:
            output.note(f"warning: {text}")
        for text in self.notes:
            output.note(f"note: {text}")


def publish(
    output: Output,
    place: DataDir,
    request: dict[str, Any],
    submission: Submission,
    *,
    to: Destination | None,
    timeout_s: float | None,
    wait: bool,
) -> dict[str, Any]:
    """Publish a job, fill in ``submission``, and return the job's last state.

    ``wait`` matters only with a running node. An embedded node always runs until the job ends or,
    when detaching, until volunteers store its data.
    """
    from p2pfleet.api.link import node_is_running

    embedded = not node_is_running(place)
    where = folder_option(place.folder)
    stay = f"p2pfleet run{where}" if embedded else "keep this node running until the job is over"
    kept = f"The job is saved. Resume it with: {stay}" if embedded else "The node keeps the job."
    prompt = InterruptPrompt(output)

    async def body(link: Link) -> dict[str, Any]:
        await submission.submit(link, output, request)
        job = submission.job

        async def until_stored() -> dict[str, Any]:
            custody = CustodyWait(output, None if timeout_s is None else CUSTODY_TIMEOUT_S, stay)
            return dict(await poll(link, custody.done, "job", job=job))

        found = None
        cancel = partial(link.call, "cancel", job=job)
        if submission.detached:
            found = None if embedded else await prompt.wait(until_stored, cancel)
        elif wait or embedded:
            until_over = partial(wait_for_job, link, job, output, timeout_s, kept)
            found = await prompt.wait(until_over, cancel)
        if found is None:
            submission.detached |= embedded
            found = await (until_stored() if embedded else link.call("job", job=job))
        if to is not None and is_over(found) and (found["settled"] or to.form is None):
            submission.saved = await save_results(link, place.folder, job, to)
        return found

    try:
        if embedded:
            return with_embedded_node(output, place, body, kept, on_interrupt=prompt.on_interrupt)
        return with_running_node(place.folder, body, prompt.on_interrupt)
    except Stopped as stop:
        if not submission.job:
            raise P2pfleetError(
                "interrupted before the job was published.", "Nothing was saved.",
                ExitCode.INTERRUPTED,
            ) from None  # fmt: skip
        fetch = f"p2pfleet job results {submission.job[:12]} --output DIR{where}"
        message, advice, code = stop.message, f"{kept}   Then get its results: {fetch}", stop.code
    except KeyboardInterrupt:
        if not submission.job:
            raise
        advice = f"The job continues on the node: p2pfleet job watch {submission.job[:12]}{where}"
        message, code = "interrupted.", ExitCode.INTERRUPTED
    raise CommandFailed(message, advice, code, {"job": {"id": submission.job}})


def finish(
    output: Output,
    found: dict[str, Any],
    results: Path | None,
    submission: Submission,
    place: DataDir,
) -> int:
    """Print the job's state and the next step, and return the command's exit code."""
    document = {
        "job": found,
        "output": str(results) if results else None,
        "warnings": submission.warnings,
        "terms": submission.terms,
        "resumed": submission.resumed,
    }
    fetch = f"p2pfleet job results {found['id'][:12]} --output DIR"
    if not is_over(found):
        output.result(document, [])
        output.note(
            f"This machine may go offline. Get the results: {fetch}{folder_option(place.folder)}"
            if submission.detached
            else f"published {found['units']} units; see: p2pfleet job watch {found['id'][:12]}"
        )
        return ExitCode.OK
    for line in [] if output.as_json else outcome(found):
        output.note(line)
    if results is not None:
        output.note(f"results: {results}")
        output.note(
            f"check them: {verify_command(results, place)}"
            if results.is_dir()
            else f"certificates: {fetch}"
        )
    output.result(document, [])
    return ExitCode.OK if succeeded(found) else ExitCode.FAILED
