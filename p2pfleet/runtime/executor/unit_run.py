"""Run one unit in the local sandbox on request, as a volunteer would.

The core is not involved: there is no claim, vote or change of reputation. The run ignores slots,
pauses and the CPU share, since the owner asked for it.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from p2pfleet.core.errors import Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import Digest, JobId, cid_from_sha256, cid_sha256, peer_text
from p2pfleet.core.model.job import BlobRef, Limits, PrivateTable, RunOptions
from p2pfleet.core.rules.admission import beyond
from p2pfleet.core.rules.consent import refused
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.volunteer.volunteer import RELEASED_FAULTS
from p2pfleet.core.wire.batches import decode_batch, decode_inputs
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate, Manifest
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.tables import options_of
from p2pfleet.core.wire.tensors import ITEM_BYTES, Tensor, decode_bundle, digest_of
from p2pfleet.ports.bulk import BlobNotFound, Packs
from p2pfleet.ports.sandbox import ExecutionFault, Sandbox
from p2pfleet.ports.store import Store
from p2pfleet.runtime.crypto.private_jobs import JobCipher, UnitCipher
from p2pfleet.runtime.executor.executor import checked_table
from p2pfleet.runtime.executor.inputs import Inputs
from p2pfleet.runtime.executor.unit_keys import SecretOf
from p2pfleet.runtime.views import sandbox_view

UNIT_RUN = JobId(b"unit run")
"""For whom blobs are pinned during a run. One name for all of them, so that what a killed node left
pinned is let go after the next run."""

FIRST_VALUES = 8
_FORMATS = {
    "bool": "?", "int8": "b", "int16": "h", "int32": "i", "int64": "q", "uint8": "B",
    "uint16": "H", "uint32": "I", "uint64": "Q", "float16": "e", "float32": "f", "float64": "d",
}  # fmt: skip

FetchBlob = Callable[[BlobRef], Awaitable[None]]
"""Has a range durably here and keeps it here. Raises BlobNotFound, P2pfleetError."""


async def run_unit(
    job: JobId,
    manifest: Manifest,
    number: int,
    *,
    packs: Packs,
    sandbox: Sandbox,
    fetch: FetchBlob,
    consent: Consent,
    own: bool,
    decided: Callable[[int], Awaitable[tuple[str, Digest | None]]],
    secret_of: SecretOf | None,
) -> dict[str, Any]:
    """Run item ``number`` of ``job``; returns everything that is to be seen, for JSON.

    ``consent`` says what the node may run, ``own`` whether it publishes the job; ``decided`` gives
    a protocol unit's state, as far as it is known here, and the digest that was certified;
    ``secret_of`` makes the secret of one's own private job. A unit that cannot
    be run is no error: ``fault`` tells it, and ``volunteer`` what a volunteer would do about it
    (it ``votes``, ``fails`` the unit, or ``releases`` it to others). Raises :class:`P2pfleetError`
    when there is no such unit, a blob cannot be had, or the sandbox is too weak for the job.
    """
    _check_may_run(consent, manifest, own)
    model, data, lock, options = await _blobs(job, manifest, number, packs, fetch, secret_of)
    state, certified = await decided(options.unit_of(number))
    if options.batch:
        if certified is not None:
            state, certified = await trio.to_thread.run_sync(
                _certified_item, packs, certified, state, lock, options, number
            )
        lock = None  # only whole batches are encrypted
    report: dict[str, Any] = {
        "job": job.hex(),
        "name": manifest.name,
        "publisher": peer_text(manifest.publisher),
        "unit": number,
        "batch": options.unit_of(number) if options.batch else None,
        "sandbox": sandbox_view(sandbox.report),
        "beyond": beyond(manifest.limits, consent.most),
        "limits": limits_view(manifest.limits, consent.most),
        "model": {
            "bytes": manifest.model_bytes + options.weights_bytes,
            "admitted": None,
            "reason": "",
        },
        "inputs": [],
        "outputs": [],
        "digest": None,
        "output_bytes": None,
        "cpu_ms": None,
        "wall_ms": None,
        "fault": None,
        "volunteer": "votes",
        "state": state,
        "certified_digest": None if certified is None else certified.hex(),
        "agrees": None,
    }
    report["inputs"] = await trio.to_thread.run_sync(_tensors, data)
    try:
        child = await sandbox.start(model, manifest.limits, options)
        try:
            await _load(child.load, report)
            execution = await child.execute(data)
        finally:
            child.kill()
    except ExecutionFault as fault:
        report["fault"] = {"kind": fault.kind, "reason": fault.reason}
        report["volunteer"] = "releases" if fault.kind in RELEASED_FAULTS else "fails"
        return report
    voted = execution.outputs if lock is None else lock.seal("output", execution.outputs)
    digest = digest_of(voted)
    report["outputs"] = await trio.to_thread.run_sync(_tensors, execution.outputs)
    report["output_bytes"] = len(voted)
    report["digest"] = digest.hex()
    report["cpu_ms"] = execution.cpu_ms
    report["wall_ms"] = execution.wall_ms
    if certified is not None:
        report["agrees"] = digest == certified
    return report


def _certified_item(
    packs: Packs, batch: Digest, state: str, lock: UnitCipher | None, options: RunOptions, item: int
) -> tuple[str, Digest | None]:
    """Return an item's state and digest by its batch's certified output, if that is here."""
    span = options.items_of(options.unit_of(item))
    try:
        data = packs.read(cid_from_sha256(batch))
        items = decode_batch(data if lock is None else lock.open("output", data), len(span))
    except (KeyError, Malformed):
        return state, None
    found = items[item - span.start]
    if isinstance(found, str):
        return "failed" if state == "settled" else state, None
    return state, digest_of(found)


def _check_may_run(consent: Consent, manifest: Manifest, own: bool) -> None:
    """What is too dangerous for a volunteer is so for a curious owner, too; one's own is not."""
    if own:
        return
    requirement = consent.requirement
    why = refused(
        consent.capability,
        None if requirement is None else requirement.requirement.onnxruntime,
        manifest.publisher in consent.trusted,
    )
    if why:
        raise P2pfleetError(
            f"{why[:1].upper()}{why[1:]}.", "`p2pfleet status` says more about the sandbox."
        )


