"""Verify a results folder offline by recomputing every certificate from its contents.

This needs no network, clock or store. Anyone can create a consistent folder with fresh keys, so the
caller must know the publisher and require its signature (``Verification.signed``).
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from p2pfleet.core.errors import Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import Digest, FrameHash, PeerId, sha256
from p2pfleet.core.model.job import Exact, FixedQuorum, QuorumOrOwn, uses_snapshot
from p2pfleet.core.rules.certificate import VOTES_MAX, check_certificate, passed
from p2pfleet.core.rules.terms import TASK_CONFIDENCE, TASK_FAULTY
from p2pfleet.core.wire.batches import Item
from p2pfleet.core.wire.messages import Certificate, Endorse, Manifest, OpenRingers, Ringer
from p2pfleet.core.wire.tensors import digest_of
from p2pfleet.core.wire.verified import VerifiedFrame, VerifiedManifest, VerifiedSnapshot
from p2pfleet.evidence.basis import checked_basis, restated
from p2pfleet.evidence.error_bound import joint_basis, used_basis
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.evidence.reader import (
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
from p2pfleet.evidence.unsigned import Unsigned, unsigned_files
from p2pfleet.evidence.writer import (
    CERTIFICATES,
    EARLIER_VOTES,
    FAILURES,
    ITEM_ROWS,
    PARTS,
    REPORT,
    RETRIES_MAX,
    RETRY,
    SIGNATURE,
    UNSIGNED_FORMAT,
    USAGE,
    WITHDRAWN,
    Parts,
    UnitLine,
    malformed_path,
    part_folder,
)
from p2pfleet.publishing.records.group import JobGroup
from p2pfleet.publishing.records.job_note import RetryOf
from p2pfleet.publishing.records.usage import Usage, each_once, unpacked
from p2pfleet.runtime.crypto.private_jobs import encrypted_output
from p2pfleet.tables.outputs.unit_file import outputs_path, read_outputs_file

_STATES = ("settled", "certified", "contested", "failed")
_COUNTS = (
    "units", "settled", "certified", "failed", "open", "outputs", "audited", "single", "newcomers",
    "endorsed", "copied",
)  # fmt: skip


class UsedSnapshot(msgspec.Struct, frozen=True):
    """A trust snapshot that certificates name, with its ``peers`` and the items that it weighs."""

    hash: str
    signer: PeerId
    number: int
    peers: int
    units: int


class Verification(msgspec.Struct, frozen=True):
    """What a folder proves. It is consistent if ``problems`` is empty. All counts are of items.

    ``certified`` counts settled units too. Of them, ``audited`` rest on the publisher's execution,
    ``single`` on the vote of one peer, and ``newcomers`` on votes of peers without any record;
    ``endorsed`` have votes by comparison. ``rule`` says in words what was asked for; ``weighs``
    whether records weigh votes by it. ``ringers`` is ``None`` where the job has none, else how many
    were opened (0: the job had not ended).

    ``signed``: the publisher signed the report; otherwise anybody who has the manifest could have
    made the folder. ``format`` is the folder's version. ``basis`` is the ``basis_view`` of the
    signed audit tally, of an empty tally if unsigned, and ``None`` if there are problems.
    ``unsigned`` are the other files of the folder that has the outputs. Only those in ``outputs/``
    are among the ``problems``, because the rest cannot change what the folder proves.
    A task may have been published as several jobs, its ``parts``; the counts then cover all. Its
    ``retries`` have their own counts, but ``basis``, ``problems`` and ``unsigned`` cover them too.
    Unless it is ``prepared``, the last rows of its input were never published. If it reuses
    results, the counts cover only the items that its rows need.
    With its retries, a task has ``one_signature`` settled rows with one vote and no execution by
    the publisher, if the folder counts rows; and ``unretried`` failed items that no retry has.
    Volunteers computed the ``copied`` items for an earlier key of the publisher. Their votes are
    not in the folder, so they are not among ``voters``. ``voted`` counts the settled rows (or else
    items) without an execution by the publisher, by the time of their job and their voters. With
    ``own_signatures``, the single votes are all by the publisher's own machines.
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
    unsigned: tuple[Unsigned, ...] = ()
    parts: int = 1
    retries: tuple[Verification, ...] = ()
    prepared: bool = True
    one_signature: int | None = None
    unretried: int = 0
    plain_rule: str = ""
    copied: int = 0
    voted: Mapping[tuple[int, frozenset[PeerId]], int] = {}
    own_signatures: bool = False

    def with_retries(self) -> Verification:
        """Return the counts of the job and its retries together."""
        each = self, *self.retries
        joint, last = _summed(each), each[-1]
        settled, failed = min(self.units, joint.settled), last.failed + self.unretried
        certified = min(self.units, settled + last.certified - last.settled)
        return replace(
            joint, units=self.units, certified=certified, settled=settled, failed=failed,
            open=max(0, self.units - certified - failed),
        )  # fmt: skip


