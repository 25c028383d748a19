"""Remove finished jobs that this node published from the data folder.

Removal first marks the job in the store, in one transaction, then deletes its notes, then its
blobs. A removal interrupted by a crash is completed at the next start.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from p2pfleet.adapters.inputs.row_index import row_index_path
from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.state.job.job import REMOVED
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.jobs.results.items import failures_path
from p2pfleet.jobs.submit.rows.staging import discard_staged
from p2pfleet.node.disk_use import input_blobs
from p2pfleet.ports.store import Store, StoredJob
from p2pfleet.runtime.crypto.signing import stored_manifest
from p2pfleet.runtime.job_note import note_path

JOB_BYTES: Final = 32


class FinishedJobs:
    """Frees the data of finished jobs. ``notes`` holds the publisher's files. All methods block."""

    def __init__(self, store: Store, packs: FilePacks, notes: Path) -> None:
        self._store = store
        self._packs = packs
        self._notes = notes

    def fetched(self, job: JobId) -> None:
        """Let a finished job's blobs be evicted when the quota is full. Ignores an active job."""
        stored = self._store.job(job)
        if stored is None:  # a task whose id is no job's has pinned the outputs that it reuses
            self._packs.spare(bytes(job))
        if stored is None or not _is_over(stored):
            return
        # Keep the table: only it shows that a job is private and its outputs need decrypting.
        table = stored_manifest(stored.manifest).table
        self._packs.spare(bytes(job), [table], input_blobs(self._packs, table))

    def unfetched(self, jobs: Sequence[JobId]) -> list[JobId]:
        """Return those of ``jobs`` whose results were never fetched.

        Raises:
            P2pfleetError: A job is still active, or was not published here.
        """
        found = []
        for job in jobs:
            stored = self._store.job(job)
            if stored is None or not stored.own:
                raise usage_error(
                    f"The job {job.hex()[:12]} was not published by this node; its data is "
                    "released automatically when it ends.",
                    suggest("'{}' lists the jobs that can be removed.", "job list --own"),
                )
            if not _is_over(stored):
                raise P2pfleetError(
                    f"The job {job.hex()[:12]} is not over.",
                    suggest("Cancel it first: {}", f"job cancel {job.hex()[:12]}"),
                )
            answered = any(
                state in ("certified", "settled") for _, state, _ in self._store.units(job)
            )
            if answered and not self._packs.has_spare(bytes(job)):
                found.append(job)
        return found

    def clear(self, job: JobId) -> int:
        """Delete the files of a job that is marked as removed; return the blob bytes freed."""
        rows = row_index_path(self._notes.parent, job.hex())
        for note in (note_path(self._notes, job.hex()), rows, failures_path(self._notes, job)):
            with os_errors_explained(note):
                note.unlink(missing_ok=True)
        return self._packs.remove(bytes(job))

    def tidy(self) -> None:
        """Finish the clean-ups that an earlier process left undone. Call before the start."""
        discard_staged(self._notes)
        for owner in self._packs.owners():
            if len(owner) != JOB_BYTES:  # an interrupted submit or "unit run"
                self._packs.unpin(owner)
                continue
            stored = self._store.job(JobId(owner))
            if stored is None:
                # With a note, the store may have been lost while peers still know the job.
                if not note_path(self._notes, owner.hex()).exists():
                    self._packs.unpin(owner)
            elif stored.state == REMOVED:
                self.clear(stored.job)
            elif not stored.own and _is_over(stored):
                self._packs.unpin(owner)


def _is_over(stored: StoredJob) -> bool:
    return stored.state != "active"
