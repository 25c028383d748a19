"""``job``: what has become of a job, and what to do about it."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from p2pfleet.cli.jobs.custody import custody_text
from p2pfleet.cli.jobs.reattach import can_recall, recalled_jobs, recalled_results
from p2pfleet.cli.jobs.remove import remove, tell_fetched
from p2pfleet.cli.jobs.report import report
from p2pfleet.cli.jobs.retry import retry
from p2pfleet.cli.jobs.summary_text import account_lines
from p2pfleet.cli.jobs.waiting import basis_lines, outcome, succeeded, verify_command, wait_through
from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.options import common, located, parse_job_text
from p2pfleet.cli.output import CommandFailed, Output, duration, exit_codes, table
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.jobs.results.folder import check_results_folder
from p2pfleet.jobs.results.single_file import FORMATS, destination, write_results_file
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.scratch import scratch_folder

_TALKS = exit_codes(ExitCode.NO_NODE)
_COLLECTS = exit_codes(ExitCode.NO_NODE, ExitCode.NO_PEERS)
_job_argument = click.argument("job_id", metavar="ID", type=parse_job_text)


@click.group()
def job() -> None:
    """The jobs that a running node knows."""


@job.command("list", epilog=_COLLECTS)
@click.option("--own", is_flag=True, help="Only the jobs that this node published.")
@located
@common
@click.pass_obj
def list_jobs(output: Output, place: DataDir, own: bool) -> None:
    """List jobs.

    Where no node runs, the network is asked for the jobs that the folder's identity published.
    """
    client = client_of(place)
    found: list[dict[str, Any]]
    if not client.alive() and can_recall(place):
        found = recalled_jobs(place, output)
    else:
        found = client.call("jobs")
    found = [one for one in found if one["own"] or not own]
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
    output.result(found, table(headings, rows) if rows else ["no job is known"])


@job.command(epilog=_TALKS)
@_job_argument
@located
@common
@click.pass_obj
def show(output: Output, place: DataDir, job_id: str) -> None:
    """Show one job: its units, who computed them, where answers differed, how it went on.

    Name, purpose, subject and licence are its publisher's word: nobody checked them.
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
    """What the job is worth to its publisher."""
    text = f"{job['priority']} priority among its publisher's jobs"
    if job["deadline_ms"] is not None:
        until = datetime.fromtimestamp(job["deadline_ms"] / 1000, UTC).astimezone()
        text += f", until {until:%Y-%m-%d %H:%M:%S}"
    return text if job["budget"] is None else f"{text}, {job['budget']} executions at most"


def energy_text(spent: dict[str, Any]) -> str:
    """What a job took, as its volunteers say; each rounds its part."""
    if not spent["volunteers"]:
        return f"none of {spent['earned']} volunteers told what it took"
    joules = spent["joules"]
    amount = f"{joules:g} J" if joules < 10_000 else f"{joules / 3.6e6:.3g} kWh"
    who = f"{spent['volunteers']} of {spent['earned']} volunteers say"
    return f"about {amount}, as {who} ({spent['measured']} of them measured it)"


@job.command(epilog=_TALKS)
@_job_argument
@located
@common
@click.pass_obj
def watch(output: Output, place: DataDir, job_id: str) -> int:
    """Wait until a job is over. Stopping to watch does not stop the job."""
    found = wait_through(client_of(place), job_id, output, None, "")
    output.result(found, outcome(found))
    return ExitCode.OK if succeeded(found) else ExitCode.FAILED


@job.command(epilog=_COLLECTS)
@_job_argument
@click.option(
    "--output", "to", required=True, metavar="DIR|FILE", type=click.Path(path_type=Path),
    help="Where to write: a folder, made if missing, or a .npz, .safetensors or .parquet file.",
)  # fmt: skip
@click.option(
    "--format", "asked", type=click.Choice(FORMATS),
    help="Write one file of this format, whatever its name is.",
)  # fmt: skip
@click.option("--stack", is_flag=True, help="In a file: one row a unit, along a new first axis.")
@located
@common
@click.pass_obj
def results(
    output: Output, place: DataDir, job_id: str, to: Path, asked: str | None, stack: bool
) -> int:
    """Write the results of a job to a folder, or its outputs to one file.

    Works at any time; what is not settled yet is left out, and the exit code is 1 then.

    A folder gets outputs, certificates and a report, and 'p2pfleet verify' checks it. A file gets
    the outputs alone, in the order of the inputs: an array for each, the units' parts joined along
    the first axis. Beside the output y lies y.unit, the number of the unit that each row is of; in
    a parquet file it is the column unit.

    Where no node runs, this command is the publisher for as long as there is something to collect.
    A new folder will do that holds nothing but the publisher's identity.key: what volunteers keep
    is found by it. What only the old folder knew is lost: the names of the inputs (numbers stand
    for them), and which hidden test units there were.
    """
    path, form = destination(to, asked)
    if form is None:
        if stack:
            raise P2pfleetError(
                "--stack is for outputs in one file, and a folder has one for each unit.",
                "Name a file, as in --output results.npz, or leave --stack out.",
                ExitCode.USAGE,
            )
        found, folder, retried = _collected(output, place, job_id, to)
        tell_fetched(place, found, *retried)
        told = [f"results: {folder}", f"check them: {verify_command(folder, place)}"]
        return _tell_results(output, found, retried, folder, told)
    if not can_recall(place):
        client_of(place).call("ping")  # which says so if nobody is there
    with scratch_folder(place.folder) as folder:
        found, _, retried = _collected(output, place, job_id, folder)
        units = write_results_file(folder, path, form, stack=stack)
    tell_fetched(place, found)
    if units < found["units"]:
        missing = f"{found['units'] - units} of {found['units']} units"
        output.note(f"{missing} have no final answer, and so no rows.")
    proof = f"their proof: p2pfleet job results {found['id'][:12]} --output DIR"
    return _tell_results(output, found, retried, path, [f"results: {path}", proof])


def _collected(
    output: Output, place: DataDir, job_id: str, folder: Path
) -> tuple[dict[str, Any], Path, list[dict[str, Any]]]:
    """Write a job's results into ``folder``: the job, the folder's path, the jobs that retried it,
    one after the other."""
    from p2pfleet.jobs.results.writer import RETRY

    client = client_of(place)
    if not client.alive() and can_recall(place):
        return *recalled_results(place, output, job_id, folder), []
    found: dict[str, Any] = client.call("job", job=job_id)
    folder = check_results_folder(folder, found["id"])
    report = client.call("results", job=found["id"], output=str(folder))
    retried = []
    while report := report.get(RETRY):
        retried.append(report["job"])
    return client.call("job", job=found["id"]), folder, retried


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
        output.note("The job is not over: ask again later for the rest.")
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
    """End an own job before its time; what is settled stays."""
    client = client_of(place)
    before: dict[str, Any] = client.call("job", job=job_id)
    if is_over(before):
        raise CommandFailed(
            f"the job is over already ({before['state']}).",
            "Nothing needs to be done.",
            ExitCode.FAILED,
            {"job": before},
        )
    client.call("cancel", job=before["id"])
    found: dict[str, Any] = client.call("job", job=before["id"])
    output.result(found, outcome(found))


job.add_command(remove)
job.add_command(report)
job.add_command(retry)
