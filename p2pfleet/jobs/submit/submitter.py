"""Publish jobs from the running node, and store the details that only the publisher knows."""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import trio

from p2pfleet.adapters.inputs.row_index import row_index_path
from p2pfleet.adapters.inputs.unit_names import UnitNames
from p2pfleet.adapters.store import FilePacks
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import events as ev
from p2pfleet.core.errors import P2pfleetError, option, suggest, usage_error
from p2pfleet.core.model.ids import JobId, Millis, PeerId, sha256
from p2pfleet.core.model.job import StopRule
from p2pfleet.core.model.needs import BATCHES, CLASS, GENERATION, PROMPT_BATCHES
from p2pfleet.core.model.rows import NO_ROWS, RowLayout, StoredLayout
from p2pfleet.core.rules import audit
from p2pfleet.core.state.job.neighbours import EVERYBODY, NEIGHBOURS_MIN
from p2pfleet.core.state.node.survey import ABLE, JobNeeds, survey
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.durable_file import replace_file
from p2pfleet.jobs.project_terms import check_listed, project_warnings
from p2pfleet.jobs.submit.batching import LARGE_JOB, Audience, first_replicas
from p2pfleet.jobs.submit.fingerprint import SameJob
from p2pfleet.jobs.submit.input_files import input_files
from p2pfleet.jobs.submit.prepare import PreparedJob, PublisherContext
from p2pfleet.jobs.submit.request import SubmitRequest
from p2pfleet.jobs.submit.retry import Retried, Source, StoredUnits
from p2pfleet.jobs.submit.rows.staging import StagedRows
from p2pfleet.jobs.submit.sizing import measures
from p2pfleet.jobs.submit.submission import LEAST_LIMITS, comparable
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.inputs import packs_known
from p2pfleet.runtime.offers import refresh_offers
from p2pfleet.runtime.replies.jobs import Findings, SubmitReply
from p2pfleet.runtime.uploads import ASSUMED_MBIT, LineRate
from p2pfleet.system import usable_cores

SUBMITTED = "submitted"
_FITTED = (*LEAST_LIMITS, "expires_h")
DISCOVERY_S = 2.0
"""How long after its start a node waits for volunteers before it chooses a job's options."""
OFFERS_S = 60.0
"""How old the offers may be on which a job is left to the neighbours."""
LISTED_S = 6.0
"""How much longer it waits for a description that lists it as a publisher."""


