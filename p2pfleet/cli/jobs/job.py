"""``job``: list, inspect, watch and cancel jobs, and fetch their results."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfleet.cli.jobs.custody import custody_text
from p2pfleet.cli.jobs.reattach import collectable_job, known_jobs
from p2pfleet.cli.jobs.remove import remove
from p2pfleet.cli.jobs.report import report
from p2pfleet.cli.jobs.retry import retry
from p2pfleet.cli.jobs.saving import Destination, Saved, save_results
from p2pfleet.cli.jobs.session import with_job_node, with_running_node
from p2pfleet.cli.jobs.summary_text import account_lines
from p2pfleet.cli.jobs.waiting import basis_lines, outcome, succeeded, verify_command, wait_for_job
from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.options import common, located, parse_job_text
from p2pfleet.cli.output import CommandFailed, Output, duration, exit_codes, table
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.jobs.results.single_file import FORMATS, destination
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.node.data_dir import DataDir

if TYPE_CHECKING:
    from p2pfleet.api.link import Link

_TALKS = exit_codes(ExitCode.NO_NODE)
_COLLECTS = exit_codes(ExitCode.NO_NODE, ExitCode.NO_PEERS)
_job_argument = click.argument("job_id", metavar="ID", type=parse_job_text)


@click.group()
def job() -> None:
    """Inspect and manage jobs."""


@job.command("list", epilog=_COLLECTS)
@click.option("--own", is_flag=True, help="List only the jobs that this node published.")
@located
@common
@click.pass_obj
def list_jobs(output: Output, place: DataDir, own: bool) -> None:
    """List jobs.

    If no node is running, ask the network for the jobs published by the data folder's identity.
    """
    jobs = with_job_node(output, place, lambda link: known_jobs(link, output, False))
    found = [one for one in jobs if one["own"] or not own]
    rows = [
        (
            one["id"][:12], one["name"], one["subject"], one["state"], one["own"],
            f"{one['certified'] + one['settled']}/{one['units']}", one["failed"], one["volunteers"],
            duration(one["seconds"]),
        )
        for one in found
    ]  # fmt: skip
    headings = (
        "job", "name", "subject", "state", "own", "certified", "failed", "volunteers", "since",
    )  # fmt: skip
    output.result(found, table(headings, rows) if rows else ["no jobs"])


@job.command(epilog=_TALKS)
@_job_argument
@located
@common
@click.pass_obj
def show(output: Output, place: DataDir, job_id: str) -> None:
    """Show a job's units, contributors, disputed results and timeline.

    The name, purpose, subject and licence come from the publisher and are not verified.
    """
    client = client_of(place)
    found: dict[str, Any] = client.call("job", job=job_id)
    account = client.call("account", job=found["id"])
    hidden = (
        "failures", "reason", "custody", "energy", "priority", "deadline_ms", "budget", "basis",
    )  # fmt: skip
    lines = [f"{key:<14}{value}" for key, value in found.items() if key not in hidden]
    lines += [f"{'effort':<14}{effort_text(found)}"]
    lines += [f"{'custody':<14}{custody_text(found['custody'])}"] if found["custody"] else []
    lines += [f"{'energy':<14}{energy_text(found['energy'])}"] if found["energy"] else []
    lines += account_lines(account, found["units"]) if account else []
    output.result({**found, "account": account}, lines + outcome(found)[1:])


def effort_text(job: dict[str, Any]) -> str:
    """Describe the job's priority, deadline and budget."""
    text = f"{job['priority']} priority among its publisher's jobs"
    if job["deadline_ms"] is not None:
        until = datetime.fromtimestamp(job["deadline_ms"] / 1000, UTC).astimezone()
        text += f", until {until:%Y-%m-%d %H:%M:%S}"
    return text if job["budget"] is None else f"{text}, {job['budget']} executions at most"


def energy_text(spent: dict[str, Any]) -> str:
    """Describe the job's energy use. Each volunteer reports a rounded figure."""
    if not spent["volunteers"]:
        return f"none of {spent['earned']} volunteers reported their energy use"
    joules = spent["joules"]
    amount = f"{joules:g} J" if joules < 10_000 else f"{joules / 3.6e6:.3g} kWh"
    who = f"{spent['volunteers']} of {spent['earned']} volunteers"
    return f"about {amount}, reported by {who} ({spent['measured']} of them measured it)"


