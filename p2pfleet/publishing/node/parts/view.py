"""Describe the parts and retries of a job as one job."""

from collections.abc import Sequence
from typing import Any, Final, cast

import numpy as np

from p2pfleet.core.state.job.job import FAILURES_KEPT
from p2pfleet.evidence.error_bound import joint_basis
from p2pfleet.evidence.failures import VOID
from p2pfleet.evidence.joint_summary import joint_energy, merged_fields
from p2pfleet.ports.replies.jobs import INTERRUPTED, FailureView, JobView, PartView, SilentView
from p2pfleet.publishing.node.results.items import LETTERS
from p2pfleet.publishing.records.group import JobGroup, Member
from p2pfleet.publishing.records.task_record import Record
from p2pfleet.publishing.records.usage import Uses

_SUMS: Final = ("units", "open", "certified", "settled", "contested", "failed", "running", "votes")
_RETRY_SUMS: Final = ("settled", "votes", "seconds")
_RETRY_ACTIVE: Final = ("disk_trouble", "own_cores", "alone")
_RETRY_LAST: Final = (
    "state", "reason", "waiting", "open", "certified", "contested", "failed", "running", "auditing",
)  # fmt: skip
"""A retry takes over all items that are not settled, so only the last one has such items."""


def used_view(view: JobView, letters: bytes, uses: Uses, reused: bool) -> tuple[JobView, Uses]:
    """Count only the items of a job that a task ``uses``; also return the uses of settled ones.

    A job that was ``reused`` costs the task nothing, and the task does not wait for its end.
    Nor does it wait for a halted job from which it needs no more.
    """
    states, used = np.frombuffer(letters, np.uint8), uses[:, 0] > 0
    found = {name: uses[used & (states == ord(letter))] for name, letter in LETTERS.items()}
    counts: dict[str, Any] = {name: len(some) for name, some in found.items()}
    settled, waiting = (int(found[name][:, 0].sum()) for name in ("settled", "certified"))
    final, active = counts["settled"] + counts["failed"], view["state"] == "active"
    computed = settled + (waiting if active else 0)
    counts |= {
        "units": int(used.sum()),
        "done": final + counts["certified"],
        "rows": {"total": int(uses[:, 0].sum()), "computed": computed, "settled": settled},
        "failures": [one for one in view["failures"] if used[one["unit"]]],
    }
    goes_on = active and not reused and not view["uncollected"]["halted"]
    if final == counts["units"] and not goes_on and view["state"] != "completed":
        counts |= {"state": "completed", "reason": "", "waiting": None, "auditing": False}
    if reused:
        counts |= {"running": 0, "votes": 0, "volunteers": 0, "seconds": 0.0, "energy": None}
    return cast("JobView", {**view, **counts}), found["settled"]


def task_view(
    record: Record, group: JobGroup, views: Sequence[JobView], delays_s: Sequence[float]
) -> JobView:
    """Merge the ``views`` of the parts, each published ``delays_s`` after the first own one."""
    of_task: dict[str, Any] = {"reused": record.reused} if record.reused else {}
    if _is_steerable(record, views):
        of_task["steerable"] = True
    if _is_one_job(record, views):
        return cast("JobView", {**views[0], "name": record.name, **of_task})
    preparing = record.preparing and not record.cancelled and record.is_held()
    active = [view for view in views if view["state"] == "active"]
    unusual = [view for view in views if view["state"] != "completed"]
    lead = (active or unusual or views)[0]
    state, reason = _state(record, lead, is_active=preparing or bool(active))
    if not record.prepared and not preparing:
        reason = f"only the first {record.rows:,} rows of the input were published"
        then = "computes the missing rows" if record.cancelled or record.closed else "continues it"
        reason += f"; the command that published the job {then}"
        lead = {**lead, "alone": False} if "alone" in lead else lead
    merged = {
        **lead,
        **_totals(views, active, delays_s),
        **of_task,
        **_warnings(active),
        **_progress(record, views, lead),
        "id": record.task,
        "name": record.name or views[0]["name"],
        "state": state,
        "reason": reason,
        "failures": _failures(group.parts, views),
        "parts": _part_views(record, group, views),
        "prepared": record.prepared,
        "preparing": preparing,
    }
    return cast("JobView", merged)


def _is_steerable(record: Record, views: Sequence[JobView]) -> bool:
    """Whether its missing rows can be published again. A further part would exceed a budget."""
    return record.has_keys and not record.cancelled and all(v["budget"] is None for v in views)


def _is_one_job(record: Record, views: Sequence[JobView]) -> bool:
    return record.prepared and len(views) == 1 and record.usage is None and not record.postponed


def _state(record: Record, lead: JobView, is_active: bool) -> tuple[str, str]:
    """Return a task's state and reason. It has not completed while rows are unpublished."""
    if is_active:
        return "active", lead["reason"]
    if not record.prepared:
        return "cancelled" if record.cancelled else INTERRUPTED, lead["reason"]
    if lead["state"] == "completed" and record.postponed and record.cancelled:
        return "cancelled", "its long rows were not published"
    if lead["state"] == "completed" and record.lacks_long_rows():
        return INTERRUPTED, (
            "its long rows were not published; the command that published the job computes them"
        )
    return lead["state"], lead["reason"]


