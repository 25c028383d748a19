"""Choose, for one run of a task, the earlier result that each row gets."""

import secrets
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import trio

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import Cid, Digest, JobId, cid_from_sha256
from p2pfleet.core.model.notes import Note
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.rules.audit import is_too_sparse
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.evidence.error_bound import JobPart, most_wrong
from p2pfleet.evidence.failures import VOID
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.evidence.screening import Expected
from p2pfleet.publishing.node.results.outcomes import Answer, Outcomes
from p2pfleet.publishing.node.reuse.index import Entry
from p2pfleet.publishing.node.reuse.usable import (
    CAUGHT,
    GONE,
    IN_UNITS,
    SINGLE,
    SPARSE,
    Usable,
    usable,
)
from p2pfleet.publishing.node.reuse.weaker_terms import votes_needed, weaker_own_term, weaker_term
from p2pfleet.publishing.records.job_note import JobNote, is_copy
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.stored_terms import rule_terms
from p2pfleet.publishing.records.usage import WHOLE_UNIT, Found

_UNKNOWN, _PENDING, _SETTLED, _UNUSABLE = range(4)


@dataclass
class _Job:
    """What a lookup has learnt of an earlier job.

    Attributes:
        id: The job that has the results: itself, or its copy if an earlier key published it.
        states: The state of each item.
        outputs: The settled items that are answers, or have faulty rows.
        votes: How many a unit needs that was not executed here.
        earlier_votes: The votes that the units of such a copy rest on.
        refused: Why some settled units cannot be used.
    """

    id: JobId
    batching: Batching
    layout: RowLayout
    expected: Expected
    states: bytearray
    votes: int
    end_tokens: Collection[int]
    earlier_votes: Mapping[int, int]
    outputs: dict[int, Usable] = field(default_factory=dict)
    refused: dict[int, str] = field(default_factory=dict)


