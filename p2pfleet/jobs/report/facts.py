"""Collect a report's data from the verified evidence and the publisher's notes."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from p2pfleet.core.model.ids import Digest
from p2pfleet.core.wire.messages import Snapshot
from p2pfleet.jobs.results.reader import read_report
from p2pfleet.jobs.results.summary import POINTS_MAX, JobSummary, account_of
from p2pfleet.jobs.results.verify import Examined

Count = Annotated[int, Meta(ge=0, lt=2**53)]
Row = tuple[Count, Count, Count]


class Course(msgspec.Struct, frozen=True):
    """See :func:`p2pfleet.jobs.results.summary.course_of`."""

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


class RetryOf(msgspec.Struct, frozen=True):
    """These are ``units`` of another ``job``, which it left without an answer."""

    job: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    units: tuple[Count, ...]


class Noted(msgspec.Struct, frozen=True):
    """The publisher's notes in ``report.json``; each is left out if it is missing or makes no
    sense. ``names`` are those of the units."""

    state: Literal["active", "completed", "cancelled", "expired", ""] = ""
    course: Course | None = None
    energy: Energy | None = None
    names: tuple[str, ...] = ()
    retry_of: RetryOf | None = None


class Facts(msgspec.Struct, frozen=True):
    """All that the page tells. ``newest`` is the newest trust snapshot that weighed votes."""

    examined: Examined
    account: JobSummary
    noted: Noted
    newest: Snapshot | None


def facts_of(folder: Path, examined: Examined) -> Facts:
    """The facts of a results folder that was examined."""
    answers = examined.answers
    states = {line.unit: line.state for line in examined.lines}
    frames = {name: one.frame for name, one in examined.frames.items()}
    decided = ((states[unit], answers[unit]) for unit in sorted(answers))
    account = account_of(decided, frames, examined.batching)
    used = [
        examined.snapshots[Digest(bytes.fromhex(one.hash))].snapshot
        for one in examined.verification.snapshots
    ]
    newest = max(used, key=lambda each: each.number, default=None)
    return Facts(examined, account, _noted(folder), newest)


def _noted(folder: Path) -> Noted:
    report = msgspec.json.decode(read_report(folder).data, type=dict[str, msgspec.Raw])
    job = _part(report, "job", dict[str, msgspec.Raw]) or {}
    return Noted(
        _part(job, "state", Literal["active", "completed", "cancelled", "expired"]) or "",
        _part(report, "course", Course),
        _part(job, "energy", Energy),
        _part(report, "unit_names", tuple[str, ...]) or (),
        _part(report, "retry_of", RetryOf),
    )


def _part(values: dict[str, msgspec.Raw], name: str, kind: Any) -> Any:
    """One value, if it is there and makes sense."""
    try:
        return msgspec.json.decode(values[name], type=kind)
    except (KeyError, msgspec.MsgspecError, RecursionError):
        return None
