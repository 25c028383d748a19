"""Find the jobs of the keys that a data folder had before (``node/renewal.py``)."""

from __future__ import annotations

import glob
from pathlib import Path
from typing import Final

from p2pfleet.jobs.job_note import SUBMITTED

FOLDER_PREFIX: Final = "identity-"


def earlier_folders(data_dir: Path) -> list[Path]:
    """Return the subfolders with the stores of earlier keys.

    The index of row keys is not among their files: that of ``data_dir`` goes on naming their jobs.
    """
    return sorted(store.parent for store in data_dir.glob(f"{FOLDER_PREFIX}*/node.sqlite"))


def earlier_folder_of(data_dir: Path, job: str) -> Path | None:
    """Return the subfolder that has an own job whose id begins with ``job``, if one has."""
    note = f"{SUBMITTED}/{glob.escape(job.lower())}*.json"
    return next((one for one in earlier_folders(data_dir) if any(one.glob(note))), None)
