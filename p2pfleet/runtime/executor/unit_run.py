"""Run one unit in the local sandbox on request, as a volunteer would.

The core is not involved: there is no claim, vote or change of reputation. The run ignores slots,
pauses and the CPU share, since the owner asked for it.
"""

import math
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from p2pfleet.core.errors import Malformed, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import Digest, JobId, cid_from_sha256, cid_sha256, peer_text
from p2pfleet.core.model.job import BlobRef, Limits, MembersTable, PrivateTable, RunOptions
from p2pfleet.core.model.memory import as_held
from p2pfleet.core.rules.admission import beyond
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.volunteer.volunteer import RELEASED_FAULTS
from p2pfleet.core.wire.batches import decode_batch, decode_inputs
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate, Manifest
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.tables import options_of
from p2pfleet.core.wire.tensors import Tensor, decode_bundle, digest_of
from p2pfleet.ports.bulk import BlobNotFound, Packs
from p2pfleet.ports.replies.sandbox import LimitView, TensorView, UnitRun
from p2pfleet.ports.sandbox import ExecutionFault, Sandbox
from p2pfleet.ports.store import Store
from p2pfleet.runtime.crypto.private_jobs import UnitCipher
from p2pfleet.runtime.executor.comparison import flat
from p2pfleet.runtime.executor.executor import checked_table
from p2pfleet.runtime.executor.inputs import Inputs
from p2pfleet.runtime.executor.unit_keys import SecretOf, own_cipher
from p2pfleet.runtime.views.machine import sandbox_view

UNIT_RUN = JobId(b"unit run")
"""The owner of the pins of all runs, so that the next run releases what a killed node pinned."""

FIRST_VALUES = 8

FetchBlob = Callable[[BlobRef], Awaitable[None]]
"""Downloads a range to disk and pins it. Raises BlobNotFound, P2pfleetError."""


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
) -> UnitRun:
    """Run item ``number`` of ``job``, and return a JSON-compatible report.

    A failed execution raises nothing: ``fault`` describes it, and ``volunteer`` says whether a
    volunteer ``votes``, ``fails`` the unit or ``releases`` it to others.

    Args:
        consent: What the node may run.
        own: Whether this node published the job.
        decided: Returns a unit's locally known state and its certified digest.
        secret_of: Derives the secret of an encrypted own job.

    Raises:
        P2pfleetError: The item does not exist, a blob is unavailable, or the sandbox is too weak
            for the job.
    """
    _check_may_run(consent, manifest, own)
    if not sandbox.executes:
        raise P2pfleetError(
            "On this system, a stranger's model runs only in a browser, as a volunteer's work.",
            suggest(
                "Run this on Linux, or, if you trust the job's publisher with your files, use "
                "'{}' or trusted_publishers in node.toml.",
                "work trust",
            ),
        )
    model, data, cipher, options = await _blobs(job, manifest, number, packs, fetch, secret_of)
    state, certified = await decided(options.unit_of(number))
    if options.batch:
        if certified is not None:
            state, certified = await trio.to_thread.run_sync(
                _certified_item, packs, certified, state, cipher, options, number
            )
        cipher = None  # only whole batches are encrypted
    held = as_held(manifest.limits, consent.accepts_from(manifest.publisher))
    report: UnitRun = {
        "job": job.hex(),
        "name": manifest.name,
        "publisher": peer_text(manifest.publisher),
        "unit": number,
        "batch": options.unit_of(number) if options.batch else None,
        "sandbox": sandbox_view(sandbox.report),
        "beyond": beyond(held, consent.most),
        "limits": limits_view(held, consent.most),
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
            report["model"]["admitted"] = False
            await child.load()
            report["model"]["admitted"] = True
            execution = await child.execute(data)
        finally:
            child.kill()
    except ExecutionFault as fault:
        if report["model"]["admitted"] is False:
            report["model"]["reason"] = f"{fault.kind}: {fault.reason}"
        report["fault"] = {"kind": fault.kind, "reason": fault.reason}
        report["volunteer"] = "releases" if fault.kind in RELEASED_FAULTS else "fails"
        return report
    voted = execution.outputs if cipher is None else cipher.encrypt("output", execution.outputs)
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
    packs: Packs,
    batch: Digest,
    state: str,
    cipher: UnitCipher | None,
    options: RunOptions,
    item: int,
) -> tuple[str, Digest | None]:
    """Return an item's state and digest by its batch's certified output, if that is here."""
    span = options.items_of(options.unit_of(item))
    try:
        data = packs.read(cid_from_sha256(batch))
        items = decode_batch(data if cipher is None else cipher.decrypt("output", data), len(span))
    except KeyError, Malformed:
        return state, None
    found = items[item - span.start]
    if isinstance(found, str):
        return "failed" if state == "settled" else state, None
    return state, digest_of(found)


