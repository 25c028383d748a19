"""Turn a model and input files into a manifest whose blobs are stored durably.

The model is loaded in the publisher's sandbox so that errors surface at once. Inputs are checked
against its signature and packed as they are read. Then the first unit is measured and tested
(``conditioning``), and the ``ringers`` are computed.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

import msgspec
import trio

from p2pfleet.adapters.inputs import parse_split, units_from_files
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
from p2pfleet.jobs.submit.effort import effort_of, too_little
from p2pfleet.jobs.submit.fingerprint import Fingerprint, SameJob
from p2pfleet.jobs.submit.input_files import input_files
from p2pfleet.jobs.submit.packing import pack, parted
from p2pfleet.jobs.submit.quantisation import quantisation_notes
from p2pfleet.jobs.submit.request import check_seconds
from p2pfleet.jobs.submit.ringers import Bench
from p2pfleet.jobs.submit.sizing import measures, sized, small_units
from p2pfleet.jobs.submit.submission import (
    SubmitRequest,
    audit_ppm,
    check_bounds,
    check_ringers,
    chosen_of,
    comparison_of,
    delegate_of,
    limits_of,
    shards_of,
    shortage,
    stop_of,
    told,
    window_ms,
)
from p2pfleet.jobs.submit.trial import (
    exact_floats,
    findings,
    load_own,
    ringers_of,
    run_first,
    unconfined,
)
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.sandbox import Execution, ModelSignature, Sandbox, SandboxJob
from p2pfleet.runtime.crypto.private_jobs import JobCipher, sealed_length
from p2pfleet.runtime.executor.unit_keys import SecretOf

__all__ = ["Draft", "Pin", "SubmitRequest", "prepare", "read_signature"]

MAX_MODEL_BYTES = 2 * 2**30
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
    is how these were cut. ``first`` is what the first unit took here.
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
) -> Draft:
    """Read and check everything, and keep it. ``pin`` protects blobs as they are written.

    ``secret_of`` makes the secret of a private job, whose inputs are written down encrypted only.
    ``crowd`` tells, when the units are known, how many volunteers there seem to be; ``snapshot`` is
    the hash of the publisher's trust snapshot for the request's class of models. Raises
    :class:`P2pfleetError` for whatever is wrong with the request, the model or an input, and
    :class:`SameJob` if its fingerprint is that of an ``unfinished`` job.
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
    model, child = await _load(request.model, limits, sandbox)
    salt, keep = secrets.token_bytes(16), partial(_keep, packs, pin=pin)
    lock = JobCipher(secret_of(salt), salt) if request.private else None
    bench = Bench(child, partial(sandbox.load, model, limits))
    sizes: tuple[str, ...] = ()
    try:
        if measures(request):
            found = await sized(request, bench, child.signature)
            request = msgspec.structs.replace(request, split=found.split)
            sizes = (found.note,)
        model_cid = await trio.to_thread.run_sync(_keep, packs, model, pin)
        marks = Fingerprint()
        table, names, first = await trio.to_thread.run_sync(
            _pack_inputs, request, child.signature, packs, pin, lock, marks
        )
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
        raw_table = encode(table)
        if len(raw_table) > MAX_TABLE_BYTES:
            raise P2pfleetError(
                f"The job has {len(table.units)} units, too many for one unit table.",
                "Make larger units with --split AXIS:SIZE, or publish several jobs.",
            )
        tried = await run_first(bench.child, first, names[0])
        comparison, misplaced = await trio.to_thread.run_sync(
            comparison_of, request, tried.conditioning.first.outputs, child.signature
        )
        trial = findings(
            tried, floats_exact=exact_floats(comparison, child.signature), strict=request.strict
        )
        sizes += small_units(request, len(table.units), tried.conditioning.first.cpu_ms)
        ringers, more = await ringers_of(
            request, bench, packs, table, names, tried.conditioning, keep, lock
        )
    finally:
        bench.kill()
    quantised = await trio.to_thread.run_sync(quantisation_notes, model)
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
        limits=limits,
        comparison=comparison,
        stop=stop,
        shards=shards,
        lease_ms=round(request.lease_s * 1000),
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
        (*unconfined(sandbox.report), *early, *misplaced, *trial.warnings, *more.warnings),
        (*sizes, *_private_notes(request), *quantised, *trial.notes, *more.notes),
        ringers.ringers,
        ringers.secret if ringers.ringers else b"",
        table,
        fingerprint,
        marks.inputs,
        request.split,
        tried.conditioning.first,
    )