@job.command(epilog=_TALKS)
@_job_argument
@located
@common
@click.pass_obj
def watch(output: Output, place: DataDir, job_id: str) -> int:
    """Wait until a job ends. Interrupting this command does not stop the job."""
    found = with_running_node(place.folder, lambda link: wait_for_job(link, job_id, output))
    output.result(found, outcome(found))
    return ExitCode.OK if succeeded(found) else ExitCode.FAILED


@job.command(epilog=_COLLECTS)
@_job_argument
@click.option(
    "--output", "to", required=True, metavar="DIR|FILE", type=click.Path(path_type=Path),
    help="Destination: a folder (created if missing), or a .npz, .safetensors or .parquet file.",
)  # fmt: skip
@click.option(
    "--format", "asked", type=click.Choice(FORMATS),
    help="Write a single file in this format, regardless of its name.",
)  # fmt: skip
@click.option("--stack", is_flag=True, help="For a file: stack units along a new first axis.")
@located
@common
@click.pass_obj
def results(
    output: Output, place: DataDir, job_id: str, to: Path, asked: str | None, stack: bool
) -> int:
    """Write a job's results to a folder, or its outputs to one file.

    Works at any time. Units that are not settled yet are omitted, and the exit code is then 1.

    A folder contains outputs, certificates and a report, which 'p2pfleet verify' checks. A file
    contains only the outputs, in input order: one array per output, concatenated along the first
    axis. For an output y, the array y.unit gives each row's unit number; in a parquet file that is
    the column unit.

    If no node is running, this command acts as the publisher while it collects. A new data folder
    with only the publisher's identity.key is enough to find what volunteers store. The input names
    (replaced by numbers) and the list of hidden test units are then lost.
    """
    path, form = destination(to, asked)
    if stack and form is None:
        raise P2pfleetError(
            "--stack applies only to a single output file, not to a folder.",
            "Name a file, e.g. --output results.npz, or omit --stack.",
            ExitCode.USAGE,
        )

    async def body(link: Link) -> Saved:
        job = await collectable_job(link, output, job_id)
        return await save_results(link, place.folder, job, Destination(path, form, stack))

    advice = "The data folder keeps what was collected. Run the command again for the rest."
    saved = with_job_node(output, place, body, advice)
    found = saved.job
    if saved.units is None:
        told = f"check them: {verify_command(path, place)}"
    else:
        told = f"certificates: p2pfleet job results {found['id'][:12]} --output DIR"
        if saved.units < found["units"]:
            missing = f"{found['units'] - saved.units} of {found['units']} units"
            output.note(f"{missing} have no final result and are omitted.")
    return _tell_results(output, found, saved.retries, path, [f"results: {path}", told])


def _tell_results(
    output: Output,
    found: dict[str, Any],
    retried: list[dict[str, Any]],
    path: Path,
    told: list[str],
) -> int:
    # The last retry is of all that was still without an answer.
    last = retried[-1] if retried else found
    complete = succeeded(last) and is_over(last)
    if not is_over(last):
        output.note("The job is still active: ask again later for the remaining units.")
    lines = outcome(found)
    for again in retried:
        lines += [f"retried as {again['id'][:12]}: {outcome(again)[0]}", *basis_lines(again)]
    output.result(
        {"output": str(path), "complete": complete, "job": found, "retries": retried},
        [*lines, *told],
    )
    return ExitCode.OK if complete else ExitCode.FAILED


@job.command(epilog=_TALKS)
@_job_argument
@located
@common
@click.pass_obj
def cancel(output: Output, place: DataDir, job_id: str) -> None:
    """Cancel a job that this node published. Settled results are kept."""
    client = client_of(place)
    before: dict[str, Any] = client.call("job", job=job_id)
    if is_over(before):
        raise CommandFailed(
            f"the job has already ended ({before['state']}).",
            "There is nothing to cancel.",
            ExitCode.FAILED,
            {"job": before},
        )
    client.call("cancel", job=before["id"])
    found: dict[str, Any] = client.call("job", job=before["id"])
    output.result(found, outcome(found))


job.add_command(remove)
job.add_command(report)
job.add_command(retry)
