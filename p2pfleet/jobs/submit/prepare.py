"""Turn a model and input files into a manifest whose blobs are stored durably.

The model is loaded in the publisher's sandbox so that errors surface at once. Inputs are checked
against its signature and packed as they are read. Then the ``trial`` runs some of them, the
``limits`` are fitted to it, and the ``ringers`` are computed.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

import msgspec
import trio

from p2pfleet.adapters.inputs import parse_split, units_from_files
from p2pfleet.adapters.inputs.row_index import RowIndexWriter
from p2pfleet.adapters.models import read_model
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import Cid, Digest, JobId, NetworkId, PeerId, cid_of
from p2pfleet.core.model.job import (
    MAX_UNITS,
    Confidence,
    Limits,
    PrivateTable,
    Trust,
    UnitTable,
)
from p2pfleet.core.model.labels import Labels
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest, Ringer
from p2pfleet.core.wire.names import MAX_TABLE_BYTES
from p2pfleet.core.wire.tables import with_needs
from p2pfleet.jobs.submit.effort import effort_of, too_little
from p2pfleet.jobs.submit.fingerprint import Fingerprint, SameJob
from p2pfleet.jobs.submit.fitting_bench import DEFAULT_NODE, FittingBench, spare_memory
from p2pfleet.jobs.submit.input_files import input_files
from p2pfleet.jobs.submit.limits import MEMORY, fitted
from p2pfleet.jobs.submit.packing import Keep, pack, parted
from p2pfleet.jobs.submit.quantisation import quantisation_notes
from p2pfleet.jobs.submit.request import check_seconds
from p2pfleet.jobs.submit.retry import StoredUnits
from p2pfleet.jobs.submit.samples import Sample, Samples
from p2pfleet.jobs.submit.sizing import measures, sized, small_units
from p2pfleet.jobs.submit.submission import (
    LEAST_LIMITS,
    SubmitRequest,
    audit_ppm,
    check_bounds,
    check_ringers,
    chosen_of,
    comparison_of,
    delegate_of,
    lease_ms,
    limits_of,
    shards_of,
    shortage,
    stop_of,
    told,
    window_ms,
)
from p2pfleet.jobs.submit.trial import (
    batch_warnings,
    cannot_load,
    findings,
    ringers_of,
    run_first,
    run_others,
    unconfined,
)
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.sandbox import Execution, ExecutionFault, ModelSignature, Sandbox
from p2pfleet.runtime.crypto.private_jobs import JobCipher, sealed_length
from p2pfleet.runtime.executor.unit_keys import SecretOf

__all__ = ["Draft", "Pin", "SubmitRequest", "prepare", "read_signature"]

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


class Draft(msgspec.Struct, frozen=True):
    """A manifest whose blobs are all durably in the packs, and the names of its units.

    ``warnings``: why volunteers may not agree on it; ``notes``: what was not tested, or took long.
    ``ringers`` and ``ringers_secret`` are what only the publisher knows until the job ends.
    ``fingerprint`` is equal for what was asked for equally, ``inputs`` for equal inputs. ``split``
    is how these were cut. ``first`` is what the first unit took here. ``needs`` is what the
    model requires of volunteers (``ModelSignature.needs``).
    """

    manifest: Manifest
    blobs: tuple[Cid, ...]
    names: tuple[str, ...]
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

    def terms(self) -> dict[str, Any]:
        """What the job asks for, in plain words and numbers."""
        return told(self.manifest, len(self.ringers), self.table)


Pin = Callable[[list[Cid]], None]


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
) -> Draft:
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

    Returns:
        The draft, with the trial's warnings and notes.

    Raises:
        P2pfleetError: The request, the model or an input is invalid.
        SameJob: The request has the fingerprint of an ``unfinished`` job.
    """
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
    chosen = chosen_of(request, stop)
    if delegate_of(request) == publisher:
        raise P2pfleetError(
            "--key-delegate names this node itself.",
            "Name another machine that stays online while this one is offline.",
            ExitCode.USAGE,
        )
    early = _early_warnings(shortage(stop) if snapshot is None else "", request.strict)
    if stored is None:
        model, notes = await trio.to_thread.run_sync(read_model, Path(request.model))
    else:
        model, notes = await trio.to_thread.run_sync(packs.read, stored.retried.manifest.model), ()
    if MEMORY.given(request):
        _check_model_size(model, limits)
    salt, keep = secrets.token_bytes(16), partial(_keep, packs, pin=pin)
    lock = JobCipher(secret_of(salt), salt) if request.private else None
    bench = FittingBench(model, request, sandbox, most)
    if stored is not None:
        bench.allow_time(max(RETRY_CPU_MS, stored.retried.manifest.limits.cpu_ms))
    try:
        await bench.start()
    except ExecutionFault as fault:
        raise cannot_load(request.model, fault, bench) from fault
    signature = bench.child.signature
    try:
        if measures(request):
            found = await sized(request, bench, signature)
            request = msgspec.structs.replace(request, split=found.split)
            notes += (found.note,)
        model_cid = await trio.to_thread.run_sync(_keep, packs, model, pin)
        files = _InputFiles(request, signature, rows)
        units = files.read() if stored is None else stored.read(packs, secret_of)
        samples = Samples(1 if stored is None else RETRY_SAMPLES)
        table, names = await trio.to_thread.run_sync(
            _pack_inputs, units, keep, lock, samples, bench.most_memory
        )
        marks = files.marks
        fingerprint = marks.of(request, model_cid)
        for known in (fingerprint, marks.legacy(request, model_cid)):
            if known in unfinished:
                raise SameJob(unfinished[known])
        volunteers = min(max(1, crowd()), 1_000_000)
        shards = shards_of(request, len(table.units), volunteers)
        early += _early_warnings(too_little(effort, stop, len(table.units)), request.strict)
        table = await trio.to_thread.run_sync(parted, table, salt, shards, packs, keep)
        if request.private:
            table = PrivateTable(table.packs, table.units, chosen, delegate_of(request))
        table = with_needs(table, signature.needs)
        raw_table = encode(table)
        if len(raw_table) > MAX_TABLE_BYTES:
            raise P2pfleetError(
                f"The job has {len(table.units)} units, too many for one unit table.",
                "Make larger units with --split AXIS:SIZE, or publish several jobs.",
            )
        first, *others = samples.chosen()
        tried = await run_first(bench, request, first)
        comparison, misplaced = await trio.to_thread.run_sync(
            comparison_of, request, tried.conditioning.first.outputs, signature
        )
        trial = findings(tried, comparison, signature, strict=request.strict)
        ran, late = await run_others(bench, request, others)
        quantised = await trio.to_thread.run_sync(quantisation_notes, model)
        # Where rounding alone changes the outputs, a difference says nothing about batches.
        verdict = tried.conditioning.verdict
        telling = verdict in ("steady", "untested") or (quantised and verdict == "ill-conditioned")
        if telling and (request.split or request.rows or files.were_cut):
            late += await batch_warnings(bench, request, [(first, tried.conditioning.first), *ran])
        request, chosen_limits = fitted(request, bench.usage)
        small = small_units(request, len(table.units), tried.conditioning.first.cpu_ms)
        notes += (*files.notes, *small, *chosen_limits)
        ringers, more = await ringers_of(
            request, bench, packs, table, names, tried.conditioning, keep, lock
        )
    finally:
        bench.kill()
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
        comparison=comparison,
        stop=stop,
        shards=shards,
        lease_ms=lease_ms(request),
        issued_ms=wall_ms,
        expires_ms=expires_ms,
        salt=salt,
        trust=msgspec.structs.replace(
            trust,
            ringers=ringers.hash,
            audit_ppm=audit_ppm(request, len(table.units)),
            crowd=volunteers,
        ),
        work=tried.work,
        labels=Labels(request.purpose, request.subject, request.licence),
        effort=effort,
    )
    check_bounds(manifest)
    return Draft(
        manifest,
        (model_cid, table_cid, *table.packs, *ringers.blobs),
        tuple(names),
        (*unconfined(sandbox.report), *early, *misplaced, *trial.warnings, *late, *more.warnings),
        (*notes, *_private_notes(request), *quantised, *trial.notes, *more.notes),
        ringers.ringers,
        ringers.secret if ringers.ringers else b"",
        table,
        fingerprint,
        marks.inputs if stored is None else stored.retried.inputs,
        request.split,
        tried.conditioning.first,
        signature.needs,
    )


