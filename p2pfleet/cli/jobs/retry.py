"""``job retry``: republish the units of a job that have no result, optionally with new limits."""

from pathlib import Path
from typing import Any

import click

from p2pfleet.cli.jobs.publication import Outcome, Submission, finish, publish
from p2pfleet.cli.jobs.saving import check_for_job
from p2pfleet.cli.jobs.session import check_used
from p2pfleet.cli.jobs.term_options import term_option
from p2pfleet.cli.options import located, parse_job_text
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.core.errors import ExitCode
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, RETRY, SubmitReply
from p2pfleet.publishing.command.destination import checked_destination
from p2pfleet.publishing.node.submit.no_volunteer_timeout import VOLUNTEER_TIMEOUT_S
from p2pfleet.publishing.records.keywords import request_from
from p2pfleet.publishing.records.output_names import FORMAT_NAMES
from p2pfleet.tables.outputs.output_guard import claimed


@click.command(epilog=exit_codes(ExitCode.NO_NODE, ExitCode.NO_PEERS))
@click.argument("job_id", metavar="ID", type=parse_job_text)
@term_option("memory_mb", help="Memory limit per unit, in MiB.")
@term_option("cpu_s", help="CPU time limit per unit, in seconds.")
@term_option("output_mb", help="Output size limit per unit, in MiB.")
@term_option("lease_s", help="Seconds a volunteer may hold a unit without returning a result.")
@term_option("replicas_max", help="The most executions of a unit by volunteers.")
@term_option("own_cores", help="As for submit.")
@term_option("audit", help="As for submit.")
@term_option("max_wrong", help="As for submit, for the retried units.")
@term_option("deadline", help="As for submit (default: none).")
@term_option("budget", help="As for submit (default: none).")
@click.option("--wait", is_flag=True, help="Wait until the new job ends.")
@click.option("--wait-for-peers", is_flag=True, help="Wait for volunteers without a time limit.")
@click.option(
    "--output", "to", metavar="DIR|FILE", type=click.Path(path_type=Path),
    help="Wait, then write the results of the original job and its retries to DIR or to a "
    f"{FORMAT_NAMES} file.",
)  # fmt: skip
@located
def retry(
    output: Output,
    /,
    place: DataDir,
    job_id: str,
    wait: bool,
    wait_for_peers: bool,
    to: Path | None,
    **limits: Any,
) -> int:
    """Republish the units of one of your finished jobs that have no result.

    This creates a new job from the model and inputs in the data folder, and prints its id. It uses
    the first job's options, except those given here; limits that were never given are fitted again.
    'p2pfleet job results' for the first job includes the retry's results (in a folder: retry/).

    If no node is running, this command acts as the publisher until the new job ends.
    """
    changes = {name: value for name, value in limits.items() if value is not None}
    if "max_wrong" in changes:
        changes["max_wrong"] = request_from(
            {w: limits[w] for w in ("max_wrong", "audit")}
        ).checking.max_wrong
    target = None if to is None else checked_destination(to, job="", transcript=True)
    check_used(place)
    made = Outcome()
    asked = Submission(
        place=place, to=target, suggested=to, wait=wait or wait_for_peers or target is not None,
        timeout_s=None if wait_for_peers else VOLUNTEER_TIMEOUT_S,
    )  # fmt: skip

    async def start(link: Link) -> SubmitReply:
        from p2pfleet.publishing.records.group import first_job

        made.first = first_job(place.folder, (await JOB.call(link, job=job_id))["id"])
        if target is not None:
            await check_for_job(link, place.folder, made.first, target)
        return await RETRY.call(link, job=job_id, changes=changes)

    with claimed(target.path if target else None):
        return finish(output, publish(output, asked, made, start), asked, made)
