"""The node's side of a run of a task: find its earlier rows, and publish the others."""

import secrets
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.errors import WHERE_TO_REPORT, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import JobId, cid_from_sha256
from p2pfleet.core.model.notes import OTHER_JOB, Note
from p2pfleet.core.rules.terms import ends_soon
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import decode_table
from p2pfleet.evidence.row_text import counted
from p2pfleet.ports.replies.jobs import SubmitReply, TermsView
from p2pfleet.publishing.node.parts.job_groups import JobGroups
from p2pfleet.publishing.node.parts.replacing import Replacer
from p2pfleet.publishing.node.parts.stopping import Stopper
from p2pfleet.publishing.node.parts.task_records import restarted, with_segment
from p2pfleet.publishing.node.results.items import LETTERS
from p2pfleet.publishing.node.results.outcomes import Outcomes
from p2pfleet.publishing.node.reuse.copy_job import CopiedRows, CopyWriter, copy_record
from p2pfleet.publishing.node.reuse.earlier_jobs import EarlierJobs
from p2pfleet.publishing.node.reuse.index import Entry, dependence_of
from p2pfleet.publishing.node.reuse.lookup import Lookup
from p2pfleet.publishing.node.submit.prepared import PreparedJob
from p2pfleet.publishing.node.submit.rows.staging import StagedRows
from p2pfleet.publishing.node.submit.submission import told
from p2pfleet.publishing.node.submit.submitter import Submitter, told_of
from p2pfleet.publishing.records.group import first_job
from p2pfleet.publishing.records.job_note import JobNote
from p2pfleet.publishing.records.part_messages import PartInfo, part_name
from p2pfleet.publishing.records.request import Series, SubmitRequest
from p2pfleet.publishing.records.stored_terms import SCHEDULE, kept_terms, rule_terms, terms_hash
from p2pfleet.publishing.records.task_record import (
    VERSION,
    Origin,
    Part,
    Record,
    Segment,
    is_locked,
)
from p2pfleet.publishing.records.usage import Found, unpacked
from p2pfleet.tables.inputs.row_index import row_index_path

KEPT_INPUT_BYTES: Final = 128 * 2**20
"""The inputs of a larger part are deleted once all its items have settled."""
SPARE_DISK_BYTES: Final = 16 * 2**30
"""Twice what the open parts of a task can need."""
SAME_SHARE, SAME_SHARE_LOCAL = 0.5, 0.95
"""A task is continued if this share of its rows is still in the input. It then computes the others
too. Replacing it instead loses the units in progress, which matters less on one machine."""