async def read_signature(model: str, limits: Limits, sandbox: Sandbox) -> ModelSignature:
    """What the model in the file ``model`` takes and gives, by the rules that volunteers apply.

    Raises :class:`P2pfleetError` if they would not run it within ``limits``.
    """
    _, child = await _load(model, limits, sandbox)
    try:
        return child.signature
    finally:
        child.kill()


async def _load(path: str, limits: Limits, sandbox: Sandbox) -> tuple[bytes, SandboxJob]:
    model = await trio.to_thread.run_sync(_read_model, Path(path))
    if len(model) > limits.memory_bytes:
        raise P2pfleetError(
            f"The model is {len(model) / 2**20:.0f} MiB; the memory limit per unit is "
            f"{limits.memory_bytes // 2**20} MiB.",
            "Raise --memory-mb; a running model needs more memory than its file size.",
            ExitCode.USAGE,
        )
    return model, await load_own(model, limits, sandbox, path)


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


def _read_model(path: Path) -> bytes:
    try:
        size = path.stat().st_size
        if size > MAX_MODEL_BYTES:
            raise P2pfleetError(
                f"The model {path} is {size / 2**30:.1f} GiB; the limit for an ONNX file is 2 GiB.",
                "Use a smaller model.",
            )
        return path.read_bytes()
    except OSError as error:
        raise P2pfleetError(
            f"The model {path} cannot be read: {error.strerror or error}.",
            "Check the path.",
            ExitCode.USAGE,
        ) from error


def _keep(packs: Packs, data: bytes, pin: Pin) -> Cid:
    pin([cid_of(data)])
    return packs.add(data)


def _pack_inputs(
    request: SubmitRequest,
    signature: ModelSignature,
    packs: Packs,
    pin: Pin,
    lock: JobCipher | None,
    marks: Fingerprint,
) -> tuple[UnitTable, list[str], bytes]:
    """The table, the names of the units, and the input of the first, which is readable here.

    ``lock`` encrypts the inputs on their way into packs; ``marks`` sees them as they are.
    """
    split = None if request.split is None else parse_split(request.split)
    names: list[str] = []
    chosen = frozenset(request.units)
    first = b""

    def bundles() -> Iterator[bytes]:
        nonlocal first
        paths = input_files(map(Path, request.inputs))
        for place, (name, bundle) in enumerate(units_from_files(paths, signature, split)):
            marks.add(name, bundle)
            if chosen and place not in chosen:
                continue
            size = len(bundle) if lock is None else sealed_length(len(bundle))
            if size > request.memory_mb * 2**20:
                raise P2pfleetError(
                    f"The input {name} is {size / 2**20:.0f} MiB; the memory limit per unit is "
                    f"{request.memory_mb} MiB.",
                    "Make smaller units with --split AXIS:SIZE, or raise --memory-mb.",
                    ExitCode.USAGE,
                )
            if not names:
                first = bundle
            names.append(name)
            assert len(names) <= MAX_UNITS
            number = len(names) - 1
            yield bundle if lock is None else lock.unit(number).seal("input", bundle)
        if not names:
            raise P2pfleetError(
                "There are no inputs, so there is nothing to compute.",
                "Name at least one file.",
                ExitCode.USAGE,
            )

    table = pack(bundles(), partial(_keep, packs, pin=pin))
    return table, names, first