class Examined(msgspec.Struct, frozen=True):
    """One verified job. ``answers`` are the valid certificates and ``lines`` the decided and
    failed units; ``failures`` are the items that failed within settled batches."""

    verification: Verification
    manifest: VerifiedManifest
    frames: Mapping[FrameHash, VerifiedFrame]
    snapshots: Mapping[Digest, VerifiedSnapshot]
    answers: Mapping[int, Certificate]
    lines: Sequence[UnitLine]
    batching: Batching
    failures: Mapping[int, str]
    report: Report
    used: Sequence[int] = ()
    rows: Sequence[int] = ()
    earlier_votes: Mapping[int, int] = {}

    def votes(self, line: UnitLine) -> int:
        """Return how many votes a unit rests on; 0 if the publisher executed it."""
        return len(line.votes or ()) if line.audit is None else self.earlier_votes.get(line.unit, 0)

    def has_single_strangers(self) -> bool:
        """Whether a result has one vote, under a rule that accepts that from a stranger."""
        is_strict = isinstance(self.manifest.manifest.stop, QuorumOrOwn)
        return bool(self.verification.single) and not is_strict

    def voted(self) -> Counter[tuple[int, frozenset[PeerId]]]:
        """See ``Verification``."""
        found, rows = Counter[tuple[int, frozenset[PeerId]]](), self.used or self.rows
        for line in self.lines:
            proof = self.answers.get(line.unit)
            if line.state == "settled" and proof is not None and proof.audit is None:
                voters = frozenset(self.frames[vote.frame].author for vote in proof.votes)
                span = self.batching.span(line.unit)
                count = sum(rows[span.start : span.stop]) if rows else len(span)
                found[self.manifest.manifest.issued_ms, voters] += count
        return found

    def is_used(self, item: int) -> bool:
        """Whether a row of the task needs ``item``."""
        return not self.used or self.used[item] > 0

    def items(self, state: str, single: bool = False) -> list[int]:
        """Return the items of the lines in a state; with ``single``, those with one signature."""
        found = (line for line in self.lines if line.state == state)
        found = (one for one in found if not single or self.votes(one) == 1)
        spans = (self.batching.span(line.unit) for line in found)
        return [item for span in spans for item in span if item not in self.failures]


class ExaminedGroup(msgspec.Struct, frozen=True):
    """A verified folder: what it proves, and the ``jobs`` of the members of its ``group``."""

    verification: Verification
    group: JobGroup
    jobs: Sequence[Examined]
    usage: Usage | None = None


def verify_results(folder: Path, trust: VerifiedSnapshot | None = None) -> Verification:
    """Recompute every certificate in ``folder``, open every commitment, check every output.

    With ``trust`` its records weigh the votes as well: a certificate then has to hold twice, by the
    publisher's records and by these. Raises :class:`P2pfleetError` if the folder is no results
    folder at all, or ``trust`` is about another network.
    """
    return examine(folder, folder, trust).verification


