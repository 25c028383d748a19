"""Describe a job in its user's terms: rows, prompts or pictures, and not units."""

from __future__ import annotations

from p2pfleet.core.errors import option
from p2pfleet.ports.replies.jobs import JobView, UnpublishedView

ROW = "row"


class RowCount:
    """Counts a job's computed rows for a progress display.

    A row counts when its result arrives. Results become final only in a few large lots.

    Attributes:
        done: The highest count so far. It does not fall when a result is computed again.
        total: The rows that were sent, and those of the input that are still to be sent.
        more: An unknown number of further rows is being prepared.
    """

    def __init__(self, noun: str = ROW) -> None:
        self.done = self.total = 0
        self.more = False
        self._noun, self._exact = noun, True

    def update(self, job: JobView) -> bool:
        """Take in a job's view, and return whether it counts rows."""
        if not (rows := job["rows"]):
            return False
        later = job.get("unpublished") or UnpublishedView(rows=0, exact=True)
        self.total, self._exact = rows["total"] + later["rows"], later["exact"]
        self.more = job.get("preparing", False) and not later["rows"]
        self.done = min(self.total, max(self.done, rows["computed"]))
        return True

    @property
    def size(self) -> str:
        """The total as a phrase, such as ``about 2,000 windows``."""
        return ("" if self._exact else "about ") + counted(self.total, self._noun)

    def __str__(self) -> str:
        more = ", preparing more" if self.more else ""
        return f"{self.done:,} of {self.size} computed{more}"


def expected_units(job: JobView) -> int:
    """Return a job's units, with about as many as its unpublished rows will add."""
    rows, later = job["rows"], job.get("unpublished")
    return job["units"] + (job["units"] * later["rows"] // rows["total"] if rows and later else 0)


def counted(count: int, noun: str) -> str:
    """Return a phrase such as ``1 row`` or ``2,000 rows``."""
    return f"{count:,} {noun}{'s' if count != 1 else ''}"


def at_stake_text(rows: int, noun: str = ROW) -> str:
    """Say how many finished rows at most were not collected."""
    return f"up to {counted(rows, noun)} {'is' if rows == 1 else 'are'} at stake"


def one_signature_text(rows: int, noun: str = ROW, own: bool = False) -> str:
    """Say how many rows have one vote, perhaps of an ``own`` machine, and no execution here."""
    whose = "the signature of one of the publisher's own machines"
    whose = whose if own else "one volunteer's signature"
    return f"{counted(rows, noun)} rest{'s' if rows == 1 else ''} on {whose}"


def is_all_checked(job: JobView) -> bool:
    """Whether the publisher has executed every row, so that none rests on its votes."""
    return job["basis"] is not None and job["basis"]["wrong_share_max"] == 0


def spoiled_lines(job: JobView) -> list[str]:
    """Name the earlier tables that have rows of the volunteers who were caught during a job."""
    return [
        f"{one['output'] or f'the table of the job {one["job"][:12]}'} has "
        f"{counted(one['rows'], ROW)} that only caught volunteers have signed. To correct it, run "
        "its task again"
        for one in job.get("spoiled", ())
    ]


def copied_text(units: int) -> str:
    """Say how many units were copied from jobs of an earlier key, and what that leaves unproved."""
    return (
        f"volunteers computed {counted(units, 'unit')} for an earlier key of the publisher; their "
        "votes are not in this evidence, so only the publisher's signature says how they voted"
    )


def missed_bound(job: JobView, max_wrong: float | None) -> list[str]:
    """Warn if reused rows have widened a task's bound, as with fewer usable rows than expected."""
    share = job["basis"]["wrong_share_max"] if job["basis"] else None
    if max_wrong is None or not job.get("reused") or (share is not None and share <= max_wrong):
        return []
    return [
        f"with the reused rows, the error bound does not meet {option('max_wrong', max_wrong)}. "
        "Compute all rows again with --anew (in Python, resume=False)."
    ]


def unit_states_text(units: int, certified: int, settled: int, failed: int, left: int) -> str:
    """Count a job's units by state. The ``certified`` ones include those that are ``settled``."""
    return (
        f"{units}: {certified} certified, {settled} of them settled, {failed} failed, {left} open"
    )
