"""Count an own task, with all its parts and retries, in the amounts that people see."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import compress
from pathlib import Path
from typing import Final, Literal

import trio

from p2pfleet.core.effects import Earning
from p2pfleet.core.model.amounts import ITEMS, ROWS, TIMED, Size
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.job import PrivateTable
from p2pfleet.core.model.rows import NO_ROWS, RowLayout
from p2pfleet.core.rules.credit import base
from p2pfleet.core.state.job.job import REMOVED
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import (
    OPEN_PARTS_MAX,
    SHARES_MAX,
    WORK_MAX,
    JobAmount,
    Manifest,
    OpenPart,
    PeerShare,
    Receipt,
    TaskFigures,
)
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.tables import START_BYTES, kind_of
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.evidence.task_summary import summary_of
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.replies.jobs import JobView, with_retries
from p2pfleet.ports.store import Store
from p2pfleet.publishing.node.parts.job_groups import JobGroups
from p2pfleet.publishing.node.results.items import LETTERS
from p2pfleet.publishing.node.results.outcomes import Outcomes
from p2pfleet.publishing.records.group import Member, first_job
from p2pfleet.publishing.records.job_note import SUBMITTED, JobNote, note_path
from p2pfleet.runtime.crypto.signing import stored_manifest

REMOVED_PUBLIC: Final = "public-jobs"
"""A folder with a mark for each public job that was removed before figures were kept."""
_SETTLED, _CERTIFIED = LETTERS["settled"], LETTERS["certified"]


def table_is_public(packs: Packs, manifest: Manifest) -> bool | None:
    """Return whether a job is public, or ``None`` if its table is not here. Blocks."""
    start = next(packs.ranges([(manifest.table, 0, min(START_BYTES, manifest.table_bytes))]))
    return None if start is None else not issubclass(kind_of(start), PrivateTable)


@dataclass
class TaskCount:
    """What a publisher can say of a task.

    Attributes:
        public: The table of each of its jobs proves that it is.
        settled: The amount with a final result from its own jobs.
        amounts: What each volunteer did in each of those.
        work: Each volunteer's operations.
    """

    figures: TaskFigures
    public: bool
    settled: int = 0
    amounts: list[tuple[PeerId, JobAmount]] = field(default_factory=list)
    work: Counter[PeerId] = field(default_factory=Counter)

    def shares(self) -> tuple[PeerShare, ...]:
        """Return the shares that fit a statement, sorted by peer."""
        amounts = Counter[PeerId]()
        for peer, one in self.amounts:
            amounts[peer] += one.amount
        largest = sorted(self.work, key=lambda peer: (-self.work[peer], peer))[:SHARES_MAX]
        return tuple(PeerShare(p, amounts[p], min(self.work[p], WORK_MAX)) for p in sorted(largest))


@dataclass(frozen=True)
class _Job:
    """A member of a task. ``letters`` has the state of each item."""

    member: Member
    batching: Batching
    letters: str
    own: bool
    active: bool


class TaskCounter:
    """Reads the own jobs of the node in ``folder``. Methods raise :class:`P2pfleetError`."""

    def __init__(
        self, folder: Path, store: Store, packs: Packs, outcomes: Outcomes, groups: JobGroups
    ) -> None:
        self._folder, self._notes = folder, folder / SUBMITTED
        self._store, self._packs, self._outcomes, self._groups = store, packs, outcomes, groups

    def task_of(self, job: JobId, ended: bool) -> JobId | None:
        """Return the task of which ``job`` is a part or a retry; ``None`` if none lists it yet.

        Either is linked to its task just after it is published, unless a crash prevents that.
        """
        first = JobId(bytes.fromhex(first_job(self._folder, job.hex())))
        owner = self._groups.records.owner(first)
        task = owner if owner in self._groups.records else first
        linked = job in self.jobs_of(task)
        if self._groups.changing.locked() and not (linked and task in self._groups.records):
            note = JobNote.read(self._notes, job.hex())
            if not linked or (note.layout is not None and note.layout.rest.task):
                return None
        return task if linked else job if ended else None

    def jobs_of(self, task: JobId) -> list[JobId]:
        """Return the jobs that were published for ``task``."""
        return self._groups.own_members(task)

    async def count(self, task: JobId, open_jobs: Iterable[JobId]) -> TaskCount | None:
        """Count a task; ``None`` if its jobs or the notes on them are gone."""
        if task not in self._groups.records:
            stored = await trio.to_thread.run_sync(self._store.job, task)
            if stored is not None and stored.state == REMOVED:
                return await trio.to_thread.run_sync(self._removed, task)
            if stored is None or not note_path(self._notes, task.hex()).exists():
                return None
        await self._groups.refresh(task)
        # The view comes first: if it says that the task has ended, all results are stored.
        view, group = with_retries(self._groups.view(task)), self._groups.group(task)
        own, uses, active = self.jobs_of(task), self._groups.uses(task), set(open_jobs)
        jobs = []
        for one in group.members:
            letters = await self._outcomes.letters(one.id)
            batching = self._outcomes.batching(one.id)
            jobs.append(_Job(one, batching, letters, one.id in own, one.id in active))
        used = None if uses is None else uses[:, 0].tolist()
        return await trio.to_thread.run_sync(self._count, task, view, jobs, len(group.parts), used)

    def _count(
        self, task: JobId, view: JobView, jobs: Sequence[_Job], parts: int, used: list[int] | None
    ) -> TaskCount | None:
        layouts = [self._layout(one.member) for one in jobs[:parts]]
        kind = _kind(layouts)
        rows: list[int] = []
        sizes: list[int] = []
        for one, layout in zip(jobs, layouts, strict=False):
            counts = layout.counts or (1,) * len(one.letters)
            rows += counts
            sizes += layout.sound_ms if kind in TIMED else counts
        # An item answers more rows than it has if some are equal, and fewer if it is reused.
        worth = (
            sizes
            if used is None
            else [s * u // r for s, u, r in zip(sizes, used, rows, strict=True)]
        )
        done, settled = bytearray(len(sizes)), bytearray(len(sizes))
        amounts: list[tuple[PeerId, JobAmount]] = []
        work, manifests, open_parts = Counter[PeerId](), [], []
        for one in jobs:
            items, job = one.member.items, one.member.id
            for item, letter in zip(items, one.letters, strict=True):
                done[item] |= letter == _SETTLED or (one.active and letter == _CERTIFIED)
                settled[item] |= one.own and letter == _SETTLED
            if not one.own or (stored := self._store.job(job)) is None:
                continue
            manifests.append(manifest := stored_manifest(stored.manifest))
            units, earned = _earned(self._store.earnings(job), one, sizes)
            amounts += [(p, JobAmount(job, task, kind, units[p], earned[p])) for p in units]
            work.update({p: n * base(manifest.work, manifest.units) for p, n in units.items()})
            if one.active:
                total, has = sum(worth[i] for i in items), sum(worth[i] * done[i] for i in items)
                open_parts.append(OpenPart(job, total, has))
        if not manifests:
            return None
        counted = sum(worth), sum(compress(worth, done)), sum(used or rows)
        total, size, finished = _progress(view, kind, *counted)
        figures = TaskFigures(
            task, view["name"], view["purpose"], min(one.issued_ms for one in manifests),
            max(one.expires_ms for one in manifests), _state(view), kind, total, size,
            finished, tuple(open_parts[:OPEN_PARTS_MAX]),
        )  # fmt: skip
        public = all(table_is_public(self._packs, one) for one in manifests)
        added = sum(compress(map(max, worth, sizes, strict=True), settled))
        return TaskCount(figures, public, added, amounts, work)

    def _layout(self, part: Member) -> RowLayout:
        stored = JobNote.read(self._notes, part.job).layout
        return NO_ROWS if stored is None else stored.layout()

    def _removed(self, job: JobId) -> TaskCount | None:
        """Count a public job that an earlier release has removed. Only its receipts are left."""
        stored = self._store.job(job)
        if stored is None or not (self._folder / REMOVED_PUBLIC / job.hex()).exists():
            return None
        body = stored_manifest(stored.manifest)
        figures = TaskFigures(
            job, body.name, body.labels.purpose, body.issued_ms, body.expires_ms, "ended", ITEMS,
            0, "least", 0, (),
        )  # fmt: skip
        receipts = (decode(one.body, Receipt, MAX_FRAME_BYTES) for one in self._store.receipts(job))
        return TaskCount(figures, True, work=Counter({one.peer: one.work for one in receipts}))


def _kind(layouts: Sequence[RowLayout]) -> str:
    """Return the kind of a task's parts. A stored layout may have none."""
    kinds = {one.kind for one in layouts}
    if kinds & set(TIMED) and len(kinds) > 1:
        return ROWS
    return max(kinds) or (ROWS if any(one.counts for one in layouts) else ITEMS)


