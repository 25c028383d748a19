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
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.state.job.job import REMOVED
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.jobs.results.items import failures_path
from p2pfleet.jobs.submit.row_staging import discard_staged
from p2pfleet.ports.store import Store, StoredJob
from p2pfleet.runtime.crypto.signing import stored_manifest

JOB_BYTES: Final = 32


class FinishedJobs:
    """``notes`` is the folder of what only the publisher knows of its jobs. Every method blocks."""

    def __init__(self, store: Store, packs: FilePacks, notes: Path) -> None:
        self._store = store
        self._packs = packs
        self._notes = notes

    def fetched(self, job: JobId) -> None:
        """Whoever published ``job`` has its results: from now on it makes room for others, should
        the quota be used up. Nothing happens while it goes on."""
        stored = self._store.job(job)
        if stored is None or not _is_over(stored):
            return
        # Without its table nobody could tell that a job is private, and open what is still there.
        self._packs.spare(bytes(job), [stored_manifest(stored.manifest).table])

    def unfetched(self, jobs: Sequence[JobId]) -> list[JobId]:
        """Those of ``jobs`` that have results which nobody has fetched. Raises
        :class:`P2pfleetError` if one goes on, or was not published here."""
        found = []
        for job in jobs:
            stored = self._store.job(job)
            if stored is None or not stored.own:
                raise usage_error(
                    f"The job {job.hex()[:12]} was not published by this node; its data is "
                    "released automatically when it ends.",
                    "'p2pfleet job list --own' lists the jobs that can be removed.",
                )
            if not _is_over(stored):
                raise P2pfleetError(
                    f"The job {job.hex()[:12]} is not over.",
                    f"Cancel it first: p2pfleet job cancel {job.hex()[:12]}",
                )
            answered = any(
                state in ("certified", "settled") for _, state, _ in self._store.units(job)
            )
            if answered and not self._packs.has_spare(bytes(job)):
                found.append(job)
        return found

    def clear(self, job: JobId) -> int:
        """Delete what is left of a job that the store has as removed: how many bytes of blobs."""
        rows = row_index_path(self._notes.parent, job.hex())
        for note in (self._notes / f"{job.hex()}.json", rows, failures_path(self._notes, job)):
            with os_errors_explained(note):
                note.unlink(missing_ok=True)
        return self._packs.remove(bytes(job))

    def tidy(self) -> None:
        """Do what an earlier process could not finish; before the node runs."""
        discard_staged(self._notes)
        for owner in self._packs.owners():
            if len(owner) != JOB_BYTES:  # somebody was about to publish, or tried a unit
                self._packs.unpin(owner)
                continue
            stored = self._store.job(JobId(owner))
            if stored is None:
                continue  # the store may have been lost: then others still know the job
            if stored.state == REMOVED:
                self.clear(stored.job)
            elif not stored.own and _is_over(stored):
                self._packs.unpin(owner)


def _is_over(stored: StoredJob) -> bool:
    return stored.state != "active"
