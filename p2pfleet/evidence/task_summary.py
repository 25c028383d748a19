"""The one summary of a job that all commands and pages show. They count nothing themselves."""

from p2pfleet.evidence.row_text import ROW, counted
from p2pfleet.ports.replies.jobs import JobView, Summary, cores_here, with_retries

UNIT = "unit"


def summary_of(view: JobView) -> Summary:
    """Summarise a job with its parts and retries."""
    job = with_retries(view)
    rows, later = job["rows"], job.get("unpublished")
    if rows:
        total = rows["total"] + (later["rows"] if later else 0)
        done: int | None = min(total, rows["computed"])
    elif job["counted"] and job["state"] != "completed":
        total = job["units"]
        done = min(total, job["certified"] + job["settled"] + job["failed"])
    else:
        total, done = job["units"], job["done"] and min(job["units"], job["done"])
    lasted_s, computed = job.get("lasted_s"), max(0, (done or 0) - job.get("reused", 0))
    return {
        "state": _state(job),
        "activity": _activity(job, is_computed=done == total and not _awaits_rows(job)),
        "noun": ROW if rows else UNIT,
        "total": total,
        "exact": later["exact"] if later else True,
        "more": _awaits_rows(job) and not (rows and later and later["rows"]),
        "done": done,
        "final": rows["settled"] if rows else job["settled"],
        "input": job.get("input", ""),
        "output": job.get("output", ""),
        "volunteers": job.get("helpers", job["volunteers"]),
        "checks": job["basis"]["sentence"] if job["basis"] and job["settled"] else "",
        "rate": computed / lasted_s if lasted_s and not job.get("paused") else job.get("rate"),
        "left_s": job.get("left_s"),
    }


def _awaits_rows(job: JobView) -> bool:
    return job.get("preparing", False)


def _state(job: JobView) -> str:
    """Return a job's state, or what its owner has made of an active one."""
    if job.get("paused"):
        return "paused"
    if job.get("collecting") and not job.get("steerable"):
        ending = "expired" if job["uncollected"].get("expired") else "cancelled"
        return ending if job["uncollected"]["out_of_reach"] else "collecting"
    return job["state"]


def _activity(job: JobView, is_computed: bool) -> str:
    if _state(job) != "active":
        return ""
    if is_computed:
        return "checking"
    is_busy = job["running"] or cores_here(job)
    return "waiting" if job["reason"] and not is_busy else "computing"


def size_text(summary: Summary, noun: str = "") -> str:
    """Return the total as a phrase, such as ``about 2,000 windows``. ``noun`` names a row."""
    noun = noun if noun and summary["noun"] == ROW else summary["noun"]
    return ("" if summary["exact"] else "about ") + counted(summary["total"], noun)


def count_text(summary: Summary, noun: str = "") -> str:
    """Return a phrase such as ``200 of 400 rows computed``."""
    more = ", preparing more" if summary["more"] else ""
    return f"{summary['done'] or 0:,} of {size_text(summary, noun)} computed{more}"
