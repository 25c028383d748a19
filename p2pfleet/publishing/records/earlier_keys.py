"""Find the jobs of the keys that a data folder had before (``node/renewal.py``)."""

from __future__ import annotations

import glob
from pathlib import Path
from typing import TYPE_CHECKING, Final

from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.core.model.job import MembersTable, UnitTable
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.publishing.records.job_note import SUBMITTED

if TYPE_CHECKING:
    from p2pfleet.core.wire.messages import Manifest
    from p2pfleet.runtime.crypto.private_jobs import JobCipher
    from p2pfleet.runtime.crypto.signing import Signer

JOBS_KEY_FILE: Final = "jobs.key"
FOLDER_PREFIX: Final = "identity-"


def earlier_folders(data_dir: Path) -> list[Path]:
    """Return the subfolders with the stores of earlier keys.

    The index of row keys is not among their files: that of ``data_dir`` goes on naming their jobs.
    """
    return sorted(store.parent for store in data_dir.glob(f"{FOLDER_PREFIX}*/node.sqlite"))


def keep_jobs_key(folder: Path, signer: Signer, publishes: bool) -> None:
    """Store the key of a closed project's own jobs, so that their rows outlast a lost identity.

    In the archive of a lost identity, give that key to the ``signer`` that stands in for it.
    """
    file = folder / JOBS_KEY_FILE
    with os_errors_explained(file):
        stored = file.read_bytes() if file.exists() else None
        if folder.name.startswith(f"{FOLDER_PREFIX}lost-"):
            signer.jobs_key = stored or signer.jobs_key
        elif publishes and stored != signer.jobs_key:
            replace_file(file, signer.jobs_key)


def folder_cipher(folder: Path, table: UnitTable, manifest: Manifest) -> JobCipher | None:
    """Return the cipher of a job for members that another data folder has published.

    Raises:
        OSError: The folder's key cannot be read.
    """
    from p2pfleet.runtime.crypto.private_jobs import JobCipher, secret_from

    if not isinstance(table, MembersTable):
        return None
    secret = secret_from((folder / JOBS_KEY_FILE).read_bytes(), manifest.salt)
    return JobCipher(secret, manifest.salt, for_members=True)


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
