"""The node's job groups: describe and retry the parts and retries of a job together."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import trio
from msgspec.structs import replace

from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.evidence.error_bound import used_basis
from p2pfleet.evidence.writer import RETRIES_MAX
from p2pfleet.ports.replies.jobs import JobView, SpoiledTable, SubmitReply, with_retries
from p2pfleet.publishing.node.parts.course import with_course
from p2pfleet.publishing.node.parts.task_records import TaskRecords
from p2pfleet.publishing.node.parts.view import retried_view, task_view, used_view, with_void
from p2pfleet.publishing.node.results.items import LETTERS
from p2pfleet.publishing.node.results.outcomes import Outcomes
from p2pfleet.publishing.node.reuse.index import KeyIndex, dependence_of
from p2pfleet.publishing.node.submit.prepared import PreparedJob
from p2pfleet.publishing.node.submit.submitter import Submitter, answer
from p2pfleet.publishing.records.group import JobGroup, Member, first_job, read_retries
from p2pfleet.publishing.records.job_note import JobNote
from p2pfleet.publishing.records.moves import moved, with_uses_moved
from p2pfleet.publishing.records.request import Series
from p2pfleet.publishing.records.task_record import Part, Record
from p2pfleet.publishing.records.usage import Usage, Uses, each_once

_RETRIES_CACHED: Final = 10_000


class JobGroups:
    """Knows which of a node's jobs are parts or retries of another. Methods take any job's id.

    Args:
        notes: The folder of the publisher's notes on its jobs.
        is_stored: Whether a job is in the store, and was not removed.
        manifest_of: Returns the manifest of such a job.

    Attributes:
        changing: Held while a task gets or loses jobs.
        trouble: Why the missing rows of a task could not be published again.
    """

    def __init__(
        self,
        notes: Path,
        submitter: Submitter | None,
        outcomes: Outcomes,
        is_stored: Callable[[JobId], bool],
        manifest_of: Callable[[JobId], Manifest],
    ) -> None:
        self._notes, self._given_submitter, self._outcomes = notes, submitter, outcomes
        self._manifest_of, self.is_stored = manifest_of, is_stored
        self.records, self.index = TaskRecords(notes, is_stored), KeyIndex(notes.parent)
        self._ended: dict[JobId, JobView] = {}  # a long task has many, and is polled often
        self._retries: dict[JobId, tuple[Member, ...]] = {}  # so that each note is read once
        self._used: dict[JobId, tuple[object, JobView]] = {}  # the same for whole ended tasks
        self.changing = trio.Lock()
        self.trouble: dict[JobId, str] = {}

    @property
    def _submitter(self) -> Submitter:
        assert self._given_submitter is not None, "a reader of a data folder publishes nothing"
        return self._given_submitter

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

    def started_ms(self, jobs: Iterable[JobId]) -> int:
        """Return when the first of ``jobs`` was published; 0 without any."""
        return min((self._manifest_of(one).issued_ms for one in jobs), default=0)

    def _void(self, job: JobId) -> dict[int, Member]:
        """Return the needed items whose latest result is void, each with the job of that result."""
        void: dict[int, Member] = {}
        for member in self.group(job).members:
            for item in member.items if void else ():
                void.pop(item, None)
            spans = map(
                self._outcomes.batching(member.id).span, self._outcomes.signed(member.id).void
            )
            void.update((member.items[item], member) for span in spans for item in span)
        uses = self.uses(job) if void else None
        return {item: void[item] for item in sorted(void) if uses is None or uses[item, 0]}

    async def spoiled(self, job: JobId) -> list[SpoiledTable]:
        """Return the other saved tables with void rows, if a key was caught since ``job`` began."""
        started_ms = self.started_ms(self.own_members(job))
        if not (started_ms and self._outcomes.caught_since(started_ms)):
            return []
        saved = (one for one in self.records.values() if one.closed or one.id == job)
        by_age = sorted(saved, key=lambda one: self.started_ms(self.parts(one.id)[-1:]))
        found: list[SpoiledTable] = []
        for record in {one.origin.output or one.task: one for one in by_age}.values():
            if record.id != job and not (record.removed or record.original):
                await self.refresh(record.id)
                if rows := self.view(record.id).get("withdrawn"):
                    found.append({"job": record.task, "output": record.origin.output, "rows": rows})
        return found

    async def retry(self, job: JobId, changes: dict[str, Any]) -> SubmitReply:
        """Publish the items that have no result in a finished own job or in its retries."""
        first = JobId(bytes.fromhex(first_job(self._notes.parent, job.hex())))
        if first in self.records and job in (one.id for one in self._retries_of(first)):
            job = first  # only its chain is complete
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
            await self.refresh(job)
            void = self._void(job)
            of, missing = await self._missing(job, last, void)
            if not missing:
                done = f"Every unit of the job {last.hex()[:12]} has an answer."
                raise usage_error(done, "There is nothing to retry.")
            if void and record is not None:
                changes = {**changes, "series": self._series_after(record)}
            parts = [(part, self._manifest_of(part.id)) for part in dict(missing)]
            like = await trio.to_thread.run_sync(self._template, self.records.get(of), parts)
            drafts: list[PreparedJob] = []

            async def announce(new: JobId, draft: PreparedJob) -> None:
                drafts.append(draft)
                dependence = dependence_of(draft.layout, draft.options.decoding is not None)
                keys = ((part.id, item) for part, item in missing)
                await trio.to_thread.run_sync(self.index.add_retry, new, dependence, keys)

            items = [part.items[item] for part, item in missing]
            started_ms = self.started_ms([*self.own_members(job), *(one.id for one, _ in parts)])
            try:
                new = await self._submitter.retry(
                    of, like, parts, items, changes, announce, last, started_ms
                )
            finally:
                self._retries.clear()
        if not void:  # otherwise the same command takes over what this retry leaves unfinished
            await self.close(job)
        return answer(new, drafts)

    async def _missing(
        self, job: JobId, last: JobId, void: Iterable[int]
    ) -> tuple[JobId, list[tuple[Member, int]]]:
        """Return ``last`` if it has all items to retry, or else ``job``; and its parts' items."""
        group, uses, own = self.group(last), self.uses(last), self.own_parts(last)
        missing = [
            (part, item)
            for part in group.parts
            if part.id in own
            for item in await self._outcomes.unanswered(part.id)
            if uses is None or uses[part.items[item], 0]
        ]
        whole = self.group(job)
        items = {(part, *whole.retries)[-1].items[item] for part, item in missing}
        if items.issuperset(void):
            return last, missing
        return job, [*map(whole.locate, sorted(items.union(void)))]

    def _series_after(self, record: Record) -> Series:
        """Return the place of a job that repeats void items: it goes on at the task's rate."""
        if len(self._retries_of(record.id)) >= RETRIES_MAX:
            raise usage_error(
                f"The job {record.task[:12]} has {RETRIES_MAX} retries, which is the limit.",
                "Run the task again: it computes only the missing rows.",
            )
        own = self.own_members(record.id)
        return Series(record.distinct_rows, own[-1].hex() if own else None)

    async def adopt_retries(self, record: Record) -> Record:
        """Turn the retries of a task into parts, and return its new record."""
        group, retries = self.group(record.id), self._retries_of(record.id)
        if not retries:
            return record
        parts, holders = [*record.parts], dict[int, tuple[str, int]]()
        for run, retry in enumerate(retries, record.runs + 1):
            first = ((part.job, item) for part, item in map(group.locate, retry.items))
            taken = [holders.get(item, at) for item, at in zip(retry.items, first, strict=True)]
            parts.append(Part(retry.job, len(taken), run=run, whole=False, moved=moved(taken)))
            holders.update((item, (retry.job, at)) for at, item in enumerate(retry.items))
        chain = record.id, *(retry.id for retry in retries)
        await trio.to_thread.run_sync(self._submitter.unlink_retries, chain)
        self._retries.clear()
        record = replace(record, parts=with_uses_moved(parts), runs=parts[-1].run)
        await self.records.keep(record)
        return record

    def _template(
        self, record: Record | None, parts: Sequence[tuple[Member, Manifest]]
    ) -> tuple[Member, Manifest]:
        """Return the part whose token limit, sampling and masks suit the units of all. Blocks.

        Within one run that is the last. Another run may have numbered the masks differently.
        """
        runs = (
            {one.job: one.job if one.reused else one.run for one in record.parts} if record else {}
        )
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

    def check_whole(self, job: JobId) -> None:
        """Raise :class:`P2pfleetError` for a later part of a task."""
        if (task := self.records.owner(job)) != job:
            raise usage_error(
                f"The job {job.hex()[:12]} is only a part of the job {task.hex()[:12]}.",
                "Give that id instead.",
            )

    def check_ended(self, job: JobId) -> None:
        """Raise :class:`P2pfleetError` for a later part, or for a task that has not ended."""
        self.check_whole(job)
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
            else:
                await self._outcomes.refresh_signed(one)

    def view(self, job: JobId) -> JobView:
        """Describe all parts of a job as one, and add what its retries change."""
        record, retries = self.records.get(job), self._retries_of(job)
        parts = self.parts(job)
        look = self._view if len(parts) > 1 else self._outcomes.view
        views = [*map(look, parts), *(self._outcomes.view(retry.id) for retry in retries)]
        own = {one.hex() for one in self.own_members(job)}
        view = self._counted_view(job, [*parts, *(one.id for one in retries)], views)
        members = [one for one in views if one["id"] in own]
        return with_course(view, record, members, self.trouble.get(job, ""))

    def _counted_view(self, job: JobId, members: Sequence[JobId], views: list[JobView]) -> JobView:
        """Add up the ``views`` of a job's ``members``."""
        record, signed = self.records.get(job), list(map(self._outcomes.signed, members))
        left = record is not None and record.lacks_long_rows()
        state = record, left, views, [(len(one.void), len(one.single)) for one in signed]
        if (known := self._used.get(job)) and known[0] == state:
            return known[1].copy()
        if self.usage(job) is not None or any(one.void for one in signed):
            view = self._used_view(job, views)
        else:
            view = self._joint_view(job, views)
        if signed[0].rows and with_retries(view)["state"] != "active":
            single = self._one_signature(job) if any(one.single for one in signed) else 0
            view = {**view, "one_signature": single}
            if any(
                one.single and "or_own" not in of for one, of in zip(signed, views, strict=True)
            ):
                view.pop("or_own", None)  # the view may be that of a part with the other rule
            started_ms = self.started_ms(self.own_members(job))
            if caught := self._outcomes.caught_since(started_ms) if started_ms else []:
                view["caught"] = caught
            self._used[job] = state, view.copy()
        return view

    def _joint_view(self, job: JobId, views: Sequence[JobView]) -> JobView:
        """Merge the ``views`` of a group's members."""
        view, group = views[0], self.group(job)
        count = len(group.parts)
        if (record := self.records.get(job)) is not None:
            start_ms = self.started_ms(record.own_jobs)
            delays_s = [(self.started_ms([one.id]) - start_ms) / 1000 for one in group.parts]
            view = task_view(record, group, views[:count], delays_s)
        return retried_view(view, group.retries, views[count:]) if group.retries else view

    def _rows(self, job: JobId) -> Uses:
        """Like :meth:`uses`, also for a task that has each result once."""
        if (uses := self.uses(job)) is not None:
            return uses
        each = ((self._outcomes.signed(one.id).rows, one) for one in self.group(job).parts)
        return each_once([count for rows, one in each for count in rows or [1] * len(one.items)])

    def _one_signature(self, job: JobId) -> int:
        uses, items, settled = self._rows(job), set[int](), ord(LETTERS["settled"])
        for member in self.group(job).members:
            letters, batching = (
                self._outcomes.current_letters(member.id),
                self._outcomes.batching(member.id),
            )
            for span in map(batching.span, self._outcomes.signed(member.id).single):
                items.update(member.items[item] for item in span if letters[item] == settled)
        return int(uses[[*items], 0].sum())

    def _used_view(self, job: JobId, views: list[JobView]) -> JobView:
        """Describe a task by the results that it uses, given the ``views`` of its members."""
        group, uses, own = self.group(job), self._rows(job), self.own_members(job)
        repeats = self.records[job].repeats if job in self.records else {}
        used, bases, lost = [], [], 0
        for member, whole in zip(group.members, views, strict=True):
            letters, reused = self._outcomes.current_letters(member.id), member.id not in own
            some, settled = used_view(whole, letters, uses[member.at], reused)
            used.append(some)
            bases.append((whole["basis"], settled))
            lost += int(uses[member.at, 0].sum() - settled[:, 0].sum()) if reused else 0
        view = self._joint_view(job, used)
        view["basis"] = used_basis(bases[: len(group.parts)], repeats)
        if group.retries:
            view["with_retries"]["basis"] = used_basis(bases, repeats)
        if "reused" in view:
            view["reused"] = max(0, view["reused"] - lost)
        if void := self._void(job):
            earlier = sum(one is not last for last in group.retries[-1:] for one in void.values())
            view = with_void(view, [*void], earlier, int(uses[[*void], 0].sum()))
        return view

    def _view(self, part: JobId) -> JobView:
        view = self._ended.get(part) or self._outcomes.view(part)
        if view["state"] != "active":
            self._ended[part] = view
        return view

    def outdated(self, record: Record, terms: Mapping[str, Any]) -> list[str]:
        """Return the open parts of a task that do not have the schedule ``terms``.

        An expiry counts from now, so no part has it yet.
        """

        def has_priority(view: JobView) -> bool:
            return terms.get("priority") in (None, view["priority"])

        views = map(self._view, record.own_jobs)
        return [
            view["id"]
            for view in views
            if view["state"] == "active" and ("expires_h" in terms or not has_priority(view))
        ]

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
