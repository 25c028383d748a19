"""Describe a job in its user's terms: rows, prompts or pictures, and not units."""

from p2pfleet.core.errors import option
from p2pfleet.ports.replies.jobs import JobView

ROW = "row"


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
