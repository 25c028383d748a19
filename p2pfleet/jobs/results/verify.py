"""Verify a results folder offline by recomputing every certificate from its contents.

This needs no network, clock or store. Anyone can create a consistent folder with fresh keys, so the
caller must know the publisher and require its signature (``Verification.signed``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import msgspec

from p2pfleet.adapters.inputs import outputs_path, read_outputs_file
from p2pfleet.core.errors import Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import Digest, FrameHash, PeerId
from p2pfleet.core.model.job import MAX_BLOB_BYTES, Exact, FixedQuorum
from p2pfleet.core.rules.certificate import check_certificate, passed
from p2pfleet.core.wire.batches import MAX_RECORD_BYTES, Item, encode_batch
from p2pfleet.core.wire.messages import (
    Certificate,
    Endorse,
    Manifest,
    OpenRingers,
    Ringer,
    Snapshot,
)
from p2pfleet.core.wire.tensors import digest_of
from p2pfleet.core.wire.verified import VerifiedFrame, VerifiedManifest, VerifiedSnapshot
from p2pfleet.jobs.results.basis import checked_basis, restated
from p2pfleet.jobs.results.batches import Batching
from p2pfleet.jobs.results.reader import (
    Problems,
    Report,
    check_files,
    check_retry,
    check_signature,
    lines,
    read_batching,
    read_failed_record,
    read_failures,
    read_frames,
    read_manifest,
    read_report,
    read_snapshots,
)
from p2pfleet.jobs.results.writer import CERTIFICATES, FAILURES, REPORT, UNSIGNED_FORMAT, UnitLine
from p2pfleet.runtime.crypto.private_jobs import sealed_output


class UsedSnapshot(msgspec.Struct, frozen=True):
    """A trust snapshot that certificates name: whose it is, how many peers it knows, and how many
    of the units it weighs the votes of."""

    hash: str
    signer: PeerId
    number: int
    peers: int
    units: int


class Verification(msgspec.Struct, frozen=True):
    """What a folder proves. It holds together if ``problems`` is empty. Units are items.

    ``certified`` counts settled units too. Of them, ``audited`` rest on the publisher's own word,
    ``single`` on the vote of one peer, and ``newcomers`` on votes of peers without any record;
    ``endorsed`` have votes by comparison. ``rule`` says in words what was asked for; ``weighs``
    whether records weigh votes by it. ``ringers`` is ``None`` where the job has none, else how many
    were opened (0: the job had not ended).

    ``signed``: the publisher signed the report; otherwise anybody who has the manifest could have
    made the folder. ``format`` is the folder's version. ``basis`` is the ``basis_view`` of the
    signed audit tally, of an empty tally if unsigned, and ``None`` if there are problems.
    """

    job: str
    publisher: PeerId
    units: int
    settled: int
    certified: int
    failed: int
    open: int
    outputs: int
    voters: int
    problems: tuple[str, ...]
    rule: str = ""
    audited: int = 0
    single: int = 0
    newcomers: int = 0
    endorsed: int = 0
    ringers: int | None = None
    snapshots: tuple[UsedSnapshot, ...] = ()
    weighed_by: PeerId | None = None
    weighs: bool = False
    signed: bool = False
    format: int = UNSIGNED_FORMAT
    basis: dict[str, Any] | None = None


class Examined(msgspec.Struct, frozen=True):
    """A folder that was verified, and what was read for it: ``answers`` are the certificates that
    hold, ``lines`` the decided and failed units. In a batched job both are by batch, and
    ``failures`` are the items that failed in settled batches."""

    verification: Verification
    manifest: VerifiedManifest
    frames: Mapping[FrameHash, VerifiedFrame]
    snapshots: Mapping[Digest, VerifiedSnapshot]
    answers: Mapping[int, Certificate]
    lines: Sequence[UnitLine]
    batching: Batching
    failures: Mapping[int, str]


class _Found:
    """What was seen in the certificates that hold; ``place`` is where the outputs are, if they are
    at hand, ``keys`` those of a private job's outputs that only stand there."""

    def __init__(
        self,
        place: Path | None,
        keys: Mapping[int, str],
        batching: Batching,
        failures: Mapping[int, str],
    ) -> None:
        self.batching = batching
        self.failures = failures
        self.place = place
        self.keys = keys
        self.lines: list[UnitLine] = []
        self.counts = {"settled": 0, "certified": 0, "contested": 0, "failed": 0}
        self.outputs: set[str] = set()
        self.voters: set[PeerId] = set()
        self.audited = 0
        self.single = 0
        self.newcomers = 0
        self.endorsed = 0
        self.answers: dict[int, Certificate] = {}
        self.named: dict[Digest, int] = {}
        self._failed = Counter(map(batching.batch_of, failures))

    def answered(self, unit: int) -> int:
        """Return how many items of a protocol unit are not listed as failures."""
        return len(self.batching.span(unit)) - self._failed[unit]