def examine(
    folder: Path, outputs: Path | None, trust: VerifiedSnapshot | None = None, alone: bool = False
) -> ExaminedGroup:
    """Verify ``folder`` with its parts and retries, and also return what was read.

    Args:
        outputs: The results folder that holds the outputs. With ``None``, neither they nor the
            commitments to them are checked.
        alone: Describe only the first part, as HTML reports up to format 3 do.
    """
    first = _Examiner(folder, outputs, trust)
    alone = alone and first.usage is None
    if (holder := outputs if alone else folder) is not None:
        first.examine_parts(holder)
    jobs = [first.run(), *(examined for _, examined in first.later if not alone)]
    group = JobGroup.of((one.manifest.job.hex(), one.batching.items) for one in jobs)
    found, problems = _summed([one.verification for one in jobs]), first.problems
    bases: list[Any] = [one.verification.basis for one in jobs]
    bases, unsigned, last, where = [joint_basis(bases)], list(found.unsigned), jobs[0], ""
    voters = first.voters.union(*(part.voters for part, _ in first.later))
    items = total = sum(one.batching.items for one in jobs)
    while not alone:
        if last.verification.signed:
            check_retry(folder / where, last.report, problems)
        where += f"{RETRY}/"
        if not (folder / where).is_dir():
            break
        if len(group.retries) == RETRIES_MAX:
            problems.add(f"more than {RETRIES_MAX} nested retries: verify {where} by itself")
            break
        examiner = _Examiner(folder / where, outputs and outputs / where, trust)
        sizes = {found.job: total, last.verification.job: items}
        (of, retried), last = examiner.retried(found.publisher, sizes), examiner.run()
        again, items = last.verification, len(retried)
        for problem in again.problems:
            problems.add(f"in {where}: {problem}")
        unsigned += [Unsigned(where + path, like_result) for path, like_result in again.unsigned]
        group, voters = group.retried(again.job, retried, of == found.job), voters | examiner.voters
        jobs.append(last)
        bases.append(again.basis)
    if not problems.found:
        try:
            joint: Any = joint_basis(bases)
            found = _by_rows(replace(found, basis=joint), group, jobs, first.usage)
        except Malformed as error:
            problems.add(f"the usage in {REPORT} is invalid: {error}")
    found = replace(
        found,
        voters=len(voters),
        voted=sum(map(Examined.voted, jobs), Counter()),
        own_signatures=not any(map(Examined.has_single_strangers, jobs)),
        basis=None if problems.found else found.basis,
        problems=tuple(problems.found),
        unsigned=tuple(unsigned),
        parts=1 if first.parts is None or alone else first.parts.count,
        retries=tuple(one.verification for one in jobs[len(group.parts) :]),
        prepared=alone or first.parts is None or first.parts.prepared,
    )
    return ExaminedGroup(found, group, jobs, first.usage)


def _by_rows(
    found: Verification, group: JobGroup, jobs: Sequence[Examined], usage: Usage | None
) -> Verification:
    """Add what follows from the rows that a task takes of each item. Raises :class:`Malformed`."""
    parts, members = jobs[: len(group.parts)], [*zip(group.members, jobs, strict=True)]
    counted, withdrawn = (
        all(one.rows for one in parts),
        any(WITHDRAWN in one.report.fields for one in jobs),
    )
    if usage is not None:
        used = [one.verification for one in jobs if one.verification.units]
        found = replace(
            found,
            rule=", or ".join(dict.fromkeys(one.rule for one in used)),
            plain_rule=", or ".join(dict.fromkeys(one.plain_rule for one in used)),
        )
        uses = usage.uses([len(part.items) for part in group.parts])
    elif counted or withdrawn:
        uses = each_once([rows for one in parts for rows in one.rows or [1] * one.batching.items])
    else:
        return found
    if usage is not None or withdrawn:
        each: Any = [
            (job.verification.basis, uses[of.at][job.items("settled")]) for of, job in members
        ]
        basis: Any = used_basis(each, usage.repeats if usage else {})
        found = replace(found, basis=basis)
    single, failed = set[int](), set[int]()
    for member, job in members:
        single.update(member.items[item] for item in job.items("settled", single=True))
        failed.difference_update(member.items)
        if group.retries and job is not jobs[-1]:
            failed.update(member.items[item] for item in job.items("failed") if job.is_used(item))
    rows = int(uses[[*single], 0].sum()) if counted else None
    return replace(found, one_signature=rows, unretried=len(failed) if withdrawn else 0)


