"""``job remove``: delete finished jobs from the data folder."""

from functools import partial

import click

from p2pfleet.cli.hints import command
from p2pfleet.cli.jobs.saving import results_command
from p2pfleet.cli.jobs.session import with_job_node
from p2pfleet.cli.options import located, parse_job_text
from p2pfleet.cli.output import CommandFailed, Output, can_ask, exit_codes
from p2pfleet.core.errors import ExitCode
from p2pfleet.evidence.row_text import at_stake_text
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.replies.jobs import REMOVE, Removal


@click.command(epilog=exit_codes(ExitCode.NO_NODE))
@click.argument("job_ids", metavar="ID...", type=parse_job_text, nargs=-1, required=True)
@click.option("--yes", is_flag=True, help="Remove unfetched results without asking.")
@located
def remove(output: Output, place: DataDir, job_ids: tuple[str, ...], yes: bool) -> None:
    """Delete your finished jobs, with their retries, inputs and results, from this disk.

    Data shared with other jobs, exported results and volunteers' credit are kept. Either all of the
    jobs are removed or none.
    """
    done = _remove(output, place, job_ids, yes)
    if done["unfetched"]:
        names = ", ".join(job[:12] for job in done["unfetched"])
        lost = f"the results of {names} have not been fetched."
        if rows := done.get("at_stake"):
            lost += f" Other nodes may hold more: {at_stake_text(rows)}."
        if can_ask(output):
            yes = click.confirm(f"{lost[0].upper()}{lost[1:]} Delete them permanently?", err=True)
        if not yes:
            raise CommandFailed(
                lost,
                f"Fetch them: {results_command(place, done['unfetched'][0])}   "
                "Or add --yes to delete them.",
                ExitCode.FAILED,
                done,
            )
        done = _remove(output, place, job_ids, unfetched=True)
    if rows := done.get("at_stake"):
        output.note(f"warning: {at_stake_text(rows)}: they were never collected, and are deleted.")
    count = len(done["removed"])
    freed = f"{done['freed_bytes'] / 2**20:.1f} MiB freed"
    lines = [f"removed {count} {'job' if count == 1 else 'jobs'}: {freed}"]
    if users := [job[:12] for job in done.get("kept_for", ())]:
        again = command(place, "job", "remove", *users)
        lines.append(f"data stays for the later jobs that reuse it; to delete it too: {again}")
    output.result(done, lines)


def _remove(output: Output, place: DataDir, job_ids: tuple[str, ...], unfetched: bool) -> Removal:
    return with_job_node(output, place, partial(REMOVE.call, jobs=job_ids, unfetched=unfetched))
