"""The node's side of tasks in parts: publish or resume each part, and keep the records."""

from __future__ import annotations

import secrets
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import JobId, cid_from_sha256, sha256
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import decode_table
from p2pfleet.jobs.parts.record import Part, Place, Record, stored_records
from p2pfleet.jobs.parts.view import task_view
from p2pfleet.jobs.results.outcomes import Outcomes
from p2pfleet.jobs.submit.prepare import PreparedJob
from p2pfleet.jobs.submit.request import MAX_NAME_CHARS, Series, SubmitRequest
from p2pfleet.jobs.submit.submitter import Submitter, answer
from p2pfleet.runtime.replies.jobs import JobView, SubmitReply

KEPT_INPUT_BYTES: Final = 128 * 2**20
"""The inputs of a larger part are deleted once all its items have settled."""


class TaskPublisher:
    """Knows which of a node's jobs are the parts of one task. Methods take any job's id.

    Args:
        notes: The folder of the publisher's notes on its jobs.
        is_stored: Whether a job is in the store, and was not removed.
        manifest_of: Returns the manifest of such a job.
        cancel: Cancels one job.
    """

    def __init__(
        self,
        notes: Path,
        submitter: Submitter,
        outcomes: Outcomes,
        packs: FilePacks,
        is_stored: Callable[[JobId], bool],
        manifest_of: Callable[[JobId], Manifest],
        cancel: Callable[[JobId], Awaitable[object]],
    ) -> None:
        self._notes, self._submitter, self._outcomes = notes, submitter, outcomes
        self._packs, self._manifest_of, self._cancel = packs, manifest_of, cancel
        self._records: dict[JobId, Record] = {}
        self._ended: dict[JobId, JobView] = {}  # a long task has many, and is polled often
        self._is_stored, self._freed = is_stored, set[JobId]()
        self._changing = trio.Lock()
        for record in stored_records(notes):
            # A part is recorded before it is published, and a crash may come between.
            parts = tuple(takewhile(lambda part: is_stored(part.id), record.parts))
            if parts:
                prepared = record.prepared and parts == record.parts
                self._records[parts[0].id] = replace(record, parts=parts, prepared=prepared)

    def record(self, job: JobId) -> Record | None:
        """Return the record of the task whose first part is ``job``, if it is one."""
        return self._records.get(job)

    def jobs(self, job: JobId) -> list[JobId]:
        """Return the parts of the task ``job``, or only that job."""
        return self._records[job].jobs if job in self._records else [job]

    def folded(self, jobs: Iterable[JobId]) -> list[JobId]:
        """Return ``jobs`` with each task once, in place of its parts."""
        tasks = {part: task for task, record in self._records.items() for part in record.jobs}
        return list(dict.fromkeys(tasks.get(job, job) for job in jobs))

    def part_with(self, job: JobId, item: int) -> tuple[JobId, int]:
        """Return the job that has ``item``, or else the last one, and the number of its first."""
        if (record := self.record(job)) is None:
            return job, 0
        at = max(0, bisect_right(record.starts, item) - 1)
        return record.jobs[at], record.starts[at]

    def retriable(self, job: JobId) -> list[tuple[JobId, Manifest, range]]:
        """Return the parts of a task with their items. Raises if further parts may follow."""
        if (record := self._ended_task(job)) is None:
            return []
        if not record.prepared and not record.cancelled:
            raise usage_error(
                f"The job {job.hex()[:12]} was interrupted before all its rows were published.",
                "Run the command that published it again: it continues the job.",
            )
        return [
            (part.id, self._manifest_of(part.id), range(start, start + part.items))
            for part, start in zip(record.parts, record.starts, strict=True)
        ]

    def removable(self, job: JobId) -> list[JobId]:
        """Return the jobs to remove, the first part last. Raises if a task has not ended."""
        self._ended_task(job)
        return self.jobs(job)[::-1]

    def _ended_task(self, job: JobId) -> Record | None:
        if (task := self.folded([job])[0]) != job:
            raise usage_error(
                f"The job {job.hex()[:12]} is only a part of the job {task.hex()[:12]}.",
                "Give that id instead.",
            )
        if job in self._records and self.view(job)["state"] == "active":
            raise P2pfleetError(
                f"The job {job.hex()[:12]} is not over.",
                suggest("Wait, or cancel it first: {}", f"job cancel {job.hex()[:12]}"),
            )
        return self.record(job)

    async def refresh(self, job: JobId, everything: bool = False) -> None:
        """Prepare for :meth:`view`. With ``everything``, look at the ended parts again too."""
        for part in self.jobs(job):
            if everything:
                self._ended.pop(part, None)
            if part not in self._ended:
                await self._outcomes.refresh(part)

    def view(self, job: JobId) -> JobView:
        """Describe a job, or all parts of a task as one."""
        if (record := self.record(job)) is None:
            return self._outcomes.view(job)
        issued_ms = [self._manifest_of(part).issued_ms for part in record.jobs]
        delays_s = [(one - issued_ms[0]) / 1000 for one in issued_ms]
        return task_view(record, [self._view(part) for part in record.jobs], delays_s)

    def _view(self, part: JobId) -> JobView:
        view = self._ended.get(part) or self._outcomes.view(part)
        if view["state"] != "active":
            self._ended[part] = view
        return view

    async def submit(self, request: SubmitRequest, place: Place) -> SubmitReply:
        """Publish a part, or resume the equal one that an earlier client has published.

        Raises:
            P2pfleetError: As ``Submitter.submit``; or the task was cancelled or removed.
        """
        async with self._changing:
            if place.number:
                record = self._continued(place)
                earlier = record.jobs[place.number : place.number + 1]
                rows = [0, *(part.rows for part in record.parts[: place.number])]
                series = Series(
                    place.rows, record.parts[place.number - 1].job, (rows[-2], rows[-1])
                )
                await self._free_inputs(record.jobs[: place.number])
            else:
                record, series = Record(request.name, place.source), Series(place.rows)
                earlier = [job for job in self._records if self._may_resume(job, place)]
            drafts: list[PreparedJob] = []
            before = record

            def drafted(draft: PreparedJob) -> None:
                nonlocal record
                part = Part(sha256(encode(draft.manifest)).hex(), len(draft.names), place.rows)
                parts = (*record.parts[: place.number], part, *record.parts[place.number + 1 :])
                record = replace(record, parts=parts, prepared=False)
                record.save(self._notes)  # first, or a crash would leave a job that looks whole
                drafts.append(draft)

            label = f" (part {place.number + 1})"
            name = request.name[: MAX_NAME_CHARS - len(label)] + label
            usable = [job for job in earlier if self._view(job)["state"] in ("active", "completed")]
            try:
                job = await self._submitter.submit(
                    replace(request, name=name, series=series),
                    drafted,
                    among=usable if request.resume else [],
                )
            except BaseException:
                if drafts and self._is_stored(record.jobs[place.number]):
                    self._records[record.jobs[0]] = record
                elif drafts and before.parts:
                    before.save(self._notes)
                raise
            if not drafts and not place.number:
                before = record = self._records[job]
            await self._placed(record, place, job)
            reply = answer(job, drafts)
            kept = self.jobs(record.parts[0].id)
            for old in (one for one in before.jobs if one not in kept):
                await self._cancel(old)
                reply["notes"].append(
                    f"the job {old.hex()[:12]} of the earlier run is not used: its rows have "
                    "changed, or it ended early"
                )
            return reply

    async def _placed(self, record: Record, place: Place, job: JobId) -> None:
        """Record that the client has come as far as the part ``job``."""
        end = place.number + 1
        part = replace(record.parts[place.number], rows=place.rows)
        assert part.id == job
        later = () if place.last else record.parts[end:]
        await self._keep(
            replace(
                record,
                parts=(*record.parts[: place.number], part, *later),
                preparer=place.preparer,
                preparing=not place.last,
                prepared=place.last or (record.prepared and bool(later)),
            )
        )

    def _continued(self, place: Place) -> Record:
        record = next(
            (one for one in self._records.values() if one.parts[0].job == place.task), None
        )
        if record is None or record.cancelled or record.preparer != place.preparer:
            raise P2pfleetError(
                f"The job {place.task[:12]} was cancelled before all its rows were published.",
                suggest(
                    "For the results so far: {}", f"job results {place.task[:12]} --output FILE"
                ),
            )
        if place.number > len(record.parts):
            raise usage_error("The parts of a job must be submitted in order.", "Report this.")
        return record

    def _may_resume(self, job: JobId, place: Place) -> bool:
        record = self._records[job]
        over = record.closed or record.cancelled
        return record.source == place.source and not over and not record.is_held()

    async def _free_inputs(self, parts: Sequence[JobId]) -> None:
        for part in parts:
            view, manifest = self._view(part), self._manifest_of(part)
            done = view["state"] == "completed" and view["settled"] == view["units"]
            if done and manifest.total_bytes > KEPT_INPUT_BYTES and part not in self._freed:
                self._freed.add(part)
                await trio.to_thread.run_sync(self._delete_inputs, part, manifest)

    def _delete_inputs(self, part: JobId, manifest: Manifest) -> None:
        holder = secrets.token_bytes(16)
        with suppress(KeyError):
            table = decode_table(self._packs.read(manifest.table))
            if self._packs.pin_present(holder, table.packs):
                members = (cid_from_sha256(unit.sha256) for unit in table.units)
                self._packs.unpin(bytes(part), [*table.packs, *members])
                self._packs.remove(holder)

    async def cancel(self, job: JobId) -> None:
        """Cancel a job, or all parts of a task, which then takes no more."""
        if job in self._records:
            async with self._changing:
                if self.view(job)["state"] != "completed":
                    await self._keep(replace(self._records[job], cancelled=True))
        for part in self.jobs(job):
            await self._cancel(part)

    async def close(self, job: JobId) -> bool:
        """Keep the same command from resuming a task; return ``False`` if it still has to."""
        if (record := self.record(job)) is None:
            return True
        if self.view(job)["state"] == "active" or not (record.prepared or record.cancelled):
            return record.closed
        await self._keep(replace(record, closed=True))
        return True

    async def forget(self, job: JobId) -> None:
        """Delete the record of a task whose parts were removed."""
        if (record := self._records.pop(job, None)) is not None:
            self._ended.clear()
            await trio.to_thread.run_sync(record.delete, self._notes)

    async def _keep(self, record: Record) -> None:
        self._records[record.parts[0].id] = record
        await trio.to_thread.run_sync(record.save, self._notes)