def _summed(each: Sequence[Verification]) -> Verification:
    ringers = [one.ringers for one in each if one.ringers is not None]
    sums: dict[str, Any] = {name: sum(getattr(one, name) for one in each) for name in _COUNTS}
    snapshots = tuple(used for one in each for used in one.snapshots)
    return replace(each[0], **sums, ringers=sum(ringers) if ringers else None, snapshots=snapshots)


def rule_in_words(manifest: Manifest, plain: bool = False) -> str:
    """Describe the job's stop rule. Reports include this text, so released formats depend on it.

    The ``plain`` form gives the rule ``trusted`` in votes, and not as a confidence.
    """
    compared = (
        "equal byte for byte"
        if isinstance(manifest.comparison, Exact)
        else "within the job's tolerance of one of them"
    )
    stop = manifest.stop
    if isinstance(stop, FixedQuorum):
        voters = "1 volunteer" if stop.quorum == 1 else f"{stop.quorum} volunteers"
        own = ", or one of the publisher's own machines" * isinstance(stop, QuorumOrOwn)
        return f"{voters} with one answer{own}, {compared}"
    usual = round((1 - TASK_CONFIDENCE) * 1e9), round(TASK_FAULTY * 1e6)
    if plain and (stop.error_ppb, stop.faulty_ppm) == usual:
        return f"two volunteers that agree, or a trusted one; answers {compared}"
    theta = 100 * (1 - stop.error_ppb / 1e9)
    return (
        f"{theta:.10g} % sure of an answer, if {stop.faulty_ppm / 1e4:.10g} % of the volunteers "
        f"are faulty; answers {compared}"
    )