class Submitter:
    """Publishes the jobs of one node, and remembers where each came from.

    ``prepare`` makes a draft of a request: :func:`p2pfleet.jobs.submit.prepare.prepare`.
    ``unfetched`` returns those of some ended jobs whose results were never fetched.
    ``rate`` reads the upload that earlier jobs have reached.
    """

    def __init__(
        self,
        config: NodeConfig,
        driver: Driver,
        packs: FilePacks,
        clock: SystemClock,
        prepare: Callable[..., Any],
        unfetched: Callable[[Sequence[JobId]], list[JobId]] = lambda jobs: [],
        rate: Callable[[], LineRate] = LineRate,
    ) -> None:
        self.prepare = prepare
        self._rate = rate
        self._unfetched = unfetched
        self._network = config.network.id
        self._testnet = config.network.parameters.testnet
        self._most = config.unit_limits
        self._data_dir = config.data_dir
        self._notes = config.data_dir / SUBMITTED
        self._driver = driver
        self._packs = packs
        self._clock = clock
        self._discovered = time.monotonic() + DISCOVERY_S
        self._asked: set[PeerId] = set()
        self._offers_until = 0.0

    async def submit(
        self,
        request: SubmitRequest,
        drafted: Callable[[PreparedJob], None] | None = None,
        retried: Retried | None = None,
        among: Sequence[JobId] | None = None,
    ) -> JobId:
        """Read, check and publish a job; when this returns the job is durable.

        ``drafted`` hears what the checks found, before the job is published. It hears nothing where
        ``request.resume`` found the same job unfinished. Raises :class:`P2pfleetError` for whatever
        is wrong with it. With ``among``, only those jobs can be resumed.
        """
        node = self._driver.node
        own = [job.id for job in node.jobs.values() if job.own] if request.resume else []
        if among is not None:
            own = list(among)
        elif request.resume and (request.resume_completed or request.rows):
            ended = [job.id for job in node.ended.values() if job.own and job.state == "completed"]
            if ended:
                await self._driver.durable()  # the store must know that they have ended
                own[:0] = await trio.to_thread.run_sync(self._unfetched, ended)
        notes = await trio.to_thread.run_sync(lambda: {job: self._read(job) for job in own})
        async with self._staging(request) as (holder, rows):
            try:
                if retried is None:
                    sized = _sized_before(request, notes.values())
                    draft = await self._draft(sized, holder, rows, notes)
                else:
                    draft = await self._redraft(request, holder, rows, retried)
            except SameJob as same:
                # The units are the same, but the inputs' other columns may have changed.
                await trio.to_thread.run_sync(rows.keep, self._rows_of(same.job))
                await self._resume_share(same.job, request, notes[same.job])
                return same.job
            if drafted is not None:
                drafted(draft)
            sealed_id = JobId(sha256(encode(draft.manifest)))
            await trio.to_thread.run_sync(self._packs.pin, sealed_id, list(draft.blobs))
            if retried is None:  # a retry's results are joined through the first job's index
                await trio.to_thread.run_sync(rows.keep, self._rows_of(sealed_id))
            await trio.to_thread.run_sync(self._note, sealed_id, request, draft, retried)
            await self._driver.publish(draft.manifest)
            if not node.book.knows(sealed_id):
                await trio.Path(self._rows_of(sealed_id)).unlink(missing_ok=True)
                raise usage_error(
                    "The job was not published: its terms are outside what the network allows.",
                    f"Check {option('quorum')}, {option('confidence')}, {option('replicas_max')} "
                    f"and {option('expires_h')} (30 days at most).",
                )
            for event in _audit_plan(sealed_id, request, draft):
                await self._driver.carry_out(event)
            if draft.table is not None:
                await self._driver.submit(
                    await trio.to_thread.run_sync(
                        packs_known, sealed_id, draft.manifest, draft.table
                    )
                )
            if draft.ringers:
                await self._driver.submit(
                    ev.RingersKnown(sealed_id, draft.ringers_secret, draft.ringers)
                )
            if cores := self.own_cores(request):
                await self._driver.carry_out(ev.OwnCoresSet(sealed_id, cores, _unit_ms(draft)))
            return sealed_id

    def own_cores(self, request: SubmitRequest) -> int:
        """Return on how many cores this node computes the job of a request."""
        return request.cores_here(usable_cores(), self._testnet)

    async def _resume_share(self, job: JobId, request: SubmitRequest, note: dict[str, Any]) -> None:
        """Apply ``own_cores`` to a resumed job. One that a release stored keeps 0 by default."""
        cores = self.own_cores(request)
        given = "own_cores" in note or request.own_cores is not None
        if given and cores != note.get("own_cores", 0):
            note = await trio.to_thread.run_sync(self._read, job) | {"own_cores": cores}
            await trio.to_thread.run_sync(replace_file, self._place(job), msgspec.json.encode(note))
            await self._driver.carry_out(ev.OwnCoresSet(job, cores, note.get("unit_ms", 1_000)))

    async def draft(self, request: SubmitRequest) -> PreparedJob:
        """Read and check a job as :meth:`submit` does, and publish nothing. What was written down
        for it may go whenever room is needed."""
        async with self._staging(request) as (holder, rows):
            return await self._draft(request, holder, rows, {})

    @asynccontextmanager
    async def _staging(self, request: SubmitRequest) -> AsyncIterator[tuple[bytes, StagedRows]]:
        """Yield an owner for a draft's blobs and a place for its row index; release both after."""
        holder, rows = secrets.token_bytes(16), StagedRows(self._notes)
        try:
            await trio.to_thread.run_sync(rows.begin, request.rows)
            yield holder, rows
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(rows.discard)
                await trio.to_thread.run_sync(self._packs.unpin, holder)

    async def _redraft(
        self, request: SubmitRequest, holder: bytes, rows: StagedRows, retried: Retried
    ) -> PreparedJob:
        """Draft a retry from the job's packs, or from its files if the packs were evicted."""
        stored = await trio.to_thread.run_sync(StoredUnits.pinned, retried, self._packs, holder)
        if stored is None:
            try:
                await trio.to_thread.run_sync(input_files, map(Path, request.inputs))
            except P2pfleetError as error:
                raise usage_error(
                    f"The job's stored inputs were deleted to make room, and {error.message}",
                    "Restore the files, or publish the job again.",
                ) from error
        draft = await self._draft(request, holder, rows, {}, stored, retried.rows)
        if (draft.inputs, draft.manifest.model) != (retried.inputs, retried.manifest.model):
            raise usage_error(
                "The model or the inputs have changed since the job was published.",
                suggest("Restore them, or publish a new job with '{}'.", "submit"),
            )
        return draft

    async def _draft(
        self,
        request: SubmitRequest,
        holder: bytes,
        rows: StagedRows,
        notes: Mapping[JobId, Mapping[str, Any]],
        stored: StoredUnits | None = None,
        known_rows: RowLayout | None = None,
    ) -> PreparedJob:
        """``holder`` holds the blobs; ``notes`` are those of unfinished jobs, which it may be."""
        node = self._driver.node
        if node.clock_fault:  # the job would carry the wrong time for good
            raise P2pfleetError(f"{node.clock_fault}.", "Submit the job once the clocks agree.")
        await self._check_listed()
        snapshot = node.snapshot_for(request.model_class)
        rate = await trio.to_thread.run_sync(self._rate)
        publisher = PublisherContext(
            self._network,
            node.me,
            self._clock.wall_ms(),
            crowd=node.crowd,
            snapshot=None if snapshot is None else snapshot.hash,
            survey=partial(self._survey, request),
            unit_limits=self._most,
            upload_mbit=rate.upload_mbit or ASSUMED_MBIT,
        )
        draft: PreparedJob = await self.prepare(
            request,
            publisher,
            pin=partial(self._packs.pin, holder),
            unfinished={
                note.get("fingerprint", ""): job
                for job, note in notes.items()
                if note.get("request", {}).get("name") == request.name
            },
            rows=rows.path,
            stored=stored,
            known_rows=known_rows,
        )
        await self._check_listed()  # a description may have arrived meanwhile
        if draft.manifest.trust.step_ms != EVERYBODY and not self._neighbours_can_run(draft):
            trust = msgspec.structs.replace(draft.manifest.trust, step_ms=EVERYBODY)
            manifest = msgspec.structs.replace(draft.manifest, trust=trust)
            draft = msgspec.structs.replace(draft, manifest=manifest)
        draft = msgspec.structs.replace(
            draft, warnings=(*draft.warnings, *_not_resumed(request, draft, notes))
        )
        if (project := node.consent.description) is None:
            return draft
        more = project_warnings(project.description, draft.manifest, draft.options.weights_bytes)
        return msgspec.structs.replace(draft, warnings=(*draft.warnings, *more))

    def _neighbours_can_run(self, draft: PreparedJob) -> bool:
        """Whether at most half of the connected volunteers have a lasting obstacle to a job."""
        terms = JobNeeds(draft.manifest, draft.needs)
        found = survey(self._driver.node, terms, 1, Millis(0))  # then no offer is too old
        return 2 * len(found.peers(*ABLE, "unavailable")) >= found.connected

    async def _check_listed(self) -> None:
        if self._driver.node.consent.description is not None:
            await check_listed(
                self._driver, max(1.0, self._discovered + LISTED_S - time.monotonic())
            )

    async def _survey(
        self, request: SubmitRequest, stop: StopRule, chosen: Sequence[PeerId]
    ) -> Audience:
        """Count the connected volunteers that could run the job by whether they accept batches.

        A publisher that computes its own share does not wait for any to connect.
        """
        own = self.own_cores(request)
        members = self._driver.node.membership

        def connected() -> set[PeerId]:
            return {peer for peer in members.candidates() if not chosen or peer in chosen}

        with trio.move_on_after(max(0.0, self._discovered - time.monotonic())):
            while not own and len(connected()) < first_replicas(stop):
                await self._driver.changed()
        # A volunteer that does not answer delays one job, not each.
        silent = {
            one for one in connected() if one not in members.offers and one not in members.older
        }
        stale = time.monotonic() > self._offers_until and len(connected()) >= NEIGHBOURS_MIN
        if stale or silent - self._asked:
            self._offers_until = time.monotonic() + OFFERS_S
            await refresh_offers(self._driver, self._clock)
        self._asked = {peer for peer in silent if peer not in members.offers}
        offers = [members.offers[peer][1] for peer in connected() if peer in members.offers]
        current = sum(BATCHES in offer.accepts for offer in offers)
        older = len(offers) - current + sum(peer in members.older for peer in connected())
        if request.decoding is not None:  # tabs and release 0.1.0 generate no text in any form
            current = sum(PROMPT_BATCHES in offer.accepts for offer in offers)
            older = sum(GENERATION in offer.accepts for offer in offers) - current
        snapshot = self._driver.node.snapshot_for(request.model_class)
        records = () if snapshot is None else snapshot.snapshot.records
        checks = {record.peer: record.checks for record in records}
        counts = tuple(checks.get(peer, 0) for peer in sorted(connected()))
        classes = [need for offer in offers for need in offer.accepts if need.startswith(CLASS)]
        ready = [p for p in connected() if p in members.offers and members.offers[p][1].available]
        served = partial(self._driver.node.standing.served, model_class=request.model_class)
        slots = tuple(members.records[peer].slots for peer in ready if served(peer))
        return Audience(current, older, counts, tuple(sorted(classes)), own, slots)

    async def retry(
        self,
        job: JobId,
        manifest: Manifest,
        units: Sequence[int],
        changes: Mapping[str, Any],
        drafted: Callable[[PreparedJob], None],
        parts: Sequence[tuple[JobId, Manifest, range]] = (),
    ) -> JobId:
        """Publish a job of these ``units`` of an own ``job`` that is over, with some terms changed.

        Limits that neither the first request nor ``changes`` give are fitted again. A task that
        was published in ``parts`` gives each with its range of items.

        Raises:
            P2pfleetError: The job was retried before, or its stored inputs were evicted and its
                files are gone or have changed.
        """
        note = await trio.to_thread.run_sync(self._read, job)
        try:
            # The time may be over, and the budget was for all units.
            over: dict[str, Any] = {
                "resume": False,
                "shards": None,
                "deadline": None,
                "budget": None,
                "own_cores": note.get("own_cores_asked"),
            }
            # An item may have failed only because of its batch.
            over["batch"] = 1 if len(units) < LARGE_JOB else None
            if changes.keys() & {"audit", "max_wrong"}:  # either replaces the other
                over |= {"audit": None, "max_wrong": None}
            asked = {**note["request"], **dict.fromkeys(_fitted(note)), **over, **changes}
            known = asked["units"] or range(max(units) + 1)
            asked["units"] = [known[unit] for unit in units]
            whole = parts or [(job, manifest, range(max(units) + 1))]
            found = await trio.to_thread.run_sync(self._retried, whole, units)
            retried = Retried(job, manifest, tuple(units), note["inputs"], *found)
        except (KeyError, IndexError, TypeError, ValueError) as error:
            raise P2pfleetError(
                "This node no longer has the job's original request.",
                suggest("Publish the failed units with '{}'.", "submit"),
            ) from error
        _, before = await trio.to_thread.run_sync(self.retries, job)
        if before is not None:
            raise usage_error(
                f"That job was retried before, as job {before.hex()[:12]}.",
                suggest("When that job has ended: {}", f"job retry {before.hex()[:12]}"),
            )
        made = await self.submit(request_of(asked), drafted, retried)
        note["retry"] = made.hex()
        await trio.to_thread.run_sync(replace_file, self._place(job), msgspec.json.encode(note))
        return made

    def _retried(
        self, parts: Sequence[tuple[JobId, Manifest, range]], units: Sequence[int]
    ) -> tuple[tuple[Source, ...], RowLayout]:
        """Find ``units`` in the jobs that have them, and count their rows."""
        sources, layouts = [], []
        for job, manifest, span in parts:
            if items := [unit - span.start for unit in units if unit in span]:
                note = self._read(job)
                names = UnitNames.of(note["unit_names"])
                sources.append(Source(manifest, {item: names[item] for item in items}))
                layouts.append(_rows_of(note, items))
        counts = tuple(count for layout in layouts for count in layout.counts)
        return tuple(sources), RowLayout(
            counts, task=layouts[0].task, vocabulary=layouts[0].vocabulary
        )

    def _note(
        self, job: JobId, request: SubmitRequest, draft: PreparedJob, retried: Retried | None
    ) -> None:
        """What only the publisher knows of a job, durable before anybody else hears of it: where it
        came from, what its units are called, and its ringers until it opens them."""
        names = draft.names if isinstance(draft.names, UnitNames) else UnitNames(draft.names)
        note = {
            "request": {**comparable(request), "split": draft.split},
            "fitted": [one for one in _FITTED if getattr(request, one) is None],
            "fingerprint": draft.fingerprint,
            "inputs": draft.inputs,
            "retry_of": None if retried is None else retried.told(),
            "unit_names": names.stored(),
            "ringers": [[ringer.unit, ringer.digest.hex()] for ringer in draft.ringers],
            "ringers_secret": draft.ringers_secret.hex(),
            "layout": StoredLayout.of(draft.layout, draft.options.batch),
            "own_cores": self.own_cores(request),
            "own_cores_asked": request.own_cores,
            "unit_ms": _unit_ms(draft),
        }
        replace_file(self._place(job), msgspec.json.encode(note))

    def unit_names(self, job: JobId) -> UnitNames:
        """What the items of an own job are called; empty if that is not known any more."""
        # Names are for people; a job without them is whole.
        try:
            return UnitNames.of(self._read(job).get("unit_names", []))
        except ValueError:
            return UnitNames()

    def retries(self, job: JobId) -> tuple[dict[str, Any] | None, JobId | None]:
        """What an own job is a retry of (``job``, and which of its ``units``, in order), if it is
        one; and the job that retries it, if there is one."""
        note = self._read(job)
        again = None if note.get("retry") is None else JobId(bytes.fromhex(note["retry"]))
        if again is not None and not self._place(again).exists():  # it was removed
            again = None
        return note.get("retry_of"), again

    def _read(self, job: JobId) -> dict[str, Any]:
        """What was noted of an own job; empty if that is gone."""
        try:
            return msgspec.json.decode(self._place(job).read_bytes(), type=dict[str, Any])
        except (OSError, msgspec.MsgspecError):
            return {}

    def _place(self, job: JobId) -> Path:
        return self._notes / f"{job.hex()}.json"

    def _rows_of(self, job: JobId) -> Path:
        return row_index_path(self._data_dir, job.hex())