@dataclass(kw_only=True)
class Lookup:
    """Answers one client. It reads each output before it offers it, and pins it.

    Attributes:
        request: The terms that results must meet.
        manifest_of: Returns the manifest of a job that can be part of the task, or else ``None``.
        copy_of: Is asked about any other job. See ``EarlierJobs.copy_of``.
        rows: The least number of rows that the table will have; 0 if that is not known.
        whole_units: The rows of the model are known to depend on their unit.
        continued: The jobs of the ``task`` that the client continues. Their open items count too.
        remarks: What the client is still to be told.
    """

    request: SubmitRequest
    notes: Path
    outcomes: Outcomes
    packs: FilePacks
    manifest_of: Callable[[JobId], Manifest | None]
    copy_of: Callable[[JobId, bytes], Awaitable[JobId | str]]
    rows: int
    whole_units: bool
    task: JobId | None = None
    continued: Collection[JobId] = ()
    remarks: list[Note] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.holder, self._pinned = secrets.token_bytes(16), list[Cid]()
        self._jobs: dict[JobId, _Job | str] = {}
        self._bounded: list[JobPart] = []

    async def find(self, entries: Sequence[Sequence[Entry]]) -> list[Found | str]:
        """Choose among the ``entries`` of each key: the continued task's first, then the newest.

        A key without a usable result gets the cause that the user should hear, if there is one.
        """
        waiting = {
            at: sorted(some, key=lambda one: one.job not in self.continued)[::-1]
            for at, some in enumerate(entries)
            if some
        }
        found: list[Found | str] = [""] * len(entries)
        while waiting:
            tried = {at: some.pop() for at, some in waiting.items()}
            await self._inspect(tried.values())
            for at, entry in tried.items():
                verdict = self._judge(entry)
                if isinstance(verdict, Found) or (verdict and entry.offset >= 0):
                    found[at] = verdict
                if isinstance(verdict, Found) or not waiting[at]:
                    del waiting[at]
        return found

    def pin(self, outputs: Sequence[Cid]) -> None:
        """Keep ``outputs`` for the client's task. Blocks."""
        self._pinned += self.packs.pin_present(self.holder, outputs)

    def pin_for(self, task: JobId) -> None:
        """Keep the outputs that were offered so far until ``task`` is fetched. Blocks."""
        pinned = self._pinned[:]
        self.packs.pin(bytes(task), pinned)
        del self._pinned[: len(pinned)]

    def close(self) -> None:
        """Release the other pins. Blocks."""
        self.packs.unpin(self.holder)

    def _judge(self, entry: Entry) -> Found | str:
        """Return a usable result, or else the reason that the user should hear, if any."""
        job, item = self._jobs[entry.job], entry.item
        if isinstance(job, str):
            return job
        output, settled = job.outputs.get(item, Usable()), job.states[item] == _SETTLED
        if job.states[item] == _UNUSABLE or not output.answers(entry.offset):
            return job.refused.get(job.batching.unit_of(item), "")
        if entry.needs_unit(self.whole_units):
            return IN_UNITS
        if entry.offset < WHOLE_UNIT:
            return Found(job.id.hex(), item, 0, True, output.tokens) if settled else ""
        return Found(job.id.hex(), item, entry.offset, settled, output.tokens, output.ended)

    async def _inspect(self, entries: Collection[Entry]) -> None:
        """Find out the states of the items of ``entries``."""
        items: dict[JobId, set[int]] = {}
        for entry in entries:
            items.setdefault(entry.job, set()).add(entry.item)
        for name, some in items.items():
            if name not in self._jobs:
                self._jobs[name] = await self._admit(name)
            if isinstance(job := self._jobs[name], str):
                continue
            units = {job.batching.unit_of(item) for item in some if job.states[item] == _UNKNOWN}
            if units:
                goes_on = name in self.continued and self.outcomes.view(name)["state"] == "active"
                answers = {one.unit: one for one in await self.outcomes.answers(job.id, [*units])}
                known = [answers.get(unit) or Answer(unit, "open") for unit in sorted(units)]
                await trio.to_thread.run_sync(self._read, job, known, goes_on)

    async def _admit(self, job: JobId) -> _Job | str:
        """Open a job whose results meet the request, or say why they do not."""
        if not self.request.resume and job not in self.continued:
            return ""  # it reads its input again, and wants only its own rows
        if self.manifest_of(job) is None:
            if isinstance(copy := await self.copy_of(job, self.holder), str):
                return copy
            job = copy
        manifest = self.manifest_of(job)
        note = await trio.to_thread.run_sync(JobNote.read, self.notes, job.hex())
        if manifest is None or note.layout is None:
            return ""
        layout, votes = note.layout.layout(), 1
        stored = note.request | rule_terms(manifest.stop, note.request)
        earlier = SubmitRequest.from_flat(stored)
        if job not in self.continued:
            votes = votes_needed(earlier.checking, self.request.checking)
            rows = sum(layout.counts) or 1
            term = weaker_term(earlier, rows, manifest.trust.audit_ppm, self.request)
            if is_copy(manifest) and note.earlier_votes is None:
                term = weaker_own_term(earlier, self.request)
            if term := term or await self._exceeds_bound(job):
                return term
        ends = earlier.decoding.end_tokens if earlier.decoding else ()
        batching, expected = self.outcomes.batching(job), await self.outcomes.expected(job)
        counts = note.earlier_votes.counts() if note.earlier_votes else {}
        return _Job(job, batching, layout, expected, bytearray(batching.items), votes, ends, counts)

    async def _exceeds_bound(self, job: JobId) -> str:
        """Check the table's bound as if all wrong results of ``job`` were among the reused ones."""
        if self.request.checking.max_wrong is None and not (
            self.request.has_usual_bound and self.rows
        ):
            return ""
        part = JobPart.of(await self.outcomes.own_view(job))
        parts = [*self._bounded, part := part.in_rows() or part]
        if self.request.checking.max_wrong is None:
            basis = part.basis
            sparse = basis and is_too_sparse(basis["block"], basis["covered"], self.rows)
            return SPARSE if sparse else ""
        if most_wrong(parts) > self.request.checking.max_wrong * self.rows:
            return "max_wrong"
        self._bounded = parts
        return ""

    def _read(self, job: _Job, answers: Sequence[Answer], goes_on: bool) -> None:
        from p2pfleet.publishing.node.results.answers import read_items  # it imports numpy

        settled = (one for one in answers if one.state == "settled")
        cids = {one.unit: cid_from_sha256(Digest(bytes.fromhex(one.digest))) for one in settled}
        self.pin([*cids.values()])
        for answer in answers:
            span, values = job.batching.span(answer.unit), None
            is_open = goes_on and answer.state not in ("settled", "failed")
            job.states[span.start : span.stop] = [_PENDING if is_open else _UNUSABLE] * len(span)
            if answer.reason == VOID:
                job.refused[answer.unit] = CAUGHT
            if answer.state != "settled" or (proof := answer.certificate) is None:
                continue
            voted = job.earlier_votes.get(answer.unit, 0) if proof.audit else len(proof.votes or ())
            if 0 < voted < job.votes:
                job.refused[answer.unit] = SINGLE
                continue
            if (values := read_items(answer, job.batching, job.expected)) is None:
                job.refused[answer.unit] = GONE
                # Reading deletes a damaged blob, which would otherwise stand for the new output.
                with suppress(KeyError, P2pfleetError):
                    self.packs.read(cids[answer.unit])
            for item, value in zip(span, values or (), strict=False):
                if isinstance(value, str):
                    continue
                if (output := usable(job.layout, item, value, job.end_tokens)) is not None:
                    job.states[item] = _SETTLED
                    if output != Usable():
                        job.outputs[item] = output