@dataclass(kw_only=True)
class TaskPublisher:
    """Serves the clients that prepare tasks. Methods raise :class:`P2pfleetError`.

    Attributes:
        manifest_of: Returns the manifest of a stored job of this identity in this network.
        active: Returns the own jobs that are not over.
        folder_option: What a command needs to select this data folder.
        fleet_cores: Returns the rate at which the own jobs are computed; 0 if it is unknown.
        on_change: Called when a task has new rows, or jobs to redo.
    """

    groups: JobGroups
    stopper: Stopper
    submitter: Submitter
    outcomes: Outcomes
    packs: FilePacks
    copies: CopyWriter
    manifest_of: Callable[[JobId], Manifest | None]
    active: Callable[[], list[JobId]]
    folder_option: str
    fleet_cores: Callable[[], float] = float
    on_change: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        self._records, self._notes = self.groups.records, self.groups.records.notes
        self._lookups: dict[str, Lookup] = {}  # by preparer
        self._freed: set[JobId] = set()
        self._replacer = Replacer(self.groups, self.stopper)

    # ---- earlier rows and tasks --------------------------------------------------------------

    async def find(
        self,
        request: SubmitRequest,
        origin: Origin,
        preparer: str,
        keys: list[bytes],
        rows: int,
        collect: bool = True,
    ) -> list[Found | str]:
        """Find the results of ``keys``. A client's first keys decide which task it continues."""
        index = self.groups.index
        if preparer not in self._lookups:
            async with self.groups.changing:  # an interrupted client's part may still be on its way
                await self.release()
        known = await trio.to_thread.run_sync(index.find, origin.model, keys)
        entries = [known.get(key, []) for key in keys]
        if preparer not in self._lookups:
            old = EarlierJobs(self.copies, origin.model, self.groups.changing, self._records.keep)
            async with self.groups.changing:
                lookup = self._lookups[preparer] = Lookup(
                    request=request, notes=self._notes, outcomes=self.outcomes, packs=self.packs,
                    manifest_of=self.manifest_of, rows=max(rows, self._rows_before(origin)),
                    whole_units=await trio.to_thread.run_sync(index.is_dependent, origin.model),
                    copy_of=old.copy_of,
                )  # fmt: skip
                again = next((t for t in self._records.values() if t.preparer == preparer), None)
                if (task := again or self._to_continue(request, origin, entries)) is not None:
                    task = await self.groups.adopt_retries(task)
                    await self._records.keep(replace(task, preparer=preparer, preparing=False))
                    lookup.task, lookup.continued = task.id, set(task.own_jobs)
                    halted = self.stopper.halted(lookup.continued.__contains__)
                    await self.stopper.stop(halted, collect)
                stopped = await self._replacer.stop(origin, collect)
            # Now, or a row could settle there after this client has found it missing.
            lookup.remarks += await self._replacer.collect(stopped, origin.model)
        return await self._lookups[preparer].find(entries)

    def is_reading(self, record: Record) -> bool:
        """Whether a client continues a task, and has not submitted its first rows yet."""
        return record.preparer in self._lookups and not record.preparing and record.is_held()

    async def store_copies(self, origin: Origin, preparer: str, rows: CopiedRows) -> JobId:
        """Store results from other folders as a job, which stays as long as some task needs it."""
        if (lookup := self._lookups.get(preparer)) is None:
            raise P2pfleetError("The node was restarted meanwhile.", "Run the task again.")
        job = await trio.to_thread.run_sync(self.copies.draft, rows, lookup.request, lookup.holder)
        record = copy_record(job.id, len(job.counts), origin.model)

        def commit() -> None:
            lookup.pin(job.outputs)
            record.save(self._notes)  # first, or a crash would leave a job that nothing deletes
            self.copies.commit(job)
            self.groups.index.add(job.id, origin.model, rows.dependence, Path(rows.keys))

        async with self.groups.changing:
            await trio.to_thread.run_sync(commit)
            await self._records.keep(record)
        return job.id

    async def release(self) -> None:
        """Release the outputs that were pinned for clients that have gone."""
        for gone in [self._lookups.pop(one) for one in [*self._lookups] if not is_locked(one)]:
            await trio.to_thread.run_sync(gone.close)

    def _rows_before(self, origin: Origin) -> int:
        """Return the rows that these files gave before. One file can give many rows."""
        same = (one for one in self._records.values() if origin.paths and one.origin == origin)
        return min((one.rows for one in same if one.prepared), default=0)

    def _to_continue(
        self, request: SubmitRequest, origin: Origin, entries: Sequence[Sequence[Entry]]
    ) -> Record | None:
        """Return the unfinished task whose input is mostly this one, judging by its first rows.

        Its open parts then go on, and need not be stopped and uploaded again.
        """
        best, most, terms = None, 0, terms_hash(request)
        is_alone = request.is_local and request.publisher_computes
        least = SAME_SHARE_LOCAL if is_alone else SAME_SHARE
        for record in self._records.values():
            before = record.origin
            is_alike = (before.model, before.limit) == (origin.model, origin.limit)
            if not (is_alike and record.is_resumable() and record.terms == terms):
                continue
            if not all(map(self.manifest_of, record.own_jobs)):  # another key published it
                continue
            shared = self._shared_rows(record, entries)
            # After sorting, only as many are known as the task had published.
            whole = record.expected.rows if record.expected and not record.prepared else 0
            likely = min(record.rows, len(entries) * record.rows / max(1, whole, record.rows))
            same = before.paths == origin.paths or before.output == origin.output != ""
            edited = same and shared >= least * likely and origin.size >= least * before.size
            copied = record.prepared and shared == len(entries) == record.rows
            if (edited or copied) and shared >= max(1, most):
                best, most = record, shared
        return best

    def _shared_rows(self, record: Record, entries: Sequence[Sequence[Entry]]) -> int:
        """Count the rows with these ``entries`` that a task has too.

        Its jobs may hold many other rows: those of other tasks, or rows that have left its input.
        """
        whole, left = set[JobId](), dict[JobId, list[int]]()
        for part in record.parts:
            job = self._records.original(part.id)
            may_need_all = not (part.reused or record.prepared)
            if part.whole or may_need_all:
                whole.add(job)
            else:
                left[job] = unpacked(part.uses, part.items)[:, 0].tolist()
        shared = 0
        for some in entries:
            if any(one.job in whole for one in some):
                shared += 1
            elif used := next((e for e in some if e.job in left and left[e.job][e.item]), None):
                left[used.job][used.item] -= 1
                shared += 1
        return shared

    def _others(self) -> list[Note]:
        """Name the jobs that this node computes too, although no task's client waits for them."""
        remarks, halted = [], self.stopper.halted()
        running = (job for job in self.active() if job not in halted)
        firsts = (first_job(self._notes.parent, job.hex()) for job in running)
        for job in self._records.folded(JobId(bytes.fromhex(one)) for one in firsts):
            if job not in self._records or not self._records[job].is_held():
                text = (
                    f"the unfinished job {job.hex()[:12]} ({self.groups.view(job)['name']}) goes "
                    f"on too; to stop it: p2pfleet job cancel {job.hex()[:12]}{self.folder_option}"
                )
                remarks.append(Note(text, OTHER_JOB, job=job.hex()))
        return remarks

    # ---- publishing --------------------------------------------------------------------------

    async def submit(self, request: SubmitRequest, place: PartInfo) -> SubmitReply:
        """Add a segment to a task. Its units, if the request has any, become a new part.

        Raises:
            P2pfleetError: As ``Submitter.submit``; or the task was cancelled or removed.
        """
        async with self.groups.changing:
            reply = await self._submit(request, place)
            stopped = {} if place.number else await self._replacer.stop(place.origin, place.collect)
        if not place.number:
            reply["notes"] += await self._replacer.collect(stopped) + self._others()
        return reply

    async def _submit(self, request: SubmitRequest, place: PartInfo) -> SubmitReply:
        lookup = self._lookups.get(place.preparer)
        task = place.task or (lookup.task.hex() if lookup and lookup.task else "")
        record = self._continued(task, place) if task else _new_record(request, place)
        if not place.number:
            record = self._taken_over(record, request, place)
        job, drafts = "", list[PreparedJob]()
        if request.inputs:
            await self._free_inputs(record.own_jobs, place.origin.once)
            steered = request.changed(**record.steered)
            record, job = await self._publish(steered, place, record, drafts)
        record = await self._append(request, place, record, job)
        if record.paused:  # the client had this part ready before it noticed
            await self.stopper.stop(record.own_jobs)
        self.on_change()
        resumed = bool(task) and not (job and place.number)
        named = (place.number and job) or record.task
        reply: SubmitReply = {"job": named, "resumed": resumed, **told_of(drafts)}
        if lookup is not None:
            await trio.to_thread.run_sync(lookup.pin_for, record.id)
            reply["notes"] += lookup.remarks
            lookup.remarks.clear()
            if place.last:
                await trio.to_thread.run_sync(self._lookups.pop(place.preparer).close)
        if not place.number:
            for one in self.stopper.open_among(record.own_jobs if task else ()):
                await self.submitter.resume_share(one, request)
            if not resumed and not drafts:
                reply["terms"] = await self._terms_of(record.parts[0].id, request)
        if place.last:
            reply["notes"] += await self._drop_unused(record)
        return reply

    def _taken_over(self, record: Record, request: SubmitRequest, place: PartInfo) -> Record:
        """Apply the schedule and description of a run to its task. A new run ends a pause.

        What ``job set`` has chosen holds until the command itself gives another value.
        """
        asked, before = kept_terms(request), record.asked
        changed = {name: asked[name] for name in SCHEDULE if before.get(name) != asked[name]}
        # Rows may refer to a job that was halted, or closed, after the client had looked it up.
        stopped = [one.job for one in record.parts] if record.paused and not place.again else []
        redo = dict.fromkeys((*record.redo, *stopped, *self.groups.outdated(record, changed)))
        if record.task:
            self.groups.trouble.pop(record.id, None)
        return replace(
            record, name=request.name, input=place.input, asked=asked, redo=tuple(redo),
            steered={name: one for name, one in record.steered.items() if name not in changed},
            paused=record.paused and place.again,
        )  # fmt: skip

    async def _drop_unused(self, record: Record) -> list[Note]:
        """Stop the parts whose rows have all left the input, and count such rows in the others.

        Volunteers compute a whole part, since no message withdraws single units.
        """
        rows = 0
        for part in (one for one in record.parts if one.id in self.active()):
            if not part.uses:
                await self.stopper.stop([part.id])
            elif not (part.whole or part.reused or part.job in record.redo):
                await self.outcomes.refresh(part.id)
                states = self.outcomes.current_letters(part.id).decode()
                used = unpacked(part.uses, part.items)[:, 1].tolist()
                items = zip(states, self.outcomes.signed(part.id).rows, used, strict=False)
                rows += sum(size - uses for state, size, uses in items if state == LETTERS["open"])
        note = (
            f"the job still computes {counted(rows, 'row')} that you deleted or changed after "
            "publishing. To prevent that, cancel it and run the task again, which reuses the "
            f"checked rows: p2pfleet job cancel {record.task[:12]}{self.folder_option}"
        )
        return [Note(note)] if rows else []

    def _continued(self, task: str, place: PartInfo) -> Record:
        record = next((one for one in self._records.values() if one.task == task), None)
        if record is None or record.cancelled or record.preparer != place.preparer:
            raise P2pfleetError(
                f"The job {task[:12]} was cancelled before all its rows were published.",
                suggest("For the results so far: {}", f"job results {task[:12]} --output FILE"),
            )
        if place.number not in (0, len(record.segments)):
            raise usage_error(
                "The parts of a job must be submitted in order.", f"Report this. {WHERE_TO_REPORT}"
            )
        return record

    async def _publish(
        self, request: SubmitRequest, place: PartInfo, record: Record, drafts: list[PreparedJob]
    ) -> tuple[Record, str]:
        """Publish the units as a new part. Returns the task and the job of that part."""
        before, added = record, list[JobId]()

        async def announce(job: JobId, draft: PreparedJob) -> None:
            nonlocal record
            dependence = dependence_of(draft.layout, request.decoding is not None)
            keys = job, place.origin.model, dependence, Path(place.keys)
            await trio.to_thread.run_sync(self.groups.index.add, *keys)
            run = record.runs + (0 if place.number else 1)
            part = Part(job.hex(), len(draft.names), run=run, whole=False)
            record = replace(record, task=record.task or job.hex(), parts=(*record.parts, part))
            added.append(job)
            # First, or a crash would leave a job that looks whole.
            await trio.to_thread.run_sync(record.save, self._notes)

        own, running = record.own_jobs, self.active()
        if own and request.checking.accepts_own and (first := self.manifest_of(own[0])):
            request = request.changed(**rule_terms(first.stop, {}))  # a task keeps its rule
        ended = next((one.hex() for one in reversed(own) if one not in running), None)
        waits = len(set(running).intersection(own))
        part = _as_part(request, place, record, Series(0, ended, waits=waits), self.fleet_cores())
        try:
            job = await self.submitter.submit(
                part, drafts.append, announce=announce, started_ms=self.groups.started_ms(own)
            )
        except BaseException:
            if added:
                is_stored = self.manifest_of(added[0]) is not None
                await self._records.keep(record if is_stored else replace(before, task=record.task))
            raise
        return record, job.hex()

    async def _append(
        self, request: SubmitRequest, place: PartInfo, record: Record, job: str
    ) -> Record:
        """Record the segment whose new units are in ``job``. A first one replaces all others."""
        record = record if place.number else restarted(record)
        jobs = [*(one.job for one in record.segments), job]
        sources = tuple(jobs[one] if isinstance(one, int) else one for one in place.sources)
        sizes = {one: self._size(JobId(bytes.fromhex(one))) for one in sources if one}
        segment = Segment(job or secrets.token_hex(32), job, place.rows, sources)

        def append(record: Record) -> Record:
            if not job:
                rows = StagedRows(self._notes)
                try:
                    rows.begin(request.rows)
                    rows.keep(row_index_path(self._notes.parent, segment.index))
                finally:
                    rows.discard()
            if not record.task:
                record = replace(record, task=segment.index)
                JobNote().save(self._notes, record.task)
            return with_segment(record, segment, self._notes, sizes)

        record = replace(
            await trio.to_thread.run_sync(append, record),
            origin=place.origin, terms=terms_hash(request),
            preparer=place.preparer, preparing=not place.last, prepared=place.last,
            expected=place.expected or record.expected, repeats=dict(place.repeats),
            reused=place.reused, postponed=place.postponed,
        )  # fmt: skip
        await self._records.keep(record)
        return record

    def _size(self, job: JobId) -> int:
        if self.manifest_of(job) is None:
            raise P2pfleetError(
                f"The job {job.hex()[:12]}, whose results this task reuses, was removed meanwhile.",
                "Run the task again.",
            )
        return self.outcomes.batching(job).items

    async def _terms_of(self, job: JobId, request: SubmitRequest) -> TermsView:
        manifest = self.manifest_of(job)
        assert manifest is not None
        table = await trio.to_thread.run_sync(lambda: decode_table(self.packs.read(manifest.table)))
        terms = told(
            manifest, request.checking.ringers or 0, table, request.checking.confidence is None
        )
        return {**terms, "max_wrong": request.checking.max_wrong}

    async def _free_inputs(self, parts: Sequence[JobId], once: bool) -> None:
        """Delete the inputs of large settled parts, unless void rows may need them and they fit."""
        for part in (one for one in parts if one not in self._freed):
            await self.outcomes.refresh_signed(part)
            signed = self.outcomes.signed(part)
            needed = signed.void or (once and signed.single)
            if needed and shutil.disk_usage(self._notes).free > SPARE_DISK_BYTES:
                continue
            view, manifest = self.outcomes.view(part), self.manifest_of(part)
            if manifest and view["state"] == "completed" and view["settled"] == view["units"]:
                self._freed.add(part)
                if manifest.total_bytes > KEPT_INPUT_BYTES:
                    await trio.to_thread.run_sync(self._delete_inputs, part, manifest)

    def _delete_inputs(self, part: JobId, manifest: Manifest) -> None:
        holder = secrets.token_bytes(16)
        with suppress(KeyError):
            table = decode_table(self.packs.read(manifest.table))
            if self.packs.pin_present(holder, table.packs):
                members = (cid_from_sha256(unit.sha256) for unit in table.units)
                self.packs.unpin(bytes(part), [*table.packs, *members])
                self.packs.remove(holder)