def _audit_plan(job: JobId, request: SubmitRequest, draft: PreparedJob) -> Iterator[ev.Event]:
    """Yield what the core must know of a new job before it draws a sample."""
    series, ppm = request.series, draft.manifest.trust.audit_ppm
    if series is not None and series.follows is not None and ppm:
        relaxes = request.max_wrong is None and audit.relaxes(ppm, *series.passed)
        yield ev.SeriesContinued(job, JobId(bytes.fromhex(series.follows)), relaxes)
    if request.max_wrong is not None:
        yield ev.BoundRequested(job)
    if draft.layout != NO_ROWS:
        yield ev.RowsKnown(job, draft.layout, draft.options.batch)


def _unit_ms(draft: PreparedJob) -> int:
    """Return about how long a unit takes on one core here."""
    item_us = 1_000_000 if draft.first is None else draft.first.cpu_us
    return item_us * (draft.options.batch or 1) // 1000


def _rows_of(note: Mapping[str, Any], items: Sequence[int]) -> RowLayout:
    """Return the rows of some items of the job with this note."""
    layout = msgspec.convert(note["layout"], StoredLayout).layout() if "layout" in note else NO_ROWS
    counts = tuple(layout.counts[item] for item in items if layout.counts)
    return RowLayout(counts, task=layout.task, vocabulary=layout.vocabulary)