async def read_signature(model: str, limits: Limits, sandbox: Sandbox) -> ModelSignature:
    """Load the model in the file ``model`` as a volunteer would, and return its signature.

    The lowest fitted memory limit counts as none given: the model may take what can be spared.

    Raises:
        P2pfleetError: Volunteers would refuse the model, or it does not load within ``limits``.
    """
    data, _ = await trio.to_thread.run_sync(read_model, Path(model))
    if limits.memory_bytes == LEAST_LIMITS["memory_mb"] * MEMORY.scale:
        limits = msgspec.structs.replace(limits, memory_bytes=spare_memory())
    _check_model_size(data, limits)
    try:
        child = await sandbox.load(data, limits)
    except ExecutionFault as fault:
        raise cannot_load(model, fault) from fault
    child.kill()
    return child.signature


def _check_model_size(model: bytes, limits: Limits) -> None:
    if len(model) > limits.memory_bytes:
        raise P2pfleetError(
            f"The model is {len(model) / 2**20:.0f} MiB; the memory limit per unit is "
            f"{limits.memory_bytes // 2**20} MiB.",
            "Raise --memory-mb, or leave it out to have it fitted; a running model needs more "
            "memory than its file size.",
            ExitCode.USAGE,
        )


def _private_notes(request: SubmitRequest) -> tuple[str, ...]:
    if not request.private:
        return ()
    return (PRIVATE_NOTE if request.key_delegate is None else DELEGATE_NOTE,)


