"""Turn a model and input files into a manifest whose blobs are stored durably.

The model is loaded in the publisher's sandbox so that errors surface at once. The ``trial`` runs
some of the first ``items``, which decides the batch size (``batching``), and all are packed as they
are read. Then the ``limits`` are fitted to the trial, and the ``ringers`` are computed.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

import msgspec
import trio

from p2pfleet.adapters.models import store_model
from p2pfleet.adapters.sandbox.quantisation import is_quantised
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.model.ids import Cid, Digest, JobId, NetworkId, PeerId, cid_of
from p2pfleet.core.model.job import (
    PLAIN,
    Confidence,
    Limits,
    PrivateTable,
    RunOptions,
    StopRule,
    Trust,
    UnitTable,
    WeightBlob,
)
from p2pfleet.core.model.labels import Labels
from p2pfleet.core.rules.comparison import FLOATS
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest, Ringer
from p2pfleet.core.wire.names import MAX_TABLE_BYTES
from p2pfleet.core.wire.tables import options_of, with_needs, with_options
from p2pfleet.jobs.submit.batching import (
    FULL_OPTIMIZATION_GAIN,
    ITEM_OVERHEAD_US,
    Audience,
    Load,
    batch_size,
    check_batch,
)
from p2pfleet.jobs.submit.effort import effort_of, too_little
from p2pfleet.jobs.submit.fingerprint import SameJob
from p2pfleet.jobs.submit.fitting_bench import DEFAULT_NODE, FittingBench, SpareBench
from p2pfleet.jobs.submit.generation import trial as generation
from p2pfleet.jobs.submit.items import InputFiles, Items, all_stored_items, pack_items
from p2pfleet.jobs.submit.limits import MEMORY, OUTPUT, fitted
from p2pfleet.jobs.submit.packing import parted
from p2pfleet.jobs.submit.pinning import pin_class
from p2pfleet.jobs.submit.request import check_seconds
from p2pfleet.jobs.submit.retry import StoredUnits
from p2pfleet.jobs.submit.samples import Samples
from p2pfleet.jobs.submit.sizing import measures, sized, small_units
from p2pfleet.jobs.submit.submission import (
    LEAST_LIMITS,
    SubmitRequest,
    audit_notes,
    audit_ppm,
    check_bounds,
    check_ringers,
    chosen_of,
    delegate_of,
    lease_ms,
    limits_of,
    shards_of,
    shortage,
    stop_of,
    told,
    window_ms,
)
from p2pfleet.jobs.submit.trial import Trial, cannot_load, unconfined
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.sandbox import Execution, ExecutionFault, ModelSignature, Sandbox
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.executor.unit_keys import SecretOf

__all__ = ["Pin", "PreparedJob", "SubmitRequest", "prepare", "read_signature"]

MAX_WORK = 2**53 - 1
RETRY_CPU_MS = 300_000
"""How long a unit may run in the trial of a retry: it may have failed for lack of time."""
RETRY_SAMPLES = 4
"""Units that a retry tries besides the most demanding: size may not be why they failed."""
PRIVATE_NOTE = (
    "the job is private: only this node issues unit keys, so units wait while it is offline"
)
DELEGATE_NOTE = (
    "the job is private: while this node is offline, volunteers get keys from the key delegate, "
    "which can read every input and output"
)


class PreparedJob(msgspec.Struct, frozen=True):
    """A manifest whose blobs are all durably in the packs, and the names of its items.

    ``warnings``: why volunteers may not agree on it; ``notes``: what was not tested, or took long.
    ``ringers`` and ``ringers_secret`` are what only the publisher knows until the job ends.
    ``fingerprint`` is equal for what was asked for equally, ``inputs`` for equal inputs. ``split``
    is how these were cut. ``first`` is what the first item took here. ``needs`` is what the
    job requires of volunteers. ``max_wrong`` is the error bound that was asked for, if any.
    """

    manifest: Manifest
    blobs: tuple[Cid, ...]
    names: Sequence[str]
    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    ringers: tuple[Ringer, ...] = ()
    ringers_secret: bytes = b""
    table: UnitTable | None = None
    fingerprint: str = ""
    inputs: str = ""
    split: str | None = None
    first: Execution | None = None
    needs: tuple[str, ...] = ()
    max_wrong: float | None = None

    @property
    def options(self) -> RunOptions:
        """How its units are executed."""
        return PLAIN if self.table is None else options_of(self.table)

    def terms(self) -> dict[str, Any]:
        """What the job asks for, in plain words and numbers."""
        ringers = sum(len(self.options.items_of(one.unit)) for one in self.ringers)
        return {**told(self.manifest, ringers, self.table), "max_wrong": self.max_wrong}


Pin = Callable[[list[Cid]], None]
Survey = Callable[[StopRule, Sequence[PeerId]], Awaitable[Audience]]


async def prepare(
    request: SubmitRequest,
    *,
    packs: Packs,
    sandbox: Sandbox,
    network: NetworkId,
    publisher: PeerId,
    wall_ms: int,
    pin: Pin,
    secret_of: SecretOf,
    crowd: Callable[[], int] = lambda: 1,
    snapshot: bytes | None = None,
    unfinished: Mapping[str, JobId] = MappingProxyType({}),
    most: Limits = DEFAULT_NODE,
    rows: Path | None = None,
    stored: StoredUnits | None = None,
    survey: Survey | None = None,
    spare: SpareBench | None = None,
) -> PreparedJob:
    """Read, check and store a job's model and inputs, and fit its limits.

    Args:
        pin: Protects blobs as they are written.
        secret_of: Makes the secret of a private job, whose inputs are stored only encrypted.
        crowd: Tells how many volunteers there seem to be, once the units are known.
        snapshot: The hash of the publisher's trust snapshot for the request's model class.
        unfinished: The publisher's running jobs by fingerprint.
        most: What this node's configuration gives one unit.
        rows: Where to write the row index of input tables, unless the request brings its own.
        stored: For a retry, the model and inputs to use instead of the request's files.
        survey: Tells who is connected, of the chosen volunteers if there are any.
        spare: May have a child with the model loaded.

    Returns:
        The draft, with the trial's warnings and notes.

    Raises:
        P2pfleetError: The request, the model or an input is invalid.
        SameJob: The request has the fingerprint of an ``unfinished`` job.
    """
    request = generation.checked(request)
    limits, stop = limits_of(request), stop_of(request)
    expires_ms = wall_ms + round(request.expires_h * 3600 * 1000)
    effort = effort_of(
        request.priority, request.deadline, request.budget, wall_ms=wall_ms, expires_ms=expires_ms
    )
    check_seconds(request.unit_seconds, request.cpu_s)
    trust = Trust(
        model_class=request.model_class,
        # By a fixed quorum all votes count alike, and no snapshot is handed out.
        snapshot=Digest(snapshot) if snapshot and isinstance(stop, Confidence) else None,
        audit_ppm=audit_ppm(request),
        window_ms=window_ms(request),
    )
    check_bounds(trust)
    check_ringers(request)
    check_batch(request)
    chosen = chosen_of(request, stop)
    if delegate_of(request) == publisher:
        raise usage_error(
            "--key-delegate names this node itself.",
            "Name another machine that stays online while this one is offline.",
        )
    early = _early_warnings(shortage(stop) if snapshot is None else "", request.strict)
    salt, keep = secrets.token_bytes(16), partial(_keep, packs, pin=pin)
    if stored is None:
        model, weights, notes = await trio.to_thread.run_sync(
            store_model, Path(request.model), keep
        )
    else:
        weights = options_of(stored.table).weights
        model, notes = await trio.to_thread.run_sync(packs.read, stored.retried.manifest.model), ()
    if MEMORY.given(request):
        _check_model_size(model, weights, limits)
    lock = JobCipher(secret_of(salt), salt) if request.private else None
    audience = Audience() if survey is None else await survey(stop, chosen)
    full = not request.exact and audience.gains(FULL_OPTIMIZATION_GAIN, stop)
    options = generation.trial_options(request) or RunOptions(full_optimization=full)
    options = msgspec.structs.replace(options, weights=weights)
    bench = FittingBench(model, request, sandbox, most, options)
    if stored is not None:
        bench.allow_time(max(RETRY_CPU_MS, stored.retried.manifest.limits.cpu_ms))
    with ExitStack() as cleanup:
        quantised = await _load(bench, request, model, spare, cleanup)
        signature = bench.child.signature
        if measures(request):
            found = await sized(request, bench, signature)
            request = msgspec.structs.replace(request, split=found.split)
            notes += (found.note,)
        model_cid = await trio.to_thread.run_sync(keep, model)
        reading = partial(InputFiles, request, signature, rows)
        if unfinished:
            await trio.to_thread.run_sync(_find_same, reading(), request, model_cid, unfinished)
        files = reading()
        source = files.read() if stored is None else stored.read(packs, secret_of)
        samples, trial = Samples(1 if stored is None else RETRY_SAMPLES), Trial(bench, request)
        own_class = sandbox.report.capability.numeric_class
        if request.decoding is not None:
            trial = generation.GenerationTrial(bench, request, quantised, own_class)
            samples = trial.prompts
        items = Items(source, samples, bench.most_memory, request.private)
        cleanup.callback(items.close)
        await trio.to_thread.run_sync(items.read_ahead)
        await trial.begin(samples)

        def choose() -> tuple[int, str]:
            sizes = items.total_bytes, items.largest_bytes, bench.usage.output_bytes
            # No axes at all is also how onnxruntime shows an undeclared shape.
            fixed = all(spec.shape and None not in spec.shape for spec in signature.outputs)
            load = Load(len(items.names), *sizes, trial.slowest_us, fixed)
            return batch_size(request, load, audience)

        size, note = choose()
        table = await trio.to_thread.run_sync(pack_items, items, size, keep, lock)
        await trial.measure(samples)
        better, remark = choose()
        if _recut(request, size, better):
            again = all_stored_items(packs, table, size > 1, lock)
            table = await trio.to_thread.run_sync(pack_items, again, better, keep, lock)
            size, note = better, remark
        names, count = items.names, len(items.names)
        volunteers = min(max(1, crowd()), 1_000_000)
        shards = shards_of(request, len(table.units), volunteers, size * trial.first_us // 1000)
        early += _early_warnings(too_little(effort, stop, count), request.strict)
        table = await trio.to_thread.run_sync(parted, table, salt, shards, packs, keep)
        if request.private:
            table = PrivateTable(table.packs, table.units, chosen, delegate_of(request))
        options, execution = msgspec.structs.replace(trial.options, weights=weights), trial.first
        if size > 1:
            options = msgspec.structs.replace(options, batch=size, items=count)
            execution = msgspec.structs.replace(execution, cpu_us=trial.first_us + ITEM_OVERHEAD_US)
        needs = (*signature.needs, *options.needs)
        cause = await trial.class_dependence(quantised)
        pinned, class_notes = pin_class(request, cause, own_class, audience, bool(needs))
        table = with_options(with_needs(table, (*needs, *pinned)), options)
        raw_table = encode(table)
        if len(raw_table) > MAX_TABLE_BYTES:
            raise P2pfleetError(
                f"The job has {len(table.units)} units, too many for one unit table.",
                "Make larger units with --split AXIS:SIZE, or publish several jobs.",
            )
        if request.split or request.rows or files.were_cut:
            await trial.check_rows(quantised)
        fingerprint = files.marks.of(request, model_cid)
        request, chosen_limits = fitted(request, bench.usage)
        small = (
            small_units(request, count, execution.cpu_ms)
            if size == 1 and not options.decoding
            else ()
        )
        notes += (*files.notes, *small, *filter(None, [note]), *chosen_limits)
        ringers = await trial.ringers(request, packs, table, names, keep, lock)
    if effort.budget is not None:
        effort = msgspec.structs.replace(effort, budget=max(1, effort.budget // size))
    table_cid = await trio.to_thread.run_sync(_keep, packs, raw_table, pin)
    manifest = Manifest(
        network=network,
        publisher=publisher,
        name=request.name,
        model=model_cid,
        model_bytes=len(model),
        table=table_cid,
        table_bytes=len(raw_table),
        units=len(table.units),
        total_bytes=sum(unit.length for unit in table.units),
        limits=limits_of(request),
        comparison=trial.comparison,
        stop=stop,
        shards=shards,
        lease_ms=lease_ms(request),
        issued_ms=wall_ms,
        expires_ms=expires_ms,
        salt=salt,
        trust=msgspec.structs.replace(
            trust,
            ringers=ringers.hash,
            audit_ppm=audit_ppm(request, count),
            crowd=volunteers,
        ),
        work=min(trial.work * size, MAX_WORK),
        labels=Labels(request.purpose, request.subject, request.licence),
        effort=effort,
    )
    check_bounds(manifest)
    return PreparedJob(
        manifest,
        (model_cid, table_cid, *(blob.cid for blob in weights), *table.packs, *ringers.blobs),
        names,
        (*unconfined(sandbox.report), *early, *trial.warnings),
        (
            *notes,
            *_private_notes(request),
            *class_notes,
            *audit_notes(request, count),
            *trial.notes,
        ),
        ringers.ringers,
        ringers.secret if ringers.ringers else b"",
        table,
        fingerprint,
        files.marks.inputs if stored is None else stored.retried.inputs,
        request.split,
        execution,
        (*needs, *pinned),
        request.max_wrong,
    )


async def _load(
    bench: FittingBench,
    request: SubmitRequest,
    model: bytes,
    spare: SpareBench | None,
    cleanup: ExitStack,
) -> bool:
    """Load the model as volunteers will, and return whether it is quantised.

    Full optimisation changes the last digits by processor, so it is kept only where a tolerance
    absorbs that. Only an admitted model can be examined for it.
    """
    try:
        await bench.start(spare)
        cleanup.callback(bench.kill)
        quantised = await trio.to_thread.run_sync(is_quantised, model)
        floats = any(spec.dtype in FLOATS for spec in bench.child.signature.outputs)
        if bench.options.full_optimization and (quantised or not floats):
            bench.options = msgspec.structs.replace(bench.options, full_optimization=False)
            await bench.renew()
    except ExecutionFault as fault:
        raise cannot_load(request.model, fault, bench) from fault
    return quantised


def _find_same(
    files: InputFiles, request: SubmitRequest, model: Cid, unfinished: Mapping[str, JobId]
) -> None:
    """Raise :class:`SameJob` before anything is packed: other batches would take room again."""
    deque(files.read(), maxlen=0)
    for known in (files.marks.of(request, model), files.marks.legacy(request, model)):
        if known in unfinished:
            raise SameJob(unfinished[known])


def _recut(request: SubmitRequest, size: int, better: int) -> bool:
    """Whether the items after the first ones call for packing everything a second time."""
    if request.budget is not None or request.batch is not None:
        return better != size
    return not size / 2 < better < size * 8


async def read_signature(
    model: str,
    limits: Limits,
    sandbox: Sandbox,
    most: Limits = DEFAULT_NODE,
    spare: SpareBench | None = None,
    packs: Packs | None = None,
) -> ModelSignature:
    """Load the model in the file ``model`` as the trial would, and return its signature.

    The lowest fitted limits count as not given. The child goes to ``spare``, if there is one.
    Weights beside the model go to ``packs``, where the sandbox reads them.

    Raises:
        P2pfleetError: Volunteers would refuse the model, or it does not load within ``limits``.
    """
    holder = secrets.token_bytes(16)

    def keep(blob: bytes) -> Cid:
        assert packs is not None
        return _keep(packs, blob, partial(packs.pin, holder))

    try:
        data, weights, _ = await trio.to_thread.run_sync(store_model, Path(model), keep)
        return await _signature(model, data, weights, limits, sandbox, most, spare)
    finally:
        if packs is not None:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(packs.unpin, holder)


async def _signature(
    model: str,
    data: bytes,
    weights: tuple[WeightBlob, ...],
    limits: Limits,
    sandbox: Sandbox,
    most: Limits,
    spare: SpareBench | None,
) -> ModelSignature:
    request = SubmitRequest(model, (), "", cpu_s=limits.cpu_ms / 1000)
    for one in (MEMORY, OUTPUT):
        if (value := one.of(limits) // one.scale) != LEAST_LIMITS[one.term]:
            request = msgspec.structs.replace(request, **{one.term: value})
    if MEMORY.given(request):
        _check_model_size(data, weights, limits)
    options = RunOptions(full_optimization=True, weights=weights)
    bench = FittingBench(data, request, sandbox, most, options)
    try:
        await bench.start()
    except ExecutionFault as fault:
        raise cannot_load(model, fault, bench) from fault
    if spare is None:
        bench.kill()
    else:
        spare.keep(bench)
    return bench.child.signature


def _check_model_size(model: bytes, weights: Sequence[WeightBlob], limits: Limits) -> None:
    size = len(model) + sum(blob.length for blob in weights)
    if size > limits.memory_bytes:
        raise usage_error(
            f"The model is {size / 2**20:.0f} MiB; the memory limit per unit is "
            f"{limits.memory_bytes // 2**20} MiB.",
            "Raise --memory-mb, or leave it out to have it fitted; a running model needs more "
            "memory than its file size.",
        )


def _private_notes(request: SubmitRequest) -> tuple[str, ...]:
    if not request.private:
        return ()
    return (PRIVATE_NOTE if request.key_delegate is None else DELEGATE_NOTE,)


def _early_warnings(shortage: str, strict: bool) -> tuple[str, ...]:
    if shortage and strict:
        raise usage_error(
            f"The job was not published: {shortage}.", "Omit --strict to publish it anyway."
        )
    return (f"{shortage}.",) if shortage else ()


def _keep(packs: Packs, data: bytes, pin: Pin) -> Cid:
    cid = cid_of(data)
    pin([cid])
    return packs.add(data, cid)