class _Examiner:
    """One verification of a folder: its evidence, and counts over the valid certificates.

    For a later part of a task, ``first`` is the number that ``outputs`` gives to its first item.
    """

    def __init__(
        self, folder: Path, outputs: Path | None, trust: VerifiedSnapshot | None, first: int = 0
    ) -> None:
        self.folder, self.trust, self.first = folder, trust, first
        self.parts: Parts | None = None
        self.later: list[tuple[_Examiner, Examined]] = []
        problems = self.problems = Problems()
        report = self.report = read_report(folder)  # first: a newer format may have a new manifest
        self.sealed = read_manifest(folder)
        self.manifest, self.job = self.sealed.manifest, self.sealed.job
        if trust is not None and trust.snapshot.network != self.manifest.network:
            raise usage_error(
                "The trust snapshot belongs to another network than the job.",
                "Use a snapshot from the job's network, or omit --trust.",
            )
        terms = check_files(folder, self.sealed, problems, report)
        self.frames = read_frames(folder, self.sealed, terms, problems)
        self.snapshots = read_snapshots(folder, problems)
        self.keys: dict[int, str] = {}  # of a private job's outputs, which a report leaves out
        if outputs is not None and outputs != folder and not first:
            read = lines(outputs / CERTIFICATES, report.line, problems)
            self.keys = {line.unit: line.key for _, line in read if line.key is not None}
        batching = read_batching(folder, self.manifest, report, problems)
        self.batching = batching or Batching(self.manifest.units)
        self.outputs = None if batching is None else outputs  # nothing says which make a batch
        self.failures = read_failures(folder, self.batching, problems)
        self.failed = Counter(map(self.batching.unit_of, self.failures))
        self.lines: dict[int, UnitLine] = {}
        self.answers: dict[int, Certificate] = {}
        self.counts: Counter[str] = Counter()
        self.usage: Usage | None = None
        self.used: list[int] = []  # the rows of each item, if a task does not need them all
        self.files: set[str] = set()
        self.records: set[str] = set()  # the files of malformed items that a digest covers
        self.voters: set[PeerId] = set()
        self.weighed: Counter[Digest] = Counter()
        try:
            self.usage = msgspec.convert(report.fields.get(USAGE), Usage | None, str_keys=True)
        except msgspec.ValidationError as error:
            problems.add(f"the usage in {REPORT} is invalid: {error}")
        self._restrict(self.usage, 0)
        self.earlier_votes = self._earlier_votes()

    def _earlier_votes(self) -> dict[int, int]:
        """Return the votes of each unit that was copied from a job of an earlier key."""
        kind = dict[int, Annotated[int, msgspec.Meta(ge=0, le=VOTES_MAX)]]
        try:
            return msgspec.convert(self.report.fields.get(EARLIER_VOTES, {}), kind, str_keys=True)
        except msgspec.ValidationError as error:
            self.problems.add(f"{EARLIER_VOTES!r} in {REPORT} is invalid: {error}")
            return {}

    def _restrict(self, usage: Usage | None, number: int) -> None:
        """Count only the items that a task needs of this job, its part ``number``."""
        for data in usage.parts[number : number + 1] if usage else ():
            with suppress(Malformed):  # ``examine`` reports it
                self.used = unpacked(data, self.batching.items)[:, 0].tolist()

    def _needed(self, items: Collection[int]) -> int:
        return sum(self.used[item] > 0 for item in items) if self.used else len(items)

    def examine_parts(self, folder: Path) -> None:
        """Verify the later parts of this job, which the results in ``folder`` name and hold."""
        report = self.report
        if folder != self.folder and PARTS in (report := read_report(folder)).fields:
            check_signature(folder, self.manifest.publisher, self.job, report, self.problems)
        try:
            self.parts = msgspec.convert(report.fields.get(PARTS), Parts | None)
        except msgspec.ValidationError:
            self.problems.add(f"{REPORT} has an invalid list of parts")
        if self.parts is None:
            return
        if len(self.parts.reports) != self.parts.count - 1:
            self.problems.add(f"{REPORT} does not name all {self.parts.count} parts")
        first = self.batching.items
        for number, digest in enumerate(self.parts.reports, 1):
            inner, where = part_folder(folder, number), part_folder(Path(), number).as_posix()
            if sha256(read_report(inner).data).hex() != digest:
                self.problems.add(
                    f"{where}/ is missing or not the one that the publisher signed: get the "
                    "results again"
                )
                return
            part = _Examiner(inner, self.outputs, self.trust, first)
            part._restrict(self.usage, number)
            examined = part.run()
            found = examined.verification
            if found.publisher != self.manifest.publisher or not found.signed:
                self.problems.add(f"{where}/ is not signed by this job's publisher")
            for problem in found.problems:
                self.problems.add(f"in {where}/: {problem}")
            self.later.append((part, examined))
            first += part.batching.items

    def retried(self, publisher: PeerId, sizes: Mapping[str, int]) -> tuple[str, Sequence[int]]:
        """Check that this job retries one of the jobs with these ``sizes``; return it and items."""
        if self.manifest.publisher != publisher:
            self.problems.add("another publisher's job")
        with suppress(msgspec.ValidationError):
            of = msgspec.convert(self.report.fields.get("retry_of"), RetryOf)
            if len(of.items) == self.batching.items and max(of.items) < sizes.get(of.job, 0):
                return of.job, of.items
        self.problems.add(f"{REPORT} does not say which units of the job were retried")
        return "", ()

    def _rows(self) -> list[int]:
        """Return the rows of each item, if the report has them."""
        try:
            data = msgspec.convert(self.report.fields.get(ITEM_ROWS, ""), bytes)
            return [*unpacked(data, self.batching.items)[:, 0].tolist()] if data else []
        except (msgspec.ValidationError, Malformed) as error:
            self.problems.add(f"{ITEM_ROWS!r} in {REPORT} is invalid: {error}")
            return []

    def run(self) -> Examined:
        manifest, problems, counts = self.manifest, self.problems, self.counts
        counts["failed"] = self._needed(self.failures)
        self._check_lines()
        unsigned = self._unsigned()
        for path, like_result in unsigned:
            if like_result and path.startswith("outputs/"):
                problems.add(f"{path.removeprefix('outputs/')}: an output without a certificate")
        settled = {unit for unit, line in self.lines.items() if line.state == "settled"}
        for item in self.failures:
            if self.batching.unit_of(item) not in settled:
                problems.add(f"{FAILURES}: unit {item} is not in a settled batch")
        ringers, rows = self._check_ringers(), self._rows()
        signed = check_signature(self.folder, manifest.publisher, self.job, self.report, problems)
        basis = None if problems.found else self._basis(signed, settled)
        certified = counts["certified"] + counts["settled"]
        used = ((name, self.snapshots[name].snapshot, n) for name, n in self.weighed.items())
        items = self._needed(range(self.batching.items))
        verification = Verification(
            job=self.usage.task if self.usage else self.job.hex(),
            publisher=manifest.publisher,
            units=items,
            settled=counts["settled"],
            certified=certified,
            failed=counts["failed"],
            open=items - certified - counts["failed"],
            outputs=len(self.files),
            voters=len(self.voters),
            ringers=ringers,
            problems=tuple(problems.found),
            rule=rule_in_words(manifest),
            plain_rule=rule_in_words(manifest, plain=True),
            audited=counts["audited"],
            single=counts["single"],
            newcomers=counts["newcomers"],
            endorsed=counts["endorsed"],
            copied=counts["copied"],
            snapshots=tuple(
                UsedSnapshot(name.hex(), one.publisher, one.number, len(one.records), items)
                for name, one, items in used
            ),
            weighed_by=None if self.trust is None else self.trust.snapshot.publisher,
            weighs=uses_snapshot(manifest.stop),
            signed=signed,
            format=self.report.format,
            basis=basis,
            unsigned=tuple(unsigned),
        )
        evidence = self.sealed, self.frames, self.snapshots, self.answers, [*self.lines.values()]
        return Examined(
            verification, *evidence, self.batching, self.failures, self.report, self.used, rows,
            self.earlier_votes,
        )  # fmt: skip

    def _unsigned(self) -> list[Unsigned]:
        if self.outputs is None or self.first:
            return []
        own: set[str] = set()
        for number, part in enumerate((self, *(part for part, _ in self.later))):
            folder = part_folder(Path(), number) if number else Path()
            own.update(
                (folder / one).as_posix() for one in (*part.report.hashed, REPORT, SIGNATURE)
            )
            own.update(part.records, (f"outputs/{name}" for name in part.files))
        return unsigned_files(self.outputs, own)

    def _answered(self, unit: int) -> int:
        """Return how many items of a unit are not listed as failures."""
        return len(self.batching.span(unit)) - self.failed[unit]

    def _counted(self, unit: int) -> int:
        """Return how many of those the task needs."""
        if not self.used:
            return self._answered(unit)
        return self._needed([one for one in self.batching.span(unit) if one not in self.failures])

    def _basis(self, signed: bool, settled: set[int]) -> dict[str, Any] | None:
        """Return what the ``settled`` units rest on. A tally counts only in a signed report."""
        job, items = (self.manifest, self.batching), sum(map(self._answered, settled))
        if not signed:
            return dict(restated(None, *job, items))
        failed = sum(
            self._answered(one.unit) for one in self.lines.values() if one.state == "failed"
        )
        vouched = (unit for unit in settled if self.lines[unit].audit is not None)
        audited = (unit for unit in vouched if not self.earlier_votes.get(unit))
        try:
            claimed = self.report.fields.get("basis")
            void = self.report.fields.get(WITHDRAWN, 0)
            if type(void) is not int or not 0 <= void <= failed:
                raise Malformed(f"{WITHDRAWN!r} is not a number from 0 to {failed}")
            return checked_basis(claimed, *job, items + void, sum(map(self._answered, audited)))
        except Malformed as error:
            self.problems.add(f"the audit tally in {REPORT} is invalid: {error}")
            return None

    def _check_lines(self) -> None:
        seen: set[int] = set()
        for number, line in lines(self.folder / CERTIFICATES, self.report.line, self.problems):
            where, label = f"{CERTIFICATES} line {number}", self.batching.label(line.unit)
            if line.unit in seen:
                self.problems.add(f"{where}: {label} is listed twice")
            elif line.state not in _STATES or not 0 <= line.unit < self.manifest.units:
                self.problems.add(f"{where}: no such unit or state")
            else:
                self.counts[line.state] += self._counted(line.unit)
                self.lines[line.unit] = line
                if line.state in ("certified", "settled") and (why := self._check_unit(line)):
                    self.problems.add(f"{label}{why}")
            seen.add(line.unit)

    def _check_unit(self, line: UnitLine) -> str:
        """Count a valid certificate, or return the end of a sentence that says what is wrong."""
        try:
            certificate = line.certificate(self.job)
        except Malformed as error:
            return f": {error}"
        if certificate is None:
            return f" is {line.state} without a certificate"
        output, named = self._output(line, certificate), certificate.snapshot
        check = partial(check_certificate, self.manifest, self.job, certificate, self.frames)
        if (why := check(self.snapshots, output)) is not None:
            return f": its certificate is invalid: {why}"
        used = None if named is None else self.snapshots[named].snapshot
        if self.trust is not None:
            used = self.trust.snapshot
            if (why := check({}, output, used)) is not None:
                return f": its certificate is not supported by your trust snapshot: {why}"
        items = self._counted(line.unit)
        if named is not None:
            self.weighed[named] += items
        self.answers[line.unit] = certificate
        voters = [self.frames[vote.frame].author for vote in certificate.votes]
        self.voters.update(voters if items or not self.used else ())
        if certificate.audit is not None:
            votes = self.earlier_votes.get(line.unit)
            self.counts["copied"] += 0 if votes is None else items
            self.counts["audited"] += 0 if votes else items
            self.counts["single"] += items if votes == 1 else 0
            return ""
        entries = (self.frames[vote.frame].frame.entries[vote.index] for vote in certificate.votes)
        self.counts["single"] += items if len(voters) == 1 else 0
        self.counts["newcomers"] += 0 if any(passed(used, voter) for voter in voters) else items
        if any(isinstance(entry, Endorse) for entry in entries):
            self.counts["endorsed"] += items
        return ""

    def _output(self, line: UnitLine, certificate: Certificate) -> bytes | None:
        """Rebuild a settled unit's output from its items; ``None`` if it is absent or wrong.

        A private job's output is encrypted again, with the line's key.
        """
        span, where = self.batching.span(line.unit), self.batching.label(line.unit)
        if line.state != "settled" or self.outputs is None or not self._needed(span):
            return None
        items: list[Item] = []
        files = []
        for item in span:
            if item in self.failures:
                items.append(
                    read_failed_record(self.outputs, self.first + item, self.failures[item])
                )
                if isinstance(items[-1], bytes):
                    self.records.add(malformed_path(Path(), self.first + item).as_posix())
                continue
            path = outputs_path(self.outputs, self.first + item)
            files.append(path.name)
            try:
                items.append(read_outputs_file(path, self.batching.item_bytes_max))
            except P2pfleetError as error:
                self.problems.add(error.message)
        self.files.update(files)
        if len(items) < len(span):
            return None
        output = self.batching.join(items)
        key = self.keys.get(line.unit) if line.key is None else line.key
        if key is not None:
            try:
                secret = replace(line, key=key).output_key()
                output = encrypted_output(secret, self.manifest.salt, line.unit, output)
            except Malformed as error:
                self.problems.add(f"{where}: its key is {error}")
                return None
        if digest_of(output) != certificate.digest:
            named = " to ".join(dict.fromkeys(files[:1] + files[-1:])) or FAILURES
            self.problems.add(f"{named}: not the output that was certified for {where}")
            return None
        return output

    def _check_ringers(self) -> int | None:
        """Check the opened ringers against the certificates, and return the number of their items.

        The frame that opens them was already checked against the manifest.
        """
        if self.manifest.trust.ringers is None:
            return None
        opened: dict[int, Ringer] = {}
        for entry in (entry for frame in self.frames.values() for entry in frame.frame.entries):
            if isinstance(entry, OpenRingers):
                opened = {ringer.unit: ringer for ringer in entry.ringers}
        for unit, ringer in sorted(opened.items()):
            made = self.answers.get(unit)
            if made is None or made.digest == ringer.digest:
                continue
            # Within a tolerance, the publisher's audit may accept other bytes than its own.
            if isinstance(self.manifest.comparison, Exact) or made.audit is None:
                why = "its certificate contradicts the known answer of this ringer"
                self.problems.add(f"{self.batching.label(unit)}: {why}")
        return sum(len(self.batching.span(unit)) for unit in opened)