def _early_warnings(shortage: str, strict: bool) -> tuple[str, ...]:
    if shortage and strict:
        raise P2pfleetError(
            f"The job was not published: {shortage}.",
            "Omit --strict to publish it anyway.",
            ExitCode.USAGE,
        )
    return (f"{shortage}.",) if shortage else ()


def _keep(packs: Packs, data: bytes, pin: Pin) -> Cid:
    pin([cid_of(data)])
    return packs.add(data)


class _InputFiles:
    """Reads a request's files as units, and collects what else they yield.

    Attributes:
        marks: Sees every unit of the files, also those that the request leaves out.
        were_cut: Whether a file gave more than one unit.
    """

    def __init__(
        self, request: SubmitRequest, signature: ModelSignature, rows: Path | None
    ) -> None:
        self.marks = Fingerprint()
        self.notes: list[str] = []
        self.were_cut = False
        self._request = request
        self._signature = signature
        self._rows = rows if request.rows is None else None

    def read(self) -> Generator[tuple[str, bytes], None, None]:
        """Yield the name and input of each unit of the job. Blocks."""
        request = self._request
        split = None if request.split is None else parse_split(request.split)
        chosen = frozenset(request.units)
        paths = input_files(map(Path, request.inputs))
        with nullcontext() if self._rows is None else RowIndexWriter(self._rows) as rows:
            units = units_from_files(
                paths,
                self._signature,
                split,
                columns=request.columns,
                rows=rows,
                note=self.notes.append,
            )
            for place, (name, bundle) in enumerate(units):
                self.marks.add(name, bundle)
                self.were_cut = place >= len(paths)
                if not chosen or place in chosen:
                    yield name, bundle


def _pack_inputs(
    units: Generator[tuple[str, bytes], None, None],
    keep: Keep,
    lock: JobCipher | None,
    samples: Samples,
    most_bytes: int,
) -> tuple[UnitTable, list[str]]:
    """Pack ``units``, encrypted if there is a ``lock``; return their table and their names."""
    names: list[str] = []

    def bundles() -> Iterator[bytes]:
        for number, (name, bundle) in enumerate(units):
            size = len(bundle) if lock is None else sealed_length(len(bundle))
            if size > most_bytes:
                raise P2pfleetError(
                    f"The input {name} is {size / 2**20:.0f} MiB; the memory limit per unit is "
                    f"{most_bytes // 2**20} MiB.",
                    "Make smaller units with --split AXIS:SIZE, or raise --memory-mb.",
                    ExitCode.USAGE,
                )
            samples.add(Sample(number, name, bundle))
            names.append(name)
            assert len(names) <= MAX_UNITS
            yield bundle if lock is None else lock.unit(number).seal("input", bundle)
        if not names:
            raise P2pfleetError(
                "There are no inputs, so there is nothing to compute.",
                "Name at least one file.",
                ExitCode.USAGE,
            )

    # Closed at once after an error, so that a partial row index is deleted.
    with closing(units):
        return pack(bundles(), keep), names
