"""Look up a data folder's unfinished jobs without a node."""

from __future__ import annotations

from pathlib import Path

from p2pfleet.adapters.store.sqlite_store import active_own_jobs
from p2pfleet.jobs.results.answers import JobNote


def first_unit_names(data_dir: Path) -> set[str]:
    """Return the name of the first unit of each unfinished job published from ``data_dir``."""
    notes = (JobNote.read(data_dir, job.hex()) for job in active_own_jobs(data_dir / "node.sqlite"))
    return {names[0] for note in notes if (names := note.names())}