def _earned(
    earnings: Iterable[Earning], job: _Job, sizes: Sequence[int]
) -> tuple[Counter[PeerId], Counter[PeerId]]:
    """Return each volunteer's units in a job, and their amount."""
    units, amounts = Counter[PeerId](), Counter[PeerId]()
    for one in earnings:
        units[one.peer] += 1
        amounts[one.peer] += sum(sizes[job.member.items[i]] for i in job.batching.span(one.unit))
    return units, amounts


def _in_rows(view: JobView) -> tuple[int, Size, int]:
    """Return the summary's total, how sure that is, and how much of it has a result."""
    summary = summary_of(view)
    may_grow = view.get("postponed") or not (view.get("prepared", True) or "unpublished" in view)
    size: Size = "least" if may_grow else "exact" if summary["exact"] else "about"
    failed = 0 if view["rows"] else view["failed"]  # a summary counts failed units as done
    return summary["total"], size, max(0, (summary["done"] or 0) - failed)


def _progress(view: JobView, kind: str, amount: int, done: int, rows: int) -> tuple[int, Size, int]:
    """Return a task's total, how sure that is, and its finished part.

    Recordings are measured by their duration instead of in rows. The ``rows`` that are published so
    far last ``amount``, of which ``done`` has a result.
    """
    total, size, finished = _in_rows(view)
    if kind not in TIMED:
        return total, size, finished
    if view.get("prepared", True) or size == "least" or not rows:
        return amount, size if rows else "least", done
    return amount * total // rows, "about", done


def _state(view: JobView) -> Literal["active", "completed", "ended"]:
    if view["state"] == "active":
        return "active"
    return "completed" if view["state"] == "completed" else "ended"