def verify_results(folder: Path, trust: VerifiedSnapshot | None = None) -> Verification:
    """Recompute every certificate in ``folder``, open every commitment, check every output.

    With ``trust`` its records weigh the votes as well: a certificate then has to hold twice, by the
    publisher's records and by these. Raises :class:`P2pfleetError` if the folder is no results
    folder at all, or ``trust`` is about another network.
    """
    return examine(folder, folder, trust).verification


def examine(folder: Path, outputs: Path | None, trust: VerifiedSnapshot | None = None) -> Examined:
    """The same with all that was read. ``outputs`` is the results folder that holds the outputs;
    ``None``: they are not at hand, and neither they nor the commitments to them are checked."""
    problems = Problems()
    report = read_report(folder)  # first: a newer format may have another kind of manifest
    manifest = read_manifest(folder)
    if trust is not None and trust.snapshot.network != manifest.manifest.network:
        raise usage_error(
            "The trust snapshot belongs to another network than the job.",
            "Use a snapshot from the job's network, or omit --trust.",
        )
    terms = check_files(folder, manifest, problems, report)
    frames = read_frames(folder, manifest, terms, problems)
    snapshots = read_snapshots(folder, problems)
    keys = {} if outputs is None or outputs == folder else _keys(outputs, report, problems)
    body = manifest.manifest
    batching = read_batching(folder, body, report, problems)
    if batching is None:  # nothing says which files make a batch
        batching, outputs = Batching(body.units), None
    found = _Found(outputs, keys, batching, read_failures(folder, batching, problems))
    for line in _decided(folder, body, report, found, problems):
        _check_unit(line, manifest, frames, snapshots, trust, found, problems)
    names = () if outputs is None else (path.name for path in (outputs / "outputs").glob("*"))
    for name in sorted(name for name in names if name not in found.outputs and name[0] != "."):
        problems.add(f"{name}: an output without a certificate")
    settled = {line.unit for line in found.lines if line.state == "settled"}
    for item in found.failures:
        if batching.batch_of(item) not in settled:
            problems.add(f"{FAILURES}: unit {item} is not in a settled batch")
    counts = found.counts
    counts["failed"] += len(found.failures)
    ringers = _check_ringers(body, frames, found, problems)
    signed = check_signature(folder, body.publisher, manifest.job, report, problems)
    if signed and outputs == folder:
        check_retry(folder, report, problems)
    basis = None if problems.found else _basis(body, report if signed else None, found, problems)
    verification = Verification(
        job=manifest.job.hex(),
        publisher=body.publisher,
        units=batching.items,
        settled=counts["settled"],
        certified=counts["certified"] + counts["settled"],
        failed=counts["failed"],
        open=batching.items - counts["settled"] - counts["certified"] - counts["failed"],
        outputs=len(found.outputs),
        voters=len(found.voters),
        ringers=ringers,
        problems=tuple(problems.found),
        rule=rule_in_words(body),
        audited=found.audited,
        single=found.single,
        newcomers=found.newcomers,
        endorsed=found.endorsed,
        snapshots=tuple(_used(snapshots[name], units) for name, units in found.named.items()),
        weighed_by=None if trust is None else trust.snapshot.publisher,
        weighs=not isinstance(body.stop, FixedQuorum),
        signed=signed,
        format=report.format,
        basis=basis,
    )
    return Examined(
        verification,
        manifest,
        frames,
        snapshots,
        found.answers,
        found.lines,
        batching,
        found.failures,
    )


