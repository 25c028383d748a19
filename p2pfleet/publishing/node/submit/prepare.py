"""Turn a model and input files into a manifest whose blobs are stored durably.

The model is loaded in the publisher's sandbox so that errors surface at once. The ``trial`` runs
some of the first ``items``, which decides the batch size (``batching``), and all are packed as they
are read. Then the ``limits`` are fitted to the trial, and the ``ringers`` are computed.
"""

import secrets
from collections import deque
from collections.abc import Generator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

import trio
from msgspec.structs import replace

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.core.model.ids import Cid, Digest, JobId, PeerId, cid_of
from p2pfleet.core.model.job import Effort, PrivateTable, StopRule, Trust, UnitTable, uses_snapshot
from p2pfleet.core.model.memory import UNSHARED
from p2pfleet.core.model.notes import VOTING, Note
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.rules.terms import ITEM_OVERHEAD_US, Load
from p2pfleet.core.state.job.neighbours import Supply
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import KeptManifest, Manifest
from p2pfleet.core.wire.names import MAX_TABLE_BYTES
from p2pfleet.core.wire.tables import for_members, options_of, with_needs, with_options
from p2pfleet.models.generation.long_texts import needs_of
from p2pfleet.ports.sandbox import Execution
from p2pfleet.publishing.node.submit.batch_size import Audience, batch_size, timed
from p2pfleet.publishing.node.submit.fingerprint import SameJob
from p2pfleet.publishing.node.submit.generation import trial as generation
from p2pfleet.publishing.node.submit.items import (
    InputFiles,
    Items,
    Samples,
    pack_items,
    stored_items,
)
from p2pfleet.publishing.node.submit.limits import fitted
from p2pfleet.publishing.node.submit.model.job_model import Pin, keep_blob
from p2pfleet.publishing.node.submit.model.warm_trials import with_trial_time
from p2pfleet.publishing.node.submit.model_loading import (
    Loaded,
    load_model,
    read_model,
)
from p2pfleet.publishing.node.submit.packing import Keep, parted
from p2pfleet.publishing.node.submit.pinning import pin_class
from p2pfleet.publishing.node.submit.prepared import NodeServices, PreparedJob, PublisherContext
from p2pfleet.publishing.node.submit.retry import StoredUnits
from p2pfleet.publishing.node.submit.rows.layout import indexed_rows, row_inputs
from p2pfleet.publishing.node.submit.sizing import measures, sized, small_units
from p2pfleet.publishing.node.submit.submission import (
    EXPIRY_MARGIN,
    audit_notes,
    audit_ppm,
    check_bounds,
    chosen_of,
    delegate_of,
    lease_ms,
    lifetime_ms,
    needs_no_volunteers,
    plan_of,
    shortage,
    stop_of,
    window_ms,
)
from p2pfleet.publishing.node.submit.trial import Trial, split_axis, unconfined, warning
from p2pfleet.publishing.records.effort import effort_of, too_little
from p2pfleet.publishing.records.keywords import check_complete
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.term_groups import TRUSTED, Checking
from p2pfleet.runtime.crypto.private_jobs import JobCipher

MAX_WORK = 2**53 - 1
RETRY_SAMPLES = 4
"""Units that a retry tries besides the most demanding: size may not be why they failed."""
PRIVATE_NOTE = (
    "the job is private: only this node issues its keys, so the work waits while it is offline"
)
DELEGATE_NOTE = (
    "the job is private: while this node is offline, volunteers get keys from the key delegate, "
    "which can read every input and output"
)


