"""The node's job groups: describe, retry and end the parts and retries of a job together."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio
from msgspec.structs import replace

from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.jobs.group import JobGroup, Member, read_retries
from p2pfleet.jobs.parts.records import TaskRecords
from p2pfleet.jobs.parts.view import retried_view, task_view, used_view
from p2pfleet.jobs.results.error_bound import used_basis
from p2pfleet.jobs.results.outcomes import Outcomes
from p2pfleet.jobs.reuse.index import KeyIndex, dependence_of
from p2pfleet.jobs.submit.prepare import PreparedJob
from p2pfleet.jobs.submit.submitter import Submitter, answer
from p2pfleet.jobs.task_record import Record
from p2pfleet.jobs.usage import Usage
from p2pfleet.runtime.job_note import JobNote
from p2pfleet.runtime.replies.jobs import JobView, SubmitReply

if TYPE_CHECKING:
    from p2pfleet.jobs.usage import Uses

LAST_AUDITS_S: Final = 20.0
"""How long a task that is cancelled may go on checking the results that it has."""
_POLL_S, _QUIET_POLLS = 0.1, 5
_RETRIES_CACHED: Final = 10_000


class JobGroups:
    """Knows which of a node's jobs are parts or retries of another. Methods take any job's id.

    Args:
        notes: The folder of the publisher's notes on its jobs.
        is_stored: Whether a job is in the store, and was not removed.
        manifest_of: Returns the manifest of such a job.
        cancel: Cancels one job.

    Attributes:
        changing: Held while a task gets or loses jobs.
    """

    def __init__(
        self,
        notes: Path,
        submitter: Submitter,
        outcomes: Outcomes,
        is_stored: Callable[[JobId], bool],
        manifest_of: Callable[[JobId], Manifest],
        cancel: Callable[[JobId], Awaitable[object]],
    ) -> None:
        self._notes, self._submitter, self._outcomes = notes, submitter, outcomes
        self._manifest_of, self.cancel_job = manifest_of, cancel
        self.records, self.index = TaskRecords(notes, is_stored), KeyIndex(notes.parent)
        self._ended: dict[JobId, JobView] = {}  # a long task has many, and is polled often
        self._retries: dict[JobId, tuple[Member, ...]] = {}  # so that each note is read once
        self._used: dict[JobId, tuple[object, JobView]] = {}  # the same for whole ended tasks
        self.changing = trio.Lock()

    def group(self, job: JobId) -> JobGroup:
        """Return the parts and retries of ``job``."""
        sizes = ((part.hex(), self._outcomes.batching(part).items) for part in self.parts(job))
        return JobGroup(JobGroup.of(sizes).parts, self._retries_of(job))

    def parts(self, job: JobId) -> list[JobId]:
        """Return the ids of the parts of ``job``."""
        return [part.id for part in self.records[job].parts] if job in self.records else [job]

    def own_parts(self, job: JobId) -> list[JobId]:
        """Return the parts of ``job`` that it does not reuse from another task."""
        return self.records[job].own_jobs if job in self.records else [job]

    def usage(self, job: JobId) -> Usage | None:
        """See ``Record.usage``."""
        return self.records[job].usage if job in self.records else None

    def uses(self, job: JobId) -> Uses | None:
        """Return the uses of the items of all parts; ``None`` if each result is used once."""
        usage = self.usage(job)
        return None if usage is None else usage.uses([p.items for p in self.records[job].parts])

    def _retries_of(self, job: JobId) -> tuple[Member, ...]:
        if job not in self._retries:
            if len(self._retries) >= _RETRIES_CACHED:
                self._retries.clear()
            self._retries[job] = read_retries(self._notes, job.hex())
        return self._retries[job]

    async def retry(self, job: JobId, changes: dict[str, Any]) -> SubmitReply:
        """Publish the items that have no result in a finished own job or in its retries."""
        self.check_ended(job)
        if (record := self.records.get(job)) is not None:
            if not record.prepared and not record.cancelled:
                raise usage_error(
                    f"The job {job.hex()[:12]} was interrupted before all its rows were published.",
                    "Run the command that published it again: it continues the job.",
                )
            changes = {"name": record.name, **changes}
        async with self.changing:
            last = retries[-1].id if (retries := self._retries_of(job)) else job
            group, uses, own = self.group(last), self.uses(last), self.own_parts(last)
            missing = [
                (part, item)
                for part in group.parts
                if part.id in own
                for item in await self._outcomes.unanswered(part.id)
                if uses is None or uses[part.items[item], 0]
            ]
            if not missing:
                done = f"Every unit of the job {last.hex()[:12]} has an answer."
                raise usage_error(done, "There is nothing to retry.")
            parts = [(part, self._manifest_of(part.id)) for part in dict(missing)]
            like = await trio.to_thread.run_sync(self._template, self.records.get(last), parts)
            drafts: list[PreparedJob] = []

            async def announce(new: JobId, draft: PreparedJob) -> None:
                drafts.append(draft)
                dependence = dependence_of(draft.layout, draft.options.decoding is not None)
                moved = ((part.id, item) for part, item in missing)
                await trio.to_thread.run_sync(self.index.add_retry, new, dependence, moved)

            items = [part.items[item] for part, item in missing]
            try:
                new = await self._submitter.retry(last, like, parts, items, changes, announce)
            finally:
                self._retries.clear()
        await self.close(job)
        return answer(new, drafts)

    def _template(
        self, record: Record | None, parts: Sequence[tuple[Member, Manifest]]
    ) -> tuple[Member, Manifest]:
        """Return the part whose token limit, sampling and masks suit the units of all. Blocks.

        Within one run that is the last. Another run may have numbered the masks differently.
        """
        runs = {part.job: part.run for part in record.parts} if record else {}
        limits, meanings = {}, {}
        for part, manifest in parts:
            decoding = JobNote.read(self._notes, part.job).request.get("decoding") or [0]
            limits[part], meanings[part] = decoding[0], (manifest.model, decoding[1:])
        like, manifest = max(reversed(parts), key=lambda one: limits[one[0]])
        for part, _ in parts:
            if runs.get(part.job) != runs.get(like.job) and meanings[part] != meanings[like]:
                raise usage_error(
                    "The missing rows come from runs with different formats or sampling, so they "
                    "cannot be retried as one job.",
                    "Run the task again: it computes only the missing rows.",
                )
        return like, manifest

    def check_ended(self, job: JobId) -> None:
        """Raise :class:`P2pfleetError` for a later part, or for a task that has not ended."""
        if (task := self.records.owner(job)) != job:
            raise usage_error(
                f"The job {job.hex()[:12]} is only a part of the job {task.hex()[:12]}.",
                "Give that id instead.",
            )
        if job in self.records and self.view(job)["state"] == "active":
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
        record, retries = self.records.get(job), self._retries_of(job)
        again = [self._outcomes.view(retry.id) for retry in retries]
        if record is None:
            view = self._outcomes.view(job)
        else:
            look = self._view if len(record.parts) > 1 else self._outcomes.view
            views = [look(part.id) for part in record.parts]
            if record.usage is not None:
                return self._used_view(record, views + again)
            view = self._task_view(record, views)
        return retried_view(view, retries, again) if retries else view

    def _task_view(self, record: Record, views: Sequence[JobView]) -> JobView:
        issued_ms = {part: self._manifest_of(part).issued_ms for part in self.parts(record.id)}
        start_ms = min((issued_ms[part] for part in record.own_jobs), default=0)
        delays_s = [(one - start_ms) / 1000 for one in issued_ms.values()]
        return task_view(record, self.group(record.id), views, delays_s)

    def _used_view(self, record: Record, views: list[JobView]) -> JobView:
        """Describe a task by the results that it uses, given the ``views`` of its members."""
        if (known := self._used.get(record.id)) and known[0] == (record, views):
            return known[1].copy()
        group, uses, count = self.group(record.id), self.uses(record.id), len(record.parts)
        assert uses is not None
        reused = {part.job for part in record.parts if part.reused}
        used, bases = [], []
        for member, whole in zip(group.members, views, strict=True):
            letters = self._outcomes.current_letters(member.id)
            some, settled = used_view(whole, letters, uses[member.at], member.job in reused)
            used.append(some)
            bases.append((whole["basis"], settled))
        view = self._task_view(record, used[:count])
        view["basis"] = used_basis(bases[:count], record.repeats)
        if group.retries:
            view = retried_view(view, group.retries, used[count:])
            view["with_retries"]["basis"] = used_basis(bases, record.repeats)
        if view["state"] != "active":
            self._used[record.id] = (record, views), view.copy()
        return view

    def _view(self, part: JobId) -> JobView:
        view = self._ended.get(part) or self._outcomes.view(part)
        if view["state"] != "active":
            self._ended[part] = view
        return view

    async def cancel(self, job: JobId) -> None:
        """Cancel the own parts and the retries of a job, which then takes no more parts."""
        async with self.changing if job in self.records else nullcontext():
            await self.stop(job)

    async def stop(self, job: JobId) -> None:
        """Like :meth:`cancel`, for a caller that holds ``changing``."""
        if job in self.records and self.view(job)["state"] != "completed":
            await self.records.keep(replace(self.records[job], cancelled=True))
        deadline = trio.current_time() + (LAST_AUDITS_S if job in self.records else 0)
        for one in self.own_members(job):
            with trio.move_on_at(deadline):
                await self._audits_caught_up(one)
            await self.cancel_job(one)

    async def _audits_caught_up(self, job: JobId) -> None:
        """Wait until a job's audits pause, because cancelling settles only what they have passed.

        They lag after a restart, and in a part that has waited for the one before it.
        """
        quiet = 0
        while quiet < _QUIET_POLLS:
            view = self._outcomes.view(job)
            if view["state"] != "active" or not view["certified"]:
                return
            quiet = 0 if view["auditing"] else quiet + 1
            await trio.sleep(_POLL_S)

    def own_members(self, job: JobId) -> list[JobId]:
        """Return the own parts and the retries of ``job``."""
        return [*self.own_parts(job), *(retry.id for retry in self._retries_of(job))]

    async def close(self, job: JobId) -> bool:
        """Keep the same command from resuming a task; return ``False`` if it still has to."""
        if (record := self.records.get(job)) is None:
            return True
        if self.view(job)["state"] == "active" or not (record.prepared or record.cancelled):
            return record.closed
        await self.records.keep(replace(record, closed=True))
        return True

    async def forget(self, job: JobId) -> None:
        """Forget a job that was deleted."""
        for cache in (self._retries, self._ended, self._used):
            cache.clear()
        await self.records.forget(job)
