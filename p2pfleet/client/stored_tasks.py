"""List the unfinished tasks and jobs that a data folder has published, without a node."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from p2pfleet.adapters.store.sqlite_store import active_own_jobs, open_own_manifests
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.jobs.group import first_job, read_retries
from p2pfleet.jobs.job_note import SUBMITTED, JobNote
from p2pfleet.jobs.task_record import Record, stored_records
from p2pfleet.ports.replies.jobs import JobView, UnfinishedView
from p2pfleet.runtime.crypto.signing import stored_manifest
from p2pfleet.runtime.job_warnings import kept_field, notice_ms
from p2pfleet.tables.inputs.row_index import read_row_index, row_index_path


def unfinished_tasks(folder: Path, wall_ms: int) -> list[UnfinishedView]:
    """Describe them as they were when a node last ran in ``folder``, the first to expire first."""
    notes, store = folder / SUBMITTED, folder / "node.sqlite"
    records = {one.task: one for one in stored_records(notes) if not one.removed}
    owners = {job.hex(): task for task, one in records.items() for job in one.own_jobs}
    open_jobs = defaultdict[str, dict[str, Manifest]](dict)
    for job, sealed in open_own_manifests(store).items():
        first = first_job(folder, job.hex())
        with suppress(Malformed):  # the node reports a damaged store when it opens it
            manifest = stored_manifest(sealed)
            open_jobs[owners.get(first, first)][job.hex()] = manifest
    expired = {job.hex() for job in active_own_jobs(store, "expired")}
    found = []
    for task in {*records, *open_jobs}:
        record, jobs = records.get(task), open_jobs[task]
        if jobs:
            state = _open_state(record, jobs, notes, wall_ms)
        elif not (state := _closed_state(records[task], notes, expired)):
            continue
        found.append(_view(folder, task, state, record, [*jobs.values()]))
    return sorted(found, key=lambda one: (one.get("expires_ms", 2**63), one["id"]))


def _open_state(record: Record | None, jobs: dict[str, Manifest], notes: Path, wall_ms: int) -> str:
    """Return the state of a task that has open ``jobs``."""
    if record and record.paused:
        return "paused"
    if record.cancelled if record else all(JobNote.read(notes, job).halted for job in jobs):
        return "cancelled"
    return "expired" if all(one.expires_ms < wall_ms for one in jobs.values()) else "active"


def _closed_state(record: Record, notes: Path, expired: set[str]) -> str:
    """Return the state of a task without an open job; nothing if it is not meant to go on."""
    if record.paused or record.redo:
        return "paused" if record.paused else "active"
    if record.cancelled or record.closed:
        return ""
    jobs = [part.job for part in record.parts if not part.reused]
    jobs += [retry.job for retry in read_retries(notes, record.task)]
    if expired.intersection(jobs[-1:]):  # a later job has taken over the rows of an earlier one
        return "expired"
    return "" if record.prepared else "interrupted"


def _view(
    folder: Path, task: str, state: str, record: Record | None, manifests: Sequence[Manifest]
) -> UnfinishedView:
    view = UnfinishedView(id=task, name=record.name if record else manifests[0].name, state=state)
    if manifests:
        view["expires_ms"] = min(one.expires_ms for one in manifests)
        view["notice_ms"] = min(map(notice_ms, manifests))
        if kept := kept_field(*manifests):
            view["kept_ms"] = kept["kept_ms"]
    if record is None:
        return view
    if name := record.input or _indexed_input(folder, task):
        view["input"] = name
    if record.origin.output:
        view["output"] = record.origin.output
    has_budget = any(one.effort.budget is not None for one in manifests)
    if record.has_keys and not (record.cancelled or has_budget):
        view["steerable"] = True
    return view


def with_input(folder: Path, job: JobView) -> JobView:
    """Name the input of an own task whose record does not, as those of release 0.6.0."""
    name = "" if "input" in job or not job["own"] else _indexed_input(folder, job["id"])
    return {**job, "input": name} if name else job


@lru_cache(maxsize=1024)
def _indexed_input(folder: Path, task: str) -> str:
    """Return the name of the first table in the row index of a task that has read files."""
    record = Record.read(folder / SUBMITTED, task)
    if record and record.origin.paths and record.segments:
        with suppress(P2pfleetError, StopIteration):
            return next(read_row_index(row_index_path(folder, record.segments[0].index))).source
    return ""