def decided_unit(store: Store, job: JobId, number: int) -> tuple[str, Digest | None]:
    """State and certified digest of a unit as the ledger has them. Blocks; call it in a thread."""
    for _, state, detail in store.units_among(job, [number]):
        if state == "failed" or not detail:
            return state, None
        certificate: Certificate = decode(detail, Certificate, MAX_FRAME_BYTES)
        return state, certificate.digest
    return "open", None


def limits_view(asked: Limits, most: Limits) -> dict[str, dict[str, float]]:
    """What the job asks for, what the owner grants, and what applies: MiB, seconds, MiB."""

    def row(job: int, owner: int, unit: int) -> dict[str, float]:
        return {"job": job / unit, "owner": owner / unit, "applied": min(job, owner) / unit}

    return {
        "memory_mb": row(asked.memory_bytes, most.memory_bytes, 2**20),
        "cpu_s": row(asked.cpu_ms, most.cpu_ms, 1000),
        "output_mb": row(asked.output_bytes, most.output_bytes, 2**20),
    }


async def _load(load: Callable[[], Awaitable[None]], report: dict[str, Any]) -> None:
    try:
        await load()
    except ExecutionFault as fault:
        report["model"].update(admitted=False, reason=f"{fault.kind}: {fault.reason}")
        raise
    report["model"]["admitted"] = True


async def _blobs(
    job: JobId,
    manifest: Manifest,
    number: int,
    packs: Packs,
    fetch: FetchBlob,
    secret_of: SecretOf | None,
) -> tuple[bytes, bytes, UnitCipher | None, RunOptions]:
    """The model, the item's input bundle, the lock of a private job's unit, and the options."""
    table = BlobRef(manifest.table, 0, manifest.table_bytes, cid_sha256(manifest.table))
    model = BlobRef(manifest.model, 0, manifest.model_bytes, cid_sha256(manifest.model))
    what = "unit table"
    try:
        await fetch(table)
        raw = await trio.to_thread.run_sync(packs.read, manifest.table)
        units = await trio.to_thread.run_sync(checked_table, raw, manifest)
        options = options_of(units)
        count, unit = options.items or manifest.units, options.unit_of(number)
        if not 0 <= number < count:
            raise usage_error(
                f"The job has no unit {number}: they are numbered from 0 to {count - 1}.",
                f"See `p2pfleet job show {job.hex()[:12]}`.",
            )
        lock = None
        if isinstance(units, PrivateTable):
            if secret_of is None:
                raise usage_error(
                    "The job is private: its inputs are encrypted, and only its publisher can look "
                    "at one.",
                    "A volunteer gets a unit's key only while it has a claim on the unit.",
                )
            lock = JobCipher(secret_of(manifest.salt), manifest.salt).unit(unit)
        what = "model"
        for ref in (model, *(blob.ref for blob in options.weights)):
            await fetch(ref)
        data = await trio.to_thread.run_sync(packs.read, manifest.model)
        what = f"input of unit {number}"
        inputs = Inputs(job, units, packs, lambda _, ref, __: fetch(ref))
        found = await inputs.fetch(unit, ())
        if lock is not None:
            found = lock.open("input", found)
        if options.batch:
            span = options.items_of(unit)
            found = decode_inputs(found, len(span))[number - span.start]
        return data, found, lock, options
    except BlobNotFound as error:
        raise P2pfleetError(
            f"The {what} is not stored here and cannot be fetched: {error}.",
            "Try again when the publisher or a volunteer of the job is connected "
            "(`p2pfleet peers`).",
        ) from error
    except KeyError as error:
        raise P2pfleetError(
            f"The {what} was evicted to stay within the disk quota.",
            "Try again to fetch it. If this recurs, raise disk_mb.",
        ) from error
    except Malformed as error:
        raise P2pfleetError(
            f"The job is damaged: {error}.", "Volunteers refuse it as well; tell its publisher."
        ) from error


def _tensors(bundle: bytes) -> list[dict[str, Any]]:
    """What is in a bundle, with the first values of each tensor. A publisher's inputs may not even
    be a bundle; then there is nothing to show, and the child says what is wrong with them."""
    try:
        tensors = decode_bundle(bundle, len(bundle))
    except Malformed:
        return []
    return [
        {
            "name": tensor.name,
            "dtype": tensor.dtype,
            "shape": list(tensor.shape),
            "bytes": len(tensor.data),
            "first": _first_values(tensor),
        }
        for tensor in tensors
    ]


def _first_values(tensor: Tensor) -> list[Any]:
    """Numbers, and in words those that JSON has no number for."""
    size = ITEM_BYTES[tensor.dtype]
    count = min(FIRST_VALUES, len(tensor.data) // size)
    values = struct.unpack(f"<{count}{_FORMATS[tensor.dtype]}", tensor.data[: count * size])
    return [
        str(value) if isinstance(value, float) and not math.isfinite(value) else value
        for value in values
    ]
