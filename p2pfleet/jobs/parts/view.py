"""Describe the parts of a task as one job."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, cast

from msgspec.structs import replace

from p2pfleet.core.state.job.job import FAILURES_KEPT
from p2pfleet.jobs.parts.record import Record
from p2pfleet.jobs.results.error_bound import joint_basis
from p2pfleet.jobs.results.summary import DISPUTES_TOLD, POINTS_MAX, Account, Course, Share
from p2pfleet.runtime.replies.jobs import JobView

INTERRUPTED: Final = "interrupted"
"""The state of a task whose parts have ended, but whose last rows were never published."""

_SUMS: Final = ("units", "open", "certified", "settled", "contested", "failed", "running", "votes")


def task_view(record: Record, views: Sequence[JobView], delays_s: Sequence[float]) -> JobView:
    """Merge the ``views`` of the parts, each published ``delays_s`` after the first."""
    preparing = record.is_preparing()
    active = [view for view in views if view["state"] == "active"]
    unusual = [view for view in views if view["state"] != "completed"]
    lead = (active or unusual or views[-1:])[0]
    state, reason = lead["state"], lead["reason"]
    if preparing or active:
        state = "active"
    elif record.cancelled and not record.prepared:
        state = "cancelled"
    elif not record.prepared:
        state = INTERRUPTED
    if not record.prepared and not preparing:
        reason = f"only the first {record.parts[-1].rows:,} rows of the input were published"
        reason += "" if record.cancelled or record.closed else "; the same command continues"
    failures = [
        {**failure, "unit": start + failure["unit"]}
        for start, view in zip(record.starts, views, strict=True)
        for failure in view["failures"]
    ]
    done, rows = [view["done"] for view in views], [view["rows"] for view in views]
    merged = {
        **lead,
        **{name: sum(cast("Any", view)[name] for view in views) for name in _SUMS},
        "id": views[0]["id"],
        "name": record.name or views[0]["name"],
        "state": state,
        "reason": reason,
        "counted": all(view["counted"] for view in views),
        "done": None if None in done else sum(filter(None, done)),
        "auditing": any(view["auditing"] for view in views),
        "volunteers": max(view["volunteers"] for view in views),
        "seconds": max(
            view["seconds"] and view["seconds"] + delay_s
            for view, delay_s in zip(views, delays_s, strict=True)
        ),
        "failures": failures[:FAILURES_KEPT],
        "basis": joint_basis([view["basis"] for view in views]),
        "rows": None if None in rows else _merged(rows),
        "custody": _merged(
            [view["custody"] for view in active], copies=min, keepers=max, recorded=all
        ),
        "energy": _merged(
            [view["energy"] for view in views], volunteers=max, earned=max, measured=max
        ),
        "parts": [
            {"job": view["id"], "units": view["units"], "state": view["state"]} for view in views
        ],
        "prepared": record.prepared,
        "preparing": preparing,
    }
    return cast("JobView", merged)


def _merged(found: Sequence[Mapping[str, Any] | None], **rules: Any) -> dict[str, Any] | None:
    """Sum each field of those that are there, unless ``rules`` has another function for it."""
    known = [one for one in found if one is not None]
    if not known:
        return None
    return {name: rules.get(name, sum)(one[name] for one in known) for name in known[0]}


def task_account(record: Record, accounts: Sequence[Account]) -> Account:
    """Merge the accounts of the parts."""
    replicas, executed = Counter[int](), Counter[str]()
    votes, against = Counter[str](), Counter[str]()
    for account in accounts:
        replicas.update(account.replicas)
        executed.update(account.executed)
        votes.update({share.peer: share.votes for share in account.shares})
        against.update({share.peer: share.against for share in account.shares})
    peers = sorted(votes, key=lambda peer: (-votes[peer], against[peer], peer))
    disputes = [
        replace(dispute, unit=start + dispute.unit)
        for start, account in zip(record.starts, accounts, strict=True)
        for dispute in account.disputes
    ]
    return Account(
        replicas=dict(sorted(replicas.items())),
        shares=tuple(Share(peer, votes[peer], against[peer]) for peer in peers),
        disputed=sum(account.disputed for account in accounts),
        disputes=tuple(disputes[:DISPUTES_TOLD]),
        executed=dict(sorted(executed.items())),
        course=_course([account.course for account in accounts], record.prepared),
    )


def _course(courses: Sequence[Course], prepared: bool) -> Course:
    points = sorted(
        (point, part) for part, course in enumerate(courses) for point in course["progress"]
    )
    latest: dict[int, list[int]] = {}
    progress = []
    for point, part in points:
        latest[part] = point
        progress.append([point[0], *(sum(one[at] for one in latest.values()) for at in (1, 2))])
    firsts = filter(None, (course["first_certified_ms"] for course in courses))
    lasts = filter(None, (course["last_over_ms"] for course in courses))
    closed = [course["closed_ms"] for course in courses]
    return {
        "published_ms": courses[0]["published_ms"],
        "first_certified_ms": min(firsts, default=None),
        "last_over_ms": max(lasts, default=None),
        "closed_ms": max(filter(None, closed)) if prepared and all(closed) else None,
        "executions": sum(course["executions"] for course in courses),
        "progress": progress[:: -(len(progress) // POINTS_MAX + 1)][::-1],
    }
