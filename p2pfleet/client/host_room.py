"""Explain how much work is published ahead, and refuse to leave a job that its host cannot keep."""

from __future__ import annotations

from typing import Final

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.ports.replies.jobs import JobView

LIMITS: Final = {
    "host_disk": "the host's disk has no room for more",
    "own_disk": "this machine's disk has no room for more",
    "jobs": "no more parts can be open at once",
    "old_host": "upgrade the host to publish more ahead",
    "no_host": "more is published once a host is connected",
}


def check_further_part(job: JobView, items: int) -> None:
    """Raise :class:`P2pfleetError` if a detached task cannot have a further part of ``items``."""
    from p2pfleet.core.state.node.job_registry import JOBS_A_PUBLISHER  # the core loads slowly

    if sum(part["state"] == "active" for part in job["parts"]) >= JOBS_A_PUBLISHER:
        raise P2pfleetError(
            f"a detached task can have {JOBS_A_PUBLISHER} open parts, and this one needs more.",
            "Run it without --detach.",
        )
    _check_units(job, items // (job.get("batch") or 1))


def check_results_fit(job: JobView) -> None:
    """Raise :class:`P2pfleetError` if a connected host could not keep all results of a job."""
    if not (job["custody"] and job["custody"].get("hosted")):  # volunteers keep the job instead
        return
    _check_units(job, 0)
    if lacking := lacking_text(job):
        raise P2pfleetError(
            f"this machine cannot go offline: {lacking}.",
            "Add that to the quota in the host's status, set the sum on the host with 'project "
            f"host --disk-mb N', and run this command again. {_or_stay(job)}",
        )


def lacking_text(job: JobView) -> str:
    """Say how much more disk quota the host needs for the published rows; empty if none."""
    lacking = job["outlook"]["lacking_bytes"] if "outlook" in job else 0
    mib = -(-lacking * 4 // 3 // 2**20)  # a host offers three quarters of its quota
    return f"the results may need {mib:,} MiB more disk than the host has" if lacking else ""


def _or_stay(job: JobView) -> str:
    return (
        "Or run it without --detach, and keep this machine on. Volunteers go on with the job "
        f"{job['id'][:12]} unless you cancel it."
    )


def _check_units(job: JobView, more: int) -> None:
    spare = job["outlook"]["spare_units"] if "outlook" in job else None
    if spare is not None and spare < more:
        raise P2pfleetError(
            "this machine cannot go offline: the host runs release 0.5.0, which would delete the "
            "results of so many units.",
            f"Upgrade p2pfleet on the host, then run this command again. {_or_stay(job)}",
            ExitCode.UNKEPT,
        )
