"""Publish the rows of a task that have no settled result, from the inputs that the node stores.

This one loop continues a task after a pause, a change of its priority or expiry, the expiry itself,
and the withdrawal of a caught volunteer's results. Each of these only adds jobs to the record's
``redo``. Once such a job is closed, its missing items become a new part (``records/moves.py``).
The list is durable, so the loop goes on after a restart.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import trio
from msgspec.structs import replace

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.publishing.node.parts.job_groups import JobGroups
from p2pfleet.publishing.node.parts.stopping import Stopper
from p2pfleet.publishing.node.results.items import LETTERS
from p2pfleet.publishing.node.results.outcomes import Outcomes
from p2pfleet.publishing.node.reuse.index import dependence_of
from p2pfleet.publishing.node.submit.prepared import PreparedJob
from p2pfleet.publishing.node.submit.submitter import Submitter
from p2pfleet.publishing.records.group import Member
from p2pfleet.publishing.records.job_note import JobNote
from p2pfleet.publishing.records.moves import moved, with_uses_moved
from p2pfleet.publishing.records.part_messages import part_name
from p2pfleet.publishing.records.request import Series
from p2pfleet.publishing.records.stored_terms import CHECKS
from p2pfleet.publishing.records.task_record import Part, Record
from p2pfleet.publishing.records.usage import unpacked

log = logging.getLogger(__name__)

POLL_S: Final = 0.2


class _Missing(NamedTuple):
    """The ``items`` of an ended ``part`` that rows still need.

    Parts with the same ``meaning`` have one model, and number its masks alike. A job of several of
    them needs the highest token ``limit``. The ``withdrawn`` rows were counted as reused.
    """

    part: Part
    manifest: Manifest
    items: list[int]
    meaning: object
    limit: int
    withdrawn: int


@dataclass(kw_only=True)
class Republisher:
    """Works off the ``redo`` of all tasks.

    Attributes:
        is_reading: Whether a client is about to replace the rows of a task with its input's.
    """

    groups: JobGroups
    stopper: Stopper
    submitter: Submitter
    outcomes: Outcomes
    manifest_of: Callable[[JobId], Manifest]
    is_reading: Callable[[Record], bool]
    _due: trio.Event = field(default_factory=trio.Event)
    _complete: dict[JobId, object] = field(default_factory=dict)

    def wake(self) -> None:
        """Look at the records now."""
        self._due.set()

    async def run(self) -> None:
        """Publish what is due, until cancelled."""
        records = self.groups.records
        while True:
            self._due = trio.Event()
            for task in [task for task in records if records[task].redo]:
                async with self.groups.changing:
                    try:
                        await self.step(task)
                    except (P2pfleetError, OSError) as error:
                        await self._give_up(task, error)
            if any(record.redo for record in records.values()):
                await trio.sleep(POLL_S)
            else:
                self._complete.clear()
                await self._due.wait()

    async def _give_up(self, task: JobId, error: Exception) -> None:
        log.warning("the missing rows of job %s cannot be published: %s", task.hex()[:12], error)
        self.groups.trouble[task] = f"its missing rows cannot be published: {error}"
        try:
            await self.groups.records.keep(replace(self.groups.records[task], redo=()))
        except P2pfleetError as also:  # the record in memory has changed all the same
            log.warning("%s", also)

    async def step(self, task: JobId) -> None:
        """Stop the jobs that ``task`` redoes, and publish one part. Hold ``groups.changing``.

        Raises:
            P2pfleetError: The stored inputs are gone, or the part cannot be published.
        """
        record = self.groups.records.get(task)
        if record is None or record.paused or not record.redo or self.is_reading(record):
            return
        redone = [part for part in record.parts if part.job in record.redo]
        own = (part.id for part in redone if not part.reused)  # another task's job goes on
        still_open = await self._stop(self.stopper.open_among(own))
        missing = await self._next_missing(record, [p for p in redone if p.id not in still_open])
        if missing:
            if not self.stopper.driver.node.registry.full_for(missing[0].manifest.publisher):
                await self._publish(record, missing)
        elif not still_open and not (record.preparing and record.is_held()):
            # Until then, rows that the client has yet to read may refer to these jobs.
            await self.groups.records.keep(replace(record, redo=()))

    async def _stop(self, jobs: Sequence[JobId]) -> list[JobId]:
        """Stop the open ``jobs`` as far as that loses nothing; return those that are still open.

        One whose holders are out of reach goes on under its old terms. Outputs that nobody
        delivers are given up, since a running job would compute them again too.
        """
        stopper = self.stopper
        reached, halted = list(filter(stopper.is_within_reach, jobs)), stopper.halted()
        await stopper.stop([job for job in reached if job not in halted])
        await stopper.stop(filter(stopper.obstacle, reached), collect=False)
        return stopper.open_among(jobs)

    async def _next_missing(self, record: Record, ended: Sequence[Part]) -> list[_Missing]:
        """Choose the items of the next part, which is no larger than the largest so far."""
        chosen, room = list[_Missing](), max(part.items for part in record.parts)
        for part in ended:
            if (found := await self._missing(part)) is None:
                continue
            if chosen and (len(found.items) > room or found.meaning != chosen[0].meaning):
                break
            chosen.append(found)
            room -= len(found.items)
        return chosen

    async def _missing(self, part: Part) -> _Missing | None:
        """Find the items of ``part`` that rows need. One that failed would only fail again."""
        await self.outcomes.refresh_signed(part.id)
        void = self.outcomes.signed(part.id).void
        if not part.uses or self._complete.get(part.id) == (part.uses, void):
            return None
        letters, batching = await self.outcomes.letters(part.id), self.outcomes.batching(part.id)
        final, used = LETTERS["settled"] + LETTERS["failed"], unpacked(part.uses, part.items)[:, 0]
        items = [
            item
            for item in used.nonzero()[0].tolist()
            if letters[item] not in final or batching.unit_of(item) in void
        ]
        if not items:
            self._complete[part.id] = part.uses, void
            return None
        manifest = self.manifest_of(part.id)
        note = await trio.to_thread.run_sync(JobNote.read, self.groups.records.notes, part.job)
        limit, *sampling = note.request.get("decoding") or [0]
        withdrawn = used[[item for item in items if part.reused and batching.unit_of(item) in void]]
        meaning = manifest.model, sampling
        return _Missing(part, manifest, items, meaning, limit, int(withdrawn.sum()))

    async def _publish(self, record: Record, missing: Sequence[_Missing]) -> None:
        records, members = self.groups.records, self.groups.group(record.id).parts
        member = {one.job: one for one in members}
        sources: list[tuple[Member, Manifest]] = [(member[m.part.job], m.manifest) for m in missing]
        like = max(reversed(missing), key=lambda one: one.limit)
        taken = [(one.part, item) for one in missing for item in one.items]
        started_ms = self.groups.started_ms([*record.own_jobs, *(one.part.id for one in missing)])
        after, moves = record, moved((part.job, item) for part, item in taken)

        async def announce(job: JobId, draft: PreparedJob) -> None:
            nonlocal after
            dependence = dependence_of(draft.layout, draft.options.decoding is not None)
            keys = ((part.id, item) for part, item in taken)
            await trio.to_thread.run_sync(self.groups.index.add_retry, job, dependence, keys)
            part = Part(job.hex(), len(taken), run=max(1, record.runs), whole=False, moved=moves)
            after = replace(record, parts=(*record.parts, part))
            # The rows move only once the job exists, so a crash before that loses none of them.
            await trio.to_thread.run_sync(after.save, records.notes)

        try:
            await self.submitter.retry(
                record.id, (member[like.part.job], like.manifest), sources,
                [member[part.job].items[item] for part, item in taken],
                self._terms(record, like), announce, started_ms=started_ms, chained=False,
            )  # fmt: skip
        finally:
            if after is not record and self.groups.is_stored(after.parts[-1].id):
                reused = max(0, after.reused - sum(one.withdrawn for one in missing))
                parts = with_uses_moved(after.parts)
                await records.keep(replace(after, parts=parts, reused=reused))

    def _terms(self, record: Record, like: _Missing) -> dict[str, Any]:
        """Return the terms that the new part does not take over from the job of its items."""
        asked = {**record.asked, **record.steered}
        if not like.part.reused:  # its job has the task's checks, and keeps the rule that it had
            asked = {name: value for name, value in asked.items() if name not in CHECKS}
        own, waits = record.own_jobs, len(self.stopper.open_among(record.own_jobs))
        if deadline_ms := self.manifest_of(own[0]).effort.deadline_ms if own else None:
            asked["deadline"] = datetime.fromtimestamp(deadline_ms / 1000, UTC).isoformat()
        series = Series(record.distinct_rows, own[-1].hex() if own else None, waits=waits)
        return {**asked, "name": part_name(record.name, len(own) + 1), "series": series}
