"""``job``: list, inspect, watch and cancel jobs, and fetch their results."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import click

from p2pfleet.cli.hints import command
from p2pfleet.cli.jobs import reattach
from p2pfleet.cli.jobs.custody import custody_text, date_text
from p2pfleet.cli.jobs.remove import remove
from p2pfleet.cli.jobs.report import report
from p2pfleet.cli.jobs.retry import retry
from p2pfleet.cli.jobs.row_summary import row_summary
from p2pfleet.cli.jobs.saving import (
    Saved,
    file_fields,
    missing_lines,
    save_results,
    saved_lines,
)
from p2pfleet.cli.jobs.session import is_embedded, with_job_node
from p2pfleet.cli.jobs.waiting import outcome, succeeded, wait_for_job
from p2pfleet.cli.options import located, parse_job_text
from p2pfleet.cli.output import CommandFailed, Output, duration, exit_codes, table
from p2pfleet.client.destination import checked_destination
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.evidence.row_text import RowCount, expected_units
from p2pfleet.jobs.output_names import FORMAT_NAMES, FORMATS
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, JobView, SpentView, fold_retries, with_retries
from p2pfleet.publisher.submit.no_volunteer_timeout import VOLUNTEER_TIMEOUT_S, is_over
from p2pfleet.tables.outputs.output_guard import claimed

_EXIT_CODES = exit_codes(ExitCode.NO_NODE, ExitCode.NO_PEERS)
_job_argument = click.argument("job_id", metavar="ID", type=parse_job_text)


@click.group()
def job() -> None:
    """Inspect and manage jobs.

    If no node is running in the data folder, these commands act as its publisher while they run.
    """


@job.command("list", epilog=_EXIT_CODES)
@click.option("--own", is_flag=True, help="List only the jobs that this node published.")
@click.option(
    "--refresh", is_flag=True,
    help="Without a running node: ask the network even if all stored jobs have ended.",
)  # fmt: skip
@located
def list_jobs(output: Output, place: DataDir, own: bool, refresh: bool) -> None:
    """List jobs.

    If no node is running, list those published by the data folder's identity. The network is asked
    if the folder has no jobs, or active ones.
    """
    jobs = with_job_node(output, place, lambda link: reattach.known_jobs(link, output, refresh))
    found = [one for one in jobs if one["own"] or not own]
    rows = [
        (
            one["id"][:12], one["name"], one["subject"], one["state"], one["own"], _done_text(one),
            one["failed"] if one["counted"] else None,
            *((None, None) if _restored(one) else (one["volunteers"], duration(one["seconds"]))),
        )
        for one in fold_retries(found)
    ]  # fmt: skip
    headings = (
        "job",
        "name",
        "subject",
        "state",
        "own",
        "done",
        "failed units",
        "volunteers",
        "since",
    )
    output.result(found, table(headings, rows) if rows else ["no jobs"])


def _restored(job: JobView) -> bool:
    """Return whether the job ended before the node started, which loses its live counters."""
    return is_over(job) and not job["seconds"]


def _done_text(job: JobView) -> str:
    """Format the rows that have a result, or else the units; "-" if this node cannot know."""
    if (rows := RowCount()).update(job):
        return f"{rows.done:,} of {rows.size}{' so far' if rows.more else ''}"
    done, units = job["done"], expected_units(job)
    mark = "~" if units > job["units"] else "" if job.get("prepared", True) else ">"
    return f"{'-' if done is None else done}/{mark}{units}"


@job.command(epilog=_EXIT_CODES)
@_job_argument
@located
def show(output: Output, place: DataDir, job_id: str) -> None:
    """Show a job's progress, volunteers, disputed results and timeline.

    The name, purpose, subject and licence come from the publisher and are not verified.
    """
    from p2pfleet.cli.jobs.summary_text import account_lines
    from p2pfleet.evidence.summary import ACCOUNT, Account  # imports trio, which is slow

    async def body(link: Link) -> tuple[JobView, Account | None]:
        found = await reattach.current_job(link, output, job_id)
        return found, await ACCOUNT.call(link, job=found["id"])

    view, account = with_job_node(output, place, body)
    found = with_retries(view)
    hidden = [
        "failures", "reason", "custody", "energy", "priority", "deadline_ms", "budget", "basis",
        "counted", "done", "waiting", "auditing", "parts", "prepared", "preparing", "unpublished",
        "outlook",
        "retries", "with_retries", "rows", "expires_ms", "disk_trouble",
    ]  # fmt: skip
    if not found["counted"]:
        hidden += ["open", "certified", "settled", "contested", "failed"]
    if _restored(found):
        hidden += ["running", "votes", "volunteers", "seconds"]
    lines = [f"{key:<14}{value}" for key, value in found.items() if key not in hidden]
    if parts := found.get("parts"):
        lines.append(f"{'parts':<14}{', '.join(part['job'][:12] for part in parts)}")
    if retries := found.get("retries"):
        lines.append(f"{'retries':<14}{', '.join(retry[:12] for retry in retries)}")
    lines += [f"{'effort':<14}{effort_text(found)}"]
    lines += [f"{'expires':<14}{date_text(found['expires_ms'])}"] if "expires_ms" in found else []
    lines += [f"{'custody':<14}{custody_text(found['custody'])}"] if found["custody"] else []
    lines += [f"{'energy':<14}{energy_text(found['energy'])}"] if found["energy"] else []
    if account and any(part.get("reused") for part in parts or ()):
        lines.append("the times and votes below include the earlier jobs whose rows it reuses")
    units = sum(part["units"] for part in parts or ()) or found["units"]
    lines += account_lines(account, units) if account else []
    output.result({**view, "account": account}, lines + outcome(found)[1:])


def effort_text(job: JobView) -> str:
    """Describe the job's priority, deadline and budget."""
    text = f"{job['priority']} priority among its publisher's jobs"
    if job["deadline_ms"] is not None:
        until = datetime.fromtimestamp(job["deadline_ms"] / 1000, UTC).astimezone()
        text += f", until {until:%Y-%m-%d %H:%M:%S}"
    return text if job["budget"] is None else f"{text}, {job['budget']} executions at most"