async def prepare(
    services: NodeServices,
    request: SubmitRequest,
    publisher: PublisherContext,
    *,
    pin: Pin,
    unfinished: Mapping[str, JobId] = MappingProxyType({}),
    rows: Path | None = None,
    stored: StoredUnits | None = None,
    known_rows: RowLayout | None = None,
) -> PreparedJob:
    """Read, check and store a job's model and inputs, and fit its limits.

    Args:
        pin: Protects blobs from eviction as they are written.
        unfinished: The publisher's running jobs by fingerprint.
        rows: Where to write the row index of input tables, unless the request brings its own.
        stored: For a retry, the model and inputs to use instead of the request's files.
        known_rows: For a retry, the rows of its items.

    Raises:
        P2pfleetError: The request, the model or an input is invalid.
        SameJob: The request has the fingerprint of an ``unfinished`` job.
    """
    check_complete(request)
    request = generation.checked(request)
    if delegate_of(request.privacy) == publisher.peer:
        raise usage_error(
            f"{option('key_delegate')} names this node itself.",
            "Name another machine that stays online while this one is offline.",
        )
    packs, sandbox, survey = services.packs, services.sandbox, publisher.survey
    job = _Job.of(request, services, publisher, pin)
    warnings = _warning(request.checking, shortage(job.stop)) if publisher.snapshot is None else ()
    with ExitStack() as cleanup:
        model = await read_model(services, request, stored, pin)
        notes = list(model.notes)
        audience = Audience() if survey is None else await survey(job.stop, job.chosen)
        loaded = await load_model(services, publisher, pin, request, model, stored, cleanup)
        bench, cid = loaded.bench, loaded.cid
        if measures(request.reading):
            found = await sized(request, bench, bench.signature)
            request = request.changed(split=found.split)
            notes.append(found.note)
        reading = partial(InputFiles, request, bench.signature, rows)
        if unfinished:
            await trio.to_thread.run_sync(_find_same, reading(), request, cid, unfinished)
        files = reading()
        source = files.read() if stored is None else stored.read(packs, services.secret_of)
        leading = 1 if stored is None else RETRY_SAMPLES
        packed = await _try_and_pack(job, request, loaded, source, audience, leading, cleanup)
        trial, size, names = packed.trial, packed.size, packed.names
        short = too_little(job.effort, job.stop, len(names), audience.publisher_cores)
        warnings += _warning(request.checking, short)
        plan = await _plan(job, request, loaded, packed, audience)
        table = plan.table
        fingerprint = files.marks.of(request, cid)
        layout = await _find_rows(job, packed, table, rows, known_rows)
        if request.reading.split or request.rows or files.were_cut:
            await trial.check_rows(loaded.quantised)
        request = _fit_limits(job, request, loaded, packed)
        notes += [*packed.notes, *_on_voting(*plan.notes), *files.notes]
        if size == 1 and request.decoding is None:
            notes += small_units(request.reading, len(names), packed.first.cpu_ms)
        ringers = await trial.ringers(request, packs, table, names, job.keep, job.lock)
        await trio.to_thread.run_sync(job.keep, plan.encoded)
        manifest = _manifest(job, request, loaded, packed, plan, layout, ringers.hash)
        check_bounds(manifest)
        if services.adopt is not None and (warm := bench.release()) is not None:
            services.adopt(manifest, table, model.in_memory, warm)
    weights = (blob.cid for blob in model.weights)
    audited = request, layout, len(names), audience.publisher_cores
    return PreparedJob(
        manifest,
        (cid, manifest.table, *weights, *table.packs, *ringers.blobs),
        names,
        (*unconfined(sandbox.report), *warnings, *files.warnings, *trial.warnings),
        (*notes, *_on_voting(*audit_notes(*audited), *trial.notes)),
        ringers.ringers,
        ringers.secret if ringers.ringers else b"",
        table,
        fingerprint,
        files.marks.inputs if stored is None else stored.retried.inputs,
        request.reading.split,
        packed.first,
        plan.needs,
        request.checking.max_wrong,
        layout,
        await sandbox.sharing(model.in_memory, manifest.limits, options_of(table))
        if publisher.estimates
        else UNSHARED,
        request.checking.quorum == TRUSTED,
        sandbox.most_threads(model.in_memory, options_of(table)),
        0 if request.decoding is None else bench.usage.output_bytes,
        0 if request.decoding else trial.output_bytes_for(packed.input_bytes / len(names)),
        needs_no_volunteers(*audited),
    )


def _fit_limits(job: _Job, asked: SubmitRequest, loaded: Loaded, packed: _Packed) -> SubmitRequest:
    """Fit the limits to the trial, which an offline node keeps for its next job."""
    bench, deadline_ms = loaded.bench, job.effort.deadline_ms
    left_ms = None if deadline_ms is None else deadline_ms - job.publisher.wall_ms
    request = fitted(timed(asked, packed.size, packed.trial.slowest_us), bench.usage, left_ms)
    if job.node.warm is None:
        return request
    job.node.warm.record(bench, loaded.cid, asked, packed.trial)
    return with_trial_time(request, bench) if asked.limits.cpu_s is None else request