def _new_record(request: SubmitRequest, place: PartInfo) -> Record:
    terms = terms_hash(request)
    return Record(request.name, version=VERSION, origin=place.origin, terms=terms)


def _unseen(distinct: int, repeats: dict[int, int]) -> float:
    """Estimate the least number of distinct rows that have not occurred yet (Chao's estimator).

    A long table of few values would otherwise be audited as thinly as if all its rows differed.
    """
    once = distinct - sum(repeats.values())
    return once * (once - 1) / (2 * repeats.get(2, 0) + 2)


def _as_part(
    request: SubmitRequest, place: PartInfo, record: Record, series: Series, fleet_cores: float
) -> SubmitRequest:
    """Name a part, and let it continue the audits of the one before. A whole task is no part.

    The first part of a further run follows the task's last ended job, which ``series`` names.
    """
    if place.last and not place.number and not record.parts:
        return request
    earlier = [one for one in record.segments[: place.number] if one.job]
    distinct = place.rows - sum((times - 1) * count for times, count in place.repeats)
    after = max(0, place.expected.rows - place.rows) if place.expected and not place.last else 0
    further = min(after * distinct / max(1, place.rows), _unseen(distinct, dict(place.repeats)))
    whole = 1 + further / max(1, distinct)
    rows = place.rows - (record.segments[place.number - 1].rows if place.number else 0)
    series = replace(
        series,
        items=round(whole * distinct),
        computed=round(whole * max(0, distinct - place.reused)),
        ending_cores=fleet_cores if (place.last or after) and ends_soon(rows, after) else 0.0,
        open_ended=not (place.last or after),
    )
    if earlier:
        passed = earlier[-2].rows if len(earlier) > 1 else 0, earlier[-1].rows
        series = replace(series, follows=earlier[-1].job, passed=passed)
    return request.changed(name=part_name(request.name, len(record.own_jobs) + 1), series=series)