def energy_text(spent: SpentView) -> str:
    """Describe the job's energy use. Each volunteer reports a rounded figure."""
    if not spent["volunteers"]:
        return f"none of {spent['earned']} volunteers reported their energy use"
    joules = spent["joules"]
    amount = f"{joules:g} J" if joules < 10_000 else f"{joules / 3.6e6:.3g} kWh"
    who = f"{spent['volunteers']} of {spent['earned']} volunteers"
    return (
        f"about {amount}, reported by {who} ({spent['measured']} of them measured it), without GPUs"
    )


@job.command(epilog=_EXIT_CODES)
@_job_argument
@click.option(
    "--wait-for-peers", is_flag=True,
    help="Without a running node: wait for volunteers without a time limit.",
)  # fmt: skip
@located
def watch(output: Output, place: DataDir, job_id: str, wait_for_peers: bool) -> int:
    """Wait until a job ends. Interrupting this command does not stop the job."""
    kept = "The job is saved."

    async def body(link: Link) -> JobView:
        found = await reattach.find_job(link, output, job_id)
        timeout_s = VOLUNTEER_TIMEOUT_S if is_embedded(link) and not wait_for_peers else None
        return await wait_for_job(link, found["id"], output, timeout_s, kept)

    found = with_job_node(output, place, body, kept)
    output.result(found, row_summary(found) or outcome(found))
    return ExitCode.OK if succeeded(found) else ExitCode.FAILED


