"""Publish jobs from the running node, and store the details that only the publisher knows."""

import secrets
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from p2pfleet.adapters.store import FilePacks
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import events as ev
from p2pfleet.core.errors import P2pfleetError, option, suggest, usage_error
from p2pfleet.core.model.ids import JobId, Millis, PeerId, sha256
from p2pfleet.core.model.job import StopRule
from p2pfleet.core.model.needs import CLASS, GENERATION
from p2pfleet.core.model.notes import Note
from p2pfleet.core.model.rows import NO_ROWS, RowLayout, StoredLayout
from p2pfleet.core.rules import audit
from p2pfleet.core.state.job.neighbours import EVERYBODY, NEIGHBOURS_MIN
from p2pfleet.core.state.node.survey import ABLE, JobNeeds, survey, tab_offers
from p2pfleet.core.state.node.tab_offer import possible_gateways
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.replies.jobs import Findings, SubmitReply
from p2pfleet.publishing.node.own_machines import own_machines
from p2pfleet.publishing.node.project_terms import (
    check_described,
    check_listed,
    project_warnings,
    secret_holders,
)
from p2pfleet.publishing.node.submit.batch_size import Audience, first_replicas
from p2pfleet.publishing.node.submit.fingerprint import SameJob
from p2pfleet.publishing.node.submit.prepared import PreparedJob, PublisherContext
from p2pfleet.publishing.node.submit.retry import Retried, Source, StoredUnits
from p2pfleet.publishing.node.submit.rows.staging import StagedRows
from p2pfleet.publishing.node.submit.sizing import measures
from p2pfleet.publishing.records.group import Member, unit_names
from p2pfleet.publishing.records.input_files import input_files
from p2pfleet.publishing.records.job_note import SUBMITTED, JobNote
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.stored_terms import PLACEHOLDERS, noted, rule_terms
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.inputs import packs_known
from p2pfleet.runtime.offers import refresh_offers
from p2pfleet.runtime.uploads import ASSUMED_MBIT, LineRate
from p2pfleet.system import usable_cores
from p2pfleet.tables.inputs.row_index import row_index_path
from p2pfleet.tables.inputs.unit_names import UnitNames

DISCOVERY_S = 2.0
"""How long after its start a node waits for volunteers before it chooses a job's options."""
LARGE_RETRY = 10_000
"""From this many items on, a retry is batched."""
OFFERS_S = 60.0
"""How old the offers may be on which a job is left to the neighbours."""
LISTED_S = 6.0
"""How much longer it waits for a description that lists it as a publisher."""
DESCRIBED_S = 30.0
"""How long a new member of a closed project waits for its first description."""

Announce = Callable[[JobId, PreparedJob], Awaitable[None]]