def _manifest(
    job: _Job,
    request: SubmitRequest,
    loaded: Loaded,
    packed: _Packed,
    plan: _Plan,
    layout: RowLayout,
    ringers: Digest | None,
) -> Manifest:
    """Build the manifest from a request whose limits have been fitted."""
    publisher, units = job.publisher, plan.table.units
    weighs = uses_snapshot(job.stop)
    snapshot = Digest(publisher.snapshot) if publisher.snapshot and weighs else None
    batches = None if job.effort.budget is None else max(1, job.effort.budget // packed.size)
    return (KeptManifest if request.schedule.expires_h is None else Manifest)(
        network=publisher.network,
        publisher=publisher.peer,
        name=request.name,
        model=loaded.cid,
        model_bytes=loaded.model.size,
        table=cid_of(plan.encoded),
        table_bytes=len(plan.encoded),
        units=len(units),
        total_bytes=sum(unit.length for unit in units),
        limits=loaded.bench.published(request),
        comparison=packed.trial.comparison,
        stop=job.stop,
        shards=plan.shards,
        lease_ms=lease_ms(request.limits),
        issued_ms=publisher.wall_ms,
        expires_ms=publisher.wall_ms + plan.lifetime_ms,
        salt=job.salt,
        trust=Trust(
            model_class=request.checking.trust_class,
            snapshot=snapshot,
            ringers=ringers,
            audit_ppm=audit_ppm(request, sum(layout.counts) or len(packed.names)),
            crowd=plan.crowd,
            step_ms=plan.step_ms,
            window_ms=window_ms(request.schedule),
        ),
        work=min(packed.trial.work * packed.size, MAX_WORK),
        labels=request.description.labels,
        effort=replace(job.effort, budget=batches),
    )


class _Job(NamedTuple):
    """The terms that are known before the model is read, and where the job's blobs go."""

    publisher: PublisherContext
    effort: Effort
    stop: StopRule
    chosen: tuple[PeerId, ...]
    salt: bytes
    lock: JobCipher | None
    node: NodeServices
    keep: Keep

    @classmethod
    def of(
        cls, request: SubmitRequest, node: NodeServices, publisher: PublisherContext, pin: Pin
    ) -> _Job:
        effort = effort_of(
            request, publisher.wall_ms, publisher.wall_ms + lifetime_ms(request.schedule)
        )
        salt = secrets.token_bytes(16)
        lock = None
        if request.privacy.private:
            lock = JobCipher(node.secret_of(salt), salt)
        elif publisher.members is not None:
            # Volunteers estimate the length of prompts from the size of their units.
            lock = JobCipher(node.secret_of(salt, True), salt, True, request.decoding is None)
        stop, chosen = stop_of(request.checking), chosen_of(request)
        keep = partial(keep_blob, node.packs, pin=pin)
        return cls(publisher, effort, stop, chosen, salt, lock, node, keep)


class _Packed(NamedTuple):
    """The items in batches of ``size``, and the trial that chose it."""

    trial: Trial
    samples: Samples
    table: UnitTable
    size: int
    names: Sequence[str]
    notes: tuple[str, ...]
    input_bytes: int

    @property
    def first(self) -> Execution:
        """The first item's execution, with the CPU time that it takes inside a batch."""
        first = self.trial.first
        batched = replace(first, cpu_us=self.trial.first_us + ITEM_OVERHEAD_US)
        return batched if self.size > 1 else first


class _Plan(NamedTuple):
    table: UnitTable
    encoded: bytes
    needs: tuple[str, ...]
    notes: tuple[str, ...]
    shards: int
    crowd: int
    step_ms: int
    lifetime_ms: int


def _on_voting(*notes: str) -> list[Note]:
    return [Note(text, VOTING) for text in notes]


def _warning(checking: Checking, problem: str) -> tuple[str, ...]:
    return (warning(problem, "", checking.strict),) if problem else ()


async def _try_and_pack(
    job: _Job,
    request: SubmitRequest,
    loaded: Loaded,
    source: Generator[tuple[str, bytes]],
    audience: Audience,
    leading: int,
    cleanup: ExitStack,
) -> _Packed:
    """Run some items, choose the batch size, and pack all items."""
    bench = loaded.bench
    # No axes at all is also how onnxruntime shows an undeclared shape.
    fixed = all(one.shape and None not in one.shape for one in bench.signature.outputs)
    axis = split_axis(request.reading)
    lead = next(iter(row_inputs(bench.signature, axis)), "")
    samples, trial = Samples(leading, lead, axis), Trial(bench, request)
    if request.decoding is not None:
        cache = await trio.to_thread.run_sync(lambda: loaded.model.one_cache)
        stored = None if job.node.trials is None else (job.node.trials, loaded.cid)
        known = loaded.quantised, loaded.own_class, loaded.findings
        trial = generation.GenerationTrial(bench, request, *known, cache, stored, loaded.short)
        samples = trial.prompts
    items = Items(source, samples, bench.most_memory, request)
    cleanup.callback(items.close)
    await trio.to_thread.run_sync(items.read_ahead)
    await trial.begin(samples)

    def choose(times: int = 1) -> tuple[int, str]:
        times = round(times * request.scale)
        sizes = times * items.total_bytes, items.largest_bytes, bench.usage.output_bytes
        load = Load(times * len(items.names), *sizes, trial.slowest_us, fixed)
        if isinstance(trial, generation.GenerationTrial):
            return trial.batch_size(load, audience)
        return batch_size(request, load, audience)

    size, note = choose(await trio.to_thread.run_sync(items.times_more, request))
    table = await trio.to_thread.run_sync(pack_items, items, size, job.keep, job.lock)
    await trial.measure(samples)
    better, remark = choose()
    if _recut(request, size, better):
        read = partial(stored_items, job.node.packs, table, batched=size > 1, lock=job.lock)
        again = chain.from_iterable(map(read, range(len(table.units))))
        table = await trio.to_thread.run_sync(pack_items, again, better, job.keep, job.lock)
        size, note = better, remark
    if isinstance(samples, generation.Prompts):
        samples.needs += needs_of(loaded.model.short_tokens, samples.longest_text)
    return _Packed(
        trial, samples, table, size, items.names, (note,) if note else (), items.total_bytes
    )


async def _plan(
    job: _Job, request: SubmitRequest, loaded: Loaded, packed: _Packed, audience: Audience
) -> _Plan:
    """Choose shards, lottery and lifetime, and complete the table with needs and run options."""
    crowd = min(max(1, job.publisher.crowd()), 1_000_000)
    supply = Supply(crowd, audience.slots, audience.publisher_cores, job.publisher.upload_mbit)
    unit_ms = packed.size * packed.trial.first_us // 1000
    # Shards make room for volunteers to come, and a GPU waits 10 s in each for other members.
    planned_ms = 0 if request.has_only_own_gpu else unit_ms
    shards, crowd, step_ms = plan_of(request, packed.table, planned_ms, supply)
    table = await trio.to_thread.run_sync(
        parted, packed.table, job.salt, shards, job.node.packs, job.keep
    )
    options = replace(packed.trial.options, weights=loaded.model.weights)
    if packed.size > 1:
        options = replace(options, batch=packed.size, items=len(packed.names))
    prompts = packed.samples.needs if isinstance(packed.samples, generation.Prompts) else ()
    needs = (*loaded.needs, *prompts, *options.needs)
    cause = await packed.trial.class_dependence(loaded.quantised)
    pinned, notes = pin_class(request, cause, loaded.own_class, audience)
    if request.privacy.private:
        table = PrivateTable(table.packs, table.units, job.chosen, delegate_of(request.privacy))
        notes = (PRIVATE_NOTE if request.privacy.key_delegate is None else DELEGATE_NOTE, *notes)
    table = with_options(with_needs(table, needs + pinned), options)
    if job.lock is not None and job.publisher.members is not None and not request.privacy.private:
        boxes = job.lock.boxes(job.publisher.peer, job.publisher.members())
        table = await trio.to_thread.run_sync(for_members, table, boxes)
    encoded = encode(table)
    if len(encoded) > MAX_TABLE_BYTES:
        raise P2pfleetError(
            f"The job has {len(table.units)} units, too many for one unit table.",
            f"Make larger units with {option('split', 'AXIS:SIZE')}, or publish several jobs.",
        )
    cores = audience.publisher_cores or sum(audience.slots) // request.checking.least_votes
    # A part that is published ahead waits for the others.
    parts = request.series.waits if request.series else 0
    work_ms = round(unit_ms * len(table.units) * (request.scale + parts / EXPIRY_MARGIN))
    lifetime = lifetime_ms(request.schedule, work_ms, cores)
    return _Plan(table, encoded, needs + pinned, notes, shards, crowd, step_ms, lifetime)


async def _find_rows(
    job: _Job, packed: _Packed, table: UnitTable, index: Path | None, known: RowLayout | None
) -> RowLayout:
    """Find the rows of a task or a table, and the outputs that follow the inputs' length."""
    if known is None:
        known = await trio.to_thread.run_sync(indexed_rows, index, len(packed.names))

    def read_item(item: int) -> bytes:
        unit, place = divmod(item, packed.size)
        return stored_items(job.node.packs, table, unit, packed.size > 1, job.lock)[place]

    return await packed.trial.row_layout(known, packed.samples, read_item)


def _find_same(
    files: InputFiles, request: SubmitRequest, model: Cid, unfinished: Mapping[str, JobId]
) -> None:
    """Raise :class:`SameJob` before anything is packed: new packs would duplicate its own."""
    deque(files.read(), maxlen=0)
    if (same := unfinished.get(files.marks.of(request, model))) is not None:
        raise SameJob(same)


def _recut(request: SubmitRequest, size: int, better: int) -> bool:
    """Whether the items after the first ones call for packing everything a second time."""
    if (request.limits.budget, request.schedule.batch, request.decoding) != (None, None, None):
        return better != size
    return not size / 2 < better < size * 8
