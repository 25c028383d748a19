"""Add to a job's view what its owner has made of it: paused, being collected, or cancelled."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, cast

from p2pfleet.core.rules.audit import is_too_sparse
from p2pfleet.evidence.row_text import ROW, at_stake_text
from p2pfleet.ports.replies.jobs import JobView, UncollectedView, with_retries

if TYPE_CHECKING:
    from p2pfleet.publishing.records.task_record import Record

PAUSED: Final = "its owner has paused it"
COLLECTING: Final = "its work is stopped, and the finished rows are being collected"
REPUBLISHING: Final = "its missing rows are being published again"


def with_course(
    view: JobView, record: Record | None, members: Sequence[JobView], trouble: str = ""
) -> JobView:
    """Complete the ``view`` of a job, given those of its own parts and retries.

    A job whose results cannot be collected now stays open, so that nobody deletes them. For its
    owner it has ended all the same, and nothing waits for it.
    """
    if not members:  # it only reuses rows, whose jobs were published for other tasks
        view = view.copy()
        view.pop("published_ms", None)
    open_ones = [one["uncollected"] for one in members if "uncollected" in one]
    is_stopped = all(one["halted"] for one in open_ones)
    found: dict[str, Any] = {} if record is None else _described(record, view)
    if open_ones:
        found["uncollected"] = left = _joint(open_ones)
        is_steered = record is not None and bool(record.redo)
        if left["halted"] and not left["obstacle"] and (is_stopped or is_steered):
            found["collecting"] = True
    has_rows_left = record is not None and bool(record.redo or found.get("awaits_pass"))
    if with_retries(view)["state"] == "completed" and not has_rows_left:
        found.pop("paused", None)
        return cast("JobView", {**view, **found})
    course = _course(view, found, is_stopped, record) or ({"reason": trouble} if trouble else {})
    if "with_retries" in view:
        found["with_retries"] = {**view["with_retries"], **course}
        course = course if view["state"] == "active" else {}
    return cast("JobView", {**view, **found, **course})


def rows_if_sparse(view: JobView) -> int:
    """Return the rows of a complete table whose reused rows make its bound too wide, or else 0."""
    whole = with_retries(view)
    basis = whole["basis"]
    if whole["state"] != "completed" or not (view.get("reused") and basis and basis["rows"]):
        return 0
    rows = basis["rows"]["settled"]
    return rows if is_too_sparse(basis["block"], basis["rows"]["covered"], rows) else 0


def _awaits_pass(view: JobView, record: Record) -> bool:
    has_more = record.postponed or (rows_if_sparse(view) and record.is_held())
    return bool(has_more) and not record.cancelled


def _described(record: Record, view: JobView) -> dict[str, Any]:
    terms = {**record.asked, **record.steered}
    found = {
        "input": record.input,
        "output": record.origin.output,
        "paused": record.paused,
        "fetched": record.closed,
        "awaits_pass": _awaits_pass(view, record),
        "republishing": bool(record.redo),
        "priority": terms.get("priority"),
        "expires_h": terms.get("expires_h"),
    }
    return {name: value for name, value in found.items() if value}


def _joint(each: Sequence[UncollectedView]) -> UncollectedView:
    obstacles = [one["obstacle"] for one in each if one["halted"]]
    return {
        "rows": sum(one["rows"] for one in each),
        "at_stake": sum(one["at_stake"] for one in each),
        "out_of_reach": max(one["out_of_reach"] for one in each),
        "halted": bool(obstacles),
        "obstacle": min(obstacles, default=""),
        "expired": all(one.get("expired") for one in each),
    }


def _course(
    view: JobView, found: dict[str, Any], is_stopped: bool, record: Record | None
) -> dict[str, Any]:
    """Return the state and reason of a job on which nobody works; nothing for any other."""
    if not is_stopped:
        return {}
    left = found.get("uncollected")
    blocked = ""
    if left and left["obstacle"]:
        at_stake = at_stake_text(left["at_stake"], ROW if view["rows"] else "unit")
        blocked = f"{at_stake}, because {left['obstacle']}"
    if found.get("collecting"):
        return {"state": "active", "reason": COLLECTING}
    if found.get("paused"):
        return {"state": "active", "reason": "; ".join(filter(None, (PAUSED, blocked)))}
    if found.get("republishing"):
        waits = f"it goes on once its earlier parts are collected; {blocked}"
        return {"state": "active", "reason": waits if blocked else REPUBLISHING}
    has_expired = left and left.get("expired") and not (record and record.cancelled)
    return (
        {"state": "expired" if has_expired else "cancelled", "reason": blocked} if blocked else {}
    )
