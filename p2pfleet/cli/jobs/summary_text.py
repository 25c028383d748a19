"""Format a job's facts, contributors, disputed results and timeline for the terminal."""

from p2pfleet.cli.output import table
from p2pfleet.core.model.amounts import duration
from p2pfleet.evidence.report.markup import moment, span
from p2pfleet.evidence.row_text import ROW, counted, spoiled_lines, unit_states_text
from p2pfleet.evidence.summary import Account, Course
from p2pfleet.evidence.task_summary import summary_of
from p2pfleet.ports.replies.jobs import DelegateView, HeardView, JobView, cores_here

OWN = "only the publisher's"
SHOWN = 20
_DELEGATE = {
    "kept": "has the job's secret",
    "stranger": "refused, because its owner has not allowed this publisher",
    "full": "refused, because it has no room",
    "unable": "cannot keep the job's secret",
}
_HEARD = {
    "gossip": "by gossip from {}",
    "publisher": "directly from its publisher",
    "repair": "by anti-entropy repair from {}",
    "disk": "before this node's last start; restored from its disk",
}


def job_lines(job: JobView, live: bool) -> list[str]:
    """Format what a job is and how far it has come. Only a ``live`` one has its votes counted."""
    summary, upload = summary_of(job), job.get("upload")
    works = live and job["state"] == "active"
    voter = "own machine" if job.get("or_own") else "volunteer"
    facts = {
        "job": job["id"],
        "name": job["name"],
        "purpose": job["purpose"],
        "subject": job["subject"],
        "licence": job["licence"],
        "publisher": job["publisher"] + (" (this node)" if job["own"] else ""),
        "heard of": _heard_text(job.get("heard")),
        "state": summary["state"],
        "input": job.get("input"),
        "output": job.get("output"),
        "asked for": _rule_text(job),
        "rows": job["rows"] and f"{summary['total']:,}: {summary['done']:,} computed, "
        f"{summary['final']:,} of them settled",
        "time left": summary["left_s"] and f"about {duration(summary['left_s'])}",
        "reused": _rows_text(job.get("reused"), "of earlier runs"),
        "postponed": _rows_text(job.get("postponed"), "to be published after the others"),
        "withdrawn": _rows_text(job.get("withdrawn"), "whose volunteers were caught"),
        "single vote": _rows_text(job.get("one_signature"), f"on one {voter}'s signature"),
        "caught": ", ".join(job.get("caught", ())),
        "to correct": "; ".join(spoiled_lines(job)),
        "units": _units_text(job),
        "batches": (job.get("batch") or 1) > 1 and f"{job['batch']} units each",
        "claimed": works and counted(job["running"], "execution"),
        "votes": live and f"{job['votes']:,}",
        "volunteers": (live or job["own"]) and f"{summary['volunteers']:,}",
        "own share": cores_here(job) and f"{counted(cores_here(job), 'core')} here",
        "upload": upload and upload["summary"],
        "browser tabs": job.get("not_for_tabs") and f"skip it, because {job['not_for_tabs']}",
        "key delegate": _delegate_text(job["key_delegate"]),
        "warning": " ".join(job.get("host_trouble", ())),
    }  # fmt: skip
    return [f"{label:<14}{text}" for label, text in facts.items() if text]


def _heard_text(heard: HeardView | None) -> str:
    return "" if heard is None else _HEARD.get(heard["by"], "from {}").format(heard["from"])


def _rows_text(rows: int | None, which: str) -> str:
    return f"{counted(rows, ROW)} {which}" if rows else ""


def _units_text(job: JobView) -> str:
    if not job["counted"]:  # another publisher's job: this node saw only some votes
        return str(job["units"])
    certified = job["certified"] + job["settled"]  # the view counts each unit in one state
    left = job["open"] + job["contested"]
    text = unit_states_text(job["units"], certified, job["settled"], job["failed"], left)
    return text + (f", {job['contested']} of those disputed" if job["contested"] else "")


def _rule_text(job: JobView) -> str:
    if job.get("weighted"):
        rule = "two volunteers that agree, or a trusted one"
    elif job["confidence"] is None:
        rule = f"{counted(job['quorum'] or 0, 'volunteer')} with the same answer"
        rule += ", or one of the publisher's own machines" * job.get("or_own", False)
    else:
        sure, faulty = 100 * job["confidence"], 100 * (job["assume_faulty"] or 0)
        rule = f"{sure:.10g} % sure of an answer, if {faulty:.10g} % of the volunteers are faulty"
    return f"{rule}; at most {counted(job['replicas_max'], 'execution')} a unit"


def _delegate_text(delegate: DelegateView | None) -> str:
    if delegate is None:
        return ""
    return f"{delegate['peer']} {_DELEGATE.get(delegate['answer'], '')}".rstrip()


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


def reader_lines(account: Account, job: JobView) -> list[str]:
    """Format who has read how many rows. Rows that were published again are not counted twice."""
    rows = job["rows"]
    noun, total = ("rows", rows["total"]) if rows else ("units", job["units"])
    peers = sorted(account.readers, key=lambda peer: -account.readers[peer])
    counts = [(p, min(total, account.readers[p]), min(total, account.claimed[p])) for p in peers]
    more = [f"and {len(peers) - SHOWN} more (--json has all)"] if len(peers) > SHOWN else []
    headings = ("read by", noun, "of them claimed")
    return [*table(headings, counts[:SHOWN]), *more, ""] if peers else []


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
