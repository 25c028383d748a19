"""Summarize a task, or a job on a table, in rows."""

from __future__ import annotations

from p2pfleet.cli.jobs.saving import Saved
from p2pfleet.jobs.results.row_text import ROW, counted, plain_bound
from p2pfleet.runtime.replies.jobs import JobView

REASONS_SHOWN = 3


def row_summary(job: JobView, saved: Saved | None = None, noun: str = ROW) -> list[str]:
    """Say how many rows have a result, how far they can be trusted, and why others have none.

    Args:
        job: The view of a job that counts rows.
        saved: Its results. They may be those of an earlier job that ``job`` retries.
        noun: What a row is.
    """
    from p2pfleet.jobs.results.error_bound import joint_bound

    jobs = [job] if saved is None else [saved.job, *saved.retries]
    last = jobs[-1]
    state = "" if last["state"] == "completed" else f" (the job is {last['state']})"
    if saved is not None and saved.rows is not None:  # these include the rows that were not sent
        total, missing = saved.rows
        why = "; the column 'error' says why" if missing else ""
    else:
        rows = [one["rows"] for one in jobs if one["rows"]]
        total, why = rows[0]["total"], ""
        missing = total - sum(one["settled"] for one in rows)
    # Only reading the outputs shows whether they are results.
    verb = "computed" if saved is None else "done"
    lines = [f"{total - missing:,} of {counted(total, noun)} {verb}{state}"]
    if missing and last["state"] != "active":
        lines[0] += f", {missing:,} without a result{why}"
    if any(one["settled"] for one in jobs):
        lines.append(f"checks: {plain_bound(joint_bound(jobs).sentence, noun)}")
    reasons = [
        "" if jobs[0].get("prepared", True) else jobs[0]["reason"],
        last["reason"],
        *(failure["reason"] for failure in last["failures"]),
    ]
    lines += [
        f"reason: {one}" for one in list(dict.fromkeys(filter(None, reasons)))[:REASONS_SHOWN]
    ]
    if advice := last["waiting"] and last["waiting"]["advice"]:
        lines.append(f"to do: {advice}")
    return lines


def counts_rows(job: JobView, saved: Saved | None = None) -> bool:
    """Return whether :func:`row_summary` applies. Jobs that an older release began have no rows."""
    jobs = [job] if saved is None else [saved.job, *saved.retries]
    return all(one["rows"] for one in jobs)
