"""Find the jobs of the keys that a data folder had before (``node/renewal.py``)."""

from __future__ import annotations

import glob
from pathlib import Path
from typing import Final

from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.jobs.job_note import SUBMITTED

FOLDER_PREFIX: Final = "identity-"


def earlier_folders(data_dir: Path) -> list[Path]:
    """Return the subfolders with the stores of earlier keys.

    The index of row keys is not among their files: that of ``data_dir`` goes on naming their jobs.
    """
    return sorted(store.parent for store in data_dir.glob(f"{FOLDER_PREFIX}*/node.sqlite"))


def archived_job(data_dir: Path, job: str) -> P2pfleetError | None:
    """Return the error that names the subfolder, if an earlier key published ``job`` (a prefix)."""
    note = f"{SUBMITTED}/{glob.escape(job.lower())}*.json"
    aside = next((one for one in earlier_folders(data_dir) if any(one.glob(note))), None)
    if aside is None:
        return None
    options = option("data_dir", aside)
    if not (aside / NETWORK_FILE).exists() and (data_dir / NETWORK_FILE).exists():
        options += f" and {option('network', data_dir / NETWORK_FILE)}"
    return usage_error(
        f"The job {job[:12]} was published by an earlier key of this data folder, and lies in "
        f"{aside.name}.",
        f"Use {options}.",
    )
