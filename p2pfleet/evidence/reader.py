"""Read an untrusted results folder, parsing strictly and checking every signature.

Problems are collected so that they can be reported together; :class:`P2pfleetError` is raised only
if the folder cannot be read as results at all. ``verify`` checks the certificates.
"""

import errno
import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, Reject, usage_error
from p2pfleet.core.model.ids import Digest, FrameHash, JobId, PeerId, cid_of, sha256
from p2pfleet.core.model.network import NetworkParameters, NetworkTerms, network_terms
from p2pfleet.core.model.puzzle import fits
from p2pfleet.core.rules.admission import judge_frame
from p2pfleet.core.wire.batches import MAX_FAILURE_BYTES, MAX_RECORD_BYTES, Item
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.names import MAX_TABLE_BYTES
from p2pfleet.core.wire.tables import decode_table, options_of
from p2pfleet.core.wire.verified import (
    VerifiedFrame,
    VerifiedManifest,
    VerifiedSnapshot,
)
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.evidence.writer import (
    BATCH_FORMAT,
    BATCH_HASHED,
    CERTIFICATES,
    COPY_FORMAT,
    FAILURES,
    FRAMES,
    HASHED,
    MANIFEST,
    REPORT,
    RETRY,
    ROWS_FORMAT,
    SIGNATURE,
    SNAPSHOTS,
    TABLE,
    UNSIGNED_FORMAT,
    BatchLine,
    FailureLine,
    FrameLine,
    NetworkText,
    SealedText,
    SignatureText,
    SnapshotLine,
    UnitLine,
    malformed_path,
)
from p2pfleet.publishing.records.output_names import MAX_REPORT_BYTES
from p2pfleet.runtime.crypto.signing import open_sealed, signed_results
from p2pfleet.tables.outputs.misfits import MALFORMED

PROBLEMS_MAX = 100
MAX_LINE_BYTES = 256 * 1024


class Problems:
    """Collects the first hundred problems of a folder."""

    def __init__(self) -> None:
        self.found: list[str] = []

    def add(self, text: str) -> None:
        """Record a problem."""
        if len(self.found) < PROBLEMS_MAX:
            self.found.append(text)


class Report(msgspec.Struct, frozen=True):
    """A folder's report.json: its bytes, and its fields. Both are empty if it is unreadable."""

    data: bytes
    fields: dict[str, Any]

    @property
    def format(self) -> int:
        """The folder's format version."""
        return int(self.fields.get("format", UNSIGNED_FORMAT))

    @property
    def batched(self) -> bool:
        """Whether the folder has the files of a job in batches."""
        return self.format == BATCH_FORMAT or (
            self.format >= ROWS_FORMAT and "batch" in self.fields
        )

    @property
    def hashed(self) -> tuple[str, ...]:
        """The files whose hashes it must have."""
        return BATCH_HASHED if self.batched else HASHED

    @property
    def line(self) -> type[UnitLine]:
        """The type of the lines in certificates.jsonl."""
        return BatchLine if self.batched else UnitLine


def read_report(folder: Path) -> Report:
    """Read report.json. Raises :class:`P2pfleetError` if its format is newer than ours."""
    try:
        data = read_bounded(folder / REPORT, MAX_REPORT_BYTES)
        fields = msgspec.json.decode(data, type=dict[str, Any])
    except OSError, msgspec.MsgspecError, ValueError, RecursionError:
        return Report(b"", {})
    version = fields.get("format", UNSIGNED_FORMAT)
    if type(version) is not int or version < UNSIGNED_FORMAT:
        return Report(b"", {})
    if version > COPY_FORMAT:
        raise newer_format(folder, version, COPY_FORMAT)
    return Report(data, fields)


def newer_format(path: Path, version: int, known: int) -> P2pfleetError:
    """Return the error for a results folder or an HTML report from a later p2pfleet."""
    return P2pfleetError(
        f"{path} was written by a newer p2pfleet (it has format {version}; this p2pfleet reads "
        f"formats up to {known}).",
        "Upgrade p2pfleet, then run the command again.",
        ExitCode.DAMAGED,
    )


def check_signature(
    folder: Path, publisher: PeerId, job: JobId, report: Report, problems: Problems
) -> bool:
    """Return whether the publisher signed the report. Only format 1 may lack a signature."""
    if report.format == UNSIGNED_FORMAT and not os.path.lexists(folder / SIGNATURE):
        return False
    try:
        data = read_bounded(folder / SIGNATURE, MAX_LINE_BYTES)
        signature = _strict(data.removesuffix(b"\n"), SignatureText).signature
    except OSError, Malformed:
        problems.add(f"{SIGNATURE} is missing or damaged: get the results again")
        return False
    if not signed_results(publisher, job, report.data, signature):
        problems.add(f"{REPORT} is not the report that the publisher signed: get the results again")
        return False
    return True


