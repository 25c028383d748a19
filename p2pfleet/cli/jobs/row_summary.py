"""Summarize a task, or a job on a table, in rows."""

from p2pfleet.cli.jobs.saving import Saved
from p2pfleet.core.model.bound_words import worded
from p2pfleet.evidence.row_text import ROW, counted, is_all_checked, one_signature_text
from p2pfleet.evidence.task_summary import size_text, summary_of
from p2pfleet.ports.replies.jobs import JobView, with_retries

REASONS_SHOWN = 3
UNUSED_FACTOR = 1.1
WIDE_BOUND = 0.2


def row_summary(
    job: JobView,
    saved: Saved | None = None,
    noun: str = ROW,
    *,
    brief: bool = False,
    checks: bool = True,
) -> list[str]:
    """Say how many rows have a result, how far they can be trusted, and why others have none.

    Returns nothing for a job that counts no rows. ``saved`` are its results, and ``noun`` is what a
    row is called. A ``brief`` summary has only the counts, and one without ``checks`` no bound.
    """
    job = with_retries(job)
    rows, summary = job["rows"], summary_of(job)
    if not rows:
        return []
    # Only reading the outputs shows whether they are results.
    done, verb, why = summary["final"], "computed" if saved is None else "done", ""
    if saved is not None and saved.rows is not None:  # these include the rows that were not sent
        summary["total"] += saved.rows[0] - rows["total"]
        done = saved.rows[0] - saved.rows[1]
        why = "; the column 'error' says why" if job.get("prepared", True) and saved.written else ""
    state = "" if job["state"] == "completed" else f" (the job is {summary['state']})"
    lines = [f"{done:,} of {size_text(summary, noun)} {verb}{state}"]
    if done < summary["total"] and job["state"] != "active":
        lines[0] += f", {summary['total'] - done:,} without a result{why}"
    if job["state"] == "active" and saved and (waiting := rows["computed"] - rows["settled"]):
        lines.append(f"computed, but left out until their checks end: {counted(waiting, noun)}")
    return lines if brief else lines + _details(job, noun, checks)


def _details(job: JobView, noun: str, checks: bool) -> list[str]:
    lines = []
    if reused := job.get("reused"):
        lines.append(f"reused: {counted(reused, noun)} of earlier runs (--anew reuses none)")
    if checks and job["settled"] and job["basis"]:
        lines.append(f"checks: {worded(job['basis'], noun, caught='caught' in job)}")
        lines += _why_wide(job, job["basis"]["wrong_share_max"], noun)
    if (single := job.get("one_signature")) and not is_all_checked(job):
        text = one_signature_text(single, noun, job.get("or_own", False))
        lines.append(f"votes: {text} (to require two, add --quorum 2)")
    if caught := job.get("caught"):
        who = counted(len(caught), "volunteer")
        lines.append(f"caught: {who} gave wrong results ('job show' names them)")
    reasons = [job["reason"], *(failure["reason"] for failure in job["failures"])]
    lines += [
        f"reason: {one}" for one in list(dict.fromkeys(filter(None, reasons)))[:REASONS_SHOWN]
    ]
    if advice := job["waiting"] and job["waiting"]["advice"]:
        lines.append(f"to do: {advice}")
    return lines


def _why_wide(job: JobView, bound: float | None, noun: str) -> list[str]:
    """Explain a bound that is wider than the number of checks suggests."""
    if bound != 0 and _has_unused_rows(job):
        return [
            f"the checks also count earlier {noun}s that are not in this table, which widens "
            "the bound; --max-wrong narrows it, but may compute all rows again"
        ]
    if WIDE_BOUND < (bound or 0) < 1:
        return [
            "the bound counts only the checks that were drawn at random; --max-wrong 5% "
            "narrows it, but computes the rows again"
        ]
    return []


def _has_unused_rows(job: JobView) -> bool:
    """Whether the jobs behind a table have clearly more settled rows than it takes from them."""
    rows = job["basis"]["rows"] if job["basis"] and job.get("reused") else None
    return rows is not None and rows["executed"] + rows["covered"] > UNUSED_FACTOR * rows["settled"]
