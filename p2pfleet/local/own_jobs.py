"""List the jobs that a data folder has published, with or without a node."""

import os
from contextlib import closing, suppress
from pathlib import Path
from typing import cast

from p2pfleet.adapters.control.client import ControlClient, NoAnswer
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.evidence.task_summary import summary_of
from p2pfleet.local.cache import local_publishers
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.replies.jobs import JOBS, JobView, stopped
from p2pfleet.publishing.records.job_note import SUBMITTED

ENDED = "its command has ended; run that again for the remaining rows"
SUSPENDED = "its command is suspended (Ctrl-Z); continue it with 'fg'"
_TIMEOUT_S = 15.0
_OF_NETWORKS = ("uncollected", "expires_ms", "notice_ms", "kept_ms")


def why_idle(folder: Path) -> str:
    """Say why no command computes the local job in ``folder``; nothing if one does."""
    with suppress(NoAnswer):
        if not (client := ControlClient(folder)).suspended():
            return "" if client.alive() else ENDED
    return SUSPENDED


def as_local(job: JobView, idle: str) -> JobView:
    """Mark a job of ``--local``. No other node has its rows, and only its command computes them."""
    found = cast("JobView", {name: one for name, one in job.items() if name not in _OF_NETWORKS})
    found |= {"local": True, "custody": None}
    if job["state"] == "active" and idle:
        found = stopped(found, idle)
    elif job.get("alone"):
        found |= {"reason": "", "waiting": None}
    return {**found, "summary": summary_of(found)}


def local_jobs(place: DataDir) -> list[JobView]:
    """Return the cached jobs of ``--local``, oldest first; none if ``place`` names a folder."""
    folders = local_publishers() if place.data_dir is place.network is None else []
    idle = {one: why_idle(one) for one in folders}
    jobs = [as_local(job, idle[one]) for one in folders for job in own_jobs(one)]
    return sorted(jobs, key=lambda job: job.get("published_ms", 0))


def has_published(folder: Path) -> bool:
    """Whether ``folder`` may have own jobs. Asking spares a volunteer the imports."""
    with suppress(OSError):
        return bool(os.listdir(folder / SUBMITTED)) and os.path.exists(folder / "node.sqlite")
    return False


def own_jobs(folder: Path) -> list[JobView]:
    """Ask the folder's node, or else read what is stored. A damaged store gives no jobs."""
    if not has_published(folder):
        return []
    with suppress(P2pfleetError):
        if not (client := ControlClient(folder, _TIMEOUT_S)).suspended():
            return [job for job in JOBS.call_sync(client) if job["own"]]
    from p2pfleet.node.methods.stored_node import StoredNode

    with suppress(P2pfleetError), closing(StoredNode(folder)) as stored:
        return [job for job in JOBS.call_sync(stored) if job["own"]]
    return []
