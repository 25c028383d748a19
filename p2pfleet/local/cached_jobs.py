"""Stop and remove the jobs that earlier runs have left in a kept folder."""

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.local.cache import KeptFolder
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOBS, REMOVE, JobView, fold_retries, with_retries
from p2pfleet.publishing.node.submit.no_volunteer_timeout import is_over


def is_finished(job: JobView) -> bool:
    """Return whether a job and its retries have ended with all its rows published."""
    return is_over(with_retries(job)) and job.get("prepared", True)


async def cancel_others(link: Link, job: str = "") -> list[str]:
    """Cancel and return the unfinished jobs but ``job``. Their settled rows can still be reused."""
    others = [
        other["id"]
        for other in fold_retries(await JOBS.call(link))
        if other["id"] != job and not is_finished(other) and other["state"] != "cancelled"
    ]
    for other in others:
        await link.call("cancel", job=other)
    return others


async def remove_job(link: Link, job: str) -> None:
    """Delete an ended job with its retries, unless the node does not know it."""
    try:
        await REMOVE.call(link, jobs=[job], unfetched=True)
    except P2pfleetError as error:
        if error.code != ExitCode.USAGE:
            raise


async def trim(folder: KeptFolder, link: Link) -> list[str]:
    """Enforce the limits on age and size; return the jobs that were removed from ``folder``."""
    import trio

    removed = []
    while (job := await trio.to_thread.run_sync(folder.make_room)) is not None:
        await remove_job(link, job)
        del folder.record.jobs[job]
        await trio.to_thread.run_sync(folder.save)
        removed.append(job)
    return removed