def _basis(
    manifest: Manifest, signed: Report | None, found: _Found, problems: Problems
) -> dict[str, Any] | None:
    """Return what the settled units rest on. A tally counts only in a ``signed`` report."""
    settled = found.counts["settled"]
    if signed is None:
        return restated(None, manifest, found.batching, settled)
    words = (line for line in found.lines if line.state == "settled" and line.audit is not None)
    audited = sum(found.answered(line.unit) for line in words)
    try:
        return checked_basis(signed.fields.get("basis"), manifest, found.batching, settled, audited)
    except Malformed as error:
        problems.add(f"the audit tally in {REPORT} is invalid: {error}")
        return None


def _keys(outputs: Path, report: Report, problems: Problems) -> dict[int, str]:
    """The keys of outputs that a results folder has."""
    read = lines(outputs / CERTIFICATES, report.line, problems)
    return {line.unit: line.key for _, line in read if line.key is not None}


def rule_in_words(manifest: Manifest) -> str:
    """Describe the job's stop rule. Reports include this text, so released formats depend on it."""
    compared = (
        "equal byte for byte"
        if isinstance(manifest.comparison, Exact)
        else "within the job's tolerance of one of them"
    )
    stop = manifest.stop
    if isinstance(stop, FixedQuorum):
        voters = "1 volunteer" if stop.quorum == 1 else f"{stop.quorum} volunteers"
        return f"{voters} with one answer, {compared}"
    theta = 100 * (1 - stop.error_ppb / 1e9)
    return (
        f"{theta:.10g} % sure of an answer, if {stop.faulty_ppm / 1e4:.10g} % of the volunteers "
        f"are faulty; answers {compared}"
    )


def _decided(
    folder: Path, manifest: Manifest, report: Report, found: _Found, problems: Problems
) -> Iterator[UnitLine]:
    """The lines of units that are certified or settled; the others are counted."""
    seen: set[int] = set()
    for number, line in lines(folder / CERTIFICATES, report.line, problems):
        where = f"{CERTIFICATES} line {number}"
        if line.unit in seen:
            problems.add(f"{where}: {found.batching.label(line.unit)} is listed twice")
            continue
        seen.add(line.unit)
        if line.state not in found.counts or not 0 <= line.unit < manifest.units:
            problems.add(f"{where}: no such unit or state")
            continue
        found.counts[line.state] += found.answered(line.unit)
        found.lines.append(line)
        if line.state in ("certified", "settled"):
            yield line


def _check_unit(
    line: UnitLine,
    manifest: VerifiedManifest,
    frames: Mapping[FrameHash, VerifiedFrame],
    snapshots: Mapping[Digest, VerifiedSnapshot],
    trust: VerifiedSnapshot | None,
    found: _Found,
    problems: Problems,
) -> None:
    where = found.batching.label(line.unit)
    try:
        certificate = line.certificate(manifest.job)
    except Malformed as error:
        problems.add(f"{where}: {error}")
        return
    if certificate is None:
        problems.add(f"{where} is {line.state} without a certificate")
        return
    body = manifest.manifest
    output = _output(line, certificate, body, found, problems)
    why = check_certificate(body, manifest.job, certificate, frames, snapshots, output)
    if why is not None:
        problems.add(f"{where}: its certificate is invalid: {why}")
        return
    used = None if certificate.snapshot is None else snapshots[certificate.snapshot].snapshot
    if trust is not None:
        used = trust.snapshot
        why = check_certificate(body, manifest.job, certificate, frames, {}, output, used)
        if why is not None:
            problems.add(f"{where}: its certificate is not supported by your trust snapshot: {why}")
            return
    if certificate.snapshot is not None:
        before = found.named.get(certificate.snapshot, 0)
        found.named[certificate.snapshot] = before + found.answered(line.unit)
    found.answers[line.unit] = certificate
    _count(certificate, used, frames, found)


