"""Write a job's results to a folder or to one file, over a client link."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from p2pfleet.cli.hints import command
from p2pfleet.cli.jobs.waiting import succeeded, verify_command
from p2pfleet.cli.output import Output
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.scratch import scratch_folder
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, JobView, with_retries
from p2pfleet.publishing.command.destination import Destination
from p2pfleet.publishing.node.submit.no_volunteer_timeout import is_over
from p2pfleet.tables.outputs.output_guard import OutputGuard


@dataclass(frozen=True)
class Saved:
    """The results for ``path``.

    Attributes:
        job: The job's state.
        retries: The states of its retries, in order.
        units: Number of units in a file; ``None`` for a folder.
        rows: The rows of a task or of an input table, and those without a result.
        beside: As in ``JobResults``, like the others that follow.
    """

    path: Path
    job: JobView
    retries: list[JobView]
    units: int | None = None
    rows: tuple[int, int] | None = None
    beside: Mapping[str, Path] = field(default_factory=dict)
    noun: str = "row"
    lacks_table: bool = False
    warnings: list[str] = field(default_factory=list)
    heard: str = ""
    written: bool = True
    missing: int = 0

    @property
    def output(self) -> str | None:
        """The JSON field ``output``."""
        return str(self.path) if self.written else None

    @property
    def complete(self) -> bool:
        """Whether the output has the result of every row that can get one, and of at least one.

        The job's counts are not enough: only reading an output shows that it fits its rows.
        """
        no_row = self.rows is not None and self.rows[0] == self.rows[1]
        return self.written and not (self.missing or no_row) and succeeded(self.job)


async def check_for_job(link: Link, data_dir: Path, job: str, to: Destination) -> None:
    """Raise :class:`P2pfleetError` unless ``to`` suits the job with the full id ``job``."""
    import trio

    from p2pfleet.publishing.command.single_file import JobResults, ThreadLink

    await trio.to_thread.run_sync(
        JobResults(ThreadLink(link), data_dir, job).check, to.path, to.form
    )


async def save_results(
    link: Link, output: Output, data_dir: Path, job: str, to: Destination, final: bool = True
) -> Saved:
    """Write the results of the job with the full id ``job``; ``final`` ones may be evicted."""
    import trio

    from p2pfleet.publishing.command.single_file import JobResults, ThreadLink

    results = JobResults(ThreadLink(link), data_dir, job, lambda text: output.note(f"note: {text}"))
    scratch, check = partial(scratch_folder, data_dir), trio.from_thread.check_cancelled
    save = partial(results.save, to.path, to.form, scratch, to.stack, check)
    with output.while_busy(lambda: f"writing {to.path}"):
        items, rows = await trio.to_thread.run_sync(save)
    units, retries, lacks_table = items if to.form else None, results.views[1:], results.lacks_table
    output.fields |= results.guard.fields()
    found = results.views[0]
    if is_over(with_retries(found)):  # otherwise it may have ended since, with more results
        found = await JOB.call(link, job=job)
    with suppress(P2pfleetError):  # the data then stays on disk, which is no reason to fail
        has_all = final and results.written and not lacks_table
        for one in filter(is_over, (found, *retries)) if has_all else ():
            await link.call("fetched", job=one["id"])
    for text in results.warnings:
        output.note(f"warning: {text}")
    return Saved(
        to.path, found, retries, units, rows, results.beside, results.noun, lacks_table,
        results.warnings, results.heard, results.written, results.missing,
    )  # fmt: skip


def tell_left(output: Output, to: Destination) -> None:
    """Say that an earlier file at ``to`` does not hold this job's results, which are none."""
    if to.path.is_file():
        (guard := OutputGuard(lambda text: output.note(f"note: {text}"))).leave(to.path)
        output.fields |= guard.fields()


def file_fields(saved: Saved | None) -> dict[str, Any]:
    """Return the JSON fields of a file: ``evidence``, and ``rows`` if it has an input table's."""
    if saved is None or (saved.units is None and saved.rows is None):
        return {}
    fields: dict[str, Any] = {"evidence": None}
    if saved.rows is not None:
        fields["rows"] = {"total": saved.rows[0], "failed": saved.rows[1]}
    return fields | {word: str(path) for word, path in saved.beside.items()}


def missing_lines(saved: Saved) -> list[str]:
    """Say how many rows or units of a results file have no result."""
    if not saved.written:
        return []
    if saved.rows is not None:
        rows, failed = saved.rows
        if failed:
            missing = f"{failed:,} of {rows:,} {saved.noun}s"
            return [f"{missing} have no result; the column 'error' says why."]
    elif saved.units is not None and saved.units < saved.job["units"]:
        missing = f"{saved.job['units'] - saved.units} of {saved.job['units']} units"
        return [f"{missing} have no final result."]
    return []


def saved_lines(saved: Saved, place: DataDir | None, checks: bool = True) -> list[str]:
    """Say where the results are, and with ``checks`` how to verify a file.

    ``place`` is ``None`` if it is deleted.
    """
    from p2pfleet.node.renewal import known_peer

    if not saved.written:
        return []
    lines, evidence = [f"results: {saved.path}"], saved.beside.get("evidence")
    if not saved.job.get("prepared", True):
        lines.append("they end with the last published row, so verify calls them incomplete")
    elif saved.units is None:
        publisher = saved.job["publisher"] if place is None and checks else None
        lines.append(f"check them: {verify_command(saved.path, place, publisher)}")
    elif checks and evidence is not None and "table" in saved.beside:
        lines.append(f"check their table: {verify_command(saved.beside['table'], place)}")
    elif checks and evidence is not None:
        lines[-1] += f" (keep {evidence.name} with it)"
        lines.append(f"check them: {verify_command(saved.path, place)}")
    elif place is not None and known_peer(place.folder) in (None, saved.job["publisher"]):
        lines.append(f"to save them with their proof: {results_command(place, saved.job['id'])}")
    if errors := saved.beside.get("error_file"):
        lines.append(f"the failed requests are also in {errors}")
    shown = (kind for kind in ("table", "subtitles", "recordings") if kind in saved.beside)
    return (
        [saved.heard] * bool(saved.heard)
        + lines
        + [f"{kind}: {saved.beside[kind]}" for kind in shown]
    )


def results_command(place: DataDir, job: str, to: Path | None = None) -> str:
    """Return the command that saves a job's results to ``to``, or to a folder named after it."""
    return command(place, "job", "results", job[:12], "--output", to or f"results-{job[:12]}")
