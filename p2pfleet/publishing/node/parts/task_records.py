"""A node's task records, in memory and on disk, and how they change."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import takewhile
from pathlib import Path

import numpy as np
import trio
from msgspec.structs import replace

from p2pfleet.core.model.ids import JobId
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.publishing.records.job_note import JobNote
from p2pfleet.publishing.records.moves import with_uses_moved
from p2pfleet.publishing.records.task_record import VERSION, Part, Record, Segment, stored_records
from p2pfleet.publishing.records.usage import Uses, packed, unpacked
from p2pfleet.tables.inputs.row_index import read_row_index, row_index_path


class TaskRecords(Mapping[JobId, Record]):
    """The tasks in the folder ``notes``, by id. ``is_stored`` says whether a job exists."""

    def __init__(self, notes: Path, is_stored: Callable[[JobId], bool]) -> None:
        self.notes, self._writing = notes, trio.StrictFIFOLock()
        self._records: dict[JobId, Record] = {}
        self._removed: dict[JobId, Record] = {}
        self._owners: dict[JobId, JobId] = {}
        for record in stored_records(notes):
            # A part is recorded before it is published, and a crash may come between.
            found = _without(record, {p.job for p in record.parts if not is_stored(p.id)})
            self._remember(
                replace(found, parts=with_uses_moved(found.parts)) if found.redo else found
            )

    def __getitem__(self, task: JobId) -> Record:
        return self._records[task]

    def __iter__(self) -> Iterator[JobId]:
        return iter(list(self._records))

    def __len__(self) -> int:
        return len(self._records)

    def owner(self, job: JobId) -> JobId:
        """Return the task that has published ``job``, or else ``job`` itself."""
        return self._owners.get(job, job)

    def original(self, job: JobId) -> JobId:
        """Return the id under which the index of row keys has ``job``, which may be a copy."""
        record = self._removed.get(job)
        return JobId(bytes.fromhex(record.original)) if record and record.original else job

    def folded(self, jobs: Iterable[JobId]) -> list[JobId]:
        """Return ``jobs`` with each task once, in place of its parts, unless it was removed."""
        return [one for one in dict.fromkeys(map(self.owner, jobs)) if one not in self._removed]

    def _remember(self, record: Record) -> None:
        before = self._records.pop(record.id, None) or self._removed.pop(record.id, None)
        for job in before.own_jobs if before else ():
            del self._owners[job]
        if record.parts:
            (self._removed if record.removed else self._records)[record.id] = record
            self._owners.update(dict.fromkeys(record.own_jobs, record.id))

    async def keep(self, record: Record) -> None:
        """Store a changed record, and delete the row indexes that it no longer has."""
        before = self._records.get(record.id)
        old = {one.index for one in before.segments} if before else set()

        def write() -> None:
            (record.save if record.parts else record.delete)(self.notes)
            for index in old - {one.index for one in record.segments}:
                with os_errors_explained(self.notes):
                    row_index_path(self.notes.parent, index).unlink(missing_ok=True)

        self._remember(record)
        with trio.CancelScope(shield=True):
            async with self._writing:
                await trio.to_thread.run_sync(write)

    async def remove(self, tasks: Collection[JobId]) -> tuple[list[JobId], list[JobId]]:
        """Remove tasks or ordinary jobs. Delete the returned jobs, then call :meth:`forget`.

        Returns:
            The jobs of these and of earlier removed tasks that no task needs, and the tasks that
            still need others of these.
        """
        staying = [one for one in self._records.values() if one.id not in tasks]
        needed = {part.id for one in staying for part in one.parts}
        free, mine = [], set[JobId]()
        for task in tasks:
            record = self._records.get(task) or self._removed.get(task)
            if record is None and task not in needed:
                free.append(task)
                continue
            name = task.hex()
            record = record or Record("", "", (Part(name, 0),), version=VERSION, task=name)
            own = tuple(part for part in record.parts if not part.reused)
            await self.keep(replace(record, parts=own, segments=(), removed=True, redo=()))
            mine.update(record.own_jobs)
        free += [job for one in self._removed.values() for job in one.own_jobs if job not in needed]
        return free, [one.id for one in staying if any(part.id in mine for part in one.parts)]

    async def forget(self, job: JobId) -> None:
        """Drop a deleted job from the record of its removed task."""
        if (record := self._removed.get(self.owner(job))) is not None:
            await self.keep(_without(record, {job.hex()}))


def _without(record: Record, jobs: set[str]) -> Record:
    """Leave out ``jobs``, and the segments from the first one that needs any."""
    whole = tuple(takewhile(lambda one: not jobs & {one.job, *one.sources}, record.segments))
    parts = tuple(part for part in record.parts if part.job not in jobs)
    prepared = record.prepared and whole == record.segments
    return replace(record, parts=parts, segments=whole, prepared=prepared)


def restarted(record: Record) -> Record:
    """Return a task whose input is read again: it keeps its own jobs, and none of its rows."""
    parts = (replace(part, uses=b"", whole=False) for part in record.parts if not part.reused)
    return replace(record, parts=tuple(parts), segments=(), expected=None, runs=record.runs + 1)


def with_segment(record: Record, segment: Segment, notes: Path, sizes: Mapping[str, int]) -> Record:
    """Append a segment, and count its rows for the jobs, which have ``sizes`` items. Blocks."""
    parts = {part.job: part for part in record.parts}
    uses: dict[str, Uses] = {}
    jobs = (*segment.sources, segment.job)
    for batch in read_row_index(row_index_path(notes.parent, segment.index)):
        sources, items, repeats = batch.places()
        for source in np.unique(sources[items >= 0]).tolist():
            if (job := jobs[source]) not in uses:
                part = parts.setdefault(job, Part(job, sizes[job], reused=True))
                uses[job] = unpacked(part.uses, part.items)
            rows = (sources == source) & (items >= 0)
            np.add.at(uses[job][:, 0], items[rows], 1)
            np.add.at(uses[job][:, 1], items[rows & ~repeats], 1)
    for job, counts in uses.items():
        layout = JobNote.read(notes, job).layout
        rows = np.array((layout and layout.layout().counts) or counts[:, 1].clip(1))
        whole = bool((counts == rows[:, None]).all())
        parts[job] = replace(parts[job], uses=packed(counts), whole=whole)
    used = replace(segment, sources=tuple(job if job in uses else "" for job in segment.sources))
    counted = with_uses_moved(list(parts.values()))
    return replace(record, parts=counted, segments=(*record.segments, used))