@job.command(epilog=_EXIT_CODES)
@_job_argument
@click.option(
    "--output", "to", required=True, metavar="DIR|FILE", type=click.Path(path_type=Path),
    help=f"Destination: a folder (created if missing), or a {FORMAT_NAMES} file.",
)  # fmt: skip
@click.option(
    "--format", "asked", type=click.Choice(FORMATS),
    help="Write a single file in this format, regardless of its name.",
)  # fmt: skip
@click.option("--stack", is_flag=True, help="For a file: stack units along a new first axis.")
@click.option(
    "--so-far", is_flag=True,
    help="Write what the data folder has now: do not wait for volunteers or count the results as "
    "saved, and exit with 0 even if some are missing.",
)  # fmt: skip
@located
def results(
    output: Output,
    place: DataDir,
    job_id: str,
    to: Path,
    asked: str | None,
    stack: bool,
    so_far: bool,
) -> int:
    """Write a job's results to a folder, or its outputs to one file.

    Works at any time. If some units have no result yet, the exit code is 1.

    A folder contains outputs, certificates and a report. A table has the rows in input order, with
    the input's columns or file name and the column error. An array file has one array per output y,
    concatenated along the first axis, and y.unit with each row's unit number. A file gets its
    evidence beside it, in FILE.evidence. 'p2pfleet verify' checks a folder or a file.

    The transcript of one recording can also go to a .srt or .vtt file. Beside that file, or beside
    a folder, a task also gets its table, such as DIR.table.csv.

    If no node is running, this command acts as the publisher while it collects. A new data folder
    with only the publisher's identity.key is enough to find what volunteers store. The input names
    (replaced by numbers) and the list of hidden test units are then lost.
    """
    from p2pfleet.jobs.part_messages import split_part_name

    target = checked_destination(to, (), asked, stack, job="", transcript=True)

    async def body(link: Link) -> Saved:
        if not so_far:
            job = await reattach.collectable_job(link, output, job_id)
            return await save_results(link, output, place.folder, job, target)
        try:
            job = (await JOB.call(link, job=job_id))["id"]
            return await save_results(link, output, place.folder, job, target, final=False)
        except P2pfleetError as error:
            if error.code == ExitCode.NO_NODE:
                error.advice = "The task's command may just have ended. Run this one again."
            raise

    advice = "The data folder keeps what was collected. Run the command again for the rest."
    with claimed(target.path):
        saved = with_job_node(output, place, body, advice)
    over = is_over(with_retries(saved.job))
    complete = over and succeeded(saved.job)
    if not over:
        output.note("The job is still active: ask again later for the remaining results.")
    if split_part_name(saved.job["name"])[1] and "parts" not in saved.job:
        text = f"{saved.job['name']!r} is only one part of a task; 'job list' shows the others."
        saved.warnings.append(text)
        output.note(f"warning: {text}")
    brief = so_far and not over  # the task's own command says what it is waiting for
    by_row = row_summary(saved.job, saved, brief=brief)
    for line in missing_lines(saved) if output.as_json or not by_row else ():
        output.note(line)
    lines = by_row or outcome(saved.job)
    if not by_row:
        lines += [f"retried as {one['id'][:12]}: {outcome(one)[0]}" for one in saved.retries]
        lines = lines[:1] if brief else lines
    document = {
        "output": str(saved.path), "complete": complete, "job": saved.job,
        "retries": saved.retries, "basis": with_retries(saved.job)["basis"], **file_fields(saved),
        "warnings": saved.warnings,
    }  # fmt: skip
    output.result(document, [*lines, *saved_lines(saved, place)])
    return ExitCode.OK if complete or so_far else ExitCode.FAILED


@job.command(epilog=_EXIT_CODES)
@_job_argument
@located
def cancel(output: Output, place: DataDir, job_id: str) -> None:
    """Cancel a job that this node published. Final results are kept."""

    async def body(link: Link) -> JobView:
        import trio

        before = await reattach.find_job(link, output, job_id)
        heard = True
        if is_embedded(link) and not is_over(with_retries(before)):
            heard = await reattach.connected(link, reattach.CONNECT_S)
            before = await JOB.call(link, job=before["id"])
        if is_over(with_retries(before)):
            raise CommandFailed(
                f"the job has already ended ({with_retries(before)['state']}).",
                "There is nothing to cancel.",
                ExitCode.FAILED,
                {"job": before},
            )
        await link.call("cancel", job=before["id"])
        if not heard:
            run = command(place, "run")
            output.note(f"no other node answered; volunteers are told once a node runs here: {run}")
        elif is_embedded(link):
            await trio.sleep(reattach.SETTLE_S)  # let the cancellation spread before leaving
        return await JOB.call(link, job=before["id"])

    found = with_job_node(output, place, body)
    output.result(found, row_summary(found) or outcome(found))


job.add_command(remove)
job.add_command(report)
job.add_command(retry)
