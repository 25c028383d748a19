"""Apply the disk quota. It covers a volunteer's databases and logs, but not the node's own jobs."""

import logging
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

import trio

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import Cid, JobId
from p2pfleet.core.wire.tables import decode_table, options_of
from p2pfleet.ports.store import Store
from p2pfleet.publishing.records.job_note import SUBMITTED, note_path

log = logging.getLogger(__name__)

RECORDS: Final = (
    "node.sqlite*", "packs/packs.sqlite*", "*.json", "*.log*", "heard/*", "recording/*",
    "left/*/node.sqlite*",
)  # fmt: skip
"""What a node writes apart from blobs. The inputs and results of the owner's jobs are not here."""
LOOK_S: Final = 15.0
GROWTH_MAX_BYTES: Final = 256 * 2**20
_JOB_ID_BYTES: Final = 32


def open_packs(folder: Path, quota_bytes: int, store: Store) -> FilePacks:
    """Open the blobs of a data folder, whose own jobs are exempt from the quota."""

    @lru_cache(maxsize=4096)
    def stored_as_own(job: bytes) -> bool:
        if (stored := store.job(JobId(job))) is None:
            raise KeyError(job)  # which is not cached
        return stored.own

    def is_own(owner: bytes) -> bool:
        try:  # any other owner is a job that is being prepared, or "unit run"
            return len(owner) != _JOB_ID_BYTES or stored_as_own(owner)
        except KeyError:
            return note_path(folder / SUBMITTED, owner.hex()).exists()

    return FilePacks(folder / "packs", quota_bytes, is_own=is_own)


def input_blobs(packs: FilePacks, table: Cid, only_weights: bool = False) -> list[Cid]:
    """Return the packs and weights that a unit table names; none if it is gone. Blocks."""
    try:
        found = decode_table(packs.read(table))
    except KeyError, Malformed, P2pfleetError:
        return []
    weights = [blob.cid for blob in options_of(found).weights]
    return weights if only_weights else [*found.packs, *weights]


def reserve_for_records(folder: Path, packs: FilePacks, quota_bytes: int) -> None:
    """Take the records' size, and room for their growth, from the quota of ``packs``. Blocks."""
    size = min(quota_bytes // 16, GROWTH_MAX_BYTES)
    for pattern in RECORDS:
        for file in folder.glob(pattern):
            with suppress(OSError):
                size += file.stat().st_size
    packs.set_aside(size)


async def watch_records(
    folder: Path, packs: FilePacks, quota_bytes: int, *, task_status: Any = trio.TASK_STATUS_IGNORED
) -> None:
    """Call :func:`reserve_for_records` now and regularly, until cancelled."""

    async def look() -> None:
        try:
            await trio.to_thread.run_sync(reserve_for_records, folder, packs, quota_bytes)
        except (OSError, P2pfleetError) as error:
            log.debug("cannot make room for the node's records: %s", error)

    await look()
    task_status.started()
    while True:
        await trio.sleep(LOOK_S)
        await look()