def _count(
    certificate: Certificate,
    used: Snapshot | None,
    frames: Mapping[FrameHash, VerifiedFrame],
    found: _Found,
) -> None:
    voters = [frames[vote.frame].author for vote in certificate.votes]
    found.voters.update(voters)
    items = found.answered(certificate.unit)
    if certificate.audit is not None:
        found.audited += items
        return
    found.single += items * (len(voters) == 1)
    found.newcomers += items * (not any(passed(used, voter) for voter in voters))
    found.endorsed += items * any(
        isinstance(frames[vote.frame].frame.entries[vote.index], Endorse)
        for vote in certificate.votes
    )


def _output(
    line: UnitLine,
    certificate: Certificate,
    manifest: Manifest,
    found: _Found,
    problems: Problems,
) -> bytes | None:
    """The bytes that a settled unit's certificate is for, if they are there and right.

    A batch is rebuilt from the files and failures of its items.
    Of a private job these are the encrypted output, which the line's key makes anew.
    """
    if line.state != "settled" or found.place is None:
        return None
    span, where = found.batching.span(line.unit), found.batching.label(line.unit)
    items: list[Item] = []
    files = []
    for item in span:
        if item in found.failures:
            items.append(read_failed_record(found.place, item, found.failures[item]))
            continue
        path = outputs_path(found.place, item)
        files.append(path.name)
        try:
            items.append(
                read_outputs_file(path, MAX_RECORD_BYTES if found.batching.size else MAX_BLOB_BYTES)
            )
        except P2pfleetError as error:
            problems.add(error.message)
    found.outputs.update(files)
    if len(items) < len(span):
        return None
    bundle = encode_batch(items) if found.batching.size else cast("bytes", items[0])
    if line.key is None and line.unit in found.keys:
        line = msgspec.structs.replace(line, key=found.keys[line.unit])
    if line.key is not None:
        try:
            bundle = sealed_output(line.output_key(), manifest.salt, line.unit, bundle)
        except Malformed as error:
            problems.add(f"{where}: its key is {error}")
            return None
    if digest_of(bundle) != certificate.digest:
        named = " to ".join(dict.fromkeys(files[:1] + files[-1:])) or FAILURES
        problems.add(f"{named}: not the output that was certified for {where}")
        return None
    return bundle


def _check_ringers(
    manifest: Manifest,
    frames: Mapping[FrameHash, VerifiedFrame],
    found: _Found,
    problems: Problems,
) -> int | None:
    """How many ringers were opened, after holding them against the certificates.

    That they are those of the manifest was checked with the frame that opens them.
    """
    if manifest.trust.ringers is None:
        return None
    opened: dict[int, Ringer] = {}
    for frame in frames.values():
        for entry in frame.frame.entries:
            if isinstance(entry, OpenRingers):
                opened = {ringer.unit: ringer for ringer in entry.ringers}
    for unit, ringer in sorted(opened.items()):
        made = found.answers.get(unit)
        if made is None or made.digest == ringer.digest:
            continue
        # Within a tolerance another's bytes may stand for the publisher's, on its own word.
        if isinstance(manifest.comparison, Exact) or made.audit is None:
            where = found.batching.label(unit)
            problems.add(f"{where}: its certificate contradicts the known answer of this ringer")
    return sum(len(found.batching.span(unit)) for unit in opened)


def _used(snapshot: VerifiedSnapshot, units: int) -> UsedSnapshot:
    body = snapshot.snapshot
    return UsedSnapshot(snapshot.hash.hex(), body.publisher, body.number, len(body.records), units)
