"""List the jobs that a data folder has published, with or without a node."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from pathlib import Path

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.job_note import SUBMITTED
from p2pfleet.ports.replies.jobs import JOBS, JobView

_TIMEOUT_S = 15.0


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
        return [job for job in JOBS.call_sync(ControlClient(folder, _TIMEOUT_S)) if job["own"]]
    from p2pfleet.node.methods.stored_node import StoredNode

    with suppress(P2pfleetError), closing(StoredNode(folder)) as stored:
        return [job for job in JOBS.call_sync(stored) if job["own"]]
    return []
