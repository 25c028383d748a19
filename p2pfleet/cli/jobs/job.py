"""``job``: list, inspect and watch jobs."""

import time
from datetime import UTC, datetime

import click

from p2pfleet.cli import stakes
from p2pfleet.cli.jobs import reattach
from p2pfleet.cli.jobs.custody import custody_text
from p2pfleet.cli.jobs.remove import remove
from p2pfleet.cli.jobs.report import report
from p2pfleet.cli.jobs.results import results
from p2pfleet.cli.jobs.retry import retry
from p2pfleet.cli.jobs.row_summary import row_summary
from p2pfleet.cli.jobs.session import is_embedded, was_used, with_job_node
from p2pfleet.cli.jobs.steering import cancel, pause, resume, set_terms
from p2pfleet.cli.jobs.waiting import outcome, succeeded, wait_for_job
from p2pfleet.cli.options import located, parse_job_text
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.amounts import duration
from p2pfleet.evidence.row_text import ROW
from p2pfleet.evidence.task_summary import size_text, summary_of
from p2pfleet.local.cache import is_local
from p2pfleet.local.own_jobs import ENDED, as_local, local_jobs
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JobView, SpentView, Summary, fold_retries, with_retries
from p2pfleet.publishing.node.submit.no_volunteer_timeout import VOLUNTEER_TIMEOUT_S, is_over
from p2pfleet.publishing.records.earlier_keys import archived_job, earlier_folders
from p2pfleet.publishing.records.job_note import SUBMITTED

LIST_WIDTH, NAME_WIDTH_MIN = 100, 12
_EXIT_CODES = exit_codes(ExitCode.NO_NODE, ExitCode.NO_PEERS)
_job_argument = click.argument("job_id", metavar="ID", type=parse_job_text)


@click.group(commands=[cancel, pause, remove, report, results, resume, retry, set_terms])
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
    """List jobs. Your own have their files, their uncollected rows and their expiry.

    If no node is running, list those published by the data folder's identity. The network is asked
    if the folder has no jobs, or active ones. Without --data-dir and --network, the cached jobs of
    --local follow.
    """
    local, jobs = local_jobs(place), list[JobView]()
    if was_used(place.folder) or not local:
        jobs = with_job_node(output, place, lambda link: reattach.known_jobs(link, output, refresh))
    found = [one for one in jobs if one["own"] or not own] + local
    folded, now_ms = fold_retries(found), time.time_ns() // 10**6
    heading, *rows = _table(folded, now_ms)
    lines = [heading] if rows else ["no jobs"]
    for one, row in zip(folded, rows, strict=True):
        held = stakes.uncollected_text(one)
        details = stakes.stake_lines(one, held, place, now_ms) if one["own"] else []
        lines += [row, *(f"  {line}" for line in details)]
    for folder in earlier_folders(place.folder):
        if any((folder / SUBMITTED).glob("*.json")):
            output.note(f"the jobs and results of an earlier key are in {folder}")
    output.result([_with_notice(one, place, now_ms) for one in found], lines)


def _table(jobs: list[JobView], now_ms: int) -> list[str]:
    """Format the list. The names get the room that the other columns leave."""
    headings = "job", "name", "state", "own", "done", "failed", "volunteers", "age"
    without_names = table(headings, [_row(one, "", now_ms) for one in jobs])
    room = max(NAME_WIDTH_MIN, LIST_WIDTH + len("name") - max(map(len, without_names)))

    def fitted(name: str) -> str:
        return name if len(name) <= room else f"{name[: room - 3]}..."

    return table(headings, [_row(one, fitted(one["name"]), now_ms) for one in jobs])


def _row(job: JobView, name: str, now_ms: int) -> tuple[object, ...]:
    """Return a job's cells in the list. Its age counts from the publication, across restarts."""
    published_ms, summary = job.get("published_ms"), summary_of(job)
    return (
        job["id"][:12], name, summary["state"], "local" if job.get("local") else job["own"],
        _done_text(summary), job["failed"] if job["counted"] else None,
        None if _restored(job) and not job["own"] else summary["volunteers"],
        published_ms and duration((now_ms - published_ms) / 1000),
    )  # fmt: skip