def signed_retry(folder: Path, publisher: PeerId, *jobs: JobId) -> str | None:
    """Return the SHA-256 of ``retry/report.json`` if ``publisher`` signed it to retry ``jobs``.

    This also finds a retry that was written earlier and whose job has been removed since.
    """
    try:
        again, report = read_manifest(folder / RETRY).job, read_report(folder / RETRY)
    except P2pfleetError:
        return None
    if not check_signature(folder / RETRY, publisher, again, report, Problems()):
        return None
    retry_of = report.fields.get("retry_of") or {}
    return sha256(report.data).hex() if retry_of.get("job") in [one.hex() for one in jobs] else None


def check_retry(folder: Path, report: Report, problems: Problems) -> None:
    """Check that ``retry/`` has the report that the signed ``report`` names, or is absent."""
    named = report.fields.get("retry_report")
    if named is None:
        if os.path.lexists(folder / RETRY):
            problems.add(f"{RETRY}/ is not part of what the publisher signed: remove it")
    elif sha256(read_report(folder / RETRY).data).hex() != named:
        problems.add(
            f"{RETRY}/ is missing or not the one that the publisher signed: get the results again"
        )


def read_manifest(folder: Path) -> VerifiedManifest:
    """Read the signed manifest. Raises :class:`P2pfleetError` if there is no valid one."""
    try:
        data = read_bounded(folder / MANIFEST, MAX_LINE_BYTES)
    except OSError as error:
        raise usage_error(
            f"{folder} is not a results folder: {MANIFEST} cannot be read "
            f"({error.strerror or error}).",
            "Name the folder that `p2pfleet submit --output` or `job results` wrote.",
        ) from error
    try:
        text = _strict(data.removesuffix(b"\n"), SealedText)
        verified = open_sealed(text.sealed())
    except Malformed as error:
        raise P2pfleetError(
            f"{folder / MANIFEST} is invalid: {error}.",
            "The folder was changed or damaged; get the results again.",
        ) from error
    if not isinstance(verified, VerifiedManifest):
        raise P2pfleetError(f"{folder / MANIFEST} is not a manifest.", "Get the results again.")
    return verified


def read_trust(path: Path) -> VerifiedSnapshot:
    """Read the trust snapshot that a verifier chose: one sealed snapshot in JSON, or the first
    line of a ``snapshots.jsonl``. Raises :class:`P2pfleetError`."""
    try:
        with path.open("rb") as file:
            data = file.readline(MAX_LINE_BYTES + 1).removesuffix(b"\n")
        if len(data) > MAX_LINE_BYTES:
            raise OSError(errno.EFBIG, "it is too large")
    except OSError as error:
        raise usage_error(
            f"The trust snapshot {path} cannot be read: {error.strerror or error}.",
            "Name a file that holds a signed trust snapshot as JSON.",
        ) from error
    try:
        try:
            text = _strict(data, SnapshotLine).snapshot
        except Malformed:
            text = _strict(data, SealedText)
        verified = open_sealed(text.sealed())
        if not isinstance(verified, VerifiedSnapshot):
            raise Malformed("it is a different kind of signed message")
    except Malformed as error:
        raise usage_error(
            f"{path} is not a signed trust snapshot: {error}.",
            "Use a line from a results folder's snapshots.jsonl.",
        ) from error
    return verified


def check_files(
    folder: Path, manifest: VerifiedManifest, problems: Problems, read: Report
) -> NetworkTerms:
    """Check the report's file hashes and network parameters; return the network's terms."""
    unknown = NetworkTerms(manifest.manifest.network)
    report = read.fields
    try:
        hashes = dict(report["files"])
    except KeyError, TypeError, ValueError:
        problems.add(f"{REPORT} is missing or damaged")
        return unknown
    for name in read.hashed:
        try:
            with (folder / name).open("rb") as file:
                actual = hashlib.file_digest(file, "sha256").hexdigest()
        except OSError:
            problems.add(f"{name} is missing")
            continue
        keyless = report.get("certificates_without_keys") if name == CERTIFICATES else None
        if actual not in (hashes.get(name), keyless):
            problems.add(f"{name} is not the file that {REPORT} was written for")
    try:
        parameters: NetworkParameters = msgspec.convert(
            report.get("network"), NetworkText
        ).parameters()
    except msgspec.ValidationError, Malformed, AttributeError:
        problems.add(f"{REPORT} lacks valid network parameters")
        return unknown
    terms = network_terms(parameters)
    if terms.id != unknown.id and parameters.owner and "closed" not in report["network"]:
        # Releases 0.1.0 and 0.2.0 leave the field out. The manifest's network id confirms it.
        terms = network_terms(msgspec.structs.replace(parameters, closed=True))
    if terms.id != manifest.manifest.network:
        problems.add(f"the network in {REPORT} is not the one that the manifest names")
        return unknown
    if not fits(terms, manifest.manifest.publisher):
        problems.add("the publisher's key does not fit the network")
    return terms