class Submitter:
    """Publishes the jobs of one node, and remembers where each came from.

    ``prepare`` makes a draft of a request: :func:`p2pfleet.publishing.node.submit.prepare.prepare`.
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
        self._network_file = config.network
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
        announce: Announce | None = None,
        started_ms: int = 0,
    ) -> JobId:
        """Read, check and publish a job. It is durable when this returns.

        Args:
            drafted: Receives the checked job before it is published. It is not called if an
                unfinished job is resumed.
            announce: Like ``drafted``, for what has to be durable before the job is.
            started_ms: When the first job of its task was published, if that is another.

        Raises:
            P2pfleetError: The request, the model or an input is invalid.
        """
        node = self._driver.node
        own = await self._resumable(request)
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
                await self.resume_share(same.job, request)
                return same.job
            if drafted is not None:
                drafted(draft)
            sealed_id = JobId(sha256(encode(draft.manifest)))
            if announce is not None:
                await announce(sealed_id, draft)
            await trio.to_thread.run_sync(self._packs.pin, sealed_id, list(draft.blobs))
            if retried is None:  # a retry's results are joined through the first job's index
                await trio.to_thread.run_sync(rows.keep, self._rows_of(sealed_id))
            started_ms = started_ms or await trio.to_thread.run_sync(self._start, request, draft)
            note = partial(self._note, sealed_id, request, draft, retried, started_ms)
            await trio.to_thread.run_sync(note)
            if draft.withheld:
                await self._driver.submit(ev.JobWithheld(sealed_id))
            inputs = None
            if draft.table is not None:
                known = partial(packs_known, sealed_id, draft.manifest, draft.table)
                inputs = await trio.to_thread.run_sync(known)
            await self._driver.publish(draft.manifest)
            if inputs:  # at once, since the core serves no blob that it does not know
                await self._driver.submit(inputs)
            if not node.registry.knows(sealed_id):
                await trio.Path(self._rows_of(sealed_id)).unlink(missing_ok=True)
                raise usage_error(
                    "The job was not published: its terms are outside what the network allows.",
                    f"Check {option('quorum')}, {option('confidence')}, {option('replicas_max')} "
                    f"and {option('expires_h')} (30 days at most).",
                )
            for event in _audit_plan(sealed_id, request, draft, started_ms):
                await self._driver.carry_out(event)
            if draft.table is not None:
                costs = ev.CostsKnown(sealed_id, _unit_ms(draft), draft.unit_output_bytes)
                await self._driver.submit(costs)
            if draft.ringers:
                await self._driver.submit(
                    ev.RingersKnown(sealed_id, draft.ringers_secret, draft.ringers)
                )
            if cores := self.cores_for(request):
                await self._driver.carry_out(ev.OwnCoresSet(sealed_id, cores, _unit_ms(draft)))
            return sealed_id

    def _start(self, request: SubmitRequest, draft: PreparedJob) -> int:
        """Return when the series or the task of a new job began; 0 if it has neither. Blocks."""
        follows = request.series and request.series.follows
        earlier_ms = JobNote.read(self._notes, follows).started_ms if follows else 0
        own_ms = draft.manifest.issued_ms if request.series or draft.layout.task else 0
        return earlier_ms or own_ms

    async def _resumable(self, request: SubmitRequest) -> list[JobId]:
        """Return the jobs that ``request`` would resume if their fingerprint were equal."""
        if request.rows or not request.resume:  # a task finds its rows by their keys instead
            return []
        node = self._driver.node
        own = [job.id for job in node.jobs.values() if job.own]
        if request.is_local:
            completed = (job for job in node.ended.values() if job.own and job.state == "completed")
            ended = [job.id for job in completed if not job.closed_elsewhere]
            if ended:
                await self._driver.durable()  # the store must know that they have ended
                own[:0] = await trio.to_thread.run_sync(self._unfetched, ended)
        return own

    def cores_for(self, request: SubmitRequest) -> int:
        """Return on how many cores this node computes the job of a request."""
        return request.cores_here(usable_cores(), self._testnet)

    async def resume_share(self, job: JobId, request: SubmitRequest) -> None:
        """Apply ``own_cores`` to a resumed job."""
        cores, note = self.cores_for(request), await trio.to_thread.run_sync(self._read, job)
        if cores != (note.own_cores or 0):
            await trio.to_thread.run_sync(partial(self._amend, job, own_cores=cores))
            await self._driver.carry_out(ev.OwnCoresSet(job, cores, note.unit_ms))

    async def draft(self, request: SubmitRequest) -> PreparedJob:
        """Read and check a job as :meth:`submit` does, without publishing or pinning it."""
        async with self._staging(request) as (holder, rows):
            return await self._draft(request, holder, rows, {}, estimates=True)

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
        if stored is None and retried.rows.task:
            raise usage_error(
                "The job's stored inputs were deleted to make room.",
                "Run the task again: it computes only the missing rows.",
            )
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
        notes: Mapping[JobId, JobNote],
        stored: StoredUnits | None = None,
        known_rows: RowLayout | None = None,
        estimates: bool = False,
    ) -> PreparedJob:
        """Prepare a job whose blobs ``holder`` pins. It may resume a job with one of ``notes``."""
        node = self._driver.node
        if node.clock_fault:  # the job would carry the wrong time for good
            raise P2pfleetError(f"{node.clock_fault}.", "Submit the job once the clocks agree.")
        await self._check_listed()
        await self._driver.submit(await trio.to_thread.run_sync(own_machines, self._data_dir))
        snapshot = node.snapshot_for(request.checking.trust_class)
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
            estimates=estimates,
            members=await self._members(),
        )
        draft: PreparedJob = await self.prepare(
            request,
            publisher,
            pin=partial(self._packs.pin, holder),
            unfinished={
                note.fingerprint: job
                for job, note in notes.items()
                if note.request.get("name") == request.name
            },
            rows=rows.path,
            stored=stored,
            known_rows=known_rows,
        )
        await self._check_listed()  # a description may have arrived meanwhile
        if draft.manifest.trust.step_ms != EVERYBODY and not self._neighbours_can_run(draft):
            trust = replace(draft.manifest.trust, step_ms=EVERYBODY)
            manifest = replace(draft.manifest, trust=trust)
            draft = replace(draft, manifest=manifest)
        if (project := node.consent.description) is None:
            return draft
        more = project_warnings(project.description, draft.manifest, draft.options.weights_bytes)
        return replace(draft, warnings=(*draft.warnings, *more))

    def _neighbours_can_run(self, draft: PreparedJob) -> bool:
        """Whether at most half of the connected volunteers have a lasting obstacle to a job."""
        terms = JobNeeds(draft.manifest, draft.needs)
        found = survey(self._driver.node, terms, 1, Millis(0))  # then no offer is too old
        return 2 * len(found.peers(*ABLE, "unavailable")) >= found.connected

    async def _members(self) -> Callable[[], list[PeerId]] | None:
        """In a closed project, return how to list the keys that get a job's secret."""
        node, network = self._driver.node, self._network_file
        if not network.parameters.closed or not (network.has_project or node.consent.description):
            return None
        await check_described(self._driver, DESCRIBED_S)
        return partial(secret_holders, node, self._driver.members_key)

    async def _check_listed(self) -> None:
        if self._driver.node.consent.description is not None:
            await check_listed(
                self._driver, max(1.0, self._discovered + LISTED_S - time.monotonic())
            )

    async def _survey(
        self, request: SubmitRequest, stop: StopRule, chosen: Sequence[PeerId]
    ) -> Audience:
        """Count the connected volunteers that could run the job by whether they accept batches.

        A publisher that computes its own share does not wait for any to connect. Tabs count
        unless the request alone excludes them.
        """
        own = self.cores_for(request)
        members = self._driver.node.membership

        def connected() -> set[PeerId]:
            return {peer for peer in members.candidates() if not chosen or peer in chosen}

        for_tabs = (
            not request.privacy.private
            and request.decoding is None
            and request.limits.budget is None
        )

        def gateways() -> set[PeerId]:
            return set(possible_gateways(self._driver.node)) if for_tabs else set()

        def tabs() -> int:
            found = tab_offers(self._driver.node, Millis(self._clock.monotonic_ms()))
            return sum(offer.tabs for _, offer in found) if for_tabs else 0

        answered: set[PeerId] = set()

        with trio.move_on_after(max(0.0, self._discovered - time.monotonic())):
            while not own and len(connected()) + tabs() < first_replicas(stop):
                if new := gateways() - answered:
                    await refresh_offers(self._driver, self._clock)
                    answered |= new
                else:
                    await self._driver.changed()
        # A volunteer that does not answer delays one job, not each.
        silent = connected() - members.offers.keys()
        stale = time.monotonic() > self._offers_until and len(connected()) >= NEIGHBOURS_MIN
        # Tabs come and go unseen, so their gateways are asked each time.
        silent |= gateways() - members.tab_offers.keys()
        if stale or silent - self._asked or gateways() - silent - answered:
            self._offers_until = time.monotonic() + OFFERS_S
            await refresh_offers(self._driver, self._clock)
        self._asked = silent - members.offers.keys() - members.tab_offers.keys()
        return self._audience(request, connected(), tabs(), own)

    def _audience(
        self, request: SubmitRequest, peers: set[PeerId], tabs: int, own: int
    ) -> Audience:
        """Describe ``peers`` by their offers and reputations. A tab has one slot and no checks."""
        members, reputations = self._driver.node.membership, self._driver.node.reputations
        trust_class = request.checking.trust_class
        offers = {peer: members.offers[peer][1] for peer in peers if peer in members.offers}
        accepted = [offer.accepts for offer in offers.values()]
        able = sum(request.decoding is None or GENERATION in needs for needs in accepted)
        checks = {record.peer: record.checks for record in reputations.listed(trust_class)}
        counts = tuple(checks.get(peer, 0) for peer in sorted(peers))
        classes = [need for needs in accepted for need in needs if need.startswith(CLASS)]
        ready = [peer for peer, offer in offers.items() if offer.available]
        served = partial(reputations.served, model_class=trust_class)
        slots = tuple(members.records[peer].slots for peer in ready if served(peer))
        counts, slots = (*counts, *[0] * tabs), (*slots, *[1] * tabs)
        return Audience(able + tabs, counts, tuple(sorted(classes)), own, slots)

    async def retry(
        self,
        job: JobId,
        like: tuple[Member, Manifest],
        parts: Sequence[tuple[Member, Manifest]],
        units: Sequence[int],
        changes: Mapping[str, Any],
        announce: Announce | None,
        after: JobId | None = None,
        started_ms: int = 0,
        chained: bool = True,
    ) -> JobId:
        """Publish these ``units`` of an ended job's ``parts`` again, with some terms changed.

        The model and the terms are ``like`` those of one part. Limits that neither its request nor
        ``changes`` give are fitted again. A ``chained`` job joins the retries, ``after`` one.

        Raises:
            P2pfleetError: The stored inputs were evicted, and the files are gone or have changed.
        """
        last, manifest = like
        note = await trio.to_thread.run_sync(self._read, last.id)
        # The time may be over, and the budget was for all units.
        over: dict[str, Any] = dict.fromkeys(("shards", "deadline", "budget"))
        over["resume"] = False
        over |= {} if changes.get("confidence") else rule_terms(manifest.stop, note.request)
        if manifest.trust.model_class != note.request.get("model_class"):
            over["kind"] = manifest.trust.model_class
        # An item may have failed only because of its batch.
        over["batch"] = 1 if len(units) < LARGE_RETRY else None
        if changes.keys() & {"audit", "max_wrong"}:  # either replaces the other
            over |= {"audit": None, "max_wrong": None}
        asked = {**note.given, **over, **changes}
        try:
            known = (asked["units"] if last.id == job else ()) or range(max(units) + 1)
            asked["units"] = [known[unit] for unit in units]
            found = await trio.to_thread.run_sync(self._retried, parts, units)
        except (KeyError, IndexError, TypeError) as error:
            raise P2pfleetError(
                "This node no longer has the job's original request.",
                suggest("Publish the failed units with '{}'.", "submit"),
            ) from error
        retried = Retried(job, manifest, tuple(units), note.inputs, *found, chained)
        made = await self.submit(
            SubmitRequest.from_flat(asked),
            retried=retried,
            announce=announce,
            started_ms=started_ms,
        )
        if chained:
            await trio.to_thread.run_sync(partial(self._amend, after or job, retry=made.hex()))
        return made

    def unlink_retries(self, chain: Iterable[JobId]) -> None:
        """Make a job and its retries separate jobs. Blocks."""
        for job in chain:
            self._amend(job, retry=None, retry_of=None)

    def _retried(
        self, parts: Sequence[tuple[Member, Manifest]], units: Sequence[int]
    ) -> tuple[tuple[Source, ...], RowLayout]:
        """Find ``units`` in the jobs that have them, and count their rows."""
        sources, layouts, counts, sound = [], [], list[int](), list[int]()
        for part, manifest in parts:
            if items := [part.items.index(unit) for unit in units if unit in part.items]:
                names = self.unit_names(part.id)
                sources.append(Source(manifest, {item: names[item] for item in items}))
                stored = self._read(part.id).layout
                layouts.append(layout := NO_ROWS if stored is None else stored.layout())
                counts += (layout.counts[item] for item in items if layout.counts)
                sound += (layout.sound_ms[item] for item in items if layout.sound_ms)
        rows = RowLayout(tuple(counts), task=layouts[0].task, vocabulary=layouts[0].vocabulary)
        if len(sound) in (0, len(counts)):  # a stored layout may lack the durations
            rows = replace(rows, kind=layouts[0].kind, sound_ms=tuple(sound))
        return tuple(sources), rows

    def _note(
        self,
        job: JobId,
        request: SubmitRequest,
        draft: PreparedJob,
        retried: Retried | None,
        started_ms: int,
    ) -> None:
        names = draft.names if isinstance(draft.names, UnitNames) else UnitNames(draft.names)
        JobNote(
            request={**noted(request), "split": draft.split},
            fitted=[name for name in PLACEHOLDERS if name not in request.params()],
            fingerprint=draft.fingerprint,
            inputs=draft.inputs,
            retry_of=None if retried is None else retried.link,
            unit_names=msgspec.Raw(msgspec.json.encode(names.stored())),
            ringers=[(ringer.unit, ringer.digest.hex()) for ringer in draft.ringers],
            ringers_secret=draft.ringers_secret.hex(),
            layout=StoredLayout.of(draft.layout, draft.options.batch),
            own_cores=self.cores_for(request),
            own_cores_asked=request.schedule.own_cores,
            unit_ms=_unit_ms(draft),
            output_bytes=draft.unit_output_bytes,
            started_ms=started_ms,
            follows=_follows(request, draft),
            withheld=draft.withheld,
        ).save(self._notes, job.hex())

    def unit_names(self, job: JobId) -> UnitNames:
        """Return the names of an own job's items; none if they are not known."""
        return unit_names(self._data_dir, job.hex())

    def _read(self, job: JobId) -> JobNote:
        return JobNote.read(self._notes, job.hex())

    def _amend(self, job: JobId, **fields: Any) -> None:
        replace(self._read(job), **fields).save(self._notes, job.hex())

    def _rows_of(self, job: JobId) -> Path:
        return row_index_path(self._data_dir, job.hex())


