"""Delete the data of finished jobs: own ones on request, and those of other publishers at once.

Removal first marks the job in the store, in one transaction, then deletes its notes, then its
blobs. A removal interrupted by a crash is completed at the next start.
"""

import logging
import math
import sys
import time
from collections.abc import Container, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from p2pfleet.adapters.store import FilePacks, SqliteStore
from p2pfleet.core.effects import KEPT, CloseJob, ForgetJob
from p2pfleet.core.errors import ForeignJob, Malformed, P2pfleetError, suggest
from p2pfleet.core.model.ids import Cid, JobId, cid_from_sha256
from p2pfleet.core.state.job.job import REMOVED
from p2pfleet.core.state.node.job_registry import ENDED_MAX, JOBS_MAX
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Frame, KeptManifest, Reveal
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.node.disk_use import input_blobs, open_packs
from p2pfleet.ports.store import Store, StoredJob
from p2pfleet.publishing.node.results.items import failures_path
from p2pfleet.publishing.node.submit.rows.staging import discard_staged
from p2pfleet.publishing.records.job_note import note_path
from p2pfleet.runtime.crypto.signing import stored_manifest
from p2pfleet.tables.inputs.row_index import row_index_path

log = logging.getLogger(__name__)

JOB_BYTES: Final = 32
RETAINED_S: Final = 30 * 86_400
"""How long unused models stay. So do blobs of unknown jobs, since no job lasts longer."""
SWEEP_EVERY_S: Final = 3_600.0
SWEEP_PAUSE_S: Final = 2.0
RETRY_S: Final = 10.0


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
                raise ForeignJob(
                    job.hex(),
                    f"The job {job.hex()[:12]} was not published by this node; its inputs and "
                    "results are deleted here when it ends.",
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
                    self._packs.disown(owner)
            elif stored.state == REMOVED:
                self.clear(stored.job)


class ForeignData:
    """Deletes the inputs and outputs of other publishers' ended jobs, and unused models.

    It deletes whatever no job has pinned, and so also finds what a crash left behind.

    Args:
        cached: The unpinned inputs of open jobs.
    """

    def __init__(self, store: SqliteStore, packs: FilePacks, cached: Container[Cid] = ()) -> None:
        self._store, self._packs, self._cached = store, packs, cached
        self._due = trio.Event()
        self._publishes, self._had_jobs = True, False
        self._logged = ""

    def load(self) -> None:
        """Read the stored jobs, and mark the models that lack their mark. Blocks.

        Call it before any sweep, and after :meth:`FinishedJobs.tidy`.
        """
        jobs = self._store.jobs()
        self._publishes = any(one.own for one in jobs)  # then an orphan may be an own result
        self._had_jobs = not all(one.own for one in jobs)
        users: dict[Cid, tuple[JobId, Cid]] = {}
        for one in [job for job in jobs if not job.own][-JOBS_MAX - ENDED_MAX :]:
            with suppress(Malformed):
                manifest = stored_manifest(one.manifest)
                if manifest.model not in users or self._packs.has(manifest.table):
                    users[manifest.model] = one.job, manifest.table
        for model in sorted(self._packs.unmarked(users)):
            job, table = users[model]
            weights = input_blobs(self._packs, table, only_weights=True)
            self._packs.add_models(job, [model, *weights])
        self._release(dropped=True)

    def schedule(self) -> None:
        """Sweep soon, because a job has ended."""
        self._had_jobs = True
        self._due.set()

    async def run(self) -> None:
        """Sweep now, when a job has ended, and every hour, until cancelled."""
        while True:
            self._due = trio.Event()
            done = await trio.to_thread.run_sync(self.sweep)
            await trio.sleep(SWEEP_PAUSE_S)  # many jobs may end together
            with trio.move_on_after(SWEEP_EVERY_S if done else RETRY_S):
                await self._due.wait()

    def sweep(self, retained_s: float = RETAINED_S) -> bool:
        """Delete what is due, and return whether all of it is gone. Blocks."""
        try:
            self._release(dropped=False)  # a download may have ended after its job
            self._packs.sweep(time.time() - retained_s, self._publishes, self._cached)
            databases = (self._store, self._packs) if self._had_jobs else ()
            return all(one.erase_deleted() for one in databases)
        except P2pfleetError as error:
            if str(error) != self._logged:
                self._logged = str(error)
                log.warning("the data of ended jobs cannot be deleted yet: %s", error)
            return False

    def close(self) -> None:
        """Sweep once more after the node has stopped, since it may never start again. Blocks."""
        self._cached = ()
        with suppress(P2pfleetError):
            self._release(dropped=True)
        self.sweep()

    def _release(self, dropped: bool) -> None:
        """Unpin the ended jobs. ``dropped`` ones can return at any time while the core runs."""
        for owner in self._packs.foreign_owners():
            stored = self._store.job(JobId(owner))
            state = "refused" if stored is None else stored.state
            if state == KEPT:
                self._packs.keep_outputs(owner, partial(self._revealed, JobId(owner)))
            elif dropped if state == "refused" else state != "active":
                self._had_jobs = True
                self._packs.release(owner)

    def _revealed(self, job: JobId) -> set[Cid]:
        """Return the outputs that a job's stored votes name."""
        found = set[Cid]()
        for sealed in self._store.job_frames(job):
            with suppress(Malformed):
                entries = decode(sealed.body, Frame, MAX_FRAME_BYTES).entries
                items = (item for one in entries if type(one) is Reveal for item in one.items)
                found.update(cid_from_sha256(item.digest) for item in items)
        return found


def delete_foreign_data(folder: Path, ended: Mapping[JobId, StoredJob] | None = None) -> None:
    """Delete jobs of other publishers from a locked folder in which no node runs. Receipts stay.

    Args:
        ended: The jobs to delete, as another node has ended them. By default all go, with models.

    Raises:
        P2pfleetError: A database cannot be used.
    """
    with closing(SqliteStore.open(folder / "node.sqlite")) as store:
        for job in (one.job for one in store.jobs() if not one.own and not _is_over(one)):
            if ended is None:
                store.apply([CloseJob(job, "refused", None), ForgetJob(job)])
            elif job in ended and _results_wait(ended[job]):
                store.apply([CloseJob(job, KEPT, None)])
            elif job in ended:
                store.apply([CloseJob(job, ended[job].state, ended[job].closure), ForgetJob(job)])
        if not (folder / "packs").exists():
            store.erase_deleted()
            return
        with closing(open_packs(folder, sys.maxsize, store)) as packs:
            data = ForeignData(store, packs)
            data.load()
            data.sweep(-math.inf if ended is None else RETAINED_S)


def _results_wait(ended: StoredJob) -> bool:
    terms = stored_manifest(ended.manifest)
    is_unclosed = ended.closure is None and isinstance(terms, KeptManifest)
    return is_unclosed and time.time() * 1000 < terms.last_ms


def _is_over(stored: StoredJob) -> bool:
    return stored.state not in ("active", KEPT)
