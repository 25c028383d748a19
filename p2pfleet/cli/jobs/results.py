"""``job results``: write the results of a job to a folder or a file."""

from pathlib import Path

import click

from p2pfleet.cli.jobs import reattach
from p2pfleet.cli.jobs.row_summary import row_summary
from p2pfleet.cli.jobs.saving import (
    Saved,
    file_fields,
    missing_lines,
    save_results,
    saved_lines,
)
from p2pfleet.cli.jobs.session import with_job_node
from p2pfleet.cli.jobs.waiting import outcome
from p2pfleet.cli.options import located, parse_job_text
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.core.errors import ExitCode
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, with_retries
from p2pfleet.publishing.command.destination import checked_destination
from p2pfleet.publishing.node.submit.no_volunteer_timeout import is_over
from p2pfleet.publishing.records.output_names import FORMAT_NAMES, FORMATS
from p2pfleet.tables.outputs.output_guard import claimed


@click.command(epilog=exit_codes(ExitCode.NO_NODE, ExitCode.NO_PEERS))
@click.argument("job_id", metavar="ID", type=parse_job_text)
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

    Works at any time. If some units have no result yet, the exit code is 1. An earlier output is
    kept if it has results that the new one lacks.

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
    from p2pfleet.publishing.records.part_messages import split_part_name

    target = checked_destination(to, (), asked, stack, job="", transcript=True)

    async def body(link: Link) -> Saved:
        if not so_far:
            job = await reattach.collectable_job(link, output, job_id)
            return await save_results(link, output, place.folder, job, target)
        job = (await JOB.call(link, job=job_id))["id"]
        return await save_results(link, output, place.folder, job, target, final=False)

    advice = "The data folder keeps what was collected. Run the command again for the rest."
    with claimed(target.path):
        saved = with_job_node(output, place, body, advice)
    over = is_over(with_retries(saved.job))
    complete = over and saved.complete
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
        "output": saved.output, "complete": complete, "job": saved.job,
        "retries": saved.retries, "basis": with_retries(saved.job)["basis"], **file_fields(saved),
        "warnings": saved.warnings,
    }  # fmt: skip
    output.result(document, [*lines, *saved_lines(saved, place)])
    return ExitCode.OK if complete or so_far else ExitCode.FAILED
