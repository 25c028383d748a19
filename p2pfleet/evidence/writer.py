"""Write a results folder: a job's outputs and their evidence (``protocol/results.md``).

manifest.json        the signed manifest
snapshots.jsonl      the signed trust snapshots that certificates name, each once
frames.jsonl         the signed frames that certificates refer to, each once
certificates.jsonl   one line per decided unit
table.bin            of a batched job: the unit table, which says how items make batches
failures.jsonl       of a batched job: one line per failed item of a settled batch
outputs/000042.npz   the output of item 42
malformed/000017.bin the bytes that settled for item 17, if they are no valid output
report.json          for people and scripts; written last, with the hashes of the files above
signature.json       the publisher's signature of report.json
retry/               the results folder of the job that retried this one's unanswered items
parts/2/             the evidence of a task's second job, whose outputs are in outputs/ too
"""

import base64
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path, PurePath
from typing import Any, NamedTuple

import msgspec

from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import (
    Digest,
    FrameHash,
    JobId,
    PeerId,
    cid_from_sha256,
    parse_peer,
    peer_text,
    sha256,
)
from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import (
    Certificate,
    Endorse,
    Entry,
    OpenRingers,
    Reveal,
    Sealed,
    VoteRef,
    frame_hash,
)
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.evidence.basis import restated
from p2pfleet.evidence.failures import VOID
from p2pfleet.evidence.item_numbers import NOT_A_BATCH, Batching, Failure, failures_among
from p2pfleet.evidence.screening import Expected, opened_items, screened
from p2pfleet.evidence.summary import course_at, opened
from p2pfleet.evidence.verdicts import VerdictRow, recorded
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.replies.jobs import JobView
from p2pfleet.ports.store import Store, StoredJob
from p2pfleet.publishing.records.usage import each_once, packed
from p2pfleet.runtime.crypto.private_jobs import KEY_BYTES, JobCipher
from p2pfleet.runtime.crypto.signing import Signer, stored_manifest
from p2pfleet.tables.outputs.unit_file import outputs_path, write_many_outputs, write_outputs

MANIFEST = "manifest.json"
SNAPSHOTS = "snapshots.jsonl"
FRAMES = "frames.jsonl"
CERTIFICATES = "certificates.jsonl"
TABLE = "table.bin"
FAILURES = "failures.jsonl"
MALFORMED_FOLDER = "malformed"
REPORT = "report.json"
SIGNATURE = "signature.json"
RETRY = "retry"
PARTS = "parts"
HASHED = (MANIFEST, SNAPSHOTS, FRAMES, CERTIFICATES)
"""The files whose hashes stand in the report."""
BATCH_HASHED = (*HASHED, TABLE, FAILURES)
"""The same for a batched job."""
OWN_NAMES = (*BATCH_HASHED, REPORT, SIGNATURE, "outputs", MALFORMED_FOLDER, RETRY, PARTS)
UNSIGNED_FORMAT = 1
"""The version of a folder without a signature, and of one whose report names no version."""
FORMAT = 2
BATCH_FORMAT = 3
ROWS_FORMAT = 4
"""Format 2 or 3 whose error bound counts rows, or that has parts."""
USAGE_FORMAT = 5
"""Format 4 of a task that reuses or repeats results, which its field ``USAGE`` lists."""
USAGE = "usage"
WITHDRAWN = "withdrawn"
"""The field that counts a job's void items. It needs format 5 too."""
ITEM_ROWS = "unit_rows"
VERDICTS = "verdicts"
COPY_FORMAT = 6
"""Format 5 with ``EARLIER_VOTES``. A reader that ignored them would credit the publisher."""
EARLIER_VOTES = "earlier_votes"
RETRIES_MAX = 64


