"""The node's job groups: publish parts and retries, and describe and end them together."""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Any, Final

import trio
from msgspec.structs import replace

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import JobId, cid_from_sha256, sha256
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import decode_table
from p2pfleet.jobs.group import JobGroup, Member, read_retries
from p2pfleet.jobs.parts.record import Part, PartInfo, Record, part_name, stored_records
from p2pfleet.jobs.parts.view import retried_view, task_view
from p2pfleet.jobs.results.outcomes import Outcomes
from p2pfleet.jobs.submit.prepare import PreparedJob
from p2pfleet.jobs.submit.request import Series, SubmitRequest
from p2pfleet.jobs.submit.submitter import Submitter, answer
from p2pfleet.runtime.replies.jobs import JobView, SubmitReply

KEPT_INPUT_BYTES: Final = 128 * 2**20
"""The inputs of a larger part are deleted once all its items have settled."""
_RETRIES_CACHED: Final = 10_000


class JobGroups:
    """Knows which of a node's jobs are parts or retries of another. Methods take any job's id.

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
        self._retries: dict[JobId, tuple[Member, ...]] = {}  # so that each note is read once
        self._is_stored, self._freed = is_stored, set[JobId]()
        self._changing = trio.Lock()
        for record in stored_records(notes):
            # A part is recorded before it is published, and a crash may come between.
            parts = record.parts[: len([*takewhile(is_stored, record.jobs)])]
            if parts:
                prepared = record.prepared and parts == record.parts
                self._records[record.jobs[0]] = replace(record, parts=parts, prepared=prepared)

    def group(self, job: JobId) -> JobGroup:
        """Return the parts and retries of ``job``."""
        sizes = ((part.hex(), self._outcomes.batching(part).items) for part in self.parts(job))
        return JobGroup(JobGroup.of(sizes).parts, self._retries_of(job))

    def parts(self, job: JobId) -> list[JobId]:
        """Return the ids of the parts of ``job``."""
        return self._records[job].jobs if job in self._records else [job]

    def _retries_of(self, job: JobId) -> tuple[Member, ...]:
        if job not in self._retries:
            if len(self._retries) >= _RETRIES_CACHED:
                self._retries.clear()
            self._retries[job] = read_retries(self._notes, job.hex())
        return self._retries[job]

    def folded(self, jobs: Iterable[JobId]) -> list[JobId]:
        """Return ``jobs`` with each task once, in place of its parts."""
        tasks = {part: task for task, record in self._records.items() for part in record.jobs}
        return list(dict.fromkeys(tasks.get(job, job) for job in jobs))

    async def retry(self, job: JobId, changes: dict[str, Any]) -> SubmitReply:
        """Publish the items that have no result in a finished own job or in its retries."""
        self.check_ended(job)
        if (record := self._records.get(job)) is not None:
            if not record.prepared and not record.cancelled:
                raise usage_error(
                    f"The job {job.hex()[:12]} was interrupted before all its rows were published.",
                    "Run the command that published it again: it continues the job.",
                )
            changes = {"name": record.name, **changes}
        async with self._changing:
            if (group := self.group(job)).retries:
                group = self.group(group.retries[-1].id)
            items = await self._outcomes.unanswered(*(part.id for part in group.parts))
            parts = [(part, self._manifest_of(part.id)) for part in group.parts]
            drafts: list[PreparedJob] = []
            try:
                new = await self._submitter.retry(parts, items, changes, drafts.append)
            finally:
                self._retries.clear()
        await self.close(job)
        return answer(new, drafts)

    def check_ended(self, job: JobId) -> None:
        """Raise :class:`P2pfleetError` for a later part, or for a task that has not ended."""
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

    async def refresh(self, job: JobId, everything: bool = False) -> None:
        """Prepare for :meth:`view`. With ``everything``, look at the ended parts again too."""
        for one in (*self.parts(job), *(retry.id for retry in self._retries_of(job))):
            if everything:
                self._ended.pop(one, None)
            if one not in self._ended:
                await self._outcomes.refresh(one)

    def view(self, job: JobId) -> JobView:
        """Describe all parts of a job as one, and add what its retries change."""
        view, retries = self._parts_view(job), self._retries_of(job)
        again = [self._outcomes.view(retry.id) for retry in retries]
        return retried_view(view, retries, again) if retries else view

    def _parts_view(self, job: JobId) -> JobView:
        if (record := self._records.get(job)) is None:
            return self._outcomes.view(job)
        issued_ms = [self._manifest_of(part).issued_ms for part in record.jobs]
        delays_s = [(one - issued_ms[0]) / 1000 for one in issued_ms]
        return task_view(record, [self._view(part) for part in record.jobs], delays_s)

    def _view(self, part: JobId) -> JobView:
        view = self._ended.get(part) or self._outcomes.view(part)
        if view["state"] != "active":
            self._ended[part] = view
        return view

    async def submit(self, request: SubmitRequest, place: PartInfo) -> SubmitReply:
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

            name = part_name(request.name, place.number + 1)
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
            kept = self.parts(record.jobs[0])
            for old in (one for one in before.jobs if one not in kept):
                await self._cancel(old)
                reply["notes"].append(
                    f"the part {old.hex()[:12]} of the earlier run is replaced: its rows have "
                    "changed, or it ended early"
                )
            return reply

    async def _placed(self, record: Record, place: PartInfo, job: JobId) -> None:
        """Record that the client has come as far as the part ``job``."""
        end = place.number + 1
        part = replace(record.parts[place.number], rows=place.rows)
        assert part.job == job.hex()
        later = () if place.last else record.parts[end:]
        await self._keep(
            replace(
                record,
                parts=(*record.parts[: place.number], part, *later),
                preparer=place.preparer,
                preparing=not place.last,
                expected=place.expected or record.expected,
                prepared=place.last or (record.prepared and bool(later)),
            )
        )

    def _continued(self, place: PartInfo) -> Record:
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

    def _may_resume(self, job: JobId, place: PartInfo) -> bool:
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
        """Cancel all parts and retries of a job, which then takes no more parts."""
        if job in self._records:
            async with self._changing:
                if self.view(job)["state"] != "completed":
                    await self._keep(replace(self._records[job], cancelled=True))
        for member in self.group(job).members:
            await self._cancel(member.id)

    async def close(self, job: JobId) -> bool:
        """Keep the same command from resuming a task; return ``False`` if it still has to."""
        if (record := self._records.get(job)) is None:
            return True
        if self.view(job)["state"] == "active" or not (record.prepared or record.cancelled):
            return record.closed
        await self._keep(replace(record, closed=True))
        return True

    async def forget(self, job: JobId) -> None:
        """Forget a job that was removed. For a task's first part, delete the record."""
        self._retries.clear()
        if (record := self._records.pop(job, None)) is not None:
            self._ended.clear()
            await trio.to_thread.run_sync(record.delete, self._notes)

    async def _keep(self, record: Record) -> None:
        self._records[record.jobs[0]] = record
        await trio.to_thread.run_sync(record.save, self._notes)