def read_batching(
    folder: Path, manifest: Manifest, report: Report, problems: Problems
) -> Batching | None:
    """Return how the job is batched, by the table that its manifest names; ``None`` if invalid."""
    if not report.batched:
        return Batching(manifest.units)
    try:
        data = read_bounded(folder / TABLE, MAX_TABLE_BYTES)
        if cid_of(data) != manifest.table:
            raise Malformed("it is not the table that the manifest names")
        batching = Batching.of(options_of(decode_table(data)), manifest)
        if not batching.size or report.fields.get("batch") != batching.size:
            raise Malformed(f"it does not have the batches that {REPORT} states")
    except (OSError, Malformed) as error:
        problems.add(f"{TABLE} is invalid: {error}")
        return None
    return batching


def read_failures(folder: Path, batching: Batching, problems: Problems) -> dict[int, str]:
    """Return the reasons of the items that failed within their batches."""
    failures: dict[int, str] = {}
    last = -1
    for number, line in lines(folder / FAILURES, FailureLine, problems) if batching.size else ():
        reason = line.reason
        if not last < line.unit < batching.items:
            problems.add(f"{FAILURES} line {number}: no such unit, or it is out of order")
        elif not (
            0 < len(reason) <= MAX_FAILURE_BYTES and reason.isascii() and reason.isprintable()
        ):
            problems.add(f"{FAILURES} line {number}: a batch cannot hold this reason")
        else:
            last, failures[line.unit] = line.unit, reason
    return failures


def read_failed_record(folder: Path, item: int, reason: str) -> Item:
    """Return a failed item's record in its batch: the bytes of a malformed one, or ``reason``."""
    path = malformed_path(folder, item)
    if reason.startswith(f"{MALFORMED}: ") and path.is_file():
        with suppress(OSError):  # the batch then has another digest
            return read_bounded(path, min(path.stat().st_size, MAX_RECORD_BYTES))
    return reason


def read_frames(
    folder: Path, manifest: VerifiedManifest, terms: NetworkTerms, problems: Problems
) -> dict[FrameHash, VerifiedFrame]:
    """Return, by hash, the frames that are signed, of this job, and acceptable to every node."""
    frames: dict[FrameHash, VerifiedFrame] = {}
    for number, line in lines(folder / FRAMES, FrameLine, problems):
        where = f"{FRAMES} line {number}"
        try:
            verified = open_sealed(line.frame.sealed())
        except Malformed as error:
            problems.add(f"{where}: {error}")
            continue
        if not isinstance(verified, VerifiedFrame) or verified.hash.hex() != line.hash:
            problems.add(f"{where}: the frame does not match its hash")
        elif verified.hash in frames:
            problems.add(f"{where}: the frame is listed twice")
        elif verified.frame.job != manifest.job:
            problems.add(f"{where}: the frame belongs to another job")
        elif isinstance(verdict := judge_frame(verified.frame, manifest.manifest, terms), Reject):
            problems.add(f"{where}: {verdict.reason}")
        else:
            frames[verified.hash] = verified
    return frames


def read_snapshots(folder: Path, problems: Problems) -> dict[Digest, VerifiedSnapshot]:
    """Return, by hash, the trust snapshots whose signatures are valid."""
    snapshots: dict[Digest, VerifiedSnapshot] = {}
    for number, line in lines(folder / SNAPSHOTS, SnapshotLine, problems):
        where = f"{SNAPSHOTS} line {number}"
        try:
            verified = open_sealed(line.snapshot.sealed())
        except Malformed as error:
            problems.add(f"{where}: {error}")
            continue
        if not isinstance(verified, VerifiedSnapshot) or verified.hash.hex() != line.hash:
            problems.add(f"{where}: the trust snapshot does not match its hash")
        elif verified.hash in snapshots:
            problems.add(f"{where}: the trust snapshot is listed twice")
        else:
            snapshots[verified.hash] = verified
    return snapshots


def lines[T](path: Path, kind: type[T], problems: Problems) -> Iterator[tuple[int, T]]:
    """Yield the number and value of each line that is a canonically encoded ``kind``."""
    try:
        with path.open("rb") as file:
            number = 0
            while line := file.readline(MAX_LINE_BYTES):
                number += 1
                if not line.endswith(b"\n"):
                    problems.add(f"{path.name} line {number}: cut off or too long")
                    return
                try:
                    yield number, _strict(line[:-1], kind)
                except Malformed as error:
                    problems.add(f"{path.name} line {number}: {error}")
    except OSError as error:
        problems.add(f"{path.name} cannot be read: {error.strerror or error}")


def read_bounded(path: Path, limit: int) -> bytes:
    """Read a file. Raises OSError, also if it has more than ``limit`` bytes."""
    with path.open("rb") as file:
        data = file.read(limit + 1)
    if len(data) > limit:
        raise OSError(errno.EFBIG, "it is too large")
    return data


def _strict[T](data: bytes, kind: type[T]) -> T:
    """Decode canonically encoded JSON. Raises :class:`Malformed`."""
    try:
        value = msgspec.json.decode(data, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Malformed(str(error)[:200]) from error
    if msgspec.json.encode(value) != data:
        raise Malformed("not canonically encoded")
    return value