def _totals(
    views: Sequence[JobView], active: Sequence[JobView], delays_s: Sequence[float]
) -> dict[str, Any]:
    done, rows = [view["done"] for view in views], [view["rows"] for view in views]
    return {
        **{name: sum(cast("Any", view)[name] for view in views) for name in _SUMS},
        "counted": all(view["counted"] for view in views),
        "done": None if None in done else sum(filter(None, done)),
        "auditing": any(view["auditing"] for view in views),
        "volunteers": max(view["volunteers"] for view in active or views),
        "seconds": max(
            view["seconds"] and view["seconds"] + delay_s
            for view, delay_s in zip(views, delays_s, strict=True)
        ),
        "basis": joint_basis([view["basis"] for view in views]),
        "rows": None if None in rows else merged_fields(rows),
        "custody": merged_fields(
            [view["custody"] for view in active],
            **dict.fromkeys(("keepers", "hosts", "hosts_connected"), max),
            copies=min,
            recorded=all,
            hosted=all,
        ),
        "energy": joint_energy([view["energy"] for view in views]),
    }


def _part_views(record: Record, group: JobGroup, views: Sequence[JobView]) -> list[PartView]:
    parts: list[PartView] = [
        {"job": part.job, "units": len(part.items), "state": view["state"]}
        for part, view in zip(group.parts, views, strict=True)
    ]
    for shown, part, view in zip(parts if record.usage else (), record.parts, views, strict=False):
        shown["used"], shown["reused"] = view["units"], part.reused
    return parts


def _progress(record: Record, views: Sequence[JobView], lead: JobView) -> dict[str, Any]:
    """Return when the task was published, and what of it is not published yet."""
    found: dict[str, Any] = {}
    own = (view for view, part in zip(views, record.parts, strict=False) if not part.reused)
    if published_ms := next(own, lead).get("published_ms"):
        found["published_ms"] = published_ms
    if record.postponed:
        found["postponed"] = record.postponed
    if record.expected is not None and not record.prepared:
        left = max(0, record.expected.rows - record.rows)
        found["unpublished"] = {"rows": left, "exact": record.expected.exact}
    return found


def retried_view(view: JobView, retries: Sequence[Member], again: Sequence[JobView]) -> JobView:
    """Add to a job's ``view`` what holds for it and its ``retries``, whose views are ``again``."""
    views: list[Any] = [view, *again]
    rows, last = [one["rows"] for one in views], views[-1]
    active = [one for one in views if one["state"] == "active"]
    joint: Any = {
        **{name: sum(one[name] for one in views) for name in _RETRY_SUMS},
        **{name: last[name] for name in _RETRY_LAST},
        **{one: last[one] for one in _RETRY_ACTIVE if one in last},
        **_warnings(active),
        "volunteers": max(one["volunteers"] for one in active or views),
        "failures": _failures(retries[-1:], [last]),
        "basis": joint_basis([one["basis"] for one in views]),
        "rows": None if None in rows else merged_fields(rows, total=max),
        "energy": joint_energy([one["energy"] for one in views]),
    }
    joint["settled"] = min(view["units"], joint["settled"])  # a late result may be retried too
    joint["done"] = joint["settled"] + joint["failed"]
    if last["state"] == "completed" and joint["done"] < view["units"]:  # as releases retried
        joint["reason"] = "its retries left out unchecked units: remove them, then retry again"
    lacks_rows = view["state"] == INTERRUPTED or not view.get("prepared", True)
    if lacks_rows and last["state"] != "active":  # a retry adds no rows
        joint |= {"state": view["state"], "reason": view["reason"]}
    return {**view, "retries": [one.job for one in retries], "with_retries": joint}


def with_void(view: JobView, items: Sequence[int], earlier: int, rows: int) -> JobView:
    """Name the void ``items`` that no retry has taken over. Some are ``earlier`` than the last."""
    whole: Any = view.get("with_retries", view)
    named = ({"unit": item, "reason": VOID, "name": ""} for item in items[:FAILURES_KEPT])
    whole["failures"] = [*whole["failures"], *named][:FAILURES_KEPT]
    if earlier:
        whole |= {"failed": whole["failed"] + earlier, "done": whole["done"] + earlier}
        whole["reason"] = "" if whole["state"] == "completed" else whole["reason"]
    return {**view, "withdrawn": rows}


def _warnings(active: Sequence[JobView]) -> dict[str, Any]:
    """Return the earliest expiry of the ``active`` jobs, and the silent volunteers of all."""
    if not (active := [view for view in active if "expires_ms" in view]):
        return {}
    silent: dict[str, SilentView] = {}
    for one in (one for view in active for one in view.get("silent", ())):
        held = silent[one["peer"]]["units"] if one["peer"] in silent else 0
        silent[one["peer"]] = {**one, "units": held + one["units"]}
    return {
        "expires_ms": min(view["expires_ms"] for view in active),
        "notice_ms": min(view["notice_ms"] for view in active),
        "silent": [*silent.values()],
        **({"kept_ms": kept} if (kept := min(view.get("kept_ms", 0) for view in active)) else {}),
    }


def _failures(members: Sequence[Member], views: Sequence[JobView]) -> list[FailureView]:
    failures: list[FailureView] = [
        {**failure, "unit": member.items[failure["unit"]]}
        for member, view in zip(members, views, strict=True)
        for failure in view["failures"]
    ]
    return failures[:FAILURES_KEPT]