def _fitted(note: Mapping[str, Any]) -> list[str]:
    """Return the limits that a job's request left open. Release 0.1.0 noted only their defaults."""
    defaults = [name for name, least in LEAST_LIMITS.items() if note["request"].get(name) == least]
    return list(note.get("fitted", defaults))


def _not_resumed(
    request: SubmitRequest, draft: PreparedJob, notes: Mapping[JobId, Mapping[str, Any]]
) -> list[str]:
    """Say why a job of this name that a release left unfinished is not resumed."""
    return [
        f"this is a new job, because the unfinished job {job.hex()[:12]} of an earlier release has "
        "other inputs. If the files are the same, that release read them differently: their "
        "header, a row of units, broken characters, or deep or newly supported pictures."
        for job, note in notes.items()
        if "own_cores_asked" not in note  # which no release stored
        and note.get("request", {}).get("name") == request.name
        and note.get("inputs") != draft.inputs
    ]


def _sized_before(request: SubmitRequest, notes: Iterable[Mapping[str, Any]]) -> SubmitRequest:
    """The request with the split that was found for the same one before: a unit never takes
    exactly as long again, and the job would be another."""
    if not measures(request):
        return request
    for note in notes:
        found = note.get("request", {}).get("split") or ""
        if found.partition(":")[0] != (request.split or "0"):
            continue
        again = msgspec.structs.replace(request, split=found)
        # The comparison does not affect a unit's duration, and older notes write it differently.
        stored = {**note["request"], "resume": True, "tolerance": request.tolerance}
        if msgspec.json.decode(msgspec.json.encode(comparable(again))) == stored:
            return again
    return request


def request_of(params: Mapping[str, Any]) -> SubmitRequest:
    """Make a request from its stored fields. Raises :class:`P2pfleetError`."""
    try:
        return msgspec.convert(params, SubmitRequest)
    except msgspec.ValidationError as error:
        raise usage_error(
            f"The job cannot be published: {error}.", "See p2pfleet submit --help."
        ) from error


def answer(job: JobId, drafts: list[PreparedJob]) -> SubmitReply:
    """What whoever asked for a job over the control socket hears of it; without a draft it was
    under way already."""
    return {"job": job.hex(), "resumed": not drafts, **told_of(drafts)}


def told_of(drafts: Sequence[PreparedJob]) -> Findings:
    """What the checks of a job found, and its terms; of one or none."""
    return {
        "warnings": [text for draft in drafts for text in draft.warnings],
        "notes": [text for draft in drafts for text in draft.notes],
        "terms": drafts[0].terms() if drafts else {},
    }