def _follows(request: SubmitRequest, draft: PreparedJob) -> tuple[str, bool] | None:
    """Return the job whose audit rate a new one takes over, and whether it relaxes that."""
    series, ppm = request.series, draft.manifest.trust.audit_ppm
    if series is None or series.follows is None or not ppm:
        return None
    return series.follows, request.checking.max_wrong is None and audit.relaxes(ppm, *series.passed)


def _audit_plan(
    job: JobId, request: SubmitRequest, draft: PreparedJob, started_ms: int
) -> Iterator[ev.Event]:
    """Yield what the core must know of a new job before it draws a sample."""
    if started_ms:
        yield ev.TaskStarted(job, started_ms)
    if follows := _follows(request, draft):
        yield ev.SeriesContinued(job, JobId(bytes.fromhex(follows[0])), follows[1])
    if request.checking.max_wrong is not None:
        yield ev.BoundRequested(job)
    if draft.layout != NO_ROWS:
        yield ev.RowsKnown(job, draft.layout, draft.options.batch)


def _unit_ms(draft: PreparedJob) -> int:
    """Return about how long a unit takes on one core here."""
    item_us = 1_000_000 if draft.first is None else draft.first.cpu_us
    return item_us * (draft.options.batch or 1) // 1000


def _sized_before(request: SubmitRequest, notes: Iterable[JobNote]) -> SubmitRequest:
    """Reuse the split that was measured for an equal request, so that its job can be resumed."""
    if not measures(request.reading):
        return request
    for note in notes:
        found = note.request.get("split") or ""
        if found.partition(":")[0] != (request.reading.split or "0"):
            continue
        again = request.changed(split=found)
        # The comparison does not affect a unit's duration, and older notes write it differently.
        stored = {**note.request, "resume": True, "tolerance": request.checking.tolerance}
        if msgspec.json.decode(msgspec.json.encode(noted(again))) == stored:
            return again
    return request


def answer(job: JobId, drafts: list[PreparedJob]) -> SubmitReply:
    """Return the reply for a published job. Without a draft, the job was resumed."""
    return {"job": job.hex(), "resumed": not drafts, **told_of(drafts)}


def told_of(drafts: Sequence[PreparedJob]) -> Findings:
    """Return the warnings, notes and terms of one draft, or of none."""
    return {
        "warnings": [text for draft in drafts for text in draft.warnings],
        "notes": [Note.of(text) for draft in drafts for text in draft.notes],
        "terms": drafts[0].terms() if drafts else {},
    }
