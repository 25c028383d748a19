"""Collect a report's data from the verified evidence and the publisher's notes."""

from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from p2pfleet.core.model.ids import Digest
from p2pfleet.core.wire.messages import Manifest, Snapshot
from p2pfleet.evidence.joint_summary import joint_course, joint_energy, joint_summary
from p2pfleet.evidence.summary import POINTS_MAX, JobSummary, account_of
from p2pfleet.evidence.verdicts import VerdictRow, Verdicts
from p2pfleet.evidence.verify import Examined, ExaminedGroup, Verification
from p2pfleet.evidence.writer import VERDICTS, RowCounts
from p2pfleet.publishing.records.group import JobGroup
from p2pfleet.publishing.records.job_note import RetryOf
from p2pfleet.publishing.records.usage import Usage

Count = Annotated[int, Meta(ge=0, lt=2**53)]
Row = tuple[Count, Count, Count]


class Course(msgspec.Struct, frozen=True):
    """See :func:`p2pfleet.evidence.summary.course_of`."""

    published_ms: Count
    first_certified_ms: Count | None
    last_over_ms: Count | None
    closed_ms: Count | None
    executions: Count
    progress: Annotated[tuple[Row, ...], Meta(max_length=POINTS_MAX)]


class Energy(msgspec.Struct, frozen=True):
    """What ``volunteers`` of the ``earned`` who earned credit say that the job took them, in
    joules; ``measured`` of them measured it."""

    joules: Annotated[float, Meta(ge=0, le=1e18)]
    volunteers: Count
    earned: Count
    measured: Count


class Noted(msgspec.Struct, frozen=True):
    """The publisher's notes in ``report.json``; each is left out if it is missing or makes no
    sense. ``names`` are those of the units."""

    state: Literal["active", "completed", "cancelled", "expired", ""] = ""
    course: Course | None = None
    energy: Energy | None = None
    names: tuple[str, ...] = ()
    retry_of: RetryOf | None = None
    rows: RowCounts | None = None


class Facts(msgspec.Struct, frozen=True):
    """All that the page tells of a job's parts and retries together.

    ``jobs`` and ``verdicts`` are those of the group's members. ``newest`` is the newest trust
    snapshot that weighed votes.
    """

    verification: Verification
    group: JobGroup
    jobs: Sequence[Examined]
    verdicts: Sequence[Verdicts]
    account: JobSummary
    noted: Noted
    newest: Snapshot | None
    usage: Usage | None = None

    @property
    def manifest(self) -> Manifest:
        """The manifest of the first part."""
        return self.jobs[0].manifest.manifest


def facts_of(examined: ExaminedGroup, judged: bool = True) -> Facts:
    """Collect the facts of a results folder that has no problems.

    Unless they are ``judged``, all votes for other digests count as overruled.
    """
    group, jobs, found = examined.group, examined.jobs, examined.verification.with_retries()
    used = [
        job.snapshots[Digest(bytes.fromhex(one.hash))].snapshot
        for job in jobs
        for one in job.verification.snapshots
    ]
    newest = max(used, key=lambda each: each.number, default=None)
    verdicts = [_verdicts(job) if judged else Verdicts() for job in jobs]
    account = joint_summary(group.members, [*map(_account, jobs, verdicts, strict=True)])
    notes = [_noted(job.report.fields) for job in jobs]
    rounds = [notes[0], *notes[len(group.parts) :]]  # the first part's view covers all parts
    courses = [msgspec.to_builtins(one.course) for one in notes]
    noted = msgspec.structs.replace(
        notes[0],
        state=rounds[-1 if found.prepared else 0].state,
        course=_valid(all(courses) and joint_course(group, courses, found.prepared), Course),
        energy=_valid(joint_energy([msgspec.to_builtins(one.energy) for one in rounds]), Energy),
    )
    return Facts(found, group, jobs, verdicts, account, noted, newest, examined.usage)


def _verdicts(job: Examined) -> Verdicts:
    rows = _valid(job.report.fields.get(VERDICTS), list[VerdictRow])
    return Verdicts.of(job.manifest.manifest, rows or ())


def _account(job: Examined, verdicts: Verdicts) -> JobSummary:
    states = {line.unit: line.state for line in job.lines}
    frames = {name: one.frame for name, one in job.frames.items()}
    decided = ((states[unit], job.answers[unit]) for unit in sorted(job.answers))
    return account_of(decided, frames, job.batching, verdicts, job.earlier_votes)


def _noted(report: dict[str, Any]) -> Noted:
    job = _valid(report.get("job"), dict) or {}
    return Noted(
        _valid(job.get("state"), Literal["active", "completed", "cancelled", "expired"]) or "",
        _valid(report.get("course"), Course),
        _valid(job.get("energy"), Energy),
        _valid(report.get("unit_names"), tuple[str, ...]) or (),
        _valid(report.get("retry_of"), RetryOf),
        _valid(report.get("rows"), RowCounts),
    )


def _valid(value: object, kind: Any) -> Any:
    """Return ``value`` as a ``kind``, or ``None`` if it is not one."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError:
        return None
