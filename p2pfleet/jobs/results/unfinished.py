"""Look up a data folder's unfinished jobs without a node."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from p2pfleet.adapters.inputs.row_index import read_row_index, row_index_path
from p2pfleet.adapters.store.pack_index import spare_owners
from p2pfleet.adapters.store.sqlite_store import active_own_jobs
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.group import unit_names
from p2pfleet.runtime.job_note import SUBMITTED, JobNote


def first_unit_names(data_dir: Path) -> set[str]:
    """Return the name of the first unit of each unfinished job published from ``data_dir``."""
    jobs = active_own_jobs(data_dir / "node.sqlite")
    return {names[0] for job in jobs if (names := unit_names(data_dir, job.hex()))}


def resume_marks(data_dir: Path) -> set[str]:
    """Return the ``resume_mark`` that tasks left in the row indexes of jobs that can be resumed."""
    marks = set()
    for job in _resumable(data_dir):
        with suppress(P2pfleetError, StopIteration):
            about = next(read_row_index(row_index_path(data_dir, job))).task or {}
            marks.add(about.get("resume_mark", ""))
    return marks - {""}


def has_longer_job(data_dir: Path, name: str, items: int) -> bool:
    """Whether a job ``name`` with more than ``items`` is active, or completed but not fetched."""
    return any(
        JobNote.read(data_dir / SUBMITTED, job).request.get("name") == name
        and len(unit_names(data_dir, job)) > items
        for job in _resumable(data_dir)
    )


def _resumable(data_dir: Path) -> list[str]:
    """Return the own jobs that are active, or completed but not fetched."""
    store = data_dir / "node.sqlite"
    jobs = set(active_own_jobs(store, "completed"))
    if jobs:
        jobs -= spare_owners(data_dir / "packs" / "packs.sqlite")
    return [job.hex() for job in (*active_own_jobs(store), *jobs)]
