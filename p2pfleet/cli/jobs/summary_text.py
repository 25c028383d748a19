"""Format a job's contributors, disputed results and timeline for the terminal."""

from __future__ import annotations

from p2pfleet.cli.output import table
from p2pfleet.evidence.report.markup import moment, span
from p2pfleet.evidence.row_text import counted
from p2pfleet.evidence.summary import Account, Course

OWN = "only the publisher's"
SHOWN = 20


def account_lines(account: Account, units: int) -> list[str]:
    """Format the result of ``account_at`` for a job of ``units`` units."""
    return [
        *_course_lines(account.course),
        *_replica_lines(account, units),
        *_share_lines(account),
        *_dispute_lines(account),
    ]


def _course_lines(course: Course) -> list[str]:
    published_ms = course["published_ms"]
    lines = [f"{'published':<14}{moment(published_ms)}"]
    for name, at_ms in (
        ("first answer", course["first_certified_ms"]), ("last unit", course["last_over_ms"]),
        ("closed", course["closed_ms"]),
    ):  # fmt: skip
        if at_ms is not None:
            lines.append(f"{name:<14}{span((at_ms - published_ms) / 1000)} later")
    return lines


def _replica_lines(account: Account, units: int) -> list[str]:
    answers = ", ".join(
        f"{count or OWN} for {number} unit{'s' if number != 1 else ''}"
        for count, number in account.replicas.items()
    )
    executions = account.course["executions"]
    lines = [f"{'answers':<14}{answers}"] if answers else []
    if executions:
        lines.append(
            f"{'executions':<14}{executions}, {executions / units:.3g} a unit, by volunteers"
        )
    return lines


def _share_lines(account: Account) -> list[str]:
    executed = account.executed
    votes = {share.peer: (share.votes, share.against) for share in account.shares}
    peers = [*votes, *(peer for peer in executed if peer not in votes)]
    if not peers:
        return []
    rows = [(peer, executed.get(peer, 0), *votes.get(peer, (0, 0))) for peer in peers]
    more = [f"and {len(rows) - SHOWN} more (--json has all)"] if len(rows) > SHOWN else []
    headings = ("computed by", "units", "votes", "contradicted")
    return ["", *table(headings, rows[:SHOWN]), *more, ""]


def _dispute_lines(account: Account) -> list[str]:
    lines, shown = [], 0
    for dispute in account.disputes[:SHOWN]:
        against, first, units = dispute.against, dispute.unit, dispute.units
        which = f"units {first} to {first + units - 1}" if units > 1 else f"unit {first}"
        shown += units
        decided = (
            "decided by the publisher's own execution"
            if dispute.by_word
            else f"{dispute.votes} agreed on the one that is {dispute.state}"
        )
        lines.append(
            f"{which}: {dispute.answers} different answers; {decided}; "
            f"dissenting: {', '.join(peer[-8:] for peer in against)}"
        )
    if account.disputed > shown:
        lines.append(f"and {account.disputed - shown} more units with different answers")
    if unjudged := sum(share.unjudged for share in account.shares):
        lines.append(
            f"not judged: {counted(unjudged, 'answer')} with other bytes, which may be within the "
            "job's tolerance"
        )
    return lines
