"""``job cancel``, ``pause``, ``resume`` and ``set``: steer a job, and keep its finished rows."""

from collections.abc import Awaitable, Callable
from typing import Any

import click

from p2pfleet.cli.hints import command
from p2pfleet.cli.jobs import reattach
from p2pfleet.cli.jobs.collection import SKIPPED, Stake, collected, no_collect_option
from p2pfleet.cli.jobs.custody import CUSTODY_TIMEOUT_S, CustodyWait
from p2pfleet.cli.jobs.row_summary import row_summary
from p2pfleet.cli.jobs.saving import results_command
from p2pfleet.cli.jobs.session import is_embedded, with_job_node
from p2pfleet.cli.jobs.term_options import term_option
from p2pfleet.cli.jobs.waiting import POLL_S, outcome, poll
from p2pfleet.cli.options import located, parse_job_text
from p2pfleet.cli.output import CommandFailed, Output, can_ask, date_text, exit_codes
from p2pfleet.core.errors import ExitCode, usage_error
from p2pfleet.local.cache import is_local
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, JobView, with_retries
from p2pfleet.publishing.node.submit.no_volunteer_timeout import is_over

_STOPS = exit_codes(ExitCode.NO_NODE, ExitCode.NO_PEERS)
_PUBLISHES = exit_codes(ExitCode.NO_NODE, ExitCode.NO_PEERS, ExitCode.UNKEPT)
_job_argument = click.argument("job_id", metavar="ID", type=parse_job_text)
_DELETED = "They are deleted, and would have to be computed again."
_INTERRUPTED = "A change that was made holds, and the next command or node here completes it."


@click.command(epilog=_STOPS)
@_job_argument
@no_collect_option
@located
def cancel(output: Output, place: DataDir, job_id: str, no_collect: bool) -> None:
    """Cancel a job that this node published. Its finished results are kept.

    The work stops at once. The job ends when the results that wait at hosts and volunteers are
    fetched and checked. If those nodes cannot be reached, they keep the results until a later
    command collects them, for up to 180 days or the job's --expires-h.
    """

    async def body(link: Link) -> JobView:
        before = await reattach.find_job(link, output, job_id)
        if is_over(with_retries(before)) and not {"uncollected", "awaits_pass"} & before.keys():
            raise CommandFailed(
                f"the job has already ended ({with_retries(before)['state']}).",
                "There is nothing to cancel.",
                ExitCode.FAILED,
                {"job": before},
            )
        return await _stop(link, output, place, before, "cancel", no_collect, wait=False)

    found = _steer(output, place, body, "cancel", wait=False)
    output.result(found, row_summary(found) or outcome(found))


@click.command(epilog=_STOPS)
@_job_argument
@no_collect_option
@located
def pause(output: Output, place: DataDir, job_id: str, no_collect: bool) -> None:
    """Stop the work on a task until it is resumed. Its finished rows are collected and kept.

    A paused task does not expire. 'p2pfleet job resume' continues it, and so does its own command.
    If that command is running, it goes on waiting.
    """

    async def body(link: Link) -> JobView:
        before = await reattach.find_job(link, output, job_id)
        return await _stop(link, output, place, before, "job_pause", no_collect)

    found = _steer(output, place, body, "job_pause")
    lines = row_summary(found, brief=True) or outcome(found)
    if found.get("paused"):
        resume = command(None if _is_local(place) else place, "job", "resume", found["id"][:12])
        lines.append(f"paused; to go on: {resume}")
    output.result(found, lines)


@click.command(epilog=_PUBLISHES)
@_job_argument
@no_collect_option
@located
def resume(output: Output, place: DataDir, job_id: str, no_collect: bool) -> None:
    """Publish the missing rows of a task that is paused or has expired.

    If no node is running, the command returns once the project's host has the inputs.
    """

    async def body(link: Link) -> JobView:
        _require_local_command(link, place)
        before = await reattach.find_job(link, output, job_id)
        if no_collect and before.get("uncollected", {}).get("halted"):
            Stake.of([before], SKIPPED).warn(output, _DELETED)
        await link.call("job_resume", job=before["id"], collect=not no_collect)
        return await _republished(link, output, place, before["id"])

    found = with_job_node(output, place, body, _INTERRUPTED)
    output.result(found, _course_lines(found, place))


@click.command("set", epilog=_PUBLISHES)
@_job_argument
@term_option("priority", default=None, show_default=False)
@term_option("expires_h", help="Hours from now until it ends, and uncollected rows are deleted.")
@located
def set_terms(output: Output, /, place: DataDir, job_id: str, **terms: Any) -> None:
    """Change the priority or the expiry of an unfinished task. Its finished rows are kept.

    The open parts are stopped and collected, and their missing rows are published again. A paused
    task stays paused, and its expiry counts from when it is resumed. An expired task goes on.
    """
    if all(value is None for value in terms.values()):
        raise usage_error("Nothing to change was given.", "Add --priority or --expires-h.")

    async def body(link: Link) -> JobView:
        _require_local_command(link, place)
        job = (await reattach.find_job(link, output, job_id))["id"]
        await link.call("job_set", job=job, **terms)
        return await _republished(link, output, place, job)

    found = with_job_node(output, place, body, _INTERRUPTED)
    output.result(found, _course_lines(found, place))


