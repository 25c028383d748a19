"""Explain how much work is published ahead, and refuse to leave a job that its host cannot keep."""

from typing import Final

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.ports.replies.jobs import JobView

LIMITS: Final = {
    "host_disk": "the host's disk has no room for more",
    "own_disk": "this machine's disk has no room for more",
    "jobs": "no more parts can be open at once",
    "no_host": "more is published once a host is connected",
}


def check_further_part(job: JobView) -> None:
    """Raise :class:`P2pfleetError` if a detached task cannot have a further part."""
    from p2pfleet.core.state.node.job_registry import JOBS_A_PUBLISHER  # the core loads slowly

    if sum(part["state"] == "active" for part in job["parts"]) >= JOBS_A_PUBLISHER:
        raise P2pfleetError(
            f"a detached task can have {JOBS_A_PUBLISHER} open parts, and this one needs more.",
            "Run it without --detach.",
        )
    check_results_fit(job)


def check_results_fit(job: JobView) -> None:
    """Raise :class:`P2pfleetError` if a connected host could not keep all results of a job."""
    if _relies_on_host(job) and (lacking := lacking_text(job, with_unpublished=True)):
        raise P2pfleetError(
            f"this machine cannot go offline: {lacking}.",
            "Add that to the quota in the host's status, set the sum on the host with 'project "
            "host --disk-mb N', see that its drive has that room too, and run this command again. "
            "Or run it without --detach, and keep this machine on. Volunteers go on with the job "
            f"{job['id'][:12]} unless you cancel it.",
            ExitCode.UNKEPT,
        )


def is_room_unknown(job: JobView) -> bool:
    """Whether a host has the job, but has yet to say how much room it has left."""
    return _relies_on_host(job) and "outlook" in job and job["outlook"]["limit"] == "no_host"


def _relies_on_host(job: JobView) -> bool:
    """A job of which no host has taken any part is left to the volunteers instead."""
    begun = "outlook" in job and job["outlook"].get("at_host", False)
    return begun or bool(job["custody"] and job["custody"].get("hosted"))


def lacking_text(job: JobView, with_unpublished: bool = False) -> str:
    """Say how much more disk quota a host needs, if it lacks any for the published rows."""
    if "outlook" not in job or not (lacking := job["outlook"]["lacking_bytes"]):
        return ""
    if with_unpublished and (later := job.get("unpublished")) and (rows := job["rows"]):
        lacking += job["outlook"].get("need_bytes", 0) * later["rows"] // max(1, rows["total"])
    mib = -(-lacking * 4 // 3 // 2**20)  # a host offers three quarters of its quota
    several = job["custody"] and job["custody"].get("hosts_connected", 0) > 1
    host = "the fullest host" if several else "the host"
    return f"the results may need {mib:,} MiB more disk than {host} has"