class Parts(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The field ``parts`` in the report of a task that was published as ``count`` jobs.

    ``prepared`` says that they have all rows of the input. ``reports`` has the SHA-256 of the
    report of each but the first.
    """

    count: int
    prepared: bool
    reports: tuple[str, ...]


class RowCounts(msgspec.Struct, frozen=True):
    """The field ``rows`` of a report: the user's rows, those without a result, and their name."""

    total: int
    failed: int
    noun: str


def part_folder(folder: Path, number: int) -> Path:
    """Return where a results folder has the evidence of the part ``number``, from 0."""
    return folder / PARTS / str(number + 1)


class SealedText(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A sealed body in JSON: base64 of body and signature, the signer's peer id."""

    body: str
    signer: str
    signature: str

    @classmethod
    def of(cls, sealed: Sealed) -> SealedText:
        return cls(
            base64.b64encode(sealed.body).decode(),
            peer_text(sealed.signer),
            base64.b64encode(sealed.signature).decode(),
        )

    def sealed(self) -> Sealed:
        """Decode the sealed body. Raises :class:`Malformed`."""
        try:
            body = base64.b64decode(self.body, validate=True)
            signature = base64.b64decode(self.signature, validate=True)
        except ValueError as error:
            raise Malformed("not base64") from error
        sealed = Sealed(body, parse_peer(self.signer), signature)
        if SealedText.of(sealed) != self:
            raise Malformed("not canonically encoded")
        return sealed


class SignatureText(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of signature.json; msgspec writes the bytes as base64."""

    signature: bytes


class FrameLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One line of frames.jsonl: a sealed frame and its hash (hexadecimal)."""

    hash: str
    frame: SealedText

    @classmethod
    def of(cls, sealed: Sealed) -> FrameLine:
        return cls(sealed.hash.hex(), SealedText.of(sealed))


class SnapshotLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One line of snapshots.jsonl: a sealed trust snapshot and its hash (hexadecimal)."""

    hash: str
    snapshot: SealedText

    @classmethod
    def of(cls, sealed: Sealed) -> SnapshotLine:
        return cls(sealed.hash.hex(), SealedText.of(sealed))


class Pointer(NamedTuple):
    """A :class:`VoteRef` in JSON: ``[frame hash (hexadecimal), index, item]``."""

    frame: str
    entry: int
    item: int

    @classmethod
    def of(cls, ref: VoteRef) -> Pointer:
        return cls(ref.frame.hex(), ref.index, ref.item)

    def ref(self) -> VoteRef:
        """Decode the reference, without checking its bounds. Raises :class:`Malformed`."""
        return VoteRef(FrameHash(_from_hex(self.frame)), self.entry, self.item)


class UnitLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One line of certificates.jsonl. ``state``: certified, settled, contested or failed.

    A certificate stands in ``digest`` (hexadecimal), ``snapshot`` (likewise, where there is one),
    ``votes``, ``against`` and ``audit``; a failed unit has a ``reason``. Of a private job's settled
    unit, ``key`` (likewise) encrypts the output to the bytes that were voted for.
    """

    unit: int
    state: str
    digest: str | None = None
    snapshot: str | None = None
    votes: tuple[Pointer, ...] | None = None
    against: tuple[Pointer, ...] = ()
    audit: Pointer | None = None
    reason: str | None = None
    key: str | None = None

    @classmethod
    def of(cls, state: str, certificate: Certificate, key: str | None = None) -> UnitLine:
        return cls(
            unit=certificate.unit,
            state=state,
            digest=certificate.digest.hex(),
            snapshot=None if certificate.snapshot is None else certificate.snapshot.hex(),
            votes=tuple(map(Pointer.of, certificate.votes)),
            against=tuple(map(Pointer.of, certificate.against)),
            audit=None if certificate.audit is None else Pointer.of(certificate.audit),
            key=key,
        )

    def output_key(self) -> bytes:
        """Decode ``key``. Raises :class:`Malformed`."""
        key = _from_hex(self.key or "")
        if len(key) != KEY_BYTES:
            raise Malformed("not 32 bytes long")
        return key

    def certificate(self, job: JobId) -> Certificate | None:
        """Return the certificate that this line carries, if any. Raises :class:`Malformed`."""
        if self.digest is None or self.votes is None:
            return None
        made = Certificate(
            job,
            self.unit,
            Digest(_from_hex(self.digest)),
            None if self.snapshot is None else Digest(_from_hex(self.snapshot)),
            tuple(vote.ref() for vote in self.votes),
            tuple(vote.ref() for vote in self.against),
            None if self.audit is None else self.audit.ref(),
        )
        # From a file as from the network: every bound is checked again.
        try:
            raw = encode(made)
        except OverflowError as error:
            raise Malformed("a number in it is too large") from error
        found: Certificate = decode(raw, Certificate, MAX_FRAME_BYTES)
        return found


class BatchLine(UnitLine, frozen=True):
    """The line of a batch. Its number is called ``batch``, so that nobody takes it for an item."""

    unit: int = msgspec.field(name="batch")


class FailureLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One line of failures.jsonl: an item, and its record in the output of its batch."""

    unit: int
    reason: str


class NetworkText(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The fields of :class:`NetworkParameters` in ``report.json``; the owner as a peer id."""

    name: str
    testnet: bool
    owner: str | None
    puzzle_bits: int
    votes_a_subnet: int
    closed: bool = False

    @classmethod
    def of(cls, network: NetworkParameters) -> NetworkText:
        owner = None if network.owner is None else peer_text(network.owner)
        return cls(**{**msgspec.structs.asdict(network), "owner": owner})

    def parameters(self) -> NetworkParameters:
        """Decode the parameters. Raises :class:`Malformed`."""
        owner = None if self.owner is None else parse_peer(self.owner)
        try:
            raw = encode(NetworkParameters(**{**msgspec.structs.asdict(self), "owner": owner}))
        except (OverflowError, ValueError) as error:
            raise Malformed(str(error)) from error
        found: NetworkParameters = decode(raw, NetworkParameters, MAX_FRAME_BYTES)
        return found


def _from_hex(text: str) -> bytes:
    """Decode lower-case hexadecimal digits. Raises :class:`Malformed`."""
    try:
        value = bytes.fromhex(text)
    except ValueError as error:
        raise Malformed("not hexadecimal") from error
    if value.hex() != text:
        raise Malformed("not canonically encoded")
    return value


# ---- writing ---------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class PublishedJob:
    """What a node has of one job that it published.

    Attributes:
        network: The parameters of the job's network, which a verifier needs for the puzzle.
        lock: The cipher of a private job. Its outputs are written decrypted.
        delegate: The peer that also gave out a private job's keys.
        signer: The publisher's key. Without it the folder is unsigned.
        failures_of: Returns the failed items of a settled unit, without reading its output.
        expected: An item that does not have these outputs is written as a failure.
        used: The rows of a task that each item answers. Units without any get no output files.
        rows: The rows that each item of a task has.
        void: The settled units that are written as failures.
        earlier_votes: In a copy of an earlier key's job, the votes of the volunteers' units.
    """

    stored: StoredJob
    view: JobView
    batching: Batching
    network: NetworkParameters
    store: Store
    packs: Packs
    lock: JobCipher | None = None
    delegate: PeerId | None = None
    signer: Signer | None = None
    failures_of: Callable[[int], list[Failure]] = lambda unit: []
    expected: Expected = ()
    used: Sequence[int] = ()
    rows: Sequence[int] = ()
    void: Collection[int] = ()
    earlier_votes: Mapping[int, int] = field(default_factory=dict)


class _Decided(NamedTuple):
    lines: list[UnitLine]
    certificates: list[Certificate]
    failures: list[Failure]


def write_results(
    folder: Path, job: PublishedJob, outputs: tuple[Path, int] | None, /, **fields: Any
) -> dict[str, Any]:
    """Write everything that is decided so far into ``folder``, and return the report.

    It may be called again later: files are replaced one by one, each atomically.

    Args:
        outputs: The results folder that gets the outputs, and its number for the job's first item.
            With ``None``, only the evidence is written.
        **fields: Further fields of the report. With ``file``, the folder is the evidence of a
            results file, and leaves out the inputs' names, the job's state and who was given keys.

    Raises:
        P2pfleetError: The folder cannot be written, or an output is missing or damaged.
    """
    with os_errors_explained(folder):
        folder.mkdir(parents=True, exist_ok=True)
    decided = _write_outputs(job, outputs)
    # Frames after the ledger: a certificate is never saved before the frames that it rests on.
    frames = {frame_hash(sealed): sealed for sealed in job.store.job_frames(job.stored.job)}
    texts = _evidence(job, decided, frames)
    report = _report(job, decided, frames, texts) | fields
    report["job"] = _without_folders(report["job"])
    if job.void:
        report["format"] = USAGE_FORMAT
    if job.earlier_votes:
        report |= {"format": COPY_FORMAT, EARLIER_VOTES: dict(job.earlier_votes)}
    if "file" in fields:
        left_out = ("course", "unit_names", "keys_given", "key_delegate", VERDICTS)
        report = {key: value for key, value in report.items() if key not in left_out}
        report["job"] = {"id": job.stored.job.hex()}
    # The standard library's indenting encoder would keep a string for each of a million names.
    data = msgspec.json.format(json.dumps(report).encode(), indent=1) + b"\n"
    if job.signer is not None:
        signature = job.signer.sign_results(job.stored.job, data)
        texts[SIGNATURE] = _json_lines([SignatureText(signature)])
    for name, text in texts.items():
        replace_file(folder / name, text)
    replace_file(folder / REPORT, data)
    return report


def _write_outputs(job: PublishedJob, outputs: tuple[Path, int] | None) -> _Decided:
    """Go through the decided units, and write each settled item if ``outputs`` are wanted."""
    batching, lock, (home, first) = job.batching, job.lock, outputs or (Path(), 0)
    kind = BatchLine if batching.size else UnitLine
    lines, certificates, failures = found = _Decided([], [], [])

    def collect() -> Iterator[tuple[int, bytes]]:
        """Fill the lists above, and yield the items that get a file of their own."""
        for unit, state, detail in job.store.units(job.stored.job):
            if state == "failed":
                lines.append(kind(unit, state, reason=detail.decode(errors="replace")))
            elif unit in job.void:
                lines.append(kind(unit, "failed", reason=VOID))
            elif detail:
                yield from decided(state, decode(detail, Certificate, MAX_FRAME_BYTES))

    def decided(state: str, certificate: Certificate) -> Iterator[tuple[int, bytes]]:
        unit, key, failed = certificate.unit, None, list[Failure]()
        span = batching.span(unit)
        if state == "settled" and outputs and any(job.used[span.start : span.stop] or [1]):
            data = _output(job.packs, batching.label(unit), certificate.digest)
            cipher = None if lock is None else lock.unit(unit)
            key = None if cipher is None else cipher.output_key.hex()
            records = opened_items(data, cipher, batching, unit)
            items = screened(records, job.expected)
            failed = failures_among(items, span)
            for index, record, item in zip(span, records, items, strict=True):
                if isinstance(item, bytes):
                    yield first + index, item
                elif isinstance(record, bytes):
                    _set_aside(home, first + index, record)
        elif state == "settled":
            failed = job.failures_of(unit)
        no_batch = sum(reason == NOT_A_BATCH for _, reason in failed) == len(span)
        if no_batch or (failed and not batching.size):
            lines.append(kind(unit, "failed", reason=failed[0].reason))  # it has no output to prove
            return
        failures.extend(failed)
        certificates.append(certificate)
        lines.append(kind.of(state, certificate, key))

    if batching.size and outputs:  # too many files to sync one by one
        write_many_outputs(home, collect())
    else:
        for unit, bundle in collect():
            write_outputs(home, unit, bundle)
    return found


def _evidence(
    job: PublishedJob, decided: _Decided, frames: Mapping[FrameHash, Sealed]
) -> dict[str, bytes]:
    """Return the files whose hashes stand in the report."""
    stored, (lines, certificates, failures) = job.stored, decided
    wanted = _frames_behind(certificates, frames)
    for hashed, sealed in frames.items():
        own = opened(sealed).entries if sealed.signer == stored.manifest.signer else ()
        if any(isinstance(entry, OpenRingers) for entry in own):
            wanted.add(hashed)
    named = {certificate.snapshot for certificate in certificates}
    snapshots = {one.hash: one for one in job.store.snapshots(stored.job) if one.hash in named}
    texts = {
        MANIFEST: msgspec.json.encode(SealedText.of(stored.manifest)) + b"\n",
        SNAPSHOTS: _json_lines(map(SnapshotLine.of, snapshots.values())),
        FRAMES: _json_lines(FrameLine.of(frames[name]) for name in frames if name in wanted),
        CERTIFICATES: _json_lines(lines),
    }
    if job.batching.size:
        texts[TABLE] = job.packs.read(stored_manifest(stored.manifest).table)
        texts[FAILURES] = _json_lines(FailureLine(*failure) for failure in failures)
    return texts


def _report(
    job: PublishedJob,
    decided: _Decided,
    frames: Mapping[FrameHash, Sealed],
    texts: Mapping[str, bytes],
) -> dict[str, Any]:
    store, stored, batching, private = job.store, job.stored, job.batching, job.lock is not None
    by_unit = job.lock is not None and not job.lock.for_members
    # A running job may have settled more units since its view was taken.
    spans = (batching.span(line.unit) for line in decided.lines if line.state == "settled")
    void = sum(len(batching.span(unit)) - len(job.failures_of(unit)) for unit in job.void)
    settled = sum(map(len, spans)) - len(decided.failures) + void  # the sample was of them all
    basis = restated(job.view.get("basis"), stored_manifest(stored.manifest), batching, settled)
    form = BATCH_FORMAT if batching.size else FORMAT if job.signer else UNSIGNED_FORMAT
    verdicts = _verdicts(job, decided.certificates, frames)
    return {
        "format": ROWS_FORMAT if basis["rows"] and job.signer else form,
        **({"batch": batching.size} if batching.size else {}),
        "job": dict(job.view),
        "basis": basis,
        **({WITHDRAWN: void} if job.void else {}),
        **({ITEM_ROWS: msgspec.to_builtins(packed(each_once(job.rows)))} if job.rows else {}),
        **({VERDICTS: verdicts} if verdicts else {}),
        "network": msgspec.to_builtins(NetworkText.of(job.network)),
        "course": course_at(store, stored, map(opened, frames.values()), batching),
        "retry_of": None,
        "retry_report": None,
        "files": {name: sha256(text).hex() for name, text in texts.items()},
        "certificates_without_keys": sha256(keyless(decided.lines)).hex() if private else None,
        "keys_given": _readers(store, stored.job, batching) if by_unit else None,
        "key_delegate": job.delegate and _delegated(store, stored.job, job.delegate),
    }


def _without_folders(view: Mapping[str, Any]) -> dict[str, Any]:
    """Results are passed on, and a file's whole path often has its owner's name."""
    paths = {key: PurePath(view[key]).name for key in ("input", "output") if view.get(key)}
    return {**view, **paths}


def _verdicts(
    job: PublishedJob, certificates: Iterable[Certificate], frames: Mapping[FrameHash, Sealed]
) -> list[VerdictRow]:
    """Return the publisher's verdicts on the votes that these certificates list as against."""
    against = {
        (one.unit, peer_text(frames[ref.frame].signer))
        for one in certificates
        for ref in one.against
        if ref.frame in frames
    }
    moves = job.store.moves(job.stored.job) if against else []
    return [row for row in recorded(moves) if row[:2] in against]


def keyless(lines: Iterable[UnitLine]) -> bytes:
    """Return certificates.jsonl without a private job's output keys, as an HTML report has it."""
    return _json_lines(msgspec.structs.replace(line, key=None) for line in lines)


def malformed_path(folder: Path, item: int) -> Path:
    """Return the file that holds the bytes of a malformed item."""
    return folder / MALFORMED_FOLDER / f"{item:06d}.bin"


def _set_aside(folder: Path, item: int, record: bytes) -> None:
    """Remove a malformed item's output file, if an earlier call wrote one, and keep its record."""
    with os_errors_explained(folder):
        outputs_path(folder, item).unlink(missing_ok=True)
        (folder / MALFORMED_FOLDER).mkdir(exist_ok=True)
        replace_file(malformed_path(folder, item), record)


def _output(packs: Packs, label: str, digest: Digest) -> bytes:
    try:
        return packs.read(cid_from_sha256(digest))
    except KeyError as error:
        raise evicted(label) from error


def evicted(label: str) -> P2pfleetError:
    """Return the error for the settled unit ``label``, whose output the node does not have."""
    return P2pfleetError(
        f"The output of {label} is no longer stored here: the results were fetched earlier, then "
        "deleted to free space.",
        "Use the copy that was saved then; 'p2pfleet job report' can still produce its evidence.",
    )


def _readers(store: Store, job: JobId, batching: Batching) -> dict[str, list[int]]:
    """Return, by peer, the items of a private job whose keys it was given."""
    readers: dict[str, list[int]] = {}
    for row in store.keys_given(job):
        readers.setdefault(peer_text(row.peer), []).extend(batching.span(row.unit))
    return readers


def _delegated(store: Store, job: JobId, delegate: PeerId) -> dict[str, str]:
    """Name the delegate, and say whether ``keys_given`` lists all to whom it gave keys."""
    saved = store.delegation(job)
    complete = saved is not None and saved.listed
    return {"peer": peer_text(delegate), "keys_given": "complete" if complete else "missing"}


def _json_lines(values: Iterable[msgspec.Struct]) -> bytes:
    return b"".join(msgspec.json.encode(value) + b"\n" for value in values)


def _frames_behind(
    certificates: Iterable[Certificate], frames: Mapping[FrameHash, Sealed]
) -> set[FrameHash]:
    """Return the frames of the certificates' votes and audits, and of the votes' commitments."""
    body_of = cache(lambda name: opened(frames[name]))
    wanted: set[FrameHash] = set()

    def at(ref: VoteRef) -> Entry | None:
        wanted.add(ref.frame)
        entries = body_of(ref.frame).entries if ref.frame in frames else ()
        return entries[ref.index] if ref.index < len(entries) else None

    for certificate in certificates:
        for ref in (*certificate.votes, *certificate.against):
            entry = at(ref)
            if isinstance(entry, Endorse):
                entry = at(entry.own)
            if isinstance(entry, Reveal):
                wanted.add(entry.commit)
        if certificate.audit is not None:
            wanted.add(certificate.audit.frame)
    return wanted