def _is_local(place: DataDir) -> bool:
    return is_local(place.folder)


def _require_local_command(link: Link, place: DataDir) -> None:
    if is_embedded(link) and _is_local(place):
        raise usage_error(
            "A task of --local is computed only while its command runs, and that has ended.",
            "Run the command again. It keeps the finished rows.",
        )


def _steer(
    output: Output,
    place: DataDir,
    body: Callable[[Link], Awaitable[JobView]],
    method: str,
    **more: Any,
) -> JobView:
    """Run a ``body`` that stops a job. On a terminal, offer to give up what was not collected."""
    found = with_job_node(output, place, body, _INTERRUPTED)
    stake = Stake.of([found])
    later = results_command(place, found["id"])
    stake.warn(output, f"Their holders still keep them. To collect them: {later}")
    if not (stake.rows and can_ask(output) and click.confirm("Delete them instead?", err=True)):
        return found

    async def give_up(link: Link) -> JobView:
        await link.call(method, job=found["id"], collect=False, **more)
        return await JOB.call(link, job=found["id"])

    return with_job_node(output, place, give_up)


async def _stop(
    link: Link,
    output: Output,
    place: DataDir,
    job: JobView,
    method: str,
    no_collect: bool,
    **more: Any,
) -> JobView:
    """Stop ``job`` with the node's ``method``, and wait until its results are collected."""
    import trio

    if no_collect:
        Stake.of([job], SKIPPED).warn(output, _DELETED)
    await link.call(method, job=job["id"], collect=not no_collect, **more)
    (found,) = await collected(link, output, [job["id"]])
    if is_embedded(link) and not _is_local(place) and ("uncollected" in job or not is_over(job)):
        if await reattach.connected(link, 0.1 if "uncollected" in found else reattach.CONNECT_S):
            await trio.sleep(reattach.SETTLE_S)  # let the end spread before leaving
        else:
            run = command(place, "run")
            output.note(f"no other node answered; volunteers are told once a node runs here: {run}")
    return await JOB.call(link, job=job["id"])


async def _republished(link: Link, output: Output, place: DataDir, job: str) -> JobView:
    """Wait until a task's missing rows are published, and an embedded node may leave."""
    import trio

    if is_embedded(link) and not (await JOB.call(link, job=job)).get("paused"):
        await reattach.connected(link, 2 * reattach.CONNECT_S)
    with output.while_busy(lambda: "publishing the missing rows"):
        (found,) = await collected(link, output, [job])
        while _is_under_way(found):
            await trio.sleep(POLL_S)
            (found,) = await collected(link, output, [job])
    left, stay = found.get("uncollected"), command(place, "run")
    if left and left["obstacle"]:
        anyway = command(place, "job", "resume", job[:12], "--no-collect")
        then = f"The task goes on once they are collected. To compute them again instead: {anyway}"
        Stake.of([found]).warn(output, "" if found.get("paused") else then)
    elif left and left["out_of_reach"] and found.get("republishing"):
        output.note(
            f"note: {left['out_of_reach']}, so the published parts keep their terms for now. They "
            "are changed once a node that runs here has reached it"
        )
    elif is_embedded(link) and left:
        if found["custody"] and found["custody"].get("hosts"):
            custody = CustodyWait(output, CUSTODY_TIMEOUT_S, stay)
            await poll(link, lambda view: _may_leave(custody, view), JOB, job=job, leaving=True)
        else:
            output.note(f"note: without a host, the task needs a node that runs here: {stay}")
    return await JOB.call(link, job=job)


def _is_under_way(job: JobView) -> bool:
    """Whether the node is publishing missing rows, and nothing keeps it from that."""
    left = job.get("uncollected")
    is_blocked = left is not None and bool(left["obstacle"] or left["out_of_reach"])
    return bool(job.get("republishing")) and not (is_blocked or job.get("preparing"))


def _may_leave(custody: CustodyWait, job: JobView) -> bool:
    """Like a detached job, but without waiting for rows that only the task's command can add."""
    return custody.done({**job, "prepared": True})


def _course_lines(job: JobView, place: DataDir) -> list[str]:
    """Say where a task stands after a change, and what is next."""
    lines = row_summary(job, brief=not is_over(job)) or outcome(job)
    if is_over(job):
        return [*lines, f"get the results: {results_command(place, job['id'])}"]
    until = f", expires {date_text(job['expires_ms'])}" if "expires_ms" in job else ""
    state = "paused" if job.get("paused") else "running"
    lines.append(f"{state}, {job['priority']} priority{until}")
    if not job.get("prepared", True) and not job.get("preparing"):
        lines.append("its later rows were never published: run the task's command again for them")
    return lines