def _check_may_run(consent: Consent, manifest: Manifest, own: bool) -> None:
    """Apply a volunteer's safety rules to another publisher's job; own jobs are exempt."""
    if own:
        return
    if why := consent.unsafe(manifest.publisher):
        raise P2pfleetError(f"{why[:1].upper()}{why[1:]}.", suggest("`{}` says more.", "status"))


def decided_unit(store: Store, job: JobId, number: int) -> tuple[str, Digest | None]:
    """Read a unit's state and certified digest from the store. Blocks."""
    for _, state, detail in store.units_among(job, [number]):
        if state == "failed" or not detail:
            return state, None
        certificate: Certificate = decode(detail, Certificate, MAX_FRAME_BYTES)
        return state, certificate.digest
    return "open", None


def limits_view(asked: Limits, most: Limits) -> dict[str, LimitView]:
    """List each limit as the job asks for it, as the owner grants it, and as it applies."""

    def row(job: int, owner: int, unit: int) -> LimitView:
        return {"job": job / unit, "owner": owner / unit, "applied": min(job, owner) / unit}

    return {
        "memory_mb": row(asked.memory_mb << 20, most.memory_bytes, 2**20),
        "cpu_s": row(asked.cpu_ms, most.cpu_ms, 1000),
        "output_mb": row(asked.output_bytes, most.output_bytes, 2**20),
    }


async def _blobs(
    job: JobId,
    manifest: Manifest,
    number: int,
    packs: Packs,
    fetch: FetchBlob,
    secret_of: SecretOf | None,
) -> tuple[bytes, bytes, UnitCipher | None, RunOptions]:
    """Fetch the model and the item's input; also return the unit's cipher and the options."""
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
                suggest("See `{}`.", f"job show {job.hex()[:12]}"),
            )
        cipher = None
        if secret_of is None and isinstance(units, PrivateTable | MembersTable):
            raise usage_error(
                "The job's inputs are encrypted, and only its publisher can look at one.",
                "A volunteer reads a unit only while it has a claim on the unit.",
            )
        if secret_of is not None and (lock := own_cipher(type(units), manifest.salt, secret_of)):
            cipher = lock.unit(unit)
        what = "model"
        for ref in (model, *(blob.ref for blob in options.weights)):
            await fetch(ref)
        data = await trio.to_thread.run_sync(packs.read, manifest.model)
        what = f"input of unit {number}"
        inputs = Inputs(job, units, packs, lambda _, ref, __: fetch(ref))
        found = await inputs.fetch(unit, ())
        if cipher is not None:
            found = cipher.decrypt("input", found)
        if options.batch:
            span = options.items_of(unit)
            found = decode_inputs(found, len(span))[number - span.start]
        return data, found, cipher, options
    except BlobNotFound as error:
        if what.startswith("input") and secret_of is None:
            raise P2pfleetError(
                f"The {what} is not stored here, and other nodes serve it only to a volunteer that "
                "has claimed the unit.",
                "Run this on the publisher's machine.",
            ) from error
        raise P2pfleetError(
            f"The {what} is not stored here and cannot be fetched: {error}.",
            suggest(
                "If the job still runs, try again when its publisher is connected (`{}`).",
                "peers",
            ),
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


def _tensors(bundle: bytes) -> list[TensorView]:
    """Describe a bundle's tensors, with their first values.

    A malformed input gives an empty list; the child then reports what is wrong with it.
    """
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
    """Return the first elements, with NaN and infinities as strings, which JSON needs."""
    return [
        str(value) if isinstance(value, float) and not math.isfinite(value) else value
        for value in flat(tensor)[:FIRST_VALUES].tolist()
    ]