def _with_notice(job: JobView, place: DataDir, now_ms: int) -> dict[str, object]:
    """Return a job's JSON document."""
    notice = stakes.notice_lines(with_retries(job), place, now_ms) if job["own"] else []
    return {**job, "notice": "; ".join(notice)} if notice else {**job}


def _restored(job: JobView) -> bool:
    """Return whether the job ended before the node started, which loses its live counters."""
    return is_over(job) and not job["seconds"]


def _done_text(summary: Summary) -> str:
    """Format the rows that have a result, or else the units; "-" if this node cannot know."""
    done, more = summary["done"], summary["more"]
    if summary["noun"] == ROW:
        return f"{done:,} of {size_text(summary)}{' so far' if more else ''}"
    return f"{'-' if done is None else done}/{'>' if more else ''}{summary['total']}"


@job.command(epilog=_EXIT_CODES)
@_job_argument
@located
def show(output: Output, place: DataDir, job_id: str) -> None:
    """Show a job's progress, volunteers, readers, disputed results and timeline.

    'read by' counts the rows that a peer has claimed, or was given to keep or pass on.
    The name, purpose, subject and licence come from the publisher and are not verified.
    For another publisher's job, 'heard of' says from whom this node first got it: by gossip,
    directly from its publisher, or by anti-entropy repair. A restarted node no longer knows.
    """
    from p2pfleet.cli.jobs.summary_text import account_lines, job_lines, reader_lines
    from p2pfleet.evidence.summary import ACCOUNT, Account  # imports trio, which is slow

    async def body(link: Link) -> tuple[JobView, Account | None]:
        found = await reattach.current_job(link, output, job_id)
        _note_earlier_key(output, place, found)
        if is_local(place.folder):
            found = as_local(found, ENDED if is_embedded(link) else "")
        return found, await ACCOUNT.call(link, job=found["id"])

    view, account = with_job_node(output, place, body)
    now_ms = time.time_ns() // 10**6
    found = with_retries(view)
    lines = job_lines(found, live=not _restored(found))
    if parts := found.get("parts"):
        lines.append(f"{'parts':<14}{', '.join(part['job'][:12] for part in parts)}")
    if retries := found.get("retries"):
        lines.append(f"{'retries':<14}{', '.join(retry[:12] for retry in retries)}")
    lines += [f"{'effort':<14}{effort_text(found)}"]
    lines += _stake_lines(found, place, now_ms)
    lines += [f"{'custody':<14}{custody_text(found['custody'])}"] if found["custody"] else []
    lines += [f"{'energy':<14}{energy_text(found['energy'])}"] if found["energy"] else []
    if account and any(part.get("reused") for part in parts or ()):
        lines.append("the times and votes below include the earlier jobs whose rows it reuses")
    units = sum(part["units"] for part in parts or ()) or found["units"]
    lines += [*account_lines(account, units), *reader_lines(account, found)] if account else []
    document = _with_notice(view, place, now_ms) | {"account": account}
    output.result(document, lines + outcome(found)[1:])


def _note_earlier_key(output: Output, place: DataDir, job: JobView) -> None:
    """Name the subfolder of a job that this node knows only from its peers, if it has one."""
    if not job["own"] and (archived := archived_job(place.folder, job["id"])):
        output.note(str(archived))


def _stake_lines(job: JobView, place: DataDir, now_ms: int) -> list[str]:
    expiry = stakes.expiry_text(job, now_ms)
    if not expiry and job.get("paused") and "expires_h" in job:
        expiry = f"{duration(job['expires_h'] * 3600)} after it is resumed"
    labelled = {
        "uncollected": [stakes.uncollected_text(job)],
        "expires": [expiry],
        "notice": stakes.notice_lines(job, place, now_ms) if job["own"] else [],
        "silent": stakes.silent_lines(job.get("silent", ())),
    }
    return [
        f"{'' if number else label:<14}{line}"
        for label, lines in labelled.items()
        for number, line in enumerate(lines)
        if line
    ]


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
        _note_earlier_key(output, place, found)
        timeout_s = VOLUNTEER_TIMEOUT_S if is_embedded(link) and not wait_for_peers else None
        return await wait_for_job(link, found["id"], output, timeout_s, kept)

    found = with_job_node(output, place, body, kept, waits=True)
    output.result(found, row_summary(found) or outcome(found))
    return ExitCode.OK if succeeded(found) else ExitCode.FAILED
