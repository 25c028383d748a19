"""Write a job's results to a folder or to one file, over a client link."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from p2pfleet.cli.hints import command
from p2pfleet.cli.jobs.destination import Destination, results_folder
from p2pfleet.cli.jobs.waiting import verify_command
from p2pfleet.cli.output import Output
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.results.folder import check_results_folder
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.scratch import scratch_folder
from p2pfleet.ports.control import Link
from p2pfleet.runtime.replies.jobs import JOB, RESULTS, JobView


@dataclass(frozen=True)
class Saved:
    """The results that were written to ``path``.

    Attributes:
        job: The job's state.
        retries: The states of its retries, in order.
        units: Number of units in a file; ``None`` for a folder.
        rows: For a file joined to an input table, its rows and those without a result.
        evidence: For a file, the evidence beside it, unless that could not be written.
        error_file: The failed requests of an OpenAI batch, if there are any.
        beside: What the task wrote beside the file, such as subtitles.
        noun: What ``rows`` counts.
    """

    path: Path
    job: JobView
    retries: list[JobView]
    units: int | None = None
    rows: tuple[int, int] | None = None
    evidence: Path | None = None
    error_file: Path | None = None
    beside: Mapping[str, Path] = field(default_factory=dict)
    noun: str = "row"


async def save_results(
    link: Link, output: Output, data_dir: Path, job: str, to: Destination
) -> Saved:
    """Write the results of the job with the full id ``job``, then let the node evict them."""
    import trio

    from p2pfleet.jobs.results.single_file import JobResults, ThreadLink

    of_file: tuple[Any, ...] = ()
    with output.while_busy(lambda: f"writing {to.path}"):
        if to.form is None:
            folder, retries = check_results_folder(to.path, job), []
            report = await RESULTS.call(link, job=job, output=str(folder), outputs=True)
            while "retry" in report:
                report = report["retry"]
                retries.append(report["job"])
        else:
            here = ThreadLink(link)
            results = JobResults(here, data_dir, job, lambda text: output.note(f"note: {text}"))
            scratch, check = partial(scratch_folder, data_dir), trio.from_thread.check_cancelled
            written = await trio.to_thread.run_sync(
                results.save, to.path, to.form, scratch, to.stack, check
            )
            retries = results.views[1:]
            of_file = *written, results.evidence, results.error_file, results.beside, results.noun
    found = await JOB.call(link, job=job)
    with suppress(P2pfleetError):  # the data then stays on disk, which is no reason to fail
        for one in filter(is_over, (found, *retries)):
            await link.call("fetched", job=one["id"])
    return Saved(to.path, found, retries, *of_file)


def file_fields(saved: Saved | None) -> dict[str, Any]:
    """Return the JSON fields of a file: ``evidence``, and ``rows`` if it has an input table's."""
    if saved is None or saved.units is None:
        return {}
    fields: dict[str, Any] = {"evidence": saved.evidence and str(saved.evidence)}
    if saved.rows is not None:
        fields["rows"] = {"total": saved.rows[0], "failed": saved.rows[1]}
    if saved.error_file is not None:
        fields["error_file"] = str(saved.error_file)
    return fields | {word: str(path) for word, path in saved.beside.items()}


def missing_lines(saved: Saved) -> list[str]:
    """Say how many rows or units of a results file have no result."""
    if saved.rows is not None:
        rows, failed = saved.rows
        if failed:
            missing = f"{failed:,} of {rows:,} {saved.noun}s"
            return [f"{missing} have no result; the column 'error' says why."]
    elif saved.units is not None and saved.units < saved.job["units"]:
        missing = f"{saved.job['units'] - saved.units} of {saved.job['units']} units"
        return [f"{missing} have no final result."]
    return []


def joint_basis_lines(saved: Saved) -> list[str]:
    """State the bound of a job and its retries together, if it has any."""
    if not saved.retries:
        return []
    from p2pfleet.jobs.results.error_bound import JobPart, error_bound_of

    together = error_bound_of([JobPart.of(job) for job in (saved.job, *saved.retries)])
    return [f"basis of all results: {together}"]


def saved_lines(saved: Saved, place: DataDir | None) -> list[str]:
    """Say where the results are and how to check them. ``place`` is ``None`` if it is deleted."""
    lines = [f"results: {saved.path}"]
    if saved.units is None:
        publisher = saved.job["publisher"] if place is None else None
        lines.append(f"check them: {verify_command(saved.path, place, publisher)}")
    elif saved.evidence is not None:
        lines[-1] += f" (keep {saved.evidence.name} with it)"
        lines.append(f"check them: {verify_command(saved.path, place)}")
    elif place is not None:
        lines.append(f"to save them with their proof: {results_command(place, saved.job['id'])}")
    if saved.error_file is not None:
        lines.append(f"the failed requests are also in {saved.error_file}")
    return lines + [f"{word}: {path}" for word, path in saved.beside.items()]


def results_command(place: DataDir, job: str, to: Path | None = None) -> str:
    """Return the command that saves a job's results to ``to``, or to a folder named after it."""
    return command(place, "job", "results", job[:12], "--output", to or results_folder(job))
